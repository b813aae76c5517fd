"""Reads CIFAR-10 and CIFAR-100 in their binary and Python formats.

The Python format is a pickle, which a restricted unpickler reads without executing any code. It supports only
the opcodes with which Python 2 wrote dicts, lists, tuples, byte strings, integers and byte arrays. The four
allowed globals are matched by name and never imported.
"""

import pickletools
import warnings
from importlib.resources.abc import Traversable
from typing import Any, NamedTuple

import numpy as np
import torch

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import MIB
from p2ptrain.tasks.loaders import files
from p2ptrain.tasks.loaders.catalogue import SETS
from p2ptrain.tasks.loaders.images import Bytes, LabelledImages

CHANNELS, SIDE = 3, 32
PIXELS = CHANNELS * SIDE * SIDE

FILE_BYTES_MAX = 192 * MIB
"""CIFAR-100's training file is 155 MB."""

RECONSTRUCT = ("numpy.core.multiarray _reconstruct", "numpy._core.multiarray _reconstruct")
ALLOWED_GLOBALS = (*RECONSTRUCT, "numpy ndarray", "numpy dtype")

_MARK, _UINT8 = object(), object()
_CONSTANTS = {"MARK": _MARK, "NONE": None, "NEWTRUE": True, "NEWFALSE": False}
_OPERANDS = {"TUPLE1": 1, "TUPLE2": 2, "TUPLE3": 3, "APPEND": 1, "SETITEM": 2}
"""How many items these opcodes pop. Their plural forms pop everything since the last mark."""

DEPTH_MAX = 1 << 20
"""The unpickler's stack limit: ten times what CIFAR-100 needs."""


class CifarFormat(NamedTuple):
    """One data set in one format. The last of `files` has the test data, and `names` the class names."""

    dataset: str
    classes: int
    files: tuple[str, ...]
    names: str


FORMATS = (
    CifarFormat("cifar10", 10, SETS["cifar10"].layouts[0], "batches.meta.txt"),
    CifarFormat("cifar10", 10, SETS["cifar10"].layouts[1], "batches.meta"),
    CifarFormat("cifar100", 100, SETS["cifar100"].layouts[0], "fine_label_names.txt"),
    CifarFormat("cifar100", 100, SETS["cifar100"].layouts[1], "meta"),
)


class CifarBatch(NamedTuple):
    """Labels of shape (count,), and pixels of shape (count, 3072) as red, green and blue planes."""

    labels: Bytes
    pixels: Bytes


def read(folder: Traversable, split: str, *, official: bool = True) -> LabelledImages:
    """Read `train` or `test` as images of shape (count, 3, 32, 32). `official` verifies the checksums.

    Raises:
        ConfigError: a file is missing, damaged or not the official one.
    """
    form = _form(folder)
    names = form.files[-1:] if split == "test" else form.files[:-1]
    batches = [_read(folder / name, form, official) for name in names]
    images = torch.from_numpy(np.concatenate([batch.pixels for batch in batches]))
    labels = torch.from_numpy(np.concatenate([batch.labels for batch in batches]))
    return LabelledImages(images.view(-1, CHANNELS, SIDE, SIDE), labels.long())


def class_names(folder: Traversable) -> list[str]:
    """Return the class names in order. Raises ConfigError if their file is missing or damaged."""
    form = _form(folder)
    file = folder / form.names
    content = files.read(file, bytes_max=MIB)
    with files.reading(file):
        if file.name.endswith(".txt"):
            names = content.decode("ascii").split()
        else:
            fields = loads(content)
            listed = fields.get(b"label_names") or fields.get(b"fine_label_names") or []
            names = [name.decode("ascii") for name in listed if isinstance(name, bytes)]
        if len(names) != form.classes:
            raise ValueError(f"it lists {len(names)} classes instead of {form.classes}")
    return names


def _read(file: Traversable, form: CifarFormat, official: bool) -> CifarBatch:
    content = files.read(file, form.dataset if official else "", FILE_BYTES_MAX)
    with files.reading(file):
        batch = _binary(content, form.classes) if file.name.endswith(".bin") else _python(content)
        if len(batch.labels) == 0 or int(batch.labels.max()) >= form.classes:
            raise ValueError(f"it has labels outside the {form.classes} classes")
    return batch


def _form(folder: Traversable) -> CifarFormat:
    """Detect the format from the file names. Raises ConfigError if none is complete."""

    def lacking(form: CifarFormat) -> list[str]:
        return [name for name in form.files if not (folder / name).is_file()]

    best = min(FORMATS, key=lambda form: len(lacking(form)) / len(form.files))
    if missing := lacking(best):
        raise ConfigError(
            f"{folder} lacks {', '.join(missing)}",
            "use a folder with all the files of CIFAR-10 or CIFAR-100, in the binary or Python format",
        )
    return best


def _binary(content: bytes, classes: int) -> CifarBatch:
    """Split the binary format into records. In CIFAR-100, a coarse label precedes the one that we use."""
    label_bytes = 2 if classes == 100 else 1
    size = label_bytes + PIXELS
    if len(content) % size:
        raise ValueError(f"its {len(content)} bytes are not a whole number of {size}-byte records")
    records = np.frombuffer(content, np.uint8).reshape(-1, size)
    return CifarBatch(records[:, label_bytes - 1], records[:, label_bytes:])


