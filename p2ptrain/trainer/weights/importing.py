"""Imports weights from safetensors files and torch checkpoints without running any code in them."""

import pickle as _pickle  # noqa: TID251 - only the name of its error is used
import re
import struct
import warnings
import zipfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import safetensors
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.weights import extras, old_torch_files, plain

WEIGHT_KEYS = ("state_dict", "model_state_dict", "model_state", "model", "module", "net", "weights")
"""Keys under which training scripts usually save the weights."""

NAMED = 3
"""How many names an error message lists."""

CORRUPTION_ERRORS = (
    _pickle.UnpicklingError,
    struct.error,
    zipfile.BadZipFile,
    ArithmeticError,
    AssertionError,
    AttributeError,
    EOFError,
    LookupError,
    MemoryError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""What torch raises for a truncated or corrupt file, apart from OSError."""

_CODE = re.compile(r"GLOBAL ([\w.]+)")

COUNTERS = (torch.int64, torch.int32, torch.uint8, torch.bool)

OTHER_KINDS = {
    b"version https://git-lfs": ("only a Git LFS pointer to the weights", "fetch the file: `git lfs pull`"),
    b"<": ("a web page", "download the file itself, not the page that shows it"),
    b"GGUF": ("a GGUF file", ""),
    b"\x89HDF": ("an HDF5 (Keras) file", ""),
    b"\x93NUMPY": ("a NumPy array", ""),
    b"\x1f\x8b": ("compressed with gzip", "unpack it first"),
}
"""A description and a hint for other file types, by magic bytes."""

PLAIN_DATA = (
    "argparse.Namespace",
    "types.SimpleNamespace",
    "datetime.datetime",
    "numpy.dtype",
    "numpy.ndarray",
    *(f"numpy.{core}.multiarray.{name}" for core in ("core", "_core") for name in ("scalar", "_reconstruct")),
    *(f"{module}.{kind}Path" for module in ("pathlib", "pathlib._local") for kind in ("Posix", "Windows")),
)
"""Types that scripts save next to the weights, such as arguments. They are skipped, not constructed."""

_SHARD = re.compile(r"(.*)-[0-9]{5}-of-([0-9]{5})(\.\w+)")
STATE_DICT_HINT = "save the weights alone: torch.save(net.state_dict(), …)"
FORMAT_HINT = "use a .safetensors file or a torch checkpoint"

Notify = Callable[[str], None]


class _Skipped:
    def __init__(self, *_: object) -> None: ...

    def __setstate__(self, _: object) -> None: ...


def read(path: Path, notify: Notify = lambda _: None) -> dict[str, Tensor]:
    """Read a file's tensors onto the CPU. Given one shard, read all shards.

    Raises:
        WeightsError: the file is missing, damaged, of another type, or contains code.
    """
    shard = _SHARD.fullmatch(path.name)
    if shard is None or not path.exists():
        return _read_one(path, notify)
    count = int(shard[2])
    parts = [path.with_name(f"{shard[1]}-{n:05}-of-{shard[2]}{shard[3]}") for n in range(1, count + 1)]
    if missing := [part.name for part in parts if not part.exists()]:
        raise WeightsError(f"{path} is one part of {count}", f"put {abbreviate(missing)} beside it")
    return {name: value for part in parts for name, value in _read_one(part, notify).items()}


def _read_one(path: Path, notify: Notify) -> dict[str, Tensor]:
    try:
        with path.open("rb") as file:
            head = file.read(32)
        if head[4:9] != b"\0\0\0\0{":  # safetensors starts with a length, so its first byte can be anything
            _refuse_other_kinds(path, head)
            if head.startswith((b"PK", b"\x80")):
                return _tensors(_read_torch(path, is_archive=head.startswith(b"PK")), path, notify)
        return load_file(path)
    except (OSError, safetensors.SafetensorError) as error:
        why = getattr(error, "strerror", None) or str(error)
        raise WeightsError(f"{path} cannot be read as weights: {why}", FORMAT_HINT) from None


def _refuse_other_kinds(path: Path, head: bytes) -> None:
    for start, (kind, hint) in OTHER_KINDS.items():
        if head.lstrip().startswith(start):
            raise WeightsError(f"{path} is {kind}", hint or FORMAT_HINT)
    if path.suffix.lower() == ".onnx":
        raise WeightsError(f"{path} is an ONNX model", STATE_DICT_HINT)
    with suppress(*CORRUPTION_ERRORS), zipfile.ZipFile(path) as archive:
        names = {name.partition("/")[2] for name in archive.namelist()}
        if names & {"constants.pkl", "archive_format"}:
            kind = "TorchScript" if "constants.pkl" in names else "a torch.export archive"
            raise WeightsError(f"{path} is {kind}: a program, not only weights", STATE_DICT_HINT)
        if "data.pkl" not in names:
            raise WeightsError(f"{path} is a zip archive, but not a torch checkpoint", FORMAT_HINT)


def load_weights(net: nn.Module, path: str | Path) -> None:
    """Load an export into a model, also if it has sparse, growing or unusual buffers. Raises WeightsError."""
    load_into(read(Path(path)), net)


def load_into(tensors: Mapping[str, Tensor], net: nn.Module) -> None:
    """Load weights into a model, adding or removing a common name prefix.

    Missing or extra counters are ignored, as they do not affect the output. Tied tensors need only one name.

    Raises:
        WeightsError: a name is missing or unexpected, a parameter's shape differs, or training had diverged.
    """
    wanted, found = net.state_dict(), plain.unpacked(tensors)
    renamed = _rename({name.replace("_orig_mod.", ""): value for name, value in found.items()}, wanted)
    unset = [
        f"{prefix}.{name}".removeprefix(".")
        for prefix, module in net.named_modules()
        for name, buffer in module._buffers.items()
        if buffer is None
    ]
    renamed = {
        name: one for name, one in renamed.items() if name in wanted or name in unset or not _is_counter(one)
    }
    dense = {
        name: one for name, one in wanted.items() if _is_dense(one) and not name.endswith(plain.EXTRA_STATE)
    }
    filled = {dense[name].data_ptr() for name in renamed if name in dense}
    needed = [name for name, value in dense.items() if value.dtype not in COUNTERS]
    missing = [name for name in needed if name not in renamed and dense[name].data_ptr() not in filled]
    extra = [name for name in renamed if name not in wanted and name not in unset]
    if missing or extra:
        problems = {"missing": missing, "unexpected": extra}
        parts = [f"{abbreviate(names)} {problem}" for problem, names in problems.items() if names]
        raise WeightsError(
            f"the weights belong to another model: {', and '.join(parts)}",
            "choose the matching model: `--set model=…`",
        )
    buffers = {*dict(net.named_buffers(remove_duplicate=False)), *unset}
    others = {name: one for name, one in renamed.items() if name in buffers or name not in dense}
    for name, value in renamed.items():
        there, here = (tuple(getattr(one, "shape", ())) for one in (value, wanted.get(name)))
        if name not in others and (there != here or not _is_dense(value)):
            raise WeightsError(
                f"the shapes differ: `{name}` is {there} in the file and {here} in the model",
                "use the settings they were trained with, such as `--set width=…`",
            )
        if name in dense and there == here and _is_dense(value):
            if not extras.is_finite(value) and extras.is_finite(dense[name]):
                raise WeightsError(f"the weights are not finite: `{name}`", "their training run diverged")
            if name in others:
                others[name] = value.to(dense[name].dtype)
    for name in renamed.keys() - others.keys():
        dense[name].copy_(renamed[name])
    extras.put(net, others)


def _is_dense(value: Any) -> bool:
    return isinstance(value, Tensor) and value.layout == torch.strided


def _is_counter(value: Any) -> bool:
    return isinstance(value, Tensor) and value.ndim == 0 and value.dtype in COUNTERS


def _read_torch(path: Path, *, is_archive: bool) -> Any:
    skipped = torch.serialization.safe_globals([(_Skipped, name) for name in PLAIN_DATA])
    try:
        with warnings.catch_warnings(action="ignore"), skipped:
            archive = path if is_archive else old_torch_files.as_archive(path.read_bytes())
            return torch.load(archive, map_location="cpu", weights_only=True)  # noqa: TID251 - runs no code
    except CORRUPTION_ERRORS as error:
        names = _CODE.search(str(error)) if isinstance(error, _pickle.UnpicklingError) else None
        if names:
            raise WeightsError(
                f"{path} contains code, not only weights: it refers to `{names[1]}`, which was not run",
                STATE_DICT_HINT,
            ) from None
        raise WeightsError(f"{path} is damaged or is not a torch checkpoint", "get the file again") from None


def _tensors(content: Any, path: Path, notify: Notify) -> dict[str, Tensor]:
    """Find the weights among what a training script saved."""
    for _ in range(8):  # a mapping may contain itself
        if not isinstance(content, Mapping):
            break
        tensors = {str(name): value for name, value in content.items() if isinstance(value, Tensor)}
        sets = [name for name, value in content.items() if _are_weights(value)]
        usual = [name for name in WEIGHT_KEYS if isinstance(content.get(name), Mapping)]
        if not usual and (not sets or any(value.ndim > 1 for value in tensors.values())):
            if tensors:
                return tensors
            break
        chosen = (usual or sets)[0]
        if others := [clean(str(name)) for name in sets if name != chosen]:
            taken = clean(str(chosen))
            notify(
                f"{path} holds {len(others) + 1} sets of weights: took `{taken}`, not {abbreviate(others)}"
            )
        content = content[chosen]
    raise WeightsError(
        f"{path} holds no weights", f"expected a state_dict, possibly under {', '.join(WEIGHT_KEYS)}"
    )


def _are_weights(value: Any) -> bool:
    inside = value.values() if isinstance(value, Mapping) else ()
    return any(isinstance(one, Tensor) and one.ndim > 1 for one in inside)


def _rename(found: Mapping[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Add or remove the prefix that makes the most names match, preferring no change."""
    extra = {other[: -len(name)] for other in found for name in wanted if other.endswith(f".{name}")}
    missing = {name[: -len(other)] for other in found for name in wanted if name.endswith(f".{other}")}
    options = [[name.removeprefix(prefix) for name in found] for prefix in ("", *sorted(extra))]
    options += [[prefix + name for name in found] for prefix in sorted(missing)]
    distinct = (names for names in options if len(set(names)) == len(names))
    return dict(zip(max(distinct, key=lambda names: len(wanted.keys() & names)), found.values(), strict=True))


def abbreviate(names: list[str]) -> str:
    shown = ", ".join(f"`{name}`" for name in names[:NAMED])
    return f"{shown} and {len(names) - NAMED} more" if len(names) > NAMED else shown
