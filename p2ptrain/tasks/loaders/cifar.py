"""Reads CIFAR-10 and CIFAR-100 in their binary and their python version.

Reads the pickles that CIFAR comes in, and nothing else: no code can be reached from their bytes.

A pickle is a program for a machine with a stack. This one knows only the instructions with which Python 2
wrote dicts, lists, tuples, byte strings, integers and arrays of bytes. Of the four names that a pickle may
ask for, none is looked up: they are told apart by their text.
"""

import struct
from collections.abc import Callable
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import MIB
from p2ptrain.tasks.loaders import files
from p2ptrain.tasks.loaders.catalogue import PARTS
from p2ptrain.tasks.loaders.pictures import Pictures

ARRAY = "numpy.core.multiarray _reconstruct"
NAMES = (ARRAY, "numpy._core.multiarray _reconstruct", "numpy ndarray", "numpy dtype")

DEPTH_MAX = 1 << 20
"""Things on the stack: ten times the most that CIFAR-100 puts there at once."""


class _Name(str):
    """A name that the pickle asked for."""

    __slots__ = ()


class _Kind:
    """A dtype: bytes, the only one there is here."""


class _Array:
    """An array that is not filled yet."""

    def __init__(self) -> None:
        self.content: np.ndarray[Any, np.dtype[np.uint8]] | None = None


_MARK = object()


class _RefusedError(ValueError):
    """What this reader does not read, in words."""


def loads(content: bytes) -> dict[bytes, Any]:
    """Return the dict that a pickle holds: of arrays, which are uint8, and lists of integers or bytes.

    Raises:
        ValueError: it is damaged, or holds anything else.
    """
    try:
        found = _Machine(content).run()
    except _RefusedError:
        raise
    except (ValueError, LookupError, TypeError, struct.error) as error:
        raise ValueError(f"it is not a pickle of plain arrays ({type(error).__name__})") from None
    if type(found) is not dict:
        raise ValueError("it is not a pickle of a dict")
    return {name: _plain(value) for name, value in found.items()}


def _plain(found: Any) -> Any:
    """Return the content of an array in its place, and refuse what is only a part of one."""
    if type(found) is _Array and found.content is not None:
        return found.content
    plain = all(type(item) in (int, bytes) for item in found) if type(found) is list else False
    if plain or type(found) in (int, bytes):
        return found
    raise _RefusedError("it holds something else than plain arrays, lists and numbers")


class _Machine:
    def __init__(self, content: bytes) -> None:
        self._content = content
        self._at = 0
        self._stack: list[Any] = []
        self._memo: dict[int, Any] = {}

    def run(self) -> Any:
        """Carry out instructions up to the stop."""
        while (code := self._take(1)) != b".":
            step = _STEPS.get(code)
            if step is None:
                raise _RefusedError(f"it is not a pickle of plain arrays (instruction {code!r})")
            step(self)
            if len(self._stack) > DEPTH_MAX:
                raise _RefusedError("it is not a pickle of plain arrays (too deep)")
        (result,) = self._stack
        return result

    def _take(self, count: int) -> bytes:
        taken = self._content[self._at : self._at + count]
        if len(taken) != count:
            raise _RefusedError("it ends too early")
        self._at += count
        return taken

    def _number(self, form: str) -> int:
        (number,) = struct.unpack(form, self._take(struct.calcsize(form)))
        return int(number)

    def _line(self) -> str:
        end = self._content.index(b"\n", self._at)
        return self._take(end + 1 - self._at)[:-1].decode("ascii")

    def _since_mark(self) -> list[Any]:
        place = len(self._stack) - 1
        while self._stack[place] is not _MARK:
            place -= 1
            if place < 0:
                raise _RefusedError("it has an end without a beginning")
        items = self._stack[place + 1 :]
        del self._stack[place:]
        return items

    def push(self, value: Any) -> None:
        self._stack.append(value)

    def integer(self, form: str) -> None:
        self.push(self._number(form))

    def string(self, form: str) -> None:
        size = self._number(form)
        if size < 0:
            raise _RefusedError("it has a string of negative length")
        self.push(self._take(size))

    def keep(self, form: str) -> None:
        self._memo[self._number(form)] = self._stack[-1]

    def recall(self, form: str) -> None:
        self.push(self._memo[self._number(form)])

    def tuple_of(self, count: int) -> None:
        if count:
            items = self._stack[-count:]
            if len(items) != count:
                raise _RefusedError("it takes more than there is")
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
            raise _RefusedError("it appends to what is no list")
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
            raise _RefusedError("it fills what is no dict")
        target.update(zip(names, items[1::2], strict=True))

    def name(self) -> None:
        asked = f"{self._line()} {self._line()}"
        if asked not in NAMES:
            raise _RefusedError(f"it asks for {asked[:80]!r}, which no pickle of plain arrays needs")
        self.push(_Name(asked))

    def call(self) -> None:
        arguments, called = self._stack.pop(), self._stack.pop()
        if called in NAMES[:2] and arguments[0] == NAMES[2] and type(called) is _Name:
            self.push(_Array())
        elif called == NAMES[3] and type(called) is _Name and arguments[0] in (b"u1", b"|u1"):
            self.push(_Kind())
        else:
            raise _RefusedError("it calls what no pickle of plain arrays needs")

    def build(self) -> None:
        state, target = self._stack.pop(), self._stack[-1]
        if type(target) is _Array:
            _, shape, kind, by_columns, content = state
            sound = (
                type(kind) is _Kind
                and by_columns is False
                and type(shape) is tuple
                and type(content) is bytes
            )
            if not sound or not all(type(side) is int and side >= 0 for side in shape):
                raise _RefusedError("it holds an array of something else than bytes")
            target.content = np.frombuffer(content, np.uint8).reshape(shape)
        elif type(target) is not _Kind:
            raise _RefusedError("it builds what no pickle of plain arrays needs")


