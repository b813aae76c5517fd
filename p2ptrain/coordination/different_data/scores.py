"""How good the common model is on all members' data, where each member has data of its own.

Each member evaluates the common model on its held-out data, and puts the figures into its reports. The
*overall* score is their mean, with the weights that the members have in training. Scores are claims.

These figures are *estimates*: members evaluate at different moments, and under `gossip` their weights differ
a little. They choose the best weights. `node/ending/peer_evaluator.py` then measures the true score of those.

Invariants:

1. Weights that a member has trained alone have no score, so they never become the best of the run.
2. A member's figure counts only for the weights that it has left behind, and not after training without it.
3. Weights never become the best by losing a member's figure; see `comparison.filled`.
4. While the model moves from one's data to another's, an old figure beside a new one looks better than any
   model is. So decisions count each member with the worse of its last two figures.
"""

import math
from collections.abc import Callable
from functools import partial
from statistics import median_high

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination import comparison
from p2ptrain.coordination.comparison import Metrics, PeerMetrics
from p2ptrain.membership.membership import Membership
from p2ptrain.membership.report_store import ReportStore
from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import Score
from p2ptrain.protocol.types import PeerId, Seconds, remember

MARK = b"\xc1scores"
"""Prefixes checkpoint memory that includes the scores. Neither msgpack nor UTF-8 starts with 0xc1."""

SIZE_POWER = 0.5
"""A member counts by this power of its examples. With 1, a small file's classes would hardly be learnt, and
with 0 its examples would be learnt by heart. Multilingual models weigh their languages in this way."""

WEIGHT_MIN, WEIGHT_MAX = 1 / 8, 2.0
"""As multiples of the median member's weight. Sizes are claims."""

FRESH_STEPS = 10
"""The figure of a member that is away counts until this member has taken so many steps without it."""

MINOR = 0.2
"""Members with less than this share of all steps do not hold the best weights back for good (guess)."""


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
    best_figures, best_step: the members' figures for those weights, and this member's steps then.
    fresh: the members whose figures count, with this member's step when that was last confirmed.
    steps: the steps that each other member has reported.
    """

    table: dict[PeerId, Score] = {}
    last: Overall | None = None
    best: Overall | None = None
    best_figures: PeerMetrics = {}
    best_step: int = 0
    fresh: dict[PeerId, int] = {}
    steps: dict[PeerId, int] = {}


def split_memory(memory: bytes) -> tuple[SavedScores, bytes]:
    """Return the scores in a checkpoint's memory, and the rest of it."""
    if not memory.startswith(MARK):
        return SavedScores(), memory
    return msgspec.msgpack.decode(memory[len(MARK) :], type=tuple[SavedScores, bytes])


def weights_of(sizes: dict[PeerId, int]) -> dict[PeerId, float]:
    """Return how much members with so many examples count; see `Scores.weights`."""
    usual = median_high([size for size in sizes.values() if size] or [1])
    return {
        peer: min(max(((size or usual) / usual) ** SIZE_POWER, WEIGHT_MIN), WEIGHT_MAX)
        for peer, size in sizes.items()
    }


