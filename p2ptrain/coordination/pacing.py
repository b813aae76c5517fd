"""Follows a member's measurements, and chooses its gain, interval and codec by `averaging_rule.py`."""

import math
from statistics import median_high
from typing import Protocol

from msgspec import Struct

from p2ptrain.coordination import averaging_rule as rule
from p2ptrain.coordination.budget import Budget
from p2ptrain.coordination.outcomes import ExchangeResults
from p2ptrain.coordination.speedup import Speedup
from p2ptrain.coordination.stats import Stats
from p2ptrain.membership.report_store import ReportStore, StoredReport
from p2ptrain.membership.step_count import StepCount
from p2ptrain.protocol.inputs import Trained, TrainerReady
from p2ptrain.protocol.manifest import AUTO, Manifest
from p2ptrain.protocol.types import PeerId, Seconds

AGE_SLACK = 1.5
"""Ages are claims. They advance the schedule to at most this multiple of the median member's steps."""

SPEED_WINDOW_S = 18.0
"""Comparing speeds needs reports this far apart, because each may be delayed by seconds."""

INTERVAL_MIN_S, PAIR_INTERVAL_MIN_S = 0.25, 0.5
"""Every exchange also costs the daemon about 15 ms of CPU time (measured). One is enough for a pair to
agree, so it can wait longer."""

OWN_DATA_S = 2.0
"""The minimum interval when members bring their own data and steps are very fast (guess)."""

ALONE_S = 2.0
"""The minimum duration of a lone member's round. A newcomer waits for it to end (guess)."""

STEPS_MAX = 100_000
"""The longest round that a coordinator can request."""

SLOW_LINK_STEPS = 50
"""A link is slow if sending an int8 delta takes longer than this many steps (guess)."""


class PacingContext(Protocol):
    """The part of `Context` that pacing reads."""

    now: Seconds
    reports: ReportStore
    count: StepCount

    def is_alone(self) -> bool: ...
    def is_working(self, peer: PeerId) -> bool: ...


class TogetherView(Struct, frozen=True):
    """The benefit and cost of training together. None means not measured.

    computers: the number that `speedup` refers to, including this one.
    speedup: the swarm's speed relative to this computer alone, from measured speeds and gradient noise.
        None also if members bring their own data, or if the exchanges do not bear it out.
    critical: the number of computers that reach the critical batch size; more add little.
    gain: this computer steps as if its batch were this many times as large.
    interval_s: the time between exchanges.
    budget: bytes a day for exchanges; 0 if unlimited or if this node does not choose the interval.
    is_rationed: whether the budget currently delays exchanges.
    is_mixing: whether peers' work currently goes into the local weights.
    loss_change: what one exchange of `gossip` does to the validation loss, or would do unless `is_mixing`.
    """

    computers: int = 1
    speedup: float | None = None
    critical: float | None = None
    gain: float = 1.0
    interval_s: float | None = None
    budget: int = 0
    is_rationed: bool = False
    is_mixing: bool = False
    loss_change: float | None = None


