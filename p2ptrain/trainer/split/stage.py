"""A stage of a split model. After its last step, the first stage's validation examples pass through too.

They travel like one more step. The frames that come back hold the accuracy in place of a gradient.
"""

import math
import struct
from collections.abc import Callable
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor

from p2ptrain.protocol import effects, limits
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.data.loader import Selection
from p2ptrain.trainer.layers import ModelProxy
from p2ptrain.trainer.process.messages import PipelineSide
from p2ptrain.trainer.split.trainer import SplitTrainer
from p2ptrain.trainer.training.memory import is_out_of_memory
from p2ptrain.trainer.training.pipeline_stage import BackwardFrame, PipelineStage, encode_frame
from p2ptrain.trainer.weights.evaluate import evaluating

VALIDATION_MAX = 512
"""Examples. That is about a tenth of the work in a round of small batches."""

ACCURACY = struct.Struct(">d")


class SplitStage(PipelineStage):
    _trainer: SplitTrainer

    def __init__(
        self,
        trainer: SplitTrainer,
        effect: effects.Stage,
        clock: Callable[[], Seconds],
        validation: Selection,
    ) -> None:
        self._validation, self._loss, self._accuracy = validation.first(VALIDATION_MAX), 0.0, 0.0
        super().__init__(trainer, effect, clock)

    @property
    def _is_validating(self) -> bool:
        return self.taken == self._effect.steps

    def work(self) -> bool:
        try:
            if not self._is_validating:
                return super().work()
            with evaluating(self._trainer.net):
                return super().work()
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
        self._trainer.shrink()
        self.end("its stage does not fit into memory")
        return True

    def _after_steps(self) -> None:
        self._count_max = VALIDATION_MAX
        if self._is_first:
            parts = torch.split(torch.arange(len(self._validation)), self._trainer.evaluated_max)
            self._count = len(parts)
            self._batches += [(at, part, len(part) / len(self._validation)) for at, part in enumerate(parts)]

    def _begin_batch(self, index: int, batch: Any, share: float) -> None:
        if self._is_validating:
            batch = self._trainer.for_evaluation(self._validation.take(batch))
        super()._begin_batch(index, batch, share)

    def _compute(self, stage_input: Tensor) -> Tensor:
        trainer = self._trainer
        return trainer.compute_mode.apply(lambda _, x: trainer.run_stage(x), trainer.net, stage_input)

    def _compute_loss(
        self, index: int, stage_input: Tensor | None, batch: Any, share: float, compute: Callable[..., Any]
    ) -> None:
        if not self._is_validating:
            return super()._compute_loss(index, stage_input, batch, share, compute)
        loss, accuracy = self._trainer.score(batch, ModelProxy(self._trainer.net, compute))
        self._pass_back(BackwardFrame(self.taken, index, share * loss, (), ACCURACY.pack(share * accuracy)))

    def _backward(self, data: bytes) -> None:
        if not self._is_validating:
            return super()._backward(data)
        self._pass_back(self._answered(data)[0])

    def _pass_back(self, frame: BackwardFrame) -> None:
        if len(frame.numbers) != ACCURACY.size:
            raise WeightsError("an invalid accuracy")
        self._loss += frame.loss
        self._accuracy += ACCURACY.unpack(frame.numbers)[0]
        self._done += 1
        if not self._is_first:
            self.outbox.append((PipelineSide.BEFORE, encode_frame(frame)))

    def _end_step(self) -> None:
        return self._finish("", None) if self._is_validating else super()._end_step()

    def _finish(self, reason: str, at_fault: Any) -> None:
        super()._finish(reason, at_fault)
        assert self.answer is not None
        loss = self._loss if abs(self._loss) <= limits.ABSOLUTE_NUMBER_MAX and not reason else None
        accuracy = min(max(self._accuracy, 0.0), 1.0) if math.isfinite(self._accuracy) else None
        self.answer = replace(self.answer, room=self._trainer.room, validation=loss, accuracy=accuracy)