class Scores:
    """One member's table of scores. It stays empty unless the swarm learns from all members' data.

    has_finished_before: the best weights are at least as good as a finished result, so even the weights with
        which the run ends must beat them.
    """

    has_finished_before = False

    def __init__(self, me: PeerId, reports: ReportStore, membership: Membership, *, is_text: bool) -> None:
        self._me = me
        self._reports = reports
        self._membership = membership
        self._is_text = is_text
        self.saved = SavedScores()
        self._before: dict[PeerId, float] = {}
        self._recorded: PeerMetrics = {}
        self._step = 0

    def begin(self, memory: bytes, examples: int, step: int) -> bytes:
        """Resume from a checkpoint's memory, with so many training examples. Return the rest of it."""
        saved, rest = split_memory(memory)
        self.saved = saved
        self._step = step
        self._recorded = {}
        saved.table[self._me] = replace(self.own or Score(), examples=examples)
        if saved.best is not None and not saved.best_figures:  # the mean stands in for each
            saved.best_figures = dict.fromkeys(self._losses(), Metrics(saved.best.loss, saved.best.accuracy))
        return rest

    def recall_best(self, peer_metrics: PeerMetrics) -> None:
        """Take the figures of best weights that may be newer than the checkpoint."""
        self.saved.best_figures = peer_metrics
        self.saved.best = self.overall_of(peer_metrics)
        self.saved.last = self.saved.last or self.saved.best

    def memory(self, rest: bytes) -> bytes:
        table = {peer: replace(one, verdicts=()) for peer, one in self.saved.table.items()}
        return (
            MARK + msgspec.msgpack.encode((replace(self.saved, table=table), rest)) if self.others else rest
        )

    def refresh(self, now: Seconds) -> None:
        """Take the scores from the latest reports, and drop those of members that are not believed."""
        if (own := self.own) is None:
            return
        saved = self.saved
        table = {peer: saved.table[peer] for peer in self.others}
        for entry in self._reports.entries():
            if entry.report.message.score is not None:
                remember(table, entry.report.sender, entry.report.message.score, limits.REPORTS_MAX)
                saved.steps[entry.report.sender] = entry.report.message.step
        believed = {peer: one for peer, one in table.items() if self._membership.trusts(peer, now)}
        self._set_table(believed | {self._me: own})
        saved.steps = {peer: saved.steps[peer] for peer in self.others if peer in saved.steps}

    def _set_table(self, table: dict[PeerId, Score]) -> None:
        old = self._losses()
        self.saved.table = table
        new = [peer for peer, loss in self._losses().items() if old.get(peer) != loss]
        replaced = {peer: old[peer] for peer in new if peer in old}
        self._before = {peer: loss for peer, loss in (self._before | replaced).items() if peer in table}
        fresh = self.saved.fresh | dict.fromkeys(new, self._step)
        self.saved.fresh = {peer: step for peer, step in fresh.items() if peer in table and peer != self._me}

    def on_step(self, now: Seconds, step: int) -> None:
        """Let the figures of members that are away go out of date."""
        self._step = step
        fresh = self.saved.fresh
        for peer in list(fresh):
            if self._trains(peer, now):
                fresh[peer] = step
            elif step - fresh[peer] > FRESH_STEPS:
                del fresh[peer]

    def _trains(self, peer: PeerId, now: Seconds) -> bool:
        entry = self._reports.of(peer)
        if entry is None or not self._membership.reachable(peer, now):
            return False
        return not (entry.report.message.paused or entry.report.message.finished)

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
        return weights_of({peer: score.examples for peer, score in self.saved.table.items()})

    def weight(self, peer: PeerId) -> float:
        return self.weights().get(peer, 1.0)

    # -- the overall score -----------------------------------------------------------------------------

    @property
    def has_mixed(self) -> bool:
        """Whether this member has ever evaluated weights with others' work in them."""
        return self.saved.last is not None

    @property
    def is_complete(self) -> bool:
        """Whether no member's figure has gone out of date."""
        return len(self._fresh_metrics()) == len(self._losses())

    def overall(self, now: Seconds) -> Overall | None:
        """Return the mean of all members' last figures; None until this one has scored the model."""
        peer_metrics = self._figures()
        if self._me not in peer_metrics:
            return None
        return replace(
            self.overall_of(peer_metrics),
            earlier=sum(not self._is_current(peer, now) for peer in peer_metrics),
        )

    def overall_of(self, peer_metrics: PeerMetrics) -> Overall:
        mean = comparison.mean(peer_metrics, self.weights())
        return Overall(
            mean.loss, mean.accuracy, len(peer_metrics), 0, len(self.saved.table.keys() - peer_metrics.keys())
        )

    def _losses(self) -> dict[PeerId, float]:
        return {peer: one.loss for peer, one in self.saved.table.items() if one.loss is not None}

    def _figures(self) -> PeerMetrics:
        return {peer: Metrics(loss, self.saved.table[peer].accuracy) for peer, loss in self._losses().items()}

    def _fresh_metrics(self) -> PeerMetrics:
        peer_metrics = self._figures()
        return {
            peer: one for peer, one in peer_metrics.items() if peer == self._me or peer in self.saved.fresh
        }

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
        return self._trains(peer, now)

    def record(self, now: Seconds, loss: float, accuracy: float | None) -> None:
        """Record this member's evaluation of the common model."""
        if self.own is not None and math.isfinite(loss):
            self._set_table(self.saved.table | {self._me: replace(self.own, loss=loss, accuracy=accuracy)})
            self.saved.last = self.overall(now)
            self._recorded = self._fresh_metrics()

    # -- the best weights ------------------------------------------------------------------------------

    def take_if_best(self, *, is_result: bool = False) -> bool:
        """Return whether the weights that were just recorded replace the best, and remember them if so.

        The weights with which a run ends replace them unless they are clearly worse.
        """
        new = self._believed(self._recorded if is_result else self._cautious())
        old = self._believed(self.saved.best_figures)
        absent = {peer: one for peer, one in old.items() if peer not in new}
        if not self._is_classifier and self._can_do_without(absent, is_result=is_result):
            new |= absent
        if not self._recorded or not self._replaces(new, old, is_result=is_result):
            return False
        self._take(new)
        return True

    def may_replace(self, last: PeerMetrics, best: PeerMetrics) -> bool:
        """Return whether the weights with which a run ends may be its result, in place of the best."""
        absent = {peer: one for peer, one in best.items() if peer not in last}
        if not self._is_classifier and self._can_do_without(absent, is_result=True):
            last = last | absent
        return self._is_preferred(last, best, is_result=True)

    @property
    def has_new_judge(self) -> bool:
        """Whether a member scores the common model who has not scored the best weights."""
        return any(peer not in self.saved.best_figures for peer in self._fresh_metrics())

    def take(self) -> None:
        """Remember the weights that were just recorded as the best, whatever their score."""
        if peer_metrics := self._believed(self._recorded):
            self._take(peer_metrics)

    def _take(self, peer_metrics: PeerMetrics) -> None:
        self.recall_best(peer_metrics)
        self.saved.best_step = self._step

    @property
    def _is_classifier(self) -> bool:
        return not self._is_text and self.own is not None and self.own.accuracy is not None

    def _believed(self, peer_metrics: PeerMetrics) -> PeerMetrics:
        return {peer: one for peer, one in peer_metrics.items() if peer in self.saved.table}

    def _cautious(self) -> PeerMetrics:
        return {
            peer: replace(one, loss=max(one.loss, self._before.get(peer, one.loss)))
            for peer, one in self._recorded.items()
        }

    def _replaces(self, new: PeerMetrics, old: PeerMetrics, *, is_result: bool) -> bool:
        if not old or len(old) == 1 < len(new):  # the first weights that several members have scored
            return True
        return not self.is_spoilt_for_all and self._is_preferred(new, old, is_result=is_result)

    def _is_preferred(self, new: PeerMetrics, old: PeerMetrics, *, is_result: bool) -> bool:
        weights = self.weights()
        found = comparison.mean(comparison.filled(new, old), weights)
        best = comparison.mean(comparison.filled(old, new), weights)
        if self._is_classifier and new.keys() != old.keys():
            return (found.accuracy or 0.0) > (best.accuracy or 0.0)
        if is_result and old.keys() <= new.keys():
            if self.has_finished_before:
                return comparison.beats(found, best, is_text=self._is_text)
            return not comparison.has_declined(found, best, is_text=self._is_text)
        return found.loss < best.loss

    def _can_do_without(self, absent: PeerMetrics, *, is_result: bool) -> bool:
        """Return whether the absent members may keep their figures, so that the others judge alone.

        They may if they have done little of the work. The others also judge the end of a language model's
        run after a short absence, since such a model forgets slowly and gains most at the end.
        """
        steps = self.saved.steps
        minor = MINOR * (self._step + sum(steps.values()))
        is_short = is_result and self._is_text and self._step - self.saved.best_step < minor
        return is_short or sum(steps.get(peer, 0) for peer in absent) < minor

    def rise(self) -> tuple[Metrics, Metrics] | None:
        """Return the best and the last overall figure, on the data of the members that have scored both."""
        old = self._believed(self.saved.best_figures)
        both = {peer: one for peer, one in self._recorded.items() if peer in old}
        if not both or len(both) == 1 < len(old):  # one member's data cannot judge a model of everybody's
            return None
        weights = self.weights()
        return comparison.mean({peer: old[peer] for peer in both}, weights), comparison.mean(both, weights)

    @property
    def is_spoilt_for_all(self) -> bool:
        """Whether the loss has risen far for every member. Other members' data cannot explain that."""
        return self.has_risen_for_all(partial(comparison.is_spoilt, is_text=self._is_text))

    def has_risen_for_all(self, has_risen: Callable[[Metrics, Metrics], bool]) -> bool:
        """Return whether that holds for each member's last figure beside its best, and there are several."""
        old = self.saved.best_figures
        both = [(one, old[peer]) for peer, one in self._believed(self._recorded).items() if peer in old]
        return len(both) > 1 and all(has_risen(new, best) for new, best in both)
