"""How good the common model is on all members' data, where each member has data of its own.

Each member evaluates the common model on its held-out data, and puts the figures into its reports. The
*overall* score is their mean, with the weights that the members have in training. Scores are claims.

Invariants:

1. Weights that a member has trained alone have no score, so they never become the best of the run.
2. Overall scores are compared only while they are of the same members.
3. Members evaluate at different moments. While the model moves from one's data to another's, an old figure
   beside a new one looks better than any model is. So decisions count each member with the worse of its
   last two figures.
"""

import math
from statistics import fmean, median_high

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination._decline import is_clearly_worse
from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import Score
from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.swarm.membership import Membership
from p2ptrain.swarm.report_store import ReportStore

MARK = b"\xc1scores"
"""Prefixes checkpoint memory that includes the scores. Neither msgpack nor UTF-8 starts with 0xc1."""

SIZE_POWER = 0.5
"""A member counts by this power of its examples. With 1, a small file's classes would hardly be learnt, and
with 0 its examples would be learnt by heart. Multilingual models weigh their languages in this way."""

WEIGHT_MIN, WEIGHT_MAX = 1 / 8, 2.0
"""As multiples of the median member's weight. Sizes are claims."""


class Overall(Struct, frozen=True):
    """The common model's score on all members' held-out data.

    members: those whose figures are in it, including this one.
    earlier: those of them that are away, so that their figures are of an earlier model.
    missing: members with data that have not scored the common model.
    """

    loss: float
    accuracy: float | None
    members: int
    earlier: int = 0
    missing: int = 0


class SavedScores(Struct):
    """What a checkpoint holds.

    table: each member's last score, including this one's.
    last, best: the overall score at this member's last evaluation, and with its best weights.
    """

    table: dict[PeerId, Score] = {}
    last: Overall | None = None
    best: Overall | None = None

    def has_declined(self, *, is_text: bool) -> bool:
        """Return whether the last weights are clearly worse than the best ones, on everybody's data."""
        if self.last is None or self.best is None:
            return False
        # A classifier's loss rises with its confidence, even while it gets more examples right.
        is_as_right = self.last.accuracy is not None and self.last.accuracy >= (self.best.accuracy or 0.0)
        return is_clearly_worse(self.last.loss, self.best.loss) and (is_text or not is_as_right)


def split_memory(memory: bytes) -> tuple[SavedScores, bytes]:
    """Return the scores in a checkpoint's memory, and the rest of it."""
    if not memory.startswith(MARK):
        return SavedScores(), memory
    return msgspec.msgpack.decode(memory[len(MARK) :], type=tuple[SavedScores, bytes])


class Scores:
    """One member's table of scores. It stays empty unless the swarm learns from all members' data."""

    def __init__(self, me: PeerId, reports: ReportStore, membership: Membership) -> None:
        self._me = me
        self._reports = reports
        self._membership = membership
        self.saved = SavedScores()
        self._before: dict[PeerId, float] = {}

    def begin(self, memory: bytes, examples: int) -> bytes:
        """Resume from a checkpoint's memory, with so many training examples. Return the rest of it."""
        self.saved, rest = split_memory(memory)
        self.saved.table[self._me] = replace(self.own or Score(), examples=examples)
        return rest

    def memory(self, rest: bytes) -> bytes:
        return MARK + msgspec.msgpack.encode((self.saved, rest)) if self.others else rest

    def refresh(self, now: Seconds) -> None:
        """Take the scores from the latest reports, and drop those of members that are not believed."""
        if (own := self.own) is None:
            return
        table = {peer: self.saved.table[peer] for peer in self.others}
        for entry in self._reports.entries():
            if entry.report.message.score is not None:
                remember(table, entry.report.sender, entry.report.message.score, limits.REPORTS_MAX)
        believed = {peer: one for peer, one in table.items() if self._membership.trusts(peer, now)}
        self._set_table(believed | {self._me: own})

    def _set_table(self, table: dict[PeerId, Score]) -> None:
        old = self._losses()
        self.saved.table = table
        replaced = {peer: old[peer] for peer, loss in self._losses().items() if old.get(peer, loss) != loss}
        self._before = {peer: loss for peer, loss in (self._before | replaced).items() if peer in table}

    # -- the members -----------------------------------------------------------------------------------

    @property
    def own(self) -> Score | None:
        return self.saved.table.get(self._me)

    @property
    def others(self) -> list[PeerId]:
        """The other members that have trained on data of their own, online or not."""
        return [peer for peer in self.saved.table if peer != self._me]

    def weights(self) -> dict[PeerId, float]:
        """Return how much each member counts, where the median one counts 1. So does one of unknown size."""
        sizes = {peer: score.examples for peer, score in self.saved.table.items()}
        usual = median_high([size for size in sizes.values() if size] or [1])
        return {
            peer: min(max(((size or usual) / usual) ** SIZE_POWER, WEIGHT_MIN), WEIGHT_MAX)
            for peer, size in sizes.items()
        }

    def weight(self, peer: PeerId) -> float:
        return self.weights().get(peer, 1.0)

    # -- the overall score -----------------------------------------------------------------------------

    @property
    def has_mixed(self) -> bool:
        """Whether this member has ever evaluated weights with others' work in them."""
        return self.saved.last is not None

    def overall(self, now: Seconds) -> Overall | None:
        """Return the overall score, or None until this member has scored the common model."""
        table = self.saved.table
        losses = self._losses()
        if self._me not in losses:
            return None
        everybody = self.weights()
        weights = [everybody[peer] for peer in losses]
        accuracies = [share for peer in losses if (share := table[peer].accuracy) is not None]
        return Overall(
            loss=fmean(losses.values(), weights),
            accuracy=fmean(accuracies, weights) if len(accuracies) == len(losses) else None,
            members=len(losses),
            earlier=sum(not self._is_current(peer, now) for peer in losses),
            missing=len(table) - len(losses),
        )

    def _losses(self) -> dict[PeerId, float]:
        return {peer: one.loss for peer, one in self.saved.table.items() if one.loss is not None}

    def _is_current(self, peer: PeerId, now: Seconds) -> bool:
        """Return whether a member trains while this one does, or has finished as this one has."""
        if peer == self._me:
            return True
        ours, theirs = self._reports.of(self._me), self._reports.of(peer)
        if ours is None or theirs is None:
            return False
        report = theirs.report.message
        if ours.report.message.finished or report.finished:
            return ours.report.message.finished and report.finished
        return self._membership.reachable(peer, now) and not report.paused

    def record(self, now: Seconds, loss: float, accuracy: float | None) -> None:
        """Record this member's evaluation of the common model."""
        if self.own is not None and math.isfinite(loss):
            self._set_table(self.saved.table | {self._me: replace(self.own, loss=loss, accuracy=accuracy)})
            self.saved.last = self.overall(now)

    def take_if_best(self) -> bool:
        """Return whether the score that was just recorded is the best, and remember it if so."""
        last, best = self.saved.last, self.saved.best
        if last is None:
            return False
        losses, weights = self._losses(), self.weights()
        worse = [max(loss, self._before.get(peer, loss)) for peer, loss in losses.items()]
        cautious = fmean(worse, [weights[peer] for peer in losses])
        if best is not None and best.members == last.members and best.loss <= cautious:
            return False
        self.saved.best = replace(last, loss=cautious)
        return True
