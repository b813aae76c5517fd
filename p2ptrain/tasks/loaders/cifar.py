"""Reads CIFAR-10 and CIFAR-100 in their binary and Python formats.

The Python format is a pickle, which a restricted unpickler reads without executing any code. It supports only
the opcodes with which Python 2 wrote dicts, lists, tuples, byte strings, integers and byte arrays. The four
allowed globals are matched by name and never imported.
"""

import struct
from collections.abc import Callable
from importlib.resources.abc import Traversable
from typing import Any, NamedTuple

import numpy as np
import torch

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import MIB
from p2ptrain.tasks.loaders import files
from p2ptrain.tasks.loaders.catalogue import CIFAR10_BATCHES
from p2ptrain.tasks.loaders.images import Bytes, LabelledImages

CHANNELS, SIDE = 3, 32
PIXELS = CHANNELS * SIDE * SIDE

FILE_BYTES_MAX = 192 * MIB
"""CIFAR-100's training file is 155 MB."""

ARRAY = "numpy.core.multiarray _reconstruct"
ALLOWED_GLOBALS = (ARRAY, "numpy._core.multiarray _reconstruct", "numpy ndarray", "numpy dtype")

DEPTH_MAX = 1 << 20
"""The unpickler's stack limit: ten times what CIFAR-100 needs."""


class _Global(str):
    """A placeholder for a global that the pickle refers to."""

    __slots__ = ()


class _Dtype:
    """A placeholder for uint8, the only supported dtype."""


class _Array:
    """A placeholder for an array, which the BUILD opcode fills."""

    content: Bytes | None = None


_MARK = object()


class _UnpicklingError(ValueError):
    """The pickle is malformed or uses an unsupported feature."""


def loads(content: bytes) -> dict[bytes, Any]:
    """Unpickle a dict of uint8 arrays and lists of integers or bytes. Raises ValueError on anything else."""
    try:
        found = _Unpickler(content).run()
    except _UnpicklingError:
        raise
    except (ValueError, LookupError, TypeError, struct.error) as error:
        raise ValueError(f"it is not a pickle of plain arrays ({type(error).__name__})") from None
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


class _Unpickler:
    def __init__(self, content: bytes) -> None:
        self._content = content
        self._at = 0
        self._stack: list[Any] = []
        self._memo: dict[int, Any] = {}

    def run(self) -> Any:
        while (code := self._take(1)) != b".":
            step = _OPCODES.get(code)
            if step is None:
                raise _UnpicklingError(f"it is not a pickle of plain arrays (instruction {code!r})")
            step(self)
            if len(self._stack) > DEPTH_MAX:
                raise _UnpicklingError("it is not a pickle of plain arrays (too deep)")
        (result,) = self._stack
        return result

    def _take(self, count: int) -> bytes:
        taken = self._content[self._at : self._at + count]
        if len(taken) != count:
            raise _UnpicklingError("it is truncated")
        self._at += count
        return taken

    def _number(self, form: str) -> int:
        (number,) = struct.unpack(form, self._take(struct.calcsize(form)))
        return int(number)

    def _line(self) -> str:
        end = self._content.index(b"\n", self._at)
        return self._take(end + 1 - self._at)[:-1].decode("ascii")

    def _since_mark(self) -> list[Any]:
        index = len(self._stack) - 1
        while self._stack[index] is not _MARK:
            index -= 1
            if index < 0:
                raise _UnpicklingError("it closes a sequence that was never opened")
        items = self._stack[index + 1 :]
        del self._stack[index:]
        return items

    def protocol(self) -> None:
        if self._number("<B") > 2:
            raise _UnpicklingError("it was not written by Python 2, unlike the official files")

    def push(self, value: Any) -> None:
        self._stack.append(value)

    def integer(self, form: str) -> None:
        self.push(self._number(form))

    def string(self, form: str) -> None:
        size = self._number(form)
        if size < 0:
            raise _UnpicklingError("it has a string of negative length")
        self.push(self._take(size))

    def memoize(self, form: str) -> None:
        self._memo[self._number(form)] = self._stack[-1]

    def recall(self, form: str) -> None:
        self.push(self._memo[self._number(form)])

    def tuple_of(self, count: int) -> None:
        if count:
            items = self._stack[-count:]
            if len(items) != count:
                raise _UnpicklingError("it pops from an empty stack")
            del self._stack[-count:]
        else:
            items = self._since_mark()
        self.push(tuple(items))

    def append(self) -> None:
        item = self._stack.pop()
        self._grow(self._stack[-1], [item])

    def appends(self) -> None:
        items = self._since_mark()
        self._grow(self._stack[-1], items)

    @staticmethod
    def _grow(target: Any, items: list[Any]) -> None:
        if type(target) is not list:
            raise _UnpicklingError("it appends to something other than a list")
        target.extend(items)

    def set_item(self) -> None:
        value, name = self._stack.pop(), self._stack.pop()
        self._set(self._stack[-1], [name, value])

    def set_items(self) -> None:
        items = self._since_mark()
        self._set(self._stack[-1], items)

    @staticmethod
    def _set(target: Any, items: list[Any]) -> None:
        names = items[::2]
        if type(target) is not dict or len(items) % 2 or any(type(name) is not bytes for name in names):
            raise _UnpicklingError("it has an invalid dict")
        target.update(zip(names, items[1::2], strict=True))

    def name(self) -> None:
        name = f"{self._line()} {self._line()}"
        if name not in ALLOWED_GLOBALS:
            raise _UnpicklingError(f"it refers to {name[:80]!r}, which plain arrays do not need")
        self.push(_Global(name))

    def call(self) -> None:
        arguments, called = self._stack.pop(), self._stack.pop()
        if called in ALLOWED_GLOBALS[:2] and arguments[0] == ALLOWED_GLOBALS[2] and type(called) is _Global:
            self.push(_Array())
        elif called == ALLOWED_GLOBALS[3] and type(called) is _Global and arguments[0] in (b"u1", b"|u1"):
            self.push(_Dtype())
        else:
            raise _UnpicklingError("it calls a function that plain arrays do not need")

    def build(self) -> None:
        state, target = self._stack.pop(), self._stack[-1]
        if type(target) is _Array:
            _, shape, kind, by_columns, content = state
            valid = (
                type(kind) is _Dtype
                and by_columns is False
                and type(shape) is tuple
                and type(content) is bytes
            )
            if not valid or not all(type(side) is int and side >= 0 for side in shape):
                raise _UnpicklingError("it contains an array of something other than bytes")
            target.content = np.frombuffer(content, np.uint8).reshape(shape)
        elif type(target) is not _Dtype:
            raise _UnpicklingError("it builds an object that plain arrays do not need")


