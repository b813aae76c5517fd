import math
from typing import Annotated, Any

import msgspec
import torch
from msgspec import Meta, Struct
from torch import Tensor

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.trainer.training.precision import over_tensors, tensors_in
from p2ptrain.trainer.weights.codecs import Codec, size
from p2ptrain.trainer.weights.vector import raw_bytes

DIMENSIONS_MAX = 8
NUMBERS_MAX = 1 << 28
"""Values per tensor. That is 1 GiB as f32, and a home computer could not hold several (guess)."""

IGNORED = -100
"""The label that torch's losses ignore."""

DTYPES = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in (torch.float32, torch.float64, torch.int64, torch.int32, torch.uint8, torch.bool)
}

Count = Annotated[int, Meta(ge=0, le=NUMBERS_MAX)]
Shape = Annotated[tuple[Count, ...], Meta(max_length=DIMENSIONS_MAX)]

encode = msgspec.msgpack.encode


class Forward(Struct, frozen=True, tag=0, array_like=True):
    """The activations of a micro-batch.

    step: the pipeline's step, from 0. index, count: which micro-batch this is. share: its weight.
    numbers: the encoded activations. batch: the other tensors that the loss needs; see `pack_batch`.
    """

    step: Count
    index: Count
    count: Annotated[int, Meta(ge=1, le=1 << 16)]
    share: Annotated[float, Meta(gt=0.0, le=1.0)]
    shape: Shape
    numbers: bytes
    batch: bytes


class Backward(Struct, frozen=True, tag=1, array_like=True):
    """The gradient and weighted loss of a micro-batch."""

    step: Count
    index: Count
    loss: float
    shape: Shape
    numbers: bytes


class _Packed(Struct, frozen=True, array_like=True):
    """One tensor of a batch. `numbers` is None for the model's input."""

    dtype: str
    shape: Shape
    numbers: bytes | None


_decoder: msgspec.msgpack.Decoder[Forward | Backward] = msgspec.msgpack.Decoder(Forward | Backward)
_packed = msgspec.msgpack.Decoder(tuple[_Packed, ...])


def decode(data: bytes) -> Forward | Backward:
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise WeightsError(f"invalid pipeline frame: {error}") from None


def write(tensor: Tensor, codec: Codec) -> bytes:
    """Encode a tensor. Raises WeightsError if it is not finite."""
    flat = tensor.detach().reshape(-1).float().contiguous()
    return bytes(raw_bytes(codec.encode(flat))) if len(flat) else b""


def read(data: bytes, shape: tuple[int, ...], codec: Codec, device: torch.device) -> Tensor:
    """Decode a tensor. Raises WeightsError if it has the wrong size or is not finite."""
    count = _count(shape)
    if len(data) != (size(codec, count) if count else 0):
        raise WeightsError(f"{len(data)} bytes for a tensor of shape {shape}")
    if not count:
        return torch.empty(shape, device=device)
    flat = torch.frombuffer(bytearray(data), dtype=torch.uint8).to(device)
    return codec.decode(flat, count).view(shape)


def pack(batch: Any, net_input: Tensor) -> bytes:
    """Encode a batch, omitting the values of the model's input, which later stages do not need."""
    found: list[_Packed] = []
    for tensor in tensors_in(batch):
        name = str(tensor.dtype).removeprefix("torch.")
        if name not in DTYPES:
            raise WeightsError(f"a batch with {name} tensors cannot be sent through a pipeline")
        data = None if tensor is net_input else bytes(raw_bytes(tensor))
        found.append(_Packed(name, tuple(tensor.shape), data))
    return encode(tuple(found))


class Unpacker:
    """Decodes peers' batches and validates them against the prepared local batch `like`.

    Integers must be valid indices into `classes` classes, or within the local batch's range.
    """

    def __init__(self, like: Any, classes: int) -> None:
        self._like, self._classes = like, classes
        self._tensors = tensors_in(like)
        self.batch_bytes = sum(tensor.nbytes for tensor in self._tensors)

    def unpack(self, data: bytes) -> Any:
        """Decode a batch, with zeros for the model's input. Raises WeightsError if it is invalid."""
        try:
            packed = _packed.decode(data)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise WeightsError(f"invalid batch in a pipeline frame: {error}") from None
        if len(packed) != len(self._tensors):
            raise WeightsError(f"a batch of {len(packed)} tensors, not {len(self._tensors)}")
        read = iter([self._read(one, like) for one, like in zip(packed, self._tensors, strict=True)])
        return over_tensors(self._like, lambda _: next(read))

    def _read(self, one: _Packed, like: Tensor) -> Tensor:
        fits = len(one.shape) == like.ndim and one.shape[1:] == tuple(like.shape[1:])
        if DTYPES.get(one.dtype) != like.dtype or not fits:
            raise WeightsError(f"{one.dtype} of shape {one.shape} in a batch")
        if one.numbers is None:
            return like.new_zeros(()).expand(one.shape)
        if len(one.numbers) != _count(one.shape) * like.element_size():
            raise WeightsError(f"{len(one.numbers)} bytes for a tensor of shape {one.shape}")
        raw = torch.frombuffer(bytearray(one.numbers), dtype=torch.uint8)
        tensor = (raw != 0) if like.dtype == torch.bool else raw.view(like.dtype)
        self._check(tensor, like)
        return tensor.view(one.shape).to(like.device)

    def _check(self, tensor: Tensor, like: Tensor) -> None:
        """Check the values. Integers are indices, and a bad one kills the process on some devices."""
        if tensor.is_floating_point():
            fits = bool(tensor.isfinite().all())
        elif tensor.dtype == torch.bool or not tensor.numel():
            fits = True
        else:
            most = max(self._classes - 1, int(like.max()) if like.numel() else 0)
            least = min(0, int(like.min()) if like.numel() else 0)
            fits = bool((((tensor >= least) & (tensor <= most)) | (tensor == IGNORED)).all())
        if not fits:
            raise WeightsError("a batch with values out of range")


def _count(shape: tuple[int, ...]) -> int:
    count = math.prod(shape)
    if count > NUMBERS_MAX:
        raise WeightsError(f"the shape {shape} has more than {NUMBERS_MAX} values")
    return count
