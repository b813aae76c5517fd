"""The *extras* of a model: the part of its `state_dict` that is outside the vector.

They are frozen parameters, buffers that are not tame floats of one shape, and what `get_extra_state` returns.
Nothing says which of them training changes, so they are compared with how they began. Invariants:

1. All members begin with the same extras: a task builds them from the swarm's seed, and a script gets the
   founder's.
2. Weights are stored and sent with the extras that differ from that beginning, and with no others.
3. Loading weights takes every other extra back to its beginning, if a copy of that was kept.
4. Only frozen parameters that a script has since trained, or *thawed*, are ever averaged.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import safetensors
import torch
from safetensors.torch import load, save
from torch import Tensor, nn

from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.protocol.limits import BLOB_HEADER_BYTES_MAX, MIB
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.weights import plain
from p2ptrain.trainer.weights.plain import EXTRA_STATE, Plain

KEPT_BYTES, KEPT_VECTORS = 4 * MIB, 3
"""The beginning is copied up to the larger of these, smallest first. That holds a moving average and a
teacher. A base under adapters only gets checksums."""

GROWTH_BYTES = 64 * MIB
"""Buffers may grow by this much together. A peer's download must have some limit."""

CHECKSUM = "#checksum"

Shapes = Mapping[str, tuple[int, ...]]


class Extras:
    """Finds, compares and loads the extras of one model.

    Args:
        frozen: the names of the frozen parameters to watch.
        fixed: the names of the buffers that are always in the vector.
        usual: the shapes of those that are in it until they grow.

    Attributes:
        first: the beginning, as copies or checksums; empty until `begin`.
        unknown: the names of those whose beginning is not known here. They always count as changed.
        thawed: the names of the frozen parameters that `note_thawed` has found unfrozen.
        bytes_max: the most that may go with a member's weights; 0 if nothing does.
    """

    def __init__(
        self, net: nn.Module, frozen: Collection[str], fixed: Collection[str], usual: Shapes
    ) -> None:
        self._net, self._frozen, self._fixed, self._usual = net, frozen, fixed, usual
        self.first: Plain = {}
        self.unknown: set[str] = set()
        self.thawed: set[str] = set()
        self.bytes_max = 0

    def begin(self, vector_bytes: int) -> None:
        """Take the present extras as the beginning. Raises ManifestError for one that cannot be carried."""
        try:
            found = dict(self._present())
        except WeightsError as error:
            raise ManifestError(error.message, error.hint) from None
        sizes = {name: sum(one.nbytes for one in parts.values()) for name, parts in found.items()}
        room, self.first = max(KEPT_BYTES, KEPT_VECTORS * vector_bytes), {}
        for name in sorted(sizes, key=lambda name: (sizes[name], name)):
            room -= sizes[name]
            self.first |= plain.copied(found[name]) if room >= 0 else checksum(name, found[name])
        has_place = any(one is None for module in self._net.modules() for one in _places(module).values())
        if found or self._usual or has_place:
            self.bytes_max = sum(sizes.values()) + GROWTH_BYTES + BLOB_HEADER_BYTES_MAX

    def note_thawed(self, frozen: Mapping[str, Tensor]) -> None:
        self.thawed.update(name for name, one in frozen.items() if one.requires_grad and name in self._frozen)

    def forget(self, names: Collection[str]) -> None:
        self.unknown |= set(names)
        self.first = {key: one for key, one in self.first.items() if plain.name_of(key) not in self.unknown}

    def _values(self) -> Iterator[tuple[str, Any]]:
        for prefix, module in self._net.named_modules():
            prefix += "." * bool(prefix)
            for short, parameter in module._parameters.items():
                if prefix + short in self._frozen:
                    yield prefix + short, parameter
            for short, buffer in _places(module).items():
                name = prefix + short
                if buffer is not None and name not in self._fixed and buffer.shape != self._usual.get(name):
                    yield name, buffer
            if _has_extra_state(module):
                yield prefix + EXTRA_STATE, module.get_extra_state()

    def _present(self) -> Iterator[tuple[str, Plain]]:
        return ((name, plain.packed(name, value)) for name, value in self._values())

    def changed(self) -> Plain:
        """Return those that differ from the beginning. They hold until the model runs again."""
        first, found = plain.by_name(self.first), Plain()
        for name, parts in self._present():
            before = first.get(name, {})
            if not plain.are_equal(checksum(name, parts) if name + CHECKSUM in before else parts, before):
                found |= parts
        return found

    def load(self, changed: Mapping[str, Tensor]) -> None:
        """Load what `changed` returned. A buffer that is back in the vector still needs its values."""
        first = plain.by_name(self.first)
        wanted = plain.by_name(kept(self.first)) | plain.by_name(changed)
        present, values = dict(self._values()), dict[str, Any]()
        for name, parts in wanted.items():
            if name not in present or not plain.are_equal(plain.packed(name, present[name]), parts):
                values |= plain.unpacked(parts)
        for name in present.keys() - wanted.keys() - first.keys() - self.unknown if self.bytes_max else ():
            values[name] = present[name].new_zeros(self._usual[name]) if name in self._usual else None
        put(self._net, values, untouched=[present[name] for name in wanted.keys() - values.keys()])

    def check(self, changed: Plain) -> None:
        """Raise WeightsError unless these fit the model, and have not diverged. Any thread may call it."""
        modules = dict(self._net.named_modules())
        for name, value in plain.unpacked(changed).items():
            owner, _, short = name.rpartition(".")
            if name in self._fixed or owner not in modules or not self._fits(modules[owner], name, value):
                raise WeightsError(f"weights of another model: `{clean(name)}` does not fit")
            before = self.first.get(name)
            was_finite = name + CHECKSUM in self.first or (
                name in changed and before is not None and before.shape == value.shape and is_finite(before)
            )
            if was_finite and name in changed and not is_finite(value):
                raise WeightsError(f"`{clean(short)}` of the weights is not finite: training diverged")

    def _fits(self, module: nn.Module, name: str, value: Any) -> bool:
        short = name.rpartition(".")[2]
        if short == EXTRA_STATE:
            return _has_extra_state(module)
        if not isinstance(value, Tensor):
            return False
        if name in self._frozen:
            own = getattr(module, short)
            return (own.dtype, own.shape, own.layout) == (value.dtype, value.shape, value.layout)
        return short in _places(module) or (short.isidentifier() and not hasattr(module, short))

    def encode(self, changed: Plain) -> bytes:
        """Return the bytes that follow the vector in a blob. Raises WeightsError."""
        self.check(changed)
        if len(data := save(changed)) > self.bytes_max:
            largest = plain.name_of(max(changed, key=lambda key: changed[key].nbytes))
            raise WeightsError(
                f"`{largest}` of the model has grown by over {GROWTH_BYTES // MIB} MiB, and cannot be sent",
                "give it its full size when you build the model, or register it with `persistent=False`",
            )
        return data

    def decode(self, data: bytes) -> Plain:
        """Read a peer's bytes. Raises WeightsError."""
        if len(data) > self.bytes_max:
            raise WeightsError("weights of another model: they are too large")
        self.check(changed := read(data))
        return changed