_OPCODES: dict[bytes, Callable[[_Unpickler], None]] = {
    b"\x80": _Unpickler.protocol,
    b"(": lambda unpickler: unpickler.push(_MARK),
    b"}": lambda unpickler: unpickler.push({}),
    b"]": lambda unpickler: unpickler.push([]),
    b"N": lambda unpickler: unpickler.push(None),
    b"\x88": lambda unpickler: unpickler.push(True),
    b"\x89": lambda unpickler: unpickler.push(False),
    b"K": lambda unpickler: unpickler.integer("<B"),
    b"M": lambda unpickler: unpickler.integer("<H"),
    b"J": lambda unpickler: unpickler.integer("<i"),
    b"U": lambda unpickler: unpickler.string("<B"),
    b"T": lambda unpickler: unpickler.string("<i"),
    b"q": lambda unpickler: unpickler.memoize("<B"),
    b"r": lambda unpickler: unpickler.memoize("<I"),
    b"h": lambda unpickler: unpickler.recall("<B"),
    b"j": lambda unpickler: unpickler.recall("<I"),
    b"\x85": lambda unpickler: unpickler.tuple_of(1),
    b"\x86": lambda unpickler: unpickler.tuple_of(2),
    b"\x87": lambda unpickler: unpickler.tuple_of(3),
    b"t": lambda unpickler: unpickler.tuple_of(0),
    b"a": _Unpickler.append,
    b"e": _Unpickler.appends,
    b"s": _Unpickler.set_item,
    b"u": _Unpickler.set_items,
    b"c": _Unpickler.name,
    b"R": _Unpickler.call,
    b"b": _Unpickler.build,
}


class CifarBatch(NamedTuple):
    """Labels of shape (count,), and pixels of shape (count, 3072) as red, green and blue planes."""

    labels: Bytes
    pixels: Bytes


class CifarFormat(NamedTuple):
    """The files of one data set in one format."""

    dataset: str
    classes: int
    files: dict[str, tuple[str, ...]]
    read: Callable[[bytes], CifarBatch]
    names: str


def read(folder: Traversable, split: str, *, official: bool = True) -> LabelledImages:
    """Read `train` or `test` as images of shape (count, 3, 32, 32). `official` verifies the checksums.

    Raises:
        ConfigError: a file is missing, damaged or not the official one.
    """
    form = _form(folder)
    batches = [_read(folder / name, form, official) for name in form.files[split]]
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
        batch = form.read(content)
        if len(batch.labels) == 0 or int(batch.labels.max()) >= form.classes:
            raise ValueError(f"it has labels outside the {form.classes} classes")
    return batch


def _form(folder: Traversable) -> CifarFormat:
    """Detect the format from the file names. Raises ConfigError if none is complete."""

    def lacking(form: CifarFormat) -> list[str]:
        return [name for names in form.files.values() for name in names if not (folder / name).is_file()]

    best = min(FORMATS, key=lambda form: len(lacking(form)) / sum(map(len, form.files.values())))
    if missing := lacking(best):
        raise ConfigError(
            f"{folder} lacks {', '.join(missing)}",
            "use a folder with all the files of CIFAR-10 or CIFAR-100, in the binary or Python format",
        )
    return best


def _binary(content: bytes, label_bytes: int = 1) -> CifarBatch:
    """Split the binary format into records. In CIFAR-100, a coarse label precedes the one that we use."""
    size = label_bytes + PIXELS
    if len(content) % size:
        raise ValueError(f"its {len(content)} bytes are not a whole number of {size}-byte records")
    records = np.frombuffer(content, np.uint8).reshape(-1, size)
    return CifarBatch(records[:, label_bytes - 1], records[:, label_bytes:])


def _binary100(content: bytes) -> CifarBatch:
    return _binary(content, 2)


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


FORMATS = (
    CifarFormat(
        "cifar10",
        10,
        {"train": tuple(f"{part}.bin" for part in CIFAR10_BATCHES), "test": ("test_batch.bin",)},
        _binary,
        "batches.meta.txt",
    ),
    CifarFormat("cifar10", 10, {"train": CIFAR10_BATCHES, "test": ("test_batch",)}, _python, "batches.meta"),
    CifarFormat(
        "cifar100", 100, {"train": ("train.bin",), "test": ("test.bin",)}, _binary100, "fine_label_names.txt"
    ),
    CifarFormat("cifar100", 100, {"train": ("train",), "test": ("test",)}, _python, "meta"),
)