def _python(content: bytes) -> CifarBatch:
    fields = loads(content)
    labels = fields.get(b"labels", fields.get(b"fine_labels"))
    pixels = fields.get(b"data")
    if not isinstance(labels, list) or not isinstance(pixels, np.ndarray):
        raise ValueError("it holds no labels or no data")
    if pixels.shape != (len(labels), PIXELS):
        raise ValueError(f"data of shape {pixels.shape} and {len(labels)} labels do not match")
    if not all(isinstance(label, int) and 0 <= label < 256 for label in labels):
        raise ValueError("its labels are not integers from 0 to 255")
    return CifarBatch(np.array(labels, np.uint8), pixels)


class _Array:
    """A placeholder for an array, which the BUILD opcode fills."""

    content: Bytes | None = None


class _UnpicklingError(ValueError):
    """The pickle is malformed or uses an unsupported feature."""


def loads(content: bytes) -> dict[bytes, Any]:
    """Unpickle a dict of uint8 arrays and lists of integers or bytes. Raises ValueError on anything else."""
    stack, memo = list[Any](), dict[int, Any]()
    try:
        with warnings.catch_warnings(action="ignore"):  # about invalid escapes in damaged names
            for opcode, argument, _ in pickletools.genops(content):  # only parses
                _interpret(opcode.name, argument, stack, memo)
                if len(stack) > DEPTH_MAX:
                    raise _UnpicklingError("it is not a pickle of plain arrays (too deep)")
        (found,) = stack
    except _UnpicklingError:
        raise
    except (ValueError, LookupError, TypeError):
        raise ValueError("it is truncated, or is not a pickle of plain arrays") from None
    if type(found) is not dict:
        raise ValueError("it is not a pickle of a dict")
    return {name: _plain(value) for name, value in found.items()}


def _plain(found: Any) -> Any:
    """Unwrap an array, and reject any other placeholder."""
    if type(found) is _Array and found.content is not None:
        return found.content
    plain = all(type(item) in (int, bytes) for item in found) if type(found) is list else False
    if plain or type(found) in (int, bytes):
        return found
    raise _UnpicklingError("it contains something other than plain arrays, lists and numbers")


def _interpret(opcode: str, argument: Any, stack: list[Any], memo: dict[int, Any]) -> None:
    """Apply one opcode. Strings become bytes, so a `str` on the stack is always an allowed global's name."""
    match opcode:
        case "PROTO" if argument > 2:
            raise _UnpicklingError("it was not written by Python 2, unlike the official files")
        case "PROTO" | "STOP":
            pass
        case _ if opcode in _CONSTANTS:
            stack.append(_CONSTANTS[opcode])
        case "EMPTY_DICT" | "EMPTY_LIST":
            stack.append({} if opcode == "EMPTY_DICT" else [])
        case "GLOBAL" if argument not in ALLOWED_GLOBALS:
            raise _UnpicklingError(f"it refers to {argument[:80]!r}, which plain arrays do not need")
        case "GLOBAL" | "BININT" | "BININT1" | "BININT2":
            stack.append(argument)
        case "BINSTRING" | "SHORT_BINSTRING":
            stack.append(argument.encode("latin-1"))
        case "BINPUT" | "LONG_BINPUT":
            memo[argument] = stack[-1]
        case "BINGET" | "LONG_BINGET":
            stack.append(memo[argument])
        case "TUPLE" | "TUPLE1" | "TUPLE2" | "TUPLE3":
            stack.append(tuple(_pop_operands(opcode, stack)))
        case "APPEND" | "APPENDS":
            items = _pop_operands(opcode, stack)
            if type(stack[-1]) is not list:
                raise _UnpicklingError("it appends to something other than a list")
            stack[-1].extend(items)
        case "SETITEM" | "SETITEMS":
            items = _pop_operands(opcode, stack)
            if type(stack[-1]) is not dict or any(type(name) is not bytes for name in items[::2]):
                raise _UnpicklingError("it has an invalid dict")
            stack[-1].update(zip(items[::2], items[1::2], strict=True))
        case "REDUCE":
            stack.append(_placeholder(arguments=stack.pop(), function=stack.pop()))
        case "BUILD":
            _fill(state=stack.pop(), target=stack[-1])
        case _:
            raise _UnpicklingError(f"it is not a pickle of plain arrays (instruction {opcode})")


def _pop_operands(opcode: str, stack: list[Any]) -> list[Any]:
    if opcode in _OPERANDS:
        return [stack.pop() for _ in range(_OPERANDS[opcode])][::-1]
    return list(iter(stack.pop, _MARK))[::-1]


def _placeholder(function: Any, arguments: Any) -> object:
    if function in RECONSTRUCT and arguments[0] == "numpy ndarray":
        return _Array()
    if function == "numpy dtype" and arguments[0] in (b"u1", b"|u1"):
        return _UINT8
    raise _UnpicklingError("it calls a function that plain arrays do not need")


def _fill(target: Any, state: Any) -> None:
    if type(target) is _Array:
        _, shape, dtype, by_columns, content = state
        has_shape = type(shape) is tuple and all(type(side) is int and side >= 0 for side in shape)
        if not (has_shape and dtype is _UINT8 and by_columns is False and type(content) is bytes):
            raise _UnpicklingError("it contains an array of something other than bytes")
        target.content = np.frombuffer(content, np.uint8).reshape(shape)
    elif target is not _UINT8:
        raise _UnpicklingError("it builds an object that plain arrays do not need")
