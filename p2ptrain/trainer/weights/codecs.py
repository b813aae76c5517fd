"""Trained numbers as few bytes, and back. A new codec is a new file and a line in the table.

Both ways are pure functions of tensors, on any device. The size of the bytes follows from the count of
numbers alone. Whatever the bytes are, what comes back is finite, or they are refused.

The largest few of each chunk, by place, sign and one of two sizes; all others count as zero.

14 bits for each number that is kept, and 8 bytes for each chunk. What is left out must not be lost: see
`strategy/outer_step.py`. Source: SparseLoCo (2508.15706), which sends 2 bits a value as well.

Whole steps from -127 to 127, of a size that each block of numbers has for itself: 1.004 bytes a number.

As the numbers are: 4 bytes each, exact.

Rounded to 8 bits of precision: 2 bytes a number.

Whether numbers are finite, told by the least and the greatest: 50 times faster than one by one.

What a codec is.

Places of 12 bits and values of 2 bits, packed into bytes; what fills up the last bytes is not read.
"""

from collections.abc import Iterator
from math import ceil, log2
from typing import Protocol

import torch
from msgspec import Struct
from torch import Tensor
from torch.nn.functional import pad

from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.protocol.manifest import AUTO


def places_bytes(count: int) -> int:
    """Return how many bytes so many places take."""
    return -(-count // 2) * 3


def pack_places(places: Tensor) -> Tensor:
    """Write numbers from 0 to 4095, two in three bytes, the low bits first."""
    first, second = pad(places, (0, len(places) % 2)).view(-1, 2).unbind(1)
    packed = torch.stack([first & 255, first >> 8 | (second & 15) << 4, second >> 4], 1)
    return packed.to(torch.uint8).view(-1)


def unpack_places(data: Tensor, count: int) -> Tensor:
    """Read so many places: int64."""
    low, middle, high = data.long().view(-1, 3).unbind(1)
    return torch.stack([low | (middle & 15) << 8, middle >> 4 | high << 4], 1).view(-1)[:count]


def values_bytes(count: int) -> int:
    """Return how many bytes so many values take."""
    return -(-count // 4)


def pack_values(values: Tensor) -> Tensor:
    """Write numbers from 0 to 3, four in a byte, the low bits first."""
    first, second, third, fourth = pad(values, (0, -len(values) % 4)).view(-1, 4).unbind(1)
    return (first | second << 2 | third << 4 | fourth << 6).to(torch.uint8)


def unpack_values(data: Tensor, count: int) -> Tensor:
    """Read so many values: int64."""
    numbers = data.long()
    return torch.stack([numbers >> shift & 3 for shift in (0, 2, 4, 6)], 1).view(-1)[:count]


class Part(Struct, frozen=True):
    """A stretch of a codec's bytes that is no tensor of the net, as safetensors describes it.

    name: begins with a dot: no tensor of a net does.
    tag: its number format.
    """

    name: str
    tag: str
    count: int
    size_bytes: int


class Codec(Protocol):
    """One way to write `count` float32 numbers: first the parts, then `width` bytes for each number.

    Attributes:
        name: as in manifests and headers.
        whole: fit for weights; otherwise for differences only.
        tag: what safetensors calls the format of a number; empty if numbers are not written one by one.
        width: bytes of a number.
    """

    name: str
    whole: bool
    tag: str
    width: int

    def parts(self, count: int) -> tuple[Part, ...]:
        """Return what comes before the numbers."""
        ...

    def encode(self, vector: Tensor) -> Tensor:
        """Return bytes, uint8, where the numbers are; they may share memory with the numbers.

        Args:
            vector: shape (count,), float32, contiguous, count > 0.

        Raises:
            WeightsError: a number is not finite, or leaves the codec's range.
        """
        ...

    def decode(self, data: Tensor, count: int) -> Tensor:
        """Return numbers, shape (count,), float32, where the bytes are; they may share memory with the bytes.

        Args:
            data: shape (size(count),), uint8, contiguous, at a multiple of 4 bytes.
            count: of numbers.

        Raises:
            WeightsError: no numbers are written like that.
        """
        ...

    def bound(self, vector: Tensor) -> Tensor:
        """Return how far each number may be off after both ways: shape (count,)."""
        ...


def size(codec: Codec, count: int) -> int:
    """Return how many bytes `count` numbers take."""
    return sum(part.size_bytes for part in codec.parts(count)) + count * codec.width


def check_finite(vector: Tensor) -> None:
    """Demand that every number is finite.

    Raises:
        WeightsError: one is not.
    """
    check(torch.isfinite(torch.stack(torch.aminmax(vector))))  # NaN goes through


def check(fits: Tensor) -> None:
    """Demand that all of it is true. Only here a codec waits for the device.

    Raises:
        WeightsError: it is not.
    """
    if not bool(fits.all()):
        raise WeightsError("weights that are not finite, or out of range")


PRECISION = 2.0**-8
"""Largest relative error of a number that is not tiny."""

TINIEST = 2.0**-133
"""The smallest number of this format above zero."""


class BF16:
    """Range of float32, up to 3.39e38."""

    name = "bf16"
    whole = True
    tag = "BF16"
    width = 2

    def parts(self, count: int) -> tuple[Part, ...]:
        return ()

    def encode(self, vector: Tensor) -> Tensor:
        numbers = vector.to(torch.bfloat16)
        check_finite(numbers)
        return numbers.view(torch.uint8)

    def decode(self, data: Tensor, count: int) -> Tensor:
        vector = data.view(torch.bfloat16).float()
        check_finite(vector)
        return vector

    def bound(self, vector: Tensor) -> Tensor:
        return vector.abs() * PRECISION + TINIEST


class F32:
    """Neither way copies anything."""

    name = "f32"
    whole = True
    tag = "F32"
    width = 4

    def parts(self, count: int) -> tuple[Part, ...]:
        return ()

    def encode(self, vector: Tensor) -> Tensor:
        check_finite(vector)
        return vector.view(torch.uint8)

    def decode(self, data: Tensor, count: int) -> Tensor:
        vector = data.view(torch.float32)
        check_finite(vector)
        return vector

    def bound(self, vector: Tensor) -> Tensor:
        return torch.zeros_like(vector)


BLOCK = 1024
"""Numbers that share a step. One outlier costs only so many others their precision, for 0.4 % more bytes."""

STEPS = 127
SCALE_MIN = torch.finfo(torch.float32).tiny
SCALE_MAX = 2.0**120
"""A step of 0 divides badly; 128 of the largest one are finite."""

AT_ONCE = 31 << 10
"""So many numbers stay in a processor's cache, and are just too few for torch to use several threads: these
would wait for each other after each operation, 20 ms at a time on a busy computer (measured)."""

ROUNDING = 1.5 * 2.0**23
"""Added and taken away again, it rounds to whole numbers; for `round` torch does use several threads."""

SLACK = 1e-4
"""Multiplying and rounding put a number that much of a step further off than half of it, at most."""


class Int8:
    """Numbers up to 1.6e38."""

    name = "int8"
    whole = True
    tag = "I8"
    width = 1

    def parts(self, count: int) -> tuple[Part, ...]:
        blocks = -(-count // BLOCK)
        return (Part(".scales", "F32", blocks, 4 * blocks),)

    def encode(self, vector: Tensor) -> Tensor:
        data = torch.empty(size(self, len(vector)), dtype=torch.uint8, device=vector.device)
        scales, steps = _cut(data, len(vector))
        for numbers, blocks, width in _groups(len(vector), vector.device):
            group = vector[numbers].view(-1, width)
            sizes = group.abs()
            scale = sizes.amax(1).div_(STEPS).clamp_min_(SCALE_MIN)
            scales[blocks] = scale
            torch.mul(group, scale.reciprocal_().unsqueeze(1), out=sizes)
            steps[numbers].copy_(sizes.add_(ROUNDING).sub_(ROUNDING).view(-1))
        check(scales <= SCALE_MAX)  # NaN is not
        return data

    def decode(self, data: Tensor, count: int) -> Tensor:
        scales, steps = _cut(data, count)
        check((scales >= SCALE_MIN) & (scales <= SCALE_MAX))
        vector = torch.empty(count, device=data.device)
        for numbers, blocks, width in _groups(count, data.device):
            group = vector[numbers].view(-1, width)
            group.copy_(steps[numbers].view(-1, width)).mul_(scales[blocks].unsqueeze(1))
        return vector

    def bound(self, vector: Tensor) -> Tensor:
        bound = torch.empty_like(vector)
        for numbers, _, width in _groups(len(vector), vector.device):
            group = vector[numbers].view(-1, width)
            scale = group.abs().amax(1, keepdim=True).div_(STEPS).clamp_min_(SCALE_MIN)
            bound[numbers].view(-1, width).copy_(scale * (0.5 + SLACK))
        return bound


def _cut(data: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """Return the scales and the steps that bytes hold."""
    head = len(data) - count
    return data[:head].view(torch.float32), data[head:].view(torch.int8)


def _groups(count: int, device: torch.device) -> Iterator[tuple[slice, slice, int]]:
    """Cut numbers into what is worked on at once: which numbers, which blocks, and how long those are."""
    even = count // BLOCK * BLOCK
    at_once = AT_ONCE if device.type == "cpu" else max(even, BLOCK)
    for begin in range(0, even, at_once):
        end = min(begin + at_once, even)
        yield slice(begin, end), slice(begin // BLOCK, end // BLOCK), BLOCK
    if even < count:
        yield slice(even, count), slice(even // BLOCK, even // BLOCK + 1), count - even


CHUNK = 4096
"""Numbers that compete with each other; a place among them takes 12 bits."""


TINY = torch.finfo(torch.float32).tiny
"""Dividing by less is not exact."""

NEGATIVE, LARGE = 2, 1
"""What the two bits of a value say."""


class TopK:
    """Any finite numbers.

    Args:
        percent: of a chunk that is kept, rounded up.
    """

    whole = False
    tag = ""
    width = 0

    def __init__(self, name: str, percent: int) -> None:
        self.name = name
        self._percent = percent

    def parts(self, count: int) -> tuple[Part, ...]:
        scales = 2 * -(-count // CHUNK)
        kept = count // CHUNK * self._kept(CHUNK) + self._kept(count % CHUNK)
        places, values = places_bytes(kept), values_bytes(kept)
        return (
            Part(".scales", "F32", scales, 4 * scales),
            Part(".places", "U8", places, places),
            Part(".values", "U8", values, values),
        )

    def encode(self, vector: Tensor) -> Tensor:
        sketches = [
            _sketch(some, self._kept(some.shape[1]))
            for chunks in _chunks(vector)
            for some in torch.split(chunks, AT_ONCE // self._kept(chunks.shape[1]))
        ]
        scales, places, values = (torch.cat(same) for same in zip(*sketches, strict=True))
        check(torch.isfinite(scales))
        return torch.cat([scales.view(torch.uint8), pack_places(places), pack_values(values)])

    def decode(self, data: Tensor, count: int) -> Tensor:
        head, middle, tail = torch.split(data, [part.size_bytes for part in self.parts(count)])
        vector = torch.zeros(count, device=data.device)
        chunks = _chunks(vector)
        rows = [len(some) for some in chunks]
        kept = [len(some) * self._kept(some.shape[1]) for some in chunks]
        scales = torch.split(head.view(torch.float32).view(-1, 2), rows)
        places = torch.split(unpack_places(middle, sum(kept)), kept)
        values = torch.split(unpack_values(tail, sum(kept)), kept)
        for sketch in zip(chunks, scales, places, values, strict=True):
            _draw(*sketch)
        return vector

    def bound(self, vector: Tensor) -> Tensor:
        return torch.cat(
            [some.abs().amax(1, keepdim=True).expand_as(some).flatten() for some in _chunks(vector)]
        )

    def _kept(self, width: int) -> int:
        return -(-width * self._percent // 100)


def _chunks(vector: Tensor) -> list[Tensor]:
    """Return whole chunks as rows, and the rest as a row, each if there is any."""
    even = len(vector) // CHUNK * CHUNK
    whole, rest = vector[:even].view(-1, CHUNK), vector[even:].view(1, -1)
    return [some for some in (whole, rest) if some.numel()]


def _sketch(chunks: Tensor, kept: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return the two sizes of each chunk, and the places and values of what is kept, flat."""
    at_once = AT_ONCE // CHUNK if chunks.device.type == "cpu" else len(chunks)
    places = torch.cat([_largest(some.abs(), kept) for some in torch.split(chunks, at_once)]).sort(1).values
    numbers = chunks.gather(1, places)
    peak = numbers.abs().amax(1, keepdim=True).clamp_min_(TINY)
    sizes = numbers.abs() / peak
    border = sizes.mean(1, keepdim=True)
    for _ in range(2):  # the second time it moves by little
        large = sizes > border
        counts = large.sum(1, keepdim=True)
        upper = (sizes * large).sum(1, keepdim=True) / counts.clamp_min(1)
        lower = (sizes * ~large).sum(1, keepdim=True) / (kept - counts).clamp_min(1)
        border = (upper + lower) / 2
    values = (numbers < 0) * NEGATIVE + large * LARGE
    return torch.cat([lower, upper], 1).mul_(peak).view(-1), places.view(-1), values.view(-1)


def _largest(sizes: Tensor, kept: int) -> Tensor:
    """Return the places of the largest in each row: (rows, kept).

    They lie in those columns of a row whose largest number is among the largest of all columns. So only
    heads and chosen columns are searched: 2.5 times faster than whole rows (1 %, measured).
    """
    rows, width = sizes.shape
    columns = 1 << ceil(log2(CHUNK * kept) / 2)
    if width < CHUNK:
        return sizes.topk(kept, dim=1, sorted=False).indices
    depth = width // columns
    heads = sizes.view(rows, depth, columns).amax(1)
    chosen = heads.topk(kept, dim=1, sorted=False).indices
    steps = torch.arange(0, width, columns, device=sizes.device)
    candidates = (chosen.unsqueeze(1) + steps.unsqueeze(1)).view(rows, -1)
    best = sizes.gather(1, candidates).topk(kept, dim=1, sorted=False).indices
    return candidates.gather(1, best)


def _draw(chunks: Tensor, scales: Tensor, places: Tensor, values: Tensor) -> None:
    """Put what was kept into chunks of zeros.

    Raises:
        WeightsError: a size is no size, or places are not within the chunk and in order.
    """
    rows, width = chunks.shape
    places, values = places.view(rows, -1), values.view(rows, -1)
    in_order = (places[:, 1:] > places[:, :-1]).all() & (places[:, -1] < width).all()
    check(in_order & (torch.isfinite(scales) & (scales >= 0)).all())
    sizes = scales.gather(1, values & LARGE)
    chunks.scatter_(1, places, torch.where(values >= NEGATIVE, -sizes, sizes))


__all__ = ["CODECS", "Codec", "Part", "find"]

TOP = (TopK("topk", 1), TopK("topk3", 3), TopK("topk10", 10))
"""1 % reaches the accuracy of f32 where parts are alike; 3 and 10 % are for skewed ones."""

CODECS: dict[str, Codec] = {codec.name: codec for codec in (F32(), BF16(), Int8(), *TOP)}


def find(name: str) -> Codec:
    """Return a codec by its name. Under `auto`, what names no codec of its own is exact.

    Raises:
        ManifestError: there is none.
    """
    name = "f32" if name == AUTO else name
    if name not in CODECS:
        raise ManifestError(f"there is no codec `{name}`", f"known are: {', '.join(CODECS)}")
    return CODECS[name]