def _protocol(machine: _Machine) -> None:
    if machine._number("<B") > 2:
        raise _RefusedError("it was not written by Python 2, as the official files are")


_STEPS: dict[bytes, Callable[[_Machine], None]] = {
    b"\x80": _protocol,
    b"(": lambda machine: machine.push(_MARK),
    b"}": lambda machine: machine.push({}),
    b"]": lambda machine: machine.push([]),
    b"N": lambda machine: machine.push(None),
    b"\x88": lambda machine: machine.push(True),
    b"\x89": lambda machine: machine.push(False),
    b"K": lambda machine: machine.integer("<B"),
    b"M": lambda machine: machine.integer("<H"),
    b"J": lambda machine: machine.integer("<i"),
    b"U": lambda machine: machine.string("<B"),
    b"T": lambda machine: machine.string("<i"),
    b"q": lambda machine: machine.keep("<B"),
    b"r": lambda machine: machine.keep("<I"),
    b"h": lambda machine: machine.recall("<B"),
    b"j": lambda machine: machine.recall("<I"),
    b"\x85": lambda machine: machine.tuple_of(1),
    b"\x86": lambda machine: machine.tuple_of(2),
    b"\x87": lambda machine: machine.tuple_of(3),
    b"t": lambda machine: machine.tuple_of(0),
    b"a": _Machine.append,
    b"e": _Machine.appends,
    b"s": _Machine.set_item,
    b"u": _Machine.set_items,
    b"c": _Machine.name,
    b"R": _Machine.call,
    b"b": _Machine.build,
}


CHANNELS, SIDE = 3, 32
PIXELS = CHANNELS * SIDE * SIDE

FILE_BYTES_MAX = 192 * MIB
"""CIFAR-100's train data are 155 MB."""

Bytes = npt.NDArray[np.uint8]


class Batch(NamedTuple):
    """labels: uint8 of shape (count,). pixels: uint8 of shape (count, 3072), planes of red, green, blue."""

    labels: Bytes
    pixels: Bytes


class Form(NamedTuple):
    """One of the four ways in which the two sets come."""

    dataset: str
    classes: int
    files: dict[str, tuple[str, ...]]
    read: Callable[[bytes, bool], Batch]
    names: str


def find(dataset: str) -> Path:
    """Return the folder with `cifar10` or `cifar100`; get it if need be.

    Raises:
        ConfigError: it is not here, and could not be got.
    """
    return files.find(dataset)


