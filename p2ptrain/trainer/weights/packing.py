"""Serialises weights as safetensors, with exactly one valid header per model, codec, base and ranges.

The layout is a little-endian u64 header length, the JSON header padded with spaces to 8 bytes, the untrained
values as float32, and the encoded trained values, each in spec order. A receiver computes the header and size
itself and compares them, so it parses only the codec, base and ranges from a peer.

A **delta** names a base blob, and its trained values are differences from that base. Untrained values are
absolute, since a variance rebuilt from a difference could round to zero.

A **partial** blob holds only the values in its ranges. The rest are zero or, in a delta, come from the base,
which may itself be partial.

A blob that is not partial may be followed by a second safetensors file, with the model's changed **extras**.

Frozen and initial weights are sent only once, as concatenated raw bytes of any dtype.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import NamedTuple

import msgspec
import torch
from torch import Tensor

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.protocol.manifest import AUTO
from p2ptrain.protocol.types import BlobId, Ranges, Ref
from p2ptrain.trainer.swarm_files import reference_of
from p2ptrain.trainer.weights import codecs, disk
from p2ptrain.trainer.weights.blobs import BlobMissingError, Buffer
from p2ptrain.trainer.weights.codecs import CODECS, Codec
from p2ptrain.trainer.weights.vector import (
    TEXT_BYTES_MAX,
    VectorSpec,
    check_ranges,
    clip_ranges,
    count_values,
    format_ranges,
    parse_ranges,
    put_ranges,
    raw_bytes,
    take_ranges,
)

FORMAT = "p2ptrain-weights-1"

NORM_FACTOR = 100.0
"""Weights whose norm exceeds this times (1 + the local norm) are refused. Training never moves that far, and
a huge vector would dominate any average (guess)."""

BUFFER_NORM_MAX = 1e18
"""A batch norm's variances are the data's, whatever the weights are. This allows values up to a billion."""

AT_ONCE = 31 << 10
"""Values squared at a time, which is 10 times faster than all at once (measured)."""

_AT_ONCE_ON_CUDA = 1 << 22
"""CUDA first copies all values to float64, which would take twice the weights' memory."""

EXACT = "f32"
"""Full weights may always use this codec, whatever the manifest says."""

_METADATA = re.compile(
    rb'\{"__metadata__":\{"format":"%b","codec":"([a-z0-9]{1,16})"'
    rb'(?:,"base":"([0-9a-f]{64})")?(?:,"ranges":"([0-9,-]+)")?\}' % FORMAT.encode()
)
_METADATA_BYTES_MAX = 256 + TEXT_BYTES_MAX

_HeaderEntry = tuple[str, str, tuple[int, ...], int]
"""A tensor's name, dtype, shape and size in bytes."""


class BaseMissingError(WeightsError):
    """A delta's base has not arrived yet."""


class DeltaBase(NamedTuple):
    """The weights that a delta is relative to."""

    blob: BlobId
    vector: Tensor


class BlobKind(NamedTuple):
    """The metadata in a blob's header. Empty `ranges` means all values."""

    codec: str
    base: BlobId | None = None
    ranges: Ranges = ()

    @property
    def is_exact(self) -> bool:
        """Whether the blob has the values themselves."""
        return self.codec == EXACT and self.base is None


def header(spec: VectorSpec, codec: str, base: BlobId | None = None, ranges: Ranges = ()) -> bytes:
    """Return the header that every such blob starts with.

    Raises:
        ManifestError: the model is too large to send, or the codec is unknown.
        WeightsError: the ranges are invalid.
    """
    check_ranges(ranges, spec.count)
    encoding = codecs.find(codec)
    fields: dict[str, object] = {}
    end = 0
    for name, tag, shape, size_bytes in (
        _partial_tensors(spec, encoding, ranges) if ranges else _tensors(spec, encoding)
    ):
        begin, end = end, end + size_bytes
        fields[name] = {"dtype": tag, "shape": shape, "data_offsets": (begin, end)}
    text = _metadata(encoding.name, base, ranges) + b"," + msgspec.json.encode(fields)[1:]
    text += b" " * (-len(text) % 8)
    if len(text) > limits.BLOB_HEADER_BYTES_MAX:
        raise ManifestError(f"the model's tensor names and shapes take {len(text)} bytes: too many")
    if 8 + len(text) + end > limits.BLOB_BYTES_MAX:
        raise ManifestError(f"the model has {spec.count} values: too many to send")
    return len(text).to_bytes(8, "little") + text


