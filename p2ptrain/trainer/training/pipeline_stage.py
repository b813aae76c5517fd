"""One node's stage of a pipeline, and the frames it exchanges with its neighbours; see `effects.Stage`.

A stage has no thread or connection. The caller feeds it frames, calls `work` and sends its output. The
pipeline drains between steps (GPipe, 1811.06965), so it takes the same steps as a single peer would, and a
stage holds at most one batch of activations. Backward passes take priority over forward passes. Received
tensors are refused unless they are finite and have the expected shape.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Annotated, Any, NamedTuple

import msgspec
import torch
from msgspec import Meta, Struct
from torch import Tensor

from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.limits import MIB
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.data.loader import Selection
from p2ptrain.trainer.layers import ModelProxy
from p2ptrain.trainer.process.messages import PipelineSide
from p2ptrain.trainer.training.memory import is_out_of_memory
from p2ptrain.trainer.training.precision import map_tensors, tensors_in
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.weights import codecs
from p2ptrain.trainer.weights.codecs import Codec, size
from p2ptrain.trainer.weights.vector import raw_bytes

DIMENSIONS_MAX = 8
VALUES_MAX = 1 << 28
"""Values per tensor. That is 1 GiB as f32, and a home computer could not hold several (guess)."""

IGNORED = -100
"""The label that torch's losses ignore."""

DTYPES = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in (torch.float32, torch.float64, torch.int64, torch.int32, torch.uint8, torch.bool)
}

Count = Annotated[int, Meta(ge=0, le=VALUES_MAX)]
Shape = Annotated[tuple[Count, ...], Meta(max_length=DIMENSIONS_MAX)]

encode_frame = msgspec.msgpack.encode

TEMPLATE_EXAMPLES = 2

IN_FLIGHT_MAX = 8
"""Micro-batches that wait for their gradient: one for each stage of the longest pipeline."""

FRAME_BYTES_MAX = 256 * MIB
"""The limit for activations of unknown shape (guess)."""

SLACK, SLACK_BYTES = 4, MIB
"""Headroom for peers with larger batches, and for codec scales."""


class ForwardFrame(Struct, frozen=True, tag=0, array_like=True):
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


class BackwardFrame(Struct, frozen=True, tag=1, array_like=True):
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


_decoder: msgspec.msgpack.Decoder[ForwardFrame | BackwardFrame] = msgspec.msgpack.Decoder(
    ForwardFrame | BackwardFrame
)
_packed = msgspec.msgpack.Decoder(tuple[_Packed, ...])


def decode_frame(data: bytes) -> ForwardFrame | BackwardFrame:
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise WeightsError(f"invalid pipeline frame: {error}") from None


def encode_tensor(tensor: Tensor, codec: Codec) -> bytes:
    """Encode a tensor. Raises WeightsError if it is not finite."""
    flat = tensor.detach().reshape(-1).float().contiguous()
    return bytes(raw_bytes(codec.encode(flat))) if len(flat) else b""


def decode_tensor(data: bytes, shape: tuple[int, ...], codec: Codec, device: torch.device) -> Tensor:
    """Decode a tensor. Raises WeightsError if it has the wrong size or is not finite."""
    count = _count(shape)
    if len(data) != (size(codec, count) if count else 0):
        raise WeightsError(f"{len(data)} bytes for a tensor of shape {shape}")
    if not count:
        return torch.empty(shape, device=device)
    flat = torch.frombuffer(bytearray(data), dtype=torch.uint8).to(device)
    return codec.decode(flat, count).view(shape)


def pack_batch(batch: Any, net_input: Tensor) -> bytes:
    """Encode a batch, omitting the values of the model's input, which later stages do not need."""
    found: list[_Packed] = []
    for tensor in tensors_in(batch):
        name = str(tensor.dtype).removeprefix("torch.")
        if name not in DTYPES:
            raise WeightsError(f"a batch with {name} tensors cannot be sent through a pipeline")
        data = None if tensor is net_input else bytes(raw_bytes(tensor))
        found.append(_Packed(name, tuple(tensor.shape), data))
    return encode_frame(tuple(found))