def read(folder: Traversable, split: str, *, coarse: bool = False, official: bool = True) -> Pictures:
    """Read a split: images of shape (count, 3, 32, 32), classes as in the files.

    Args:
        folder: holds the files of one version of one of the sets.
        split: `train` or `test`.
        coarse: CIFAR-100's 20 kinds in place of its 100 classes.
        official: only the publisher's bytes will do.

    Raises:
        ConfigError: a file is missing, damaged or another.
    """
    form = _form(folder)
    batches = [_read(folder / name, form, coarse, official) for name in form.files[split]]
    images = torch.from_numpy(np.concatenate([batch.pixels for batch in batches]))
    labels = torch.from_numpy(np.concatenate([batch.labels for batch in batches]))
    return Pictures(images.view(-1, CHANNELS, SIDE, SIDE), labels.long())


def class_names(folder: Traversable) -> list[str]:
    """Return what the classes are called, in their order.

    Raises:
        ConfigError: the file that says it is missing or damaged.
    """
    form = _form(folder)
    file = folder / form.names
    content = files.read(file, most=MIB)
    with files.reading(file):
        if file.name.endswith(".txt"):
            names = content.decode("ascii").split()
        else:
            held = loads(content)
            listed = held.get(b"label_names") or held.get(b"fine_label_names") or []
            names = [name.decode("ascii") for name in listed if isinstance(name, bytes)]
        if len(names) != form.classes:
            raise ValueError(f"it names {len(names)} classes in place of {form.classes}")
    return names


def _read(file: Traversable, form: Form, coarse: bool, official: bool) -> Batch:
    content = files.read(file, form.dataset if official else "", FILE_BYTES_MAX)
    with files.reading(file):
        batch = form.read(content, coarse)
        if len(batch.labels) == 0 or int(batch.labels.max()) >= form.classes:
            raise ValueError(f"it has classes that are not among the {form.classes}")
    return batch


def _form(folder: Traversable) -> Form:
    """Tell by the names of its files what a folder holds.

    Raises:
        ConfigError: none of the forms is there whole.
    """

    def lacking(form: Form) -> list[str]:
        return [name for names in form.files.values() for name in names if not (folder / name).is_file()]

    best = min(FORMS, key=lambda form: len(lacking(form)) / sum(map(len, form.files.values())))
    if missing := lacking(best):
        raise ConfigError(
            f"{folder} lacks {', '.join(missing)}",
            "name a folder with all files of CIFAR-10 or CIFAR-100, in the binary or the python version",
        )
    return best


def _records(content: bytes, labels: int, place: int) -> Batch:
    """Cut the binary version: so many labels, of which one is wanted, then the pixels."""
    size = labels + PIXELS
    if len(content) % size:
        raise ValueError(f"its {len(content)} bytes are no whole number of pictures of {size}")
    records = np.frombuffer(content, np.uint8).reshape(-1, size)
    return Batch(records[:, place], records[:, labels:])


def _binary10(content: bytes, coarse: bool) -> Batch:
    return _records(content, 1, 0)


def _binary100(content: bytes, coarse: bool) -> Batch:
    return _records(content, 2, 0 if coarse else 1)


def _python(content: bytes, coarse: bool) -> Batch:
    held = loads(content)
    names = (b"coarse_labels",) if coarse else (b"labels", b"fine_labels")
    labels = next((held[name] for name in names if name in held), None)
    pixels = held.get(b"data")
    if not isinstance(labels, list) or not isinstance(pixels, np.ndarray):
        raise ValueError("it holds no labels or no data")
    if pixels.shape != (len(labels), PIXELS):
        raise ValueError(f"data of shape {pixels.shape} and {len(labels)} labels do not fit together")
    if not all(isinstance(label, int) and 0 <= label < 256 for label in labels):
        raise ValueError("its labels are no small numbers")
    return Batch(np.array(labels, np.uint8), pixels)


FORMS = (
    Form(
        "cifar10",
        10,
        {"train": tuple(f"{part}.bin" for part in PARTS), "test": ("test_batch.bin",)},
        _binary10,
        "batches.meta.txt",
    ),
    Form("cifar10", 10, {"train": PARTS, "test": ("test_batch",)}, _python, "batches.meta"),
    Form(
        "cifar100", 100, {"train": ("train.bin",), "test": ("test.bin",)}, _binary100, "fine_label_names.txt"
    ),
    Form("cifar100", 100, {"train": ("train",), "test": ("test",)}, _python, "meta"),
)