def blob_bytes(spec: VectorSpec, codec: str, base: BlobId | None = None, ranges: Ranges = ()) -> int:
    """Return the size of every blob of this model."""
    return len(header(spec, codec, base, ranges)) + _body_bytes(spec, codecs.find(codec), ranges)


def encode(
    vector: Tensor,
    spec: VectorSpec,
    codec: str,
    base: DeltaBase | None = None,
    ranges: Ranges = (),
    *,
    sparse: bool = False,
) -> tuple[Buffer, ...]:
    """Return a blob's header, untrained values and trained values.

    `vector` is float32 of shape (spec.count,) on any device, and must not change while the result is in use.
    `base` makes a delta and `ranges` a partial blob. With `sparse`, the vector may already be a difference,
    so a delta-only codec needs no base.

    Raises:
        WeightsError: a value is not finite or out of range, a base is missing, or the ranges are invalid.
    """
    encoding = codecs.find(codec)
    if base is None and not (encoding.whole or sparse):
        raise WeightsError(f"`{codec}` can only encode deltas", "name the base of the delta")
    begin = header(spec, codec, None if base is None else base.blob, ranges)
    trained_ranges, fixed_ranges = _split(spec, ranges)
    trained, fixed = take_ranges(vector, trained_ranges), take_ranges(vector, fixed_ranges)
    if base is not None:
        trained = trained - take_ranges(base.vector, trained_ranges).to(trained.device)
    if not math.isfinite(norm(fixed)):
        raise _diverged()
    try:
        data = encoding.encode(trained.contiguous()) if len(trained) else trained
    except WeightsError:
        raise _diverged() from None
    return begin, raw_bytes(fixed), raw_bytes(data)


def stream(vector: Tensor, spec: VectorSpec, ranges: Ranges) -> Iterator[Buffer]:
    """Like `encode` in f32, for a vector that may be on disk."""
    if not all(math.isfinite(norm(part)) for (part,) in chunks(spec, ranges, vector)):
        raise _diverged()
    return chain(
        [header(spec, EXACT, None, ranges)], (raw_bytes(part) for (part,) in chunks(spec, ranges, vector))
    )


