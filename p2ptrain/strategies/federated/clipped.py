"""What `federated` does differently if it learns from all members' data: lengths decide, and not losses."""

import math

from msgspec.structs import replace

from p2ptrain.coordination import deltas
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.different_data.clipping import QUORUM, Clipping
from p2ptrain.protocol.effects import Combine, Drop, Effect, Evaluate, Note
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.types import BlobId, short
from p2ptrain.strategies.federated.aggregator import MIX, Aggregator, Contribution

EXAMPLES = 2
"""A delta is evaluated only to see that its loss is finite."""

USUAL_SAMPLES = 1000
"""Stands for the weight of the median member."""


class ClippedAggregator(Aggregator):
    """Averages all deltas, each clipped by `coordination/different_data/clipping.py`.

    A round's first deltas wait until enough have been measured for a median. With `by_size`, members count
    by the size of their data, and otherwise by the examples that they have trained on.
    """

    def __init__(self, ctx: Context, *, speeds: bool, by_size: bool) -> None:
        super().__init__(EXAMPLES, speeds=speeds)
        self._ctx = ctx
        self._by_size = by_size
        self._clipping = Clipping()
        self._held: list[tuple[Contribution, BlobId, float]] = []
        self._quorum = QUORUM
        self._share_training = 1.0

    def open(self, base: BlobId, parts: int) -> None:
        super().open(base, parts)
        self._clipping.keep_only(self._ctx.can_take_part)
        self._quorum = min(parts, QUORUM)
        # Members without steps left count with a delta of 0, or the last one would decide the result.
        present = 1 + len(self._ctx.active_partners())
        self._share_training = min(1.0, parts / present)

    def close(self) -> None:
        super().close()
        self._held = []

    def _evaluate(self, what: str, share: float) -> list[Effect]:
        tag = self._tag(what)
        move = Combine(tag, MIX, ((1.0, self._base), (1.0, self._delta)))
        return [move, Evaluate(tag, (MIX,), examples_max=self._examples, origin=self._base)]

    def _on_mixture(self, part: Contribution, event: Evaluated) -> list[Effect]:
        assert self._current is not None
        length = event.distances[-1] if math.isfinite(event.losses[-1]) else math.inf
        self._clipping.record(part.peer, length)
        self._held.append((part, self._current[1], length))
        self._current = None
        has_median = max(len(self._clipping), len(self._held)) >= self._quorum
        return [*(self.flush() if has_median else []), *self._next()]

    def flush(self) -> list[Effect]:
        held, self._held = self._held, []
        effects: list[Effect] = []
        for part, blob, length in held:
            if self._ctx.holds(blob):
                effects += self._add_clipped(part, blob, length)
            if not part.is_own:
                effects.append(Drop(blob))
        return effects

    def _add_clipped(self, part: Contribution, blob: BlobId, length: float) -> list[Effect]:
        if not (scale := self._clipping.scale(length)):
            return [Note("refused", {"peer": short(part.peer), "length": length})]
        if self._by_size:
            weight = self._ctx.scores.weight(part.peer)
            if len(self._clipping) > 2:  # a claim of much data must not carry a long delta further
                scale = self._clipping.scale(length * max(1.0, weight))
            scale *= self._share_training
            part = replace(part, samples=round(USUAL_SAMPLES * weight))
        self._delta, effects = deltas.rebase_delta("came", blob, self._base, self.statistics)
        return [*effects, *self._add(replace(part, scale=part.scale * scale))]
