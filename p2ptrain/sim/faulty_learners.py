"""Toy learners that diverge, run out of disk space or lose precision."""

import math

from p2ptrain.protocol.effects import Effect, Publish
from p2ptrain.protocol.inputs import Input, LearnFailed
from p2ptrain.sim.toy import ToyBlobs, ToyLearner, Vector


class DivergingLearner(ToyLearner):
    """A learner whose training diverges once, at a given step."""

    def __init__(self, seed: int, own_seed: int, blobs: ToyBlobs, breaks_at: int) -> None:
        super().__init__(seed, own_seed, blobs)
        self._breaks_at = breaks_at

    def perform(self, effect: Effect) -> Input | None:
        before = self._step
        reply = super().perform(effect)
        if before < self._breaks_at <= self._step:
            self._own: Vector = (math.nan,) * len(self._own)
        return reply


class FullDiskLearner(ToyLearner):
    """A learner whose disk is full after it has published `room` blobs."""

    def __init__(self, seed: int, own_seed: int, blobs: ToyBlobs, room: int) -> None:
        super().__init__(seed, own_seed, blobs)
        self._room = room

    def perform(self, effect: Effect) -> Input | None:
        if isinstance(effect, Publish):
            self._room -= 1
            if self._room < 0:
                return LearnFailed(effect.tag, "no space left on device")
        return super().perform(effect)


class LossyLearner(ToyLearner):
    """Applies the codec that a `Publish` names. Top-k keeps a quarter: there are few values."""

    def _compressed(self, vector: Vector, codec: str | None) -> Vector:
        sizes = sorted(map(abs, vector))
        if codec in (None, "f32") or not 0 < sum(sizes) < math.inf:
            return vector
        least, unit = sizes[-len(sizes) // 4] if "topk" in str(codec) else 0.0, sizes[-1] / 127
        return tuple(unit * round(value / unit) if abs(value) >= least else 0.0 for value in vector)