class BatchUnpacker:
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
        return map_tensors(self._like, lambda _: next(read))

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
            high = max(self._classes - 1, int(like.max()) if like.numel() else 0)
            low = min(0, int(like.min()) if like.numel() else 0)
            fits = bool((((tensor >= low) & (tensor <= high)) | (tensor == IGNORED)).all())
        if not fits:
            raise WeightsError("a batch with values out of range")


def _count(shape: tuple[int, ...]) -> int:
    count = math.prod(shape)
    if count > VALUES_MAX:
        raise WeightsError(f"the shape {shape} has more than {VALUES_MAX} values")
    return count


class PendingMicroBatch(NamedTuple):
    """A micro-batch waiting for its gradient. `stage_input` is None in the first stage."""

    stage_input: Tensor | None
    output: Tensor


class PipelineStage:
    """Runs a `Stage` effect. Raises WeightsError if the model has no such layers.

    Attributes:
        outbox: frames for the neighbours. The caller removes those it sends.
        answer: the result, or None while the stage is running.
        taken: completed steps.
        loss_sum: the summed loss of all micro-batches so far.
    """

    def __init__(self, trainer: Trainer, effect: effects.Stage, clock: Callable[[], Seconds]) -> None:
        self.tag = effect.tag
        self.outbox: deque[tuple[PipelineSide, bytes]] = deque()
        self.answer: inputs.Staged | None = None
        self.taken = 0
        self.loss_sum = 0.0
        self._trainer, self._effect, self._clock = trainer, effect, clock
        chain, (first, last) = trainer.chain, effect.layers
        self._is_first, self._is_last = effect.before is None, effect.after is None
        fits = 0 <= first < last <= len(chain)
        if not fits or self._is_first != (first == 0) or self._is_last != (last == len(chain)):
            reason = f"layers {first} to {last} of {len(chain)} cannot be this stage of a pipeline"
            raise WeightsError(reason, chain.notice)
        self._ranges = chain.ranges(first, last)
        self._codec = codecs.find(effect.codec)
        self._inbox: dict[PipelineSide, deque[bytes]] = {side: deque() for side in PipelineSide}
        self._template: Any = trainer.prepared(TEMPLATE_EXAMPLES)
        classes = chain.shapes[-1][-1] if chain.shapes else 0
        self._unpacker = BatchUnpacker(self._template, classes)
        self._seconds: Seconds = 0.0
        self._count_max = effect.micro
        self._begin_step()

    @property
    def has_work(self) -> bool:
        has_room = len(self._pending) < min(self._effect.micro, IN_FLIGHT_MAX)
        return self.answer is None and (any(self._inbox.values()) or (bool(self._batches) and has_room))

    def receive(self, side: PipelineSide, frame: bytes) -> None:
        """Queue a neighbour's frame. Sending more than one step's worth ends the stage."""
        if self.answer is not None:
            return
        if len(self._inbox[side]) > self._effect.micro:
            self.end(f"the peer {side} it sent too many frames", side)
        self._inbox[side].append(frame)

    @property
    def frame_bytes_max(self) -> int:
        """An upper bound on the size of this model's frames."""
        shapes, (first, last) = self._trainer.chain.shapes, self._effect.layers
        if not shapes:
            return FRAME_BYTES_MAX
        numbers = max([shape.numel() for shape in (shapes[first - 1], shapes[last - 1])])
        batch = self._unpacker.batch_bytes // TEMPLATE_EXAMPLES
        examples = max(self._trainer.batch_size, TEMPLATE_EXAMPLES) * SLACK
        return min(FRAME_BYTES_MAX, examples * (4 * numbers // shapes[0][0] + batch) + SLACK_BYTES)

    def end(self, reason: str, side: PipelineSide | None = None) -> inputs.Staged:
        """End the stage early. `side` is the neighbour at fault, if any."""
        if self.answer is None:
            neighbour = self._effect.before if side == PipelineSide.BEFORE else self._effect.after
            self._finish(reason, None if side is None else neighbour)
        assert self.answer is not None
        return self.answer

    def work(self) -> bool:
        """Run one micro-batch forward or backward, and return whether there was one."""
        if not self.has_work:
            return False
        started = self._clock()
        side: PipelineSide | None = None
        try:
            with self._trainer.randomness.borrowed():
                if self._inbox[PipelineSide.AFTER]:
                    side = PipelineSide.AFTER
                    self._backward(self._inbox[side].popleft())
                elif self._batches:
                    self._begin_batch(*self._batches.popleft())
                else:
                    side = PipelineSide.BEFORE
                    self._forward(self._inbox[side].popleft())
                self._seconds += self._clock() - started
                if self._done == self._count:
                    self._end_step()
        except WeightsError as error:
            self._fail(error, side)
        except (RuntimeError, IndexError, ValueError) as error:
            if side is None or is_out_of_memory(error):
                raise
            self._fail(error, side)
        return True

    # -- steps ---------------------------------------------------------------------------------------

    def _begin_step(self) -> None:
        self._pending: dict[int, PendingMicroBatch] = {}
        self._next = self._done = 0
        self._count = -1
        self._batches: deque[tuple[int, Any, float]] = deque()
        if self.taken == self._effect.steps:
            return self._after_steps()
        self._trainer.begin_step()
        if self._is_first:
            pieces = self._trainer.micro_batches(self._effect.micro)
            self._count = len(pieces)
            self._batches += [(index, *piece) for index, piece in enumerate(pieces)]

    def _after_steps(self) -> None:
        self._finish("", None)

    def _end_step(self) -> None:
        if not math.isfinite(self.loss_sum):
            raise _DivergedError("its loss is not finite")
        started = self._clock()
        self._trainer.end_step(self._ranges)
        self.taken += 1
        self._seconds += self._clock() - started
        self._begin_step()

    def _fail(self, error: Exception, side: PipelineSide | None) -> None:
        """End the stage, blaming either local divergence or a neighbour's data."""
        if side is None or isinstance(error, _DivergedError):
            self.loss_sum = math.nan
            return self._finish(str(error), None)
        self.end(f"the peer {side} it sent unusable data: {error}", side)

    def _finish(self, reason: str, at_fault: Any) -> None:
        trainer = self._trainer
        trainer.vector.settle()
        loss = self.loss_sum / self.taken if self.taken else math.nan
        tag, step, samples = self._effect.tag, trainer.step, trainer.samples
        self.answer = inputs.Staged(tag, step, samples, self.taken, loss, self._seconds, reason, at_fault)
        self._pending = {}

    # -- forward -----------------------------------------------------------------------------------

    def _begin_batch(self, index: int, batch: Any, share: float) -> None:
        net_input = self._trainer.model_input(batch)
        if net_input is None:
            raise WeightsError("this task's loss does not call the model with a single tensor")
        self._next = index + 1
        if self._is_last:
            return self._compute_loss(index, None, batch, share, self._compute)
        self._send_forward(index, share, net_input, pack_batch(batch, net_input))

    def _forward(self, data: bytes) -> None:
        """Run the previous stage's activations through the local layers."""
        frame = decode_frame(data)
        if not isinstance(frame, ForwardFrame) or (frame.step, frame.index) != (self.taken, self._next):
            raise WeightsError("a frame out of order")
        count = frame.count if self._next == 0 else self._count
        if frame.count != count or not frame.index < count <= self._count_max:
            raise WeightsError("more micro-batches than agreed")
        self._check_shape(frame.shape)
        stage_input = decode_tensor(frame.numbers, frame.shape, self._codec, self._trainer.vector.flat.device)
        stage_input.requires_grad_()
        self._count, self._next = count, self._next + 1
        if self._is_last:
            batch = self._unpacker.unpack(frame.batch)
            self._compute_loss(
                frame.index, stage_input, batch, frame.share, lambda _: self._compute(stage_input)
            )
        else:
            self._send_forward(frame.index, frame.share, stage_input, frame.batch)

    def _compute(self, stage_input: Tensor) -> Tensor:
        trainer, (first, last) = self._trainer, self._effect.layers
        return trainer.compute_mode.apply(
            lambda _, x: trainer.chain.run(x, first, last), trainer.net, stage_input
        )

    def _send_forward(self, index: int, share: float, stage_input: Tensor, batch: bytes) -> None:
        output = self._compute(stage_input)
        self._pending[index] = PendingMicroBatch(None if self._is_first else stage_input, output)
        numbers = self._encode(output)
        frame = ForwardFrame(self.taken, index, self._count, share, tuple(output.shape), numbers, batch)
        self.outbox.append((PipelineSide.AFTER, encode_frame(frame)))

    def _check_shape(self, shape: tuple[int, ...]) -> None:
        """Check a shape against the previous layer's output, allowing any batch size."""
        shapes, (first, _) = self._trainer.chain.shapes, self._effect.layers
        if shapes and (len(shape) != len(shapes[first - 1]) or shape[1:] != tuple(shapes[first - 1][1:])):
            raise WeightsError(f"activations of shape {shape} instead of {tuple(shapes[first - 1])}")

    # -- backward ------------------------------------------------------------------------------------

    def _compute_loss(
        self, index: int, stage_input: Tensor | None, batch: Any, share: float, compute: Callable[..., Any]
    ) -> None:
        """Compute the last layers, the loss and its gradient."""
        loss = self._trainer.mean_loss(batch, ModelProxy(self._trainer.net, compute)) * share
        loss.backward()  # type: ignore[no-untyped-call]
        self._send_backward(index, stage_input, float(loss.detach()))

    def _answered(self, data: bytes) -> tuple[BackwardFrame, PendingMicroBatch]:
        frame = decode_frame(data)
        if (
            not isinstance(frame, BackwardFrame)
            or frame.step != self.taken
            or frame.index not in self._pending
        ):
            raise WeightsError("an unexpected gradient")
        return frame, self._pending.pop(frame.index)

    def _backward(self, data: bytes) -> None:
        """Backpropagate the next stage's gradient through the local layers."""
        frame, pending = self._answered(data)
        if frame.shape != tuple(pending.output.shape):
            raise WeightsError(f"a gradient of shape {frame.shape} instead of {tuple(pending.output.shape)}")
        if not math.isfinite(frame.loss):
            raise WeightsError("a gradient of a loss that is not finite")
        gradient = decode_tensor(frame.numbers, frame.shape, self._codec, pending.output.device)
        pending.output.backward(gradient.to(pending.output.dtype))  # type: ignore[no-untyped-call]
        self._send_backward(frame.index, pending.stage_input, frame.loss)

    def _send_backward(self, index: int, stage_input: Tensor | None, loss: float) -> None:
        self.loss_sum += loss
        self._done += 1
        if stage_input is None:
            return
        gradient = torch.zeros_like(stage_input) if stage_input.grad is None else stage_input.grad
        frame = BackwardFrame(self.taken, index, loss, tuple(stage_input.shape), self._encode(gradient))
        self.outbox.append((PipelineSide.BEFORE, encode_frame(frame)))

    def _encode(self, tensor: Tensor) -> bytes:
        try:
            return encode_tensor(tensor, self._codec)
        except WeightsError:
            raise _DivergedError("its values are not finite") from None


def start_stage(
    trainer: object, examples: Selection, effect: effects.Stage, clock: Callable[[], Seconds]
) -> PipelineStage:
    """Start a stage. Raises WeightsError if the model cannot be split as requested."""
    if not isinstance(trainer, Trainer) or trainer.group.size > 1:
        raise WeightsError(
            "a pipeline stage needs a task that trains on a single device",
            "name one device as `device` under [training]",
        )
    examples.set_round(effect.round)
    with trainer.randomness.borrowed():
        return PipelineStage(trainer, effect, clock)


class _DivergedError(WeightsError):
    """The local values are not finite, whatever the cause."""
