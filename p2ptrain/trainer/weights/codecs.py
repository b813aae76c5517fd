"""Codecs that compress float32 vectors. To add one, write a class and list it in `CODECS`.

Encoding and decoding are pure functions on any device. The encoded size depends only on the number of values.
Decoding either returns finite values or raises, whatever the input.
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

BLOCK = 1024
"""Values that share an int8 scale. This confines the damage of an outlier, for 0.4 % more bytes."""

STEPS = 127
SCALE_MIN = torch.finfo(torch.float32).tiny
SCALE_MAX = 2.0**120
"""Scales must be safe to divide by, and finite when multiplied by 128."""

AT_ONCE = 31 << 10
"""Values processed at a time. They fit in the CPU cache and are just too few for torch to use several
threads, which would synchronise after each operation, taking 20 ms on a busy computer (measured)."""

ROUNDING = 1.5 * 2.0**23
"""Adding and subtracting this rounds to an integer. `round` would use several threads."""

CHUNK = 4096
"""Top-k selects within chunks of this size, so an index takes 12 bits."""

NEGATIVE, LARGE = 2, 1
"""The two bits of a top-k value."""


class CodecSection(Struct, frozen=True):
    """An auxiliary tensor of a codec. Its name starts with a dot; `tag` is its safetensors dtype."""

    name: str
    tag: str
    count: int
    size_bytes: int


class Codec(Protocol):
    """An encoding of float32 values: the auxiliary `parts`, then `width` bytes per value.

    Attributes:
        name: as in manifests and headers.
        whole: whether it suits full weights rather than only deltas.
        tag: the safetensors dtype of a value; empty for sparse codecs.
    """

    name: str
    whole: bool
    tag: str
    width: int

    def parts(self, count: int) -> tuple[CodecSection, ...]:
        """Return the sections that precede the values."""

    def encode(self, vector: Tensor) -> Tensor:
        """Encode a non-empty, contiguous float32 vector as uint8 on its device, possibly as a view.

        Raises:
            WeightsError: a value is not finite or is outside the codec's range.
        """

    def decode(self, data: Tensor, count: int) -> Tensor:
        """Decode contiguous, 4-byte aligned uint8 of the right size on its device, possibly as a view.

        Raises:
            WeightsError: the data is invalid.
        """


def size(codec: Codec, count: int) -> int:
    """Return the encoded size of `count` values in bytes."""
    return sum(part.size_bytes for part in codec.parts(count)) + count * codec.width


def check_finite(vector: Tensor) -> None:
    """Raise WeightsError unless all values are finite. Testing only the extremes is 50 times faster."""
    check(torch.isfinite(torch.stack(torch.aminmax(vector))))  # NaN propagates


def check(fits: Tensor) -> None:
    """Raise WeightsError unless all of `fits` is true. This is a codec's only synchronisation."""
    if not bool(fits.all()):
        raise WeightsError("weights that are not finite, or out of range")


class Floats:
    """Plain floats. f32 is exact and zero-copy; bf16 has 8 bits of precision and a range up to 3.39e38."""

    whole = True

    def __init__(self, name: str, dtype: torch.dtype) -> None:
        self.name, self.tag, self.width, self._dtype = name, name.upper(), dtype.itemsize, dtype

    def parts(self, count: int) -> tuple[CodecSection, ...]:
        return ()

    def encode(self, vector: Tensor) -> Tensor:
        rounded = vector.to(self._dtype)
        check_finite(rounded)
        return rounded.view(torch.uint8)

    def decode(self, data: Tensor, count: int) -> Tensor:
        vector = data.view(self._dtype).float()
        check_finite(vector)
        return vector


