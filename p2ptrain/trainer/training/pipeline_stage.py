"""One node's stage of a pipeline, and the frames it exchanges with its neighbours; see `effects.Stage`.

A stage has no thread or connection. The caller feeds it frames, calls `work` and sends its output. The
pipeline drains between steps (GPipe, 1811.06965), so it takes the same steps as a single peer would, and a
stage holds at most one batch of activations. Backward passes take priority over forward passes. Received
tensors are refused unless they are finite and have the expected shape.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.limits import MIB
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.data.splits import Selection
from p2ptrain.trainer.layers import Standin
from p2ptrain.trainer.process.messages import Side
from p2ptrain.trainer.training import activations
from p2ptrain.trainer.training.activations import Backward, Forward
from p2ptrain.trainer.training.micro_batches import is_exhausted
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.weights import codecs

LIKE_EXAMPLES = 2

FRAME_BYTES_MAX = 256 * MIB
"""The limit for activations of unknown shape (guess)."""

SLACK, SLACK_BYTES = 4, MIB
"""Headroom for peers with larger batches, and for codec scales."""


class Held(NamedTuple):
    """A micro-batch waiting for its gradient. `stage_input` is None in the first stage."""

    stage_input: Tensor | None
    output: Tensor


class Part:
    """Runs a `Stage` effect. Raises WeightsError if the model has no such layers.

    Attributes:
        outbox: frames for the neighbours. The caller removes those it sends.
        answer: the result, or None while the stage is running.
        taken: completed steps.
        loss_sum: the summed loss of all micro-batches so far.
    """

    def __init__(self, trainer: Trainer, effect: effects.Stage, clock: Callable[[], Seconds]) -> None:
        self.tag = effect.tag
        self.outbox: deque[tuple[Side, bytes]] = deque()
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
        self._inbox: dict[Side, deque[bytes]] = {side: deque() for side in Side}
        self._template: Any = trainer.prepared(LIKE_EXAMPLES)
        classes = chain.shapes[-1][-1] if chain.shapes else 0
        self._unpacker = activations.Unpacker(self._template, classes)
        self._seconds: Seconds = 0.0
        self._begin_step()

    @property
    def has_work(self) -> bool:
        if self.answer is not None:
            return False
        return bool(self._inbox[Side.AFTER] or self._inbox[Side.BEFORE] or self._batches)

    def receive(self, side: Side, frame: bytes) -> None:
        """Queue a neighbour's frame. Sending more than one step's worth ends the stage."""
        if self.answer is not None:
            return
        if len(self._inbox[side]) > self._effect.micro:
            self.end(f"the peer {side} it does not wait for its turn", side)
        self._inbox[side].append(frame)

    @property
    def frame_bytes_max(self) -> int:
        """An upper bound on the size of this model's frames."""
        shapes, (first, last) = self._trainer.chain.shapes, self._effect.layers
        if not shapes:
            return FRAME_BYTES_MAX
        numbers = max([shape.numel() for shape in (shapes[first - 1], shapes[last - 1])])
        batch = self._unpacker.batch_bytes // LIKE_EXAMPLES
        examples = max(self._trainer.batch_size, LIKE_EXAMPLES) * SLACK
        return min(FRAME_BYTES_MAX, examples * (4 * numbers // shapes[0][0] + batch) + SLACK_BYTES)

    def end(self, reason: str, side: Side | None = None) -> inputs.Staged:
        """End the stage early. `side` is the neighbour at fault, if any."""
        if self.answer is None:
            silent = {None: None, Side.BEFORE: self._effect.before, Side.AFTER: self._effect.after}[side]
            self._finish(reason, silent)
        assert self.answer is not None
        return self.answer

    def work(self) -> bool:
        """Run one micro-batch forward or backward, and return whether there was one."""
        if not self.has_work:
            return False
        started = self._clock()
        side: Side | None = None
        try:
            with self._trainer.randomness.borrowed():
                if self._inbox[Side.AFTER]:
                    side = Side.AFTER
                    self._backward(self._inbox[side].popleft())
                elif self._batches:
                    self._begin_batch(*self._batches.popleft())
                else:
                    side = Side.BEFORE
                    self._forward(self._inbox[side].popleft())
                self._seconds += self._clock() - started
                if self._done == self._count:
                    self._end_step()
        except WeightsError as error:
            self._fail(error, side)
        except (RuntimeError, IndexError, ValueError) as error:
            if side is None or is_exhausted(error):
                raise
            self._fail(error, side)
        return True

    # -- steps ---------------------------------------------------------------------------------------

    def _begin_step(self) -> None:
        self._pending: dict[int, Held] = {}
        self._next = self._done = 0
        self._count = -1
        self._batches: deque[tuple[int, Any, float]] = deque()
        if self.taken == self._effect.steps:
            return self._finish("", None)
        self._trainer.begin_step()
        if self._is_first:
            pieces = self._trainer.micro_batches(self._effect.micro)
            self._count = len(pieces)
            self._batches += [(index, *piece) for index, piece in enumerate(pieces)]

    def _end_step(self) -> None:
        if not math.isfinite(self.loss_sum):
            raise _DivergedError("its loss is not finite")
        started = self._clock()
        self._trainer.end_step(self._ranges)
        self.taken += 1
        self._seconds += self._clock() - started
        self._begin_step()

    def _fail(self, error: Exception, side: Side | None) -> None:
        """End the stage, blaming either local divergence or a neighbour's data."""
        if side is None or isinstance(error, _DivergedError):
            self.loss_sum = math.nan
            return self._finish(str(error), None)
        self.end(f"the peer {side} it sent unusable data: {error}", side)

    def _finish(self, reason: str, silent: Any) -> None:
        trainer = self._trainer
        trainer.vector.settle()
        loss = self.loss_sum / self.taken if self.taken else math.nan
        tag, step, samples = self._effect.tag, trainer.step, trainer.samples
        self.answer = inputs.Staged(tag, step, samples, self.taken, loss, self._seconds, reason, silent)
        self._pending = {}

    # -- forward -----------------------------------------------------------------------------------

    def _begin_batch(self, index: int, batch: Any, share: float) -> None:
        entering = self._trainer.entering(batch)
        if entering is None:
            raise WeightsError("this task's loss does not call the model with a single tensor")
        self._next = index + 1
        if self._is_last:
            return self._compute_loss(index, None, batch, share, self._compute)
        output = self._compute(entering)
        self._pending[index] = Held(None, output)
        self._send_forward(index, share, output, activations.pack(batch, entering))

    def _forward(self, data: bytes) -> None:
        """Run the previous stage's activations through the local layers."""
        frame = activations.decode(data)
        if not isinstance(frame, Forward) or (frame.step, frame.index) != (self.taken, self._next):
            raise WeightsError("a frame out of turn")
        count = frame.count if self._next == 0 else self._count
        if frame.count != count or not frame.index < count <= self._effect.micro:
            raise WeightsError("more micro-batches than agreed")
        self._check_shape(frame.shape)
        stage_input = activations.read(
            frame.numbers, frame.shape, self._codec, self._trainer.vector.flat.device
        )
        stage_input.requires_grad_()
        self._count, self._next = count, self._next + 1
        if self._is_last:
            batch = self._unpacker.unpack(frame.batch)
            self._compute_loss(
                frame.index, stage_input, batch, frame.share, lambda _: self._compute(stage_input)
            )
        else:
            output = self._compute(stage_input)
            self._pending[frame.index] = Held(stage_input, output)
            self._send_forward(frame.index, frame.share, output, frame.batch)

    def _compute(self, numbers: Tensor) -> Tensor:
        trainer, (first, last) = self._trainer, self._effect.layers
        return trainer.manner.apply(lambda _, x: trainer.chain.run(x, first, last), trainer.net, numbers)

    def _send_forward(self, index: int, share: float, output: Tensor, batch: bytes) -> None:
        numbers = self._encode(output)
        frame = Forward(self.taken, index, self._count, share, tuple(output.shape), numbers, batch)
        self.outbox.append((Side.AFTER, activations.encode(frame)))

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
        loss = self._trainer.mean_loss(batch, Standin(self._trainer.net, compute)) * share
        loss.backward()  # type: ignore[no-untyped-call]
        self._send_backward(index, stage_input, float(loss.detach()))

    def _backward(self, data: bytes) -> None:
        """Backpropagate the next stage's gradient through the local layers."""
        frame = activations.decode(data)
        if not isinstance(frame, Backward) or frame.step != self.taken or frame.index not in self._pending:
            raise WeightsError("an unexpected gradient")
        pending = self._pending.pop(frame.index)
        if frame.shape != tuple(pending.output.shape):
            raise WeightsError(f"a gradient of shape {frame.shape} instead of {tuple(pending.output.shape)}")
        if not math.isfinite(frame.loss):
            raise WeightsError("a gradient of a loss that is not finite")
        gradient = activations.read(frame.numbers, frame.shape, self._codec, pending.output.device)
        pending.output.backward(gradient.to(pending.output.dtype))  # type: ignore[no-untyped-call]
        self._send_backward(frame.index, pending.stage_input, frame.loss)

    def _send_backward(self, index: int, stage_input: Tensor | None, loss: float) -> None:
        self.loss_sum += loss
        self._done += 1
        if stage_input is None:
            return
        gradient = torch.zeros_like(stage_input) if stage_input.grad is None else stage_input.grad
        frame = Backward(self.taken, index, loss, tuple(stage_input.shape), self._encode(gradient))
        self.outbox.append((Side.BEFORE, activations.encode(frame)))

    def _encode(self, numbers: Tensor) -> bytes:
        try:
            return activations.write(numbers, self._codec)
        except WeightsError:
            raise _DivergedError("its values are not finite") from None


def begun(trainer: object, examples: Selection, effect: effects.Stage, clock: Callable[[], Seconds]) -> Part:
    """Start a stage. Raises WeightsError if the model cannot be split as requested."""
    if not isinstance(trainer, Trainer) or trainer.group.size > 1:
        raise WeightsError(
            "a pipeline stage needs a task that trains on a single device",
            "name one device as `device` under [training]",
        )
    examples.set_round(effect.round)
    with trainer.randomness.borrowed():
        return Part(trainer, effect, clock)


class _DivergedError(WeightsError):
    """The local values are not finite, whatever the cause."""
