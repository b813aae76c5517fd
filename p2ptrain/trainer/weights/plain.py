"""Turns any value of a `state_dict` into plain tensors, which safetensors can store, and back.

A dense tensor of a usual type keeps its name. The parts of any other value are named `NAME#KIND`:

    #complex128, …        the bytes of another type, with each value's bytes as the last dimension
    #sparse_coo.0, …      the shape of a sparse tensor, then its indices and its values
    #json                 what `get_extra_state` returns, if that is no tensor
"""

from collections.abc import Mapping
from typing import Any

import msgspec
import torch
from torch import Tensor

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import clean

NAMES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e5m2: "F8_E5M2",
    torch.complex64: "C64",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint64: "U64",
    torch.uint32: "U32",
    torch.uint16: "U16",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
"""The types that safetensors has."""

EXTRA_STATE = "_extra_state"

_BY_ROW = (torch.sparse_csr, torch.sparse_bsr)
_LAYOUTS = {
    str(one).removeprefix("torch."): one
    for one in (torch.sparse_coo, *_BY_ROW, torch.sparse_csc, torch.sparse_bsc)
}
_DTYPES = {
    str(one).removeprefix("torch."): one
    for one in vars(torch).values()
    if isinstance(one, torch.dtype) and one not in NAMES and (one.is_floating_point or one.is_complex)
}

Plain = dict[str, Tensor]


def packed(name: str, value: Any) -> Plain:
    """Return a value's parts, which may share its memory. Raises WeightsError if it has no plain form."""
    if not isinstance(value, Tensor):
        return {f"{name}#json": _json_of(name, value)}
    tensor, layout = value.detach(), str(value.layout).removeprefix("torch.")
    if not (tensor.is_nested or tensor.is_meta):
        if layout in _LAYOUTS:
            parts = enumerate(_sparse_parts(tensor))
            return {
                key: one for at, part in parts for key, one in packed(f"{name}#{layout}.{at}", part).items()
            }
        if layout == "strided" and tensor.dtype in NAMES:
            return {name: tensor.resolve_conj().resolve_neg()}
        if layout == "strided" and (dtype := str(tensor.dtype).removeprefix("torch.")) in _DTYPES:
            return {f"{name}#{dtype}": bytes_of(tensor).view(*tensor.shape, tensor.element_size())}
    raise WeightsError(
        f"`{name}` of the model is a kind of tensor that cannot be saved",
        "if it never changes, register it with `persistent=False`; otherwise keep it as a dense tensor",
    )


def _sparse_parts(tensor: Tensor) -> list[Tensor]:
    shape = torch.tensor(tensor.shape, dtype=torch.int64)
    if tensor.is_sparse:
        tensor = tensor.coalesce()
        return [shape, tensor.indices(), tensor.values()]
    if tensor.layout in _BY_ROW:
        return [shape, tensor.crow_indices(), tensor.col_indices(), tensor.values()]
    return [shape, tensor.ccol_indices(), tensor.row_indices(), tensor.values()]


def _json_of(name: str, value: Any) -> Tensor:
    try:
        text = msgspec.json.encode(value, order="deterministic")
        if msgspec.json.decode(text) == value:
            return torch.frombuffer(bytearray(text), dtype=torch.uint8)
    except TypeError, ValueError:
        pass
    raise WeightsError(
        f"`{name}` of the model is a {type(value).__name__} that cannot be saved",
        "let `get_extra_state` return one tensor, or only what JSON holds: dicts, lists, texts and numbers",
    )


def name_of(key: str) -> str:
    """Return the name of the value that a part belongs to."""
    return key.partition("#")[0]


def by_name(tensors: Mapping[str, Tensor]) -> dict[str, Plain]:
    found: dict[str, Plain] = {}
    for key, tensor in tensors.items():
        found.setdefault(name_of(key), {})[key] = tensor
    return found


def unpacked(tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    """Undo `packed`. The tensors may come from a peer. Raises WeightsError if they are malformed."""
    values = {}
    for name, parts in by_name(tensors).items():
        try:
            values[name] = _value_of({key[len(name) :]: parts[key] for key in sorted(parts)})
        except RuntimeError, TypeError, ValueError, LookupError:
            raise WeightsError(f"`{clean(name)}` is malformed") from None
    return values


def _value_of(parts: Plain) -> Any:
    """The keys are the suffixes, sorted."""
    (suffix, first), *others = parts.items()
    kind = suffix[1:].partition(".")[0]
    if kind in _LAYOUTS:
        shape, *rest = (_value_of({"".join(key[1:].partition("#")[1:]): one}) for key, one in parts.items())
        if kind == "sparse_coo":
            indices, values = rest
            return torch.sparse_coo_tensor(indices, values, shape.tolist(), check_invariants=True).coalesce()
        starts, indices, values = rest
        return torch.sparse_compressed_tensor(
            starts, indices, values, shape.tolist(), layout=_LAYOUTS[kind], check_invariants=True
        )
    if others:
        raise ValueError(suffix)
    if kind == "json":
        return msgspec.json.decode(bytes_of(first).cpu().numpy().tobytes())
    return bytes_of(first).view(_DTYPES[kind]).view(first.shape[:-1]) if suffix else first


def bytes_of(tensor: Tensor) -> Tensor:
    """Return a dense tensor's bytes in row-major order, on its device, copying only if necessary."""
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous().reshape(-1)
    # A single value counts as contiguous with any stride, and none has no stride at all.
    return flat.as_strided((len(flat),), (1,)).view(torch.uint8)


def are_equal(one: Plain, other: Plain) -> bool:
    """Compare bit by bit, so that NaN equals itself."""
    return one.keys() == other.keys() and all(
        (part.dtype, part.shape) == (other[key].dtype, other[key].shape)
        and torch.equal(bytes_of(part).cpu(), bytes_of(other[key]).cpu())
        for key, part in one.items()
    )


def copied(tensors: Mapping[str, Tensor]) -> Plain:
    """Return contiguous copies on the CPU."""
    return {
        key: one.to("cpu", copy=True, memory_format=torch.contiguous_format) for key, one in tensors.items()
    }