class Int8:
    """Integers from -127 to 127 with a scale per block: 1.004 bytes per value, up to 1.6e38."""

    name = "int8"
    whole = True
    tag = "I8"
    width = 1

    def parts(self, count: int) -> tuple[CodecSection, ...]:
        blocks = -(-count // BLOCK)
        return (CodecSection(".scales", "F32", blocks, 4 * blocks),)

    def encode(self, vector: Tensor) -> Tensor:
        data = torch.empty(size(self, len(vector)), dtype=torch.uint8, device=vector.device)
        scales, steps = _cut(data, len(vector))
        for span, blocks, width in _groups(len(vector), vector.device):
            group = vector[span].view(-1, width)
            sizes = group.abs()
            scale = sizes.amax(1).div_(STEPS).clamp_min_(SCALE_MIN)
            scales[blocks] = scale
            torch.mul(group, scale.reciprocal_().unsqueeze(1), out=sizes)
            steps[span].copy_(sizes.add_(ROUNDING).sub_(ROUNDING).view(-1))
        check(scales <= SCALE_MAX)  # also fails for NaN
        return data

    def decode(self, data: Tensor, count: int) -> Tensor:
        scales, steps = _cut(data, count)
        check((scales >= SCALE_MIN) & (scales <= SCALE_MAX))
        vector = torch.empty(count, device=data.device)
        for span, blocks, width in _groups(count, data.device):
            group = vector[span].view(-1, width)
            group.copy_(steps[span].view(-1, width)).mul_(scales[blocks].unsqueeze(1))
        return vector


def _cut(data: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """Split encoded data into scales and quantised values."""
    head = len(data) - count
    return data[:head].view(torch.float32), data[head:].view(torch.int8)


def _groups(count: int, device: torch.device) -> Iterator[tuple[slice, slice, int]]:
    """Yield the value slice, block slice and block width of each unit of work."""
    even = count // BLOCK * BLOCK
    at_once = AT_ONCE if device.type == "cpu" else max(even, BLOCK)
    for begin in range(0, even, at_once):
        end = min(begin + at_once, even)
        yield slice(begin, end), slice(begin // BLOCK, end // BLOCK), BLOCK
    if even < count:
        yield slice(even, count), slice(even // BLOCK, even // BLOCK + 1), count - even


class TopK:
    """Keeps the largest `percent` of each chunk, rounded up, as an index, a sign and one of two magnitudes.

    That takes 14 bits per kept value and 8 bytes per chunk, as in SparseLoCo (2508.15706). The dropped values
    need error feedback; see `coordination/outer_step.py`.
    """

    whole = False
    tag = ""
    width = 0

    def __init__(self, name: str, percent: int) -> None:
        self.name = name
        self._percent = percent

    def parts(self, count: int) -> tuple[CodecSection, ...]:
        scales = 2 * -(-count // CHUNK)
        kept = count // CHUNK * self._kept(CHUNK) + self._kept(count % CHUNK)
        indices, values = indices_bytes(kept), values_bytes(kept)
        return (
            CodecSection(".scales", "F32", scales, 4 * scales),
            CodecSection(".places", "U8", indices, indices),
            CodecSection(".values", "U8", values, values),
        )

    def encode(self, vector: Tensor) -> Tensor:
        sketches = [
            _sketch(some, self._kept(some.shape[1]))
            for chunks in _chunks(vector)
            for some in torch.split(chunks, AT_ONCE // self._kept(chunks.shape[1]))
        ]
        scales, indices, values = (torch.cat(same) for same in zip(*sketches, strict=True))
        check(torch.isfinite(scales))
        return torch.cat([scales.view(torch.uint8), pack_indices(indices), pack_values(values)])

    def decode(self, data: Tensor, count: int) -> Tensor:
        head, middle, tail = torch.split(data, [part.size_bytes for part in self.parts(count)])
        vector = torch.zeros(count, device=data.device)
        chunks = _chunks(vector)
        rows = [len(some) for some in chunks]
        kept = [len(some) * self._kept(some.shape[1]) for some in chunks]
        scales = torch.split(head.view(torch.float32).view(-1, 2), rows)
        indices = torch.split(unpack_indices(middle, sum(kept)), kept)
        values = torch.split(unpack_values(tail, sum(kept)), kept)
        for sketch in zip(chunks, scales, indices, values, strict=True):
            _scatter(*sketch)
        return vector

    def _kept(self, width: int) -> int:
        return -(-width * self._percent // 100)


def _chunks(vector: Tensor) -> list[Tensor]:
    """Return the full chunks as a matrix and the remainder as a row, omitting either if empty."""
    even = len(vector) // CHUNK * CHUNK
    whole, rest = vector[:even].view(-1, CHUNK), vector[even:].view(1, -1)
    return [some for some in (whole, rest) if some.numel()]


def _sketch(chunks: Tensor, kept: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return each chunk's two magnitudes and the kept indices and values, all flattened."""
    at_once = AT_ONCE // CHUNK if chunks.device.type == "cpu" else len(chunks)
    indices = torch.cat([_largest(some.abs(), kept) for some in torch.split(chunks, at_once)]).sort(1).values
    selected = chunks.gather(1, indices)
    peak = selected.abs().amax(1, keepdim=True).clamp_min_(SCALE_MIN)
    sizes = selected.abs() / peak
    threshold = sizes.mean(1, keepdim=True)
    for _ in range(2):  # the threshold barely moves in the second pass
        large = sizes > threshold
        counts = large.sum(1, keepdim=True)
        upper = (sizes * large).sum(1, keepdim=True) / counts.clamp_min(1)
        lower = (sizes * ~large).sum(1, keepdim=True) / (kept - counts).clamp_min(1)
        threshold = (upper + lower) / 2
    values = (selected < 0) * NEGATIVE + large * LARGE
    return torch.cat([lower, upper], 1).mul_(peak).view(-1), indices.view(-1), values.view(-1)


def _largest(sizes: Tensor, kept: int) -> Tensor:
    """Return the indices of each row's largest values, shape (rows, kept).

    With a row folded into columns, they are in the columns with the largest maxima. Searching only those is
    2.5 times faster than searching whole rows (measured at 1 %).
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


def _scatter(chunks: Tensor, scales: Tensor, indices: Tensor, values: Tensor) -> None:
    """Scatter kept values into zeroed chunks. Raises WeightsError for invalid magnitudes or indices."""
    rows, width = chunks.shape
    indices, values = indices.view(rows, -1), values.view(rows, -1)
    in_order = (indices[:, 1:] > indices[:, :-1]).all() & (indices[:, -1] < width).all()
    check(in_order & (torch.isfinite(scales) & (scales >= 0)).all())
    sizes = scales.gather(1, values & LARGE)
    chunks.scatter_(1, indices, torch.where(values >= NEGATIVE, -sizes, sizes))


def indices_bytes(count: int) -> int:
    return -(-count // 2) * 3


def pack_indices(indices: Tensor) -> Tensor:
    """Pack 12-bit indices, two per three bytes, low bits first."""
    first, second = pad(indices, (0, len(indices) % 2)).view(-1, 2).unbind(1)
    packed = torch.stack([first & 255, first >> 8 | (second & 15) << 4, second >> 4], 1)
    return packed.to(torch.uint8).view(-1)


def unpack_indices(data: Tensor, count: int) -> Tensor:
    """Unpack `count` indices as int64, ignoring the padding."""
    low, middle, high = data.long().view(-1, 3).unbind(1)
    return torch.stack([low | (middle & 15) << 8, middle >> 4 | high << 4], 1).view(-1)[:count]


def values_bytes(count: int) -> int:
    return -(-count // 4)


def pack_values(values: Tensor) -> Tensor:
    """Pack 2-bit values, four per byte, low bits first."""
    first, second, third, fourth = pad(values, (0, -len(values) % 4)).view(-1, 4).unbind(1)
    return (first | second << 2 | third << 4 | fourth << 6).to(torch.uint8)


def unpack_values(data: Tensor, count: int) -> Tensor:
    """Unpack `count` values as int64, ignoring the padding."""
    packed = data.long()
    return torch.stack([packed >> shift & 3 for shift in (0, 2, 4, 6)], 1).view(-1)[:count]


TOP = (TopK("topk", 1), TopK("topk3", 3), TopK("topk10", 10))
"""1 % matches the accuracy of f32 on IID data; 3 and 10 % are for skewed data."""

CODECS: dict[str, Codec] = {
    codec.name: codec
    for codec in (Floats("f32", torch.float32), Floats("bf16", torch.bfloat16), Int8(), *TOP)
}


def find(name: str) -> Codec:
    """Return a codec by name, with f32 for `auto`. Raises ManifestError if it is unknown."""
    name = "f32" if name == AUTO else name
    if name not in CODECS:
        raise ManifestError(f"there is no codec `{name}`", f"choose from: {', '.join(CODECS)}")
    return CODECS[name]