def chunks(spec: VectorSpec, ranges: Ranges, *vectors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Go through these ranges, or all values, in the order of a blob."""
    trained, fixed = _split(spec, ranges)
    for begin, end in (*fixed, *trained):
        yield from disk.chunks(*(one[begin:end] for one in vectors))


def kind_of(data: Buffer) -> BlobKind | None:
    """Parse a blob's metadata; None if it is unrecognised. Raises WeightsError for invalid ranges."""
    found = _METADATA.match(bytes(data[8 : 8 + _METADATA_BYTES_MAX]))
    if found is None or (codec := found[1].decode()) not in CODECS:
        return None
    base = None if found[2] is None else BlobId(Ref(found[2].decode()))
    return BlobKind(codec, base, () if found[3] is None else parse_ranges(found[3]))


def base_of(data: Buffer) -> BlobId | None:
    """Return a delta's base, or None for any other blob."""
    kind = kind_of(data)
    return None if kind is None else kind.base


def decode(
    data: Buffer,
    spec: VectorSpec,
    codec: str,
    norm_max: float = math.inf,
    find: Callable[[BlobId], Tensor] | None = None,
    *,
    has_extras: bool = False,
) -> Tensor:
    """Validate and decode a blob into a new float32 vector of shape (spec.count,).

    Full weights must use `codec` or f32, unless `codec` is `auto`. Deltas may use any codec, and partial
    blobs any that suits full weights. `norm_max` limits the result's norm; a delta's may be twice that.
    `find` returns a delta's base; without it, deltas are refused. With `has_extras`, more may follow.

    Raises:
        BaseMissingError: the delta is valid but its base is missing.
        WeightsError: the weights belong to another model, are not finite, or exceed `norm_max`.
    """
    kind = kind_of(data)
    if kind is None:
        raise WeightsError("weights in another format")
    encoding, base = codecs.find(kind.codec), kind.base
    expects = codec == AUTO or (encoding.whole if kind.ranges else kind.codec in (codec, EXACT))
    if (find is None and base is not None) or (base is None and not expects):
        raise WeightsError(f"unexpected {'delta' if base else 'weights'} with the codec `{kind.codec}`")
    start = check_header(data, spec, kind, has_extras=has_extras)
    trained_ranges, fixed_ranges = _split(spec, kind.ranges)
    at = start + 4 * count_values(fixed_ranges)
    fixed = _tensor(data[start:at]).view(torch.float32)
    count = count_values(trained_ranges)
    end = start + _body_bytes(spec, encoding, kind.ranges)
    trained = encoding.decode(_tensor(data[at:end]), count) if count else torch.empty(0)
    whole = None
    if base is not None and find is not None:
        check_norm(norm(trained), 2 * norm_max)
        whole = _base(find, base)
        trained += take_ranges(whole, trained_ranges).to(trained.device)
    if kind.ranges:
        vector = torch.zeros(spec.count) if whole is None else whole.to("cpu", copy=True)
        put_ranges(vector, trained_ranges, trained)
        put_ranges(vector, fixed_ranges, fixed)
    else:
        vector = torch.cat([trained, fixed]) if len(fixed) else trained
    check_norm(norm(vector[: spec.trainable]), norm_max)
    check_norm(norm(vector[spec.trainable :]), max(norm_max, BUFFER_NORM_MAX))
    return vector


def decode_in_chunks(
    data: Buffer, spec: VectorSpec, vector: Tensor, norm_max: float, *, has_extras: bool = False
) -> None:
    """Like `decode` for an exact blob, into a vector that may be on disk, or on `meta` for a mere check."""
    kind = kind_of(data)
    if kind is None or not kind.is_exact:
        raise WeightsError("weights in another format")
    at = check_header(data, spec, kind, has_extras=has_extras)
    trained, fixed = _split(spec, kind.ranges)
    for ranges, limit in ((fixed, max(norm_max, BUFFER_NORM_MAX)), (trained, norm_max)):
        length = 0.0
        for (target,) in (part for begin, end in ranges for part in disk.chunks(vector[begin:end])):
            values = _tensor(data[at : (at := at + target.nbytes)]).view(torch.float32)
            length = math.hypot(length, norm(values))
            target.copy_(values)
        check_norm(length, limit)


def extras_of(data: Buffer, spec: VectorSpec) -> bytes:
    """Return what follows the values of a blob that `decode` accepts."""
    kind = kind_of(data)
    return b"" if kind is None else bytes(data[blob_bytes(spec, *kind) :])


def check_header(data: Buffer, spec: VectorSpec, kind: BlobKind, *, has_extras: bool = False) -> int:
    """Return where a blob's values start. Raises WeightsError unless its header and size fit the model."""
    expected = header(spec, *kind)
    size_bytes = len(expected) + _body_bytes(spec, codecs.find(kind.codec), kind.ranges)
    if len(data) != size_bytes and not (len(data) > size_bytes and has_extras and not kind.ranges):
        raise WeightsError(f"weights of {len(data)} bytes instead of {size_bytes}")
    if bytes(data[: len(expected)]) != expected:
        raise WeightsError("weights of another model, or in another format")
    return len(expected)


def norm(vector: Tensor) -> float:
    """Return the L2 norm in double precision. It is finite exactly when every value is."""
    if vector.device.type == "cuda":
        chunks = torch.split(vector, _AT_ONCE_ON_CUDA)
        norms = [torch.linalg.vector_norm(chunk, dtype=torch.float64) for chunk in chunks]
        return float(torch.linalg.vector_norm(torch.stack(norms)))
    parts = disk.chunks(vector.cpu(), size=32 * AT_ONCE)
    pieces = (piece.double() for (part,) in parts for piece in torch.split(part, AT_ONCE))
    return math.sqrt(sum(float(torch.dot(piece, piece)) for piece in pieces))


def norm_limit(own: float) -> float:
    """Return the largest norm accepted from peers, given the norm of the local weights."""
    return NORM_FACTOR * (1.0 + own)


def check_norm(length: float, norm_max: float) -> None:
    if not math.isfinite(length):
        raise WeightsError("weights that are not finite")
    if length > norm_max:
        raise WeightsError(f"weights with norm {length:.3g}, more than {norm_max:.3g}")


def _base(find: Callable[[BlobId], Tensor], blob: BlobId) -> Tensor:
    try:
        return find(blob)
    except BlobMissingError:
        raise BaseMissingError(f"the base {blob[:12]} is not here", "fetch it first") from None


def _metadata(codec: str, base: BlobId | None, ranges: Ranges) -> bytes:
    """Return the header's JSON up to the end of the metadata."""
    metadata = {"format": FORMAT, "codec": codec} | ({} if base is None else {"base": base})
    metadata |= {"ranges": format_ranges(ranges)} if ranges else {}
    return msgspec.json.encode({"__metadata__": metadata})[:-1]


def _split(spec: VectorSpec, ranges: Ranges) -> tuple[Ranges, Ranges]:
    """Split ranges, or the whole vector if there are none, into trained and untrained ranges."""
    ranges = ranges or ((0, spec.count),)
    return clip_ranges(ranges, 0, spec.trainable), clip_ranges(ranges, spec.trainable, spec.count)


def _body_bytes(spec: VectorSpec, codec: Codec, ranges: Ranges) -> int:
    trained, fixed = map(count_values, _split(spec, ranges))
    return 4 * fixed + (codecs.size(codec, trained) if trained else 0)


def _tensors(spec: VectorSpec, codec: Codec) -> Iterator[_HeaderEntry]:
    """Yield the tensors of a full blob, in order."""
    for entry in spec.entries:
        if entry.offset >= spec.trainable:
            yield entry.name, "F32", entry.shape, 4 * entry.count
    for section in codec.parts(spec.trainable):
        yield section.name, section.tag, (section.count,), section.size_bytes
    for entry in spec.entries if codec.tag else ():
        if entry.offset < spec.trainable:
            yield entry.name, codec.tag, entry.shape, codec.width * entry.count


def _partial_tensors(spec: VectorSpec, codec: Codec, ranges: Ranges) -> Iterator[_HeaderEntry]:
    """Yield the tensors of a partial blob, whose ranges need not align with the model's tensors."""
    trained, fixed = map(count_values, _split(spec, ranges))
    if fixed:
        yield ".fixed", "F32", (fixed,), 4 * fixed
    for section in codec.parts(trained) if trained else ():
        yield section.name, section.tag, (section.count,), section.size_bytes
    if trained and codec.tag:
        yield ".numbers", codec.tag, (trained,), codec.width * trained


def _tensor(data: Buffer) -> Tensor:
    """Copy bytes into a uint8 tensor."""
    tensor = torch.empty(len(data), dtype=torch.uint8)
    tensor.numpy().data[:] = memoryview(data)
    return tensor


def _diverged() -> WeightsError:
    return WeightsError("the weights are not finite: training diverged", "lower the learning rate")


def reference(tensors: Iterable[Tensor]) -> str:
    """Return the swarm file reference of these tensors."""
    return reference_of(map(raw_bytes, tensors))


def load_raw(file: Path, tensors: Iterable[Tensor]) -> None:
    """Fill tensors from a raw file. Raises WeightsError, changing nothing, if its size is wrong."""
    filled = [tensor for tensor in tensors if tensor.numel()]
    if file.stat().st_size != sum(tensor.nbytes for tensor in filled):
        raise WeightsError("the swarm's weights do not fit this model", "build the same model as its founder")
    with file.open("rb") as stream:
        for tensor in filled:
            values = torch.frombuffer(bytearray(stream.read(tensor.nbytes)), dtype=tensor.dtype)
            tensor.data.copy_(values.view(tensor.shape))