class Pacing:
    """One node's pacing decisions.

    gain: the number of members' batches behind a step, at least 1; None without a partner to average with.
    members: the number of members training now, including this one.
    share: the fraction of the requested steps to take, so that a slow member ends its round on time.
    """

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self.stats, self.budget, self.speedup = Stats(), Budget(), Speedup()
        self.outcomes = ExchangeResults(has_own_data=manifest.has_own_data, clips=manifest.learns_from_all)
        self.gain: float | None = None
        self.members, self.ahead, self._stall = 1, 0, 0.0
        self._first_step, self.share = 0, 1.0
        self._caution, self._scales, self._is_asked = 1.0, False, False
        self._unlike: dict[PeerId, float] = {}

    def begin(self, ready: TrainerReady) -> None:
        """Reset the measurements: the trainer may have restarted on another device."""
        self.stats, self.gain, self._first_step = Stats(ready), None, ready.step

    def view(self) -> TogetherView:
        stats, budget, outcomes = self.stats, self.budget, self.outcomes
        apart = stats.steps_apart
        return TogetherView(
            computers=self.speedup.computers,
            speedup=self.speedup.factor if outcomes.supports_speedup else None,
            critical=None if stats.signal is None else stats.critical,
            gain=self.gain or 1.0,
            interval_s=None if apart is None else (apart + (stats.exchange_cost or 0.0)) * stats.step_s,
            budget=budget.per_day if self._is_asked else 0,
            is_rationed=self._is_asked and budget.is_tight(),
            is_mixing=outcomes.is_mixing,
            loss_change=outcomes.loss_change,
        )

    # -- the gain ----------------------------------------------------------------------------------

    def on_trained(self, ctx: PacingContext, event: Trained) -> None:
        """Move the gain towards what the current members can support."""
        stats = self.stats
        steps = stats.on_trained(ctx.now, event)
        if steps and not math.isfinite(event.loss):
            self._lower_gain()
        if not steps or stats.signal is None or self.gain is None:
            return
        working = [entry for entry in ctx.reports.entries() if ctx.is_working(entry.report.sender)]
        self.members, apart = 1 + len(working), stats.steps_apart
        if not working:
            stats.on_alone()
            self.outcomes.on_alone()
        if not self._scales:
            return
        apart = rule.TUNING_APART if apart is None and self._manifest.traits.fine_tunes else apart
        rates = stats.rates(working, SPEED_WINDOW_S)
        speeds = {
            one.report.sender: rate * stats.step_s for one, rate in zip(working, rates, strict=True) if rate
        }
        self._unlike = {
            peer: speed for peer, speed in speeds.items() if not 1 / rule.UNLIKE < speed < rule.UNLIKE
        }
        aim = rule.gain_max(self._contributing(working), apart, stats.critical)
        if not self.outcomes.is_mixing:
            self.speedup.interrupt()
        # While the gain is below its aim, the others' batches lower the noise, which is worth as much.
        self.speedup.add(ctx.now, steps, stats, stats.rates(working), aim)
        planned = self._manifest.steps or ctx.count.planned or math.inf
        left = 1 - (ctx.count.total if ctx.count.planned else event.step + self.ahead) / planned
        first, fine_tunes = self._first_step + self.ahead, self._manifest.traits.fine_tunes
        risen = steps / rule.rise_steps(first, is_muon=stats.is_muon, fine_tunes=fine_tunes)
        self.gain = rule.next_gain(self.gain, aim / self._caution, self.members, risen, left)

    def _contributing(self, working: list[StoredReport]) -> float:
        """Return how many members' work goes into the local weights."""
        peers = [] if self.outcomes.is_failing else [entry.report.sender for entry in working]
        return 1 + sum(peer not in self.outcomes.refused for peer in peers)

    def gain_in(self, ctx: PacingContext, *, scales: bool) -> float | None:
        """Return the gain of the next steps, for a strategy that averages weights; 1 unless it `scales`."""
        # Where parts differ in kind, members that judge by their own loss refuse longer steps more often.
        self._scales = scales and (self._manifest.has_alike_parts or self._manifest.learns_from_all)
        if self.gain in (None, 1.0):
            self.gain = None if ctx.is_alone() else 1.0
        if self.gain is None:
            self.speedup.interrupt()
        return self.gain

    def align(self, ctx: PacingContext, age: int) -> int:
        """Set and return `ahead`, given the steps behind the local weights.

        A member that was away, or is slow, has taken few steps. At the high learning rate of its own step
        count it would undo what its partners gain from their lower one.
        """
        step = self.stats.step
        reported = median_high([entry.report.message.step for entry in ctx.reports.entries()] or [0])
        lag = min(age, round(AGE_SLACK * reported)) - step
        self.ahead = lag if lag > self.stale_steps else 0  # a smaller lag is normal between exchanges
        return self.ahead

    @property
    def stale_steps(self) -> float:
        """The lag, in steps, from which weights hardly count."""
        if not self._scales or self._manifest.has_own_data or self._manifest.learns_from_all:
            return math.inf  # members' data differ, so one member's steps cannot replace another's
        apart = self.stats.steps_apart
        if apart is None and not self._first_step:
            return math.inf  # any lag may be normal, unless this member is back from an absence
        return rule.STALE * max(apart or 0.0, rule.STALE_INTERVAL_MIN)

    def weight_of(self, peer: PeerId) -> float:
        """Return a partner's speed relative to this node, or 1 if they are about alike."""
        return min(max(self._unlike.get(peer, 1.0), 1 / rule.WEIGHT_MAX), rule.WEIGHT_MAX)

    def on_stall(self, stall: float) -> None:
        """Halve the gain at each quarter of `stall`, the progress towards early stopping from 0 to 1."""
        if int(4 * stall) > int(4 * self._stall):
            self._lower_gain()
        self._stall = stall

    def _lower_gain(self) -> None:
        """Halve the gain after training has diverged or stalled. The others then lower the noise instead."""
        if self.gain is not None and self.gain > 1:
            self.gain, self._caution = max(1.0, self.gain / 2), 2 * self._caution

    def on_merged(self, now: Seconds, sent_bytes: float) -> None:
        """Record a merge with peers' work and the bytes sent for it."""
        self.stats.on_merged()
        self.outcomes.on_merged()
        self.budget.spend(now, sent_bytes)

    def on_cycle(self, members: int) -> None:
        """Record that peers' work went into every fragment, for a strategy that sets its own pace."""
        self.stats.on_merged()
        self.outcomes.on_merged()
        self.members, self._is_asked = members, True

    def on_alone(self) -> None:
        """Record steps without a partner, for the same kind of strategy."""
        self.stats.on_alone()
        self.outcomes.on_alone()
        self.speedup.interrupt()

    # -- the time between exchanges ----------------------------------------------------------------

    def interval(self, usual: int, *, overlaps: bool = False, fragments: int = 1) -> int:
        """Return the steps from one exchange to the next.

        Args:
            usual: the strategy's default, used when noise is not measured or rounds select the data.
            overlaps: whether training continues during the transfer.
            fragments: the last exchange sent only one in so many.
        """
        stats = self.stats
        if not stats.step_s or self._manifest.formation != "static":
            return usual
        self._is_asked = True
        usual = min(usual, rule.TUNING_APART) if self._manifest.traits.fine_tunes else usual
        steps, least_s = float(usual), self.budget.interval_s()
        learns_from_all = self._manifest.learns_from_all
        if self._manifest.reads_files and self._manifest.has_own_data and not learns_from_all:
            least_s = max(least_s, OWN_DATA_S)
        if (plan := self._manifest.plan) and plan.exchange_s:  # members have agreed to its traffic
            steps, least_s = plan.exchange_steps, max(least_s, plan.exchange_s / fragments)
        # Members with different validation data reject each other more after short rounds (measured).
        elif learns_from_all or (stats.signal is not None and self._manifest.has_comparable_losses):
            cost, is_slow = stats.exchange_cost or 0.0, bool(stats.bandwidth)
            best = rule.interval(cost, self.members, stats.step, overlaps=overlaps, is_slow=is_slow)
            shortest_s = PAIR_INTERVAL_MIN_S if self.members <= 2 else INTERVAL_MIN_S
            if learns_from_all:
                best = max(best, min(usual, rule.DIFFERENT_APART))
                best = min(best, rule.apart_max(self._manifest.steps, self._manifest.traits.exchanges_min))
            steps = max(best, shortest_s / stats.step_s)
            steps *= 1.0 if learns_from_all else rule.STALLED**self._stall
        return min(round(max(steps, least_s / stats.step_s)), STEPS_MAX)

    def follow(self, ctx: PacingContext, named: int, usual: int) -> int:
        """Return the steps of a round for which the coordinator requested `named`, or 0 if it has not."""
        step_s, self._is_asked = self.stats.step_s, True
        if ctx.is_alone() or not step_s:
            return self.round_steps(ctx, named or usual)
        return self.within_budget(math.ceil(self.share * (named or usual)))

    def within_budget(self, steps: int) -> int:
        """Lengthen a round as far as the traffic budget requires."""
        step_s, self._is_asked = self.stats.step_s, True
        least = round(self.budget.interval_s() / step_s) if step_s else 0
        return min(max(steps, least), STEPS_MAX)

    def round_steps(self, ctx: PacingContext, usual: int) -> int:
        """Lengthen the rounds of a lone node, for which the work between rounds is wasted."""
        step_s = self.stats.step_s
        if not step_s or usual * step_s >= ALONE_S or self._manifest.formation != "static":
            return usual
        return min(round(ALONE_S / step_s), STEPS_MAX) if ctx.is_alone() else usual

    # -- the codec ---------------------------------------------------------------------------------

    @property
    def weights_codec(self) -> str | None:
        """The codec for weights during training; None uses the manifest's. Final results stay exact."""
        return "int8" if self._manifest.codec == AUTO and self.gain is not None else None

    @property
    def difference_codec(self) -> str | None:
        """The codec for weight deltas; None uses the manifest's."""
        stats = self.stats
        line = min(self.budget.upload or math.inf, stats.bandwidth or math.inf)
        is_slow = stats.numbers / line > max(SLOW_LINK_STEPS * stats.step_s, 1.0)
        return "topk10" if self.weights_codec and is_slow else self.weights_codec