def kept(first: Plain) -> Plain:
    """Return the part of a beginning that was copied."""
    return {key: one for key, one in first.items() if not key.endswith(CHECKSUM)}


def moved(base: Tensor, terms: Iterable[tuple[float, Tensor]]) -> Tensor:
    """Return the weighted sum in which `base` takes the rest of a weight of 1. Equal values stay exact."""
    start = base.float()
    steps = (share * (one.to(start.device, start.dtype) - start) for share, one in terms)
    return (start + sum(steps, torch.zeros_like(start))).to(base.dtype)


def read(data: bytes) -> Plain:
    try:
        return load(data)
    except safetensors.SafetensorError, KeyError, RuntimeError, TypeError, ValueError:
        raise WeightsError("weights in another format") from None


def _places(module: nn.Module) -> dict[str, Tensor | None]:
    """Return a module's persistent buffers, also those that are still None."""
    left_out = module._non_persistent_buffers_set
    return {name: one for name, one in module._buffers.items() if name not in left_out}


def _has_extra_state(module: nn.Module) -> bool:
    is_script = isinstance(module, torch.jit.ScriptModule)
    return not is_script and type(module).get_extra_state is not nn.Module.get_extra_state


def is_finite(tensor: Tensor) -> bool:
    if tensor.layout != torch.strided or not (tensor.is_floating_point() or tensor.is_complex()):
        return True
    return bool((tensor.float() if tensor.element_size() == 1 else tensor).isfinite().all())


def checksum(name: str, parts: Plain) -> Plain:
    """Add up the bits on their device, which takes far less than a step."""
    sums = []
    for data in map(plain.bytes_of, parts.values()):
        is_aligned = not (len(data) % 4 or data.storage_offset() % 4)
        sums += [len(data), int((data.view(torch.int32) if is_aligned else data).sum(dtype=torch.int32))]
    return {name + CHECKSUM: torch.tensor(sums)}


def put(net: nn.Module, values: Mapping[str, Any], untouched: Collection[Any] = ()) -> None:
    """Give a model these entries of its `state_dict`. Buffers may change their shape, or become None.

    Tensors are filled in place where possible, since optimisers and CUDA graphs hold on to them. One that
    several names share stays shared, unless their values differ, or it is among the `untouched`.
    """
    device = next((one.device for one in net.parameters()), None)
    filled: dict[int, tuple[Any, Any]] = {id(one): (one, one) for one in untouched}
    for name, value in values.items():
        owner, _, short = name.rpartition(".")
        module = net.get_submodule(owner)
        if short == EXTRA_STATE:
            module.set_extra_state(value.clone() if isinstance(value, Tensor) else value)
            continue
        own = getattr(module, short, None)
        if own is not None and value is not None and id(own) in filled:
            shared = filled[id(own)][1]
            is_same = plain.are_equal(plain.packed("", shared), plain.packed("", value))
            new = shared if is_same else value.to(own.device, copy=True)
        elif own is not None and value is not None and _can_hold(own, value):
            new = own
            own.data.copy_(value)
        else:
            new = None if value is None else value.to(device if own is None else own.device, copy=True)
        filled.setdefault(id(own), (own, new))
        if isinstance(own, nn.Parameter) and new is not None and new is not own:
            own.data = new
        elif new is not own:
            module._buffers[short] = new


def _can_hold(own: Tensor, value: Tensor) -> bool:
    if (own.layout, value.layout) != (torch.strided, torch.strided) or own.shape != value.shape:
        return False
    is_expanded = any(size > 1 and not stride for size, stride in zip(own.shape, own.stride(), strict=True))
    return not is_expanded and (own.dtype == value.dtype or isinstance(own, nn.Parameter))
