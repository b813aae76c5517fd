"""How several members' work becomes one faster step: the gain, the time between exchanges, the codec.

Averaging only removes noise. It saves time when each member also takes longer steps, as a larger batch would
allow. `gossip`, `federated`, `allreduce` and `parameter_server` all ask here; docs/SPEED.md explains it.
What an optimiser makes of the gain: `trainer/training/learning_rate.py`. The outer step: `strategy/outer_step.py`.

The owner's budget for exchanges. It spaces them out, and never stops the training.
"""

import math
from typing import TYPE_CHECKING

from msgspec import Struct

from p2ptrain.protocol.inputs import Trained, TrainerReady
from p2ptrain.protocol.manifest import AUTO, Manifest
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategy.speedup import Gauges, Speedup

if TYPE_CHECKING:
    from p2ptrain.strategy.contract import Context

DAY_S = 86_400.0
PER_DAY = 5 * 10**9
"""Bytes of weights that a member sends in a day, unless its owner says otherwise (guess)."""

BURST = 0.25
"""This share of a day's budget may go at once: exchanges help most early in a run."""

LINE_SHARE = 0.8
"""Of an upload limit; the rest is for newcomers and results (guess)."""


class Budget:
    """A token bucket that holds a burst and the rest of a day's bytes within any 24 hours.

    per_day: bytes; upload: bytes a second; 0: no bound.
    """

    __slots__ = ("_at", "_last_bytes", "_served", "_spent", "per_day", "upload")

    def __init__(self) -> None:
        self.per_day, self.upload = PER_DAY, 0.0
        self._served = self._spent = self._last_bytes = self._at = 0.0

    def add(self, size_bytes: float) -> None:
        """So much was served to others; it counts towards the exchange under way."""
        self._served += size_bytes

    def spend(self, now: Seconds, size_bytes: float) -> None:
        """An exchange sent so much."""
        size_bytes, self._served = size_bytes + self._served, 0.0
        self._spent = min(self._spent_at(now) + size_bytes, BURST * self.per_day + size_bytes)
        self._at, self._last_bytes = now, size_bytes

    def is_tight(self) -> bool:
        """Say whether the burst was used up at the last exchange."""
        return bool(self.per_day) and self._spent + self._last_bytes > BURST * self.per_day

    def interval_s(self) -> Seconds:
        """Return the least time from the last exchange to the next one of its size."""
        by_line = self._last_bytes / (LINE_SHARE * self.upload) if self.upload else 0.0
        return max(by_line, self._last_bytes / self._refill if self.is_tight() else 0.0)

    @property
    def _refill(self) -> float:
        return (1 - BURST) * self.per_day / DAY_S

    def _spent_at(self, now: Seconds) -> float:
        return max(0.0, self._spent - self._refill * (now - self._at))


RISE_STEPS, FALL_STEPS = 300, 20
"""The gain rises to its aim in so many steps, and halves in so many. A faster rise ends worse (measured)."""

TUNING_RISE_STEPS, TUNING_APART = 10, 30
"""On a frozen base runs are short and stable: the gain rises at once, and exchanges are so far apart."""

DRIFT = 32.0
"""Members drift apart between exchanges: the gain stays below this / sqrt(steps between them) (measured)."""

CRITICAL = 2.0
"""The gain stays below about this many times the critical batch size, counted in members (measured)."""

UNLIKE, WEIGHT_MAX = 3.0, 9.0
"""Partners over 3 times as fast or as slow count by their speed, up to 9 times; reports are too rough for
smaller differences (guess)."""

SURE_S = 18.0
"""That takes reports so far apart: each may have been seconds on its way."""

FADE = 0.1
"""In this last share of a planned run the gain returns to 1, so that members end close together."""

PATIENCE_STEPS = 600
"""Exchanging every H steps loses about H * members / this of the progress (measured); in a longer run, H *
members / the steps so far (guess)."""

COST_SHARE = 0.04
"""Exchanges beside training may take this share of the time for each doubling of the members, up to 16."""

INTERVAL_MIN_S = 0.4
"""Every exchange also costs the daemon some CPU time and a write to the disk (guess)."""

OWN_DATA_S = 2.0
"""The same where members' data differ, and a fixed number of steps would pass in no time (guess)."""

STALLED = 8
"""Exchanges become up to so many times rarer while the loss does not improve (guess)."""

ALONE_S = 2.0
"""A lone member's round lasts at least so long; a newcomer waits for its end (guess)."""

STEPS_MAX = 100_000
"""Of a round, whatever a coordinator says."""

SLOW_LINE_STEPS = 50
"""A line is slow if a difference in int8 travels for more steps than this (guess)."""


class TogetherView(Struct, frozen=True):
    """What training with others brings and costs. None: not measured.

    computers: that `speedup` is of, this one included.
    speedup: of the swarm over this computer alone, from measured speeds and gradient noise.
    critical: so many computers make the critical batch size; more add little.
    gain: this computer steps as for so many times its batch.
    interval_s: between two exchanges.
    budget: bytes a day that exchanges may send; 0: none, or this node does not choose the interval.
    is_rationed: it makes them rarer now.
    """

    computers: int = 1
    speedup: float | None = None
    critical: float | None = None
    gain: float = 1.0
    interval_s: float | None = None
    budget: int = 0
    is_rationed: bool = False


class Pacing:
    """One node's decisions.

    gain: how many members' batches stand behind a step now, at least 1; None: no partner averages with it.
    members: that train now, this one included.
    """

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self.gauges, self.budget, self.speedup = Gauges(), Budget(), Speedup()
        self.gain: float | None = None
        self.members, self._stall = 1, 0.0
        self._caution, self._scales, self._is_asked = 1.0, False, False
        self._unlike: dict[PeerId, float] = {}

    def begin(self, ready: TrainerReady) -> None:
        """The trainer started, perhaps on another device."""
        self.gauges, self.gain = Gauges(ready), None

    def view(self) -> TogetherView:
        """Show the figures to the owner."""
        gauges, budget = self.gauges, self.budget
        apart = gauges.steps_apart
        return TogetherView(
            computers=self.speedup.computers,
            speedup=self.speedup.factor,
            critical=None if gauges.signal is None else gauges.critical,
            gain=self.gain or 1.0,
            interval_s=None if apart is None else (apart + (gauges.exchange_cost or 0.0)) * gauges.step_s,
            budget=budget.per_day if self._is_asked else 0,
            is_rationed=self._is_asked and budget.is_tight(),
        )

    # -- the gain ----------------------------------------------------------------------------------

    def on_trained(self, ctx: "Context", event: Trained) -> None:
        """Move the gain towards what the members of now can carry."""
        gauges = self.gauges
        steps = gauges.on_trained(ctx.now, event)
        if steps and not math.isfinite(event.loss):
            self._lower_gain()
        if not steps or gauges.signal is None or self.gain is None:
            return
        working = [entry for entry in ctx.ledger.entries() if ctx.is_working(entry.report.sender)]
        self.members, apart = 1 + len(working), gauges.steps_apart
        if not working:
            gauges.on_alone()
        if not self._scales:
            return
        rise = TUNING_RISE_STEPS if self._manifest.fine_tunes else RISE_STEPS
        apart = TUNING_APART if apart is None and self._manifest.fine_tunes else apart
        usable = 1.0 if apart is None else max(1.0, DRIFT / math.sqrt(apart))
        rates = gauges.rates(working, SURE_S)
        speeds = {
            one.report.sender: rate * gauges.step_s for one, rate in zip(working, rates, strict=True) if rate
        }
        self._unlike = {peer: speed for peer, speed in speeds.items() if not 1 / UNLIKE < speed < UNLIKE}
        contributing = self.members - sum(max(0.0, 1 - speed) for speed in self._unlike.values())
        aim = min(contributing, usable, 1 + CRITICAL * gauges.critical)
        # After `_lower_gain` the others' batches lower the noise instead, which is worth as much by then.
        self.speedup.add(
            ctx.now, steps, gauges, gauges.rates(working), self.gain if self._caution == 1 else aim
        )
        aim = max(1.0, aim / self._caution)
        if planned := self._manifest.steps:
            aim = 1 + (aim - 1) * min(1.0, max(0, planned - event.step) / (FADE * planned))
        most = self.gain + (min(self.members, 16) - 1) * steps / rise
        self.gain = min(max(aim, self.gain * 0.5 ** (steps / FALL_STEPS)), most)

    def gain_in(self, ctx: "Context", *, scales: bool) -> float | None:
        """Return the gain of the next steps, for a strategy that averages weights; 1 unless it `scales`."""
        # Where parts differ in kind, members pull apart by more than noise, and longer steps make it worse.
        self._scales = scales and self._manifest.has_alike_parts
        if self.gain in (None, 1.0):
            self.gain = None if ctx.is_alone() else 1.0
        if self.gain is None:
            self.speedup.interrupt()
        return self.gain

    def weight_of(self, peer: PeerId) -> float:
        """Return how much a partner's weights count beside the own: a far slower one would hold them back."""
        return min(max(self._unlike.get(peer, 1.0), 1 / WEIGHT_MAX), WEIGHT_MAX)

    def on_stall(self, stall: float) -> None:
        """The run has come so far towards giving up, from 0 to 1: halve the gain at each quarter."""
        if int(4 * stall) > int(4 * self._stall):
            self._lower_gain()
        self._stall = stall

    def _lower_gain(self) -> None:
        """Training diverged or stalled: from now on, use the others to lower the noise instead."""
        if self.gain is not None and self.gain > 1:
            self.gain, self._caution = max(1.0, self.gain / 2), 2 * self._caution

    def on_merged(self, now: Seconds, sent_bytes: float) -> None:
        """The own weights took in others' work, for which this node sent so many bytes."""
        self.gauges.on_merged()
        self.budget.spend(now, sent_bytes)

    # -- the time between exchanges ----------------------------------------------------------------

    def interval(self, usual: int, *, overlaps: bool = False) -> int:
        """Return the steps from one exchange to the next.

        An exchange that costs c steps is best made every sqrt(c * patience) steps: then as much time goes
        into exchanges as is lost by drifting apart.

        Args:
            usual: the strategy's own interval, for when noise is not measured or rounds choose the data.
            overlaps: training goes on while weights travel.
        """
        gauges = self.gauges
        if not gauges.step_s or self._manifest.formation != "static":
            return usual
        self._is_asked = True
        usual = min(usual, TUNING_APART) if self._manifest.fine_tunes else usual
        steps, least_s = float(usual), self.budget.interval_s()
        least_s = (
            max(least_s, OWN_DATA_S)
            if self._manifest.reads_files and self._manifest.has_own_data
            else least_s
        )
        # Members that hold out data of other kinds refuse each other more after short rounds (measured).
        if gauges.signal is not None and self._manifest.has_common_measure:
            cost, members = max(1.0, gauges.exchange_cost or 0.0), min(max(2, self.members), 16)
            affordable = cost / (COST_SHARE * math.log2(members)) if overlaps else 2 * cost
            best = math.sqrt(cost * max(PATIENCE_STEPS, gauges.step) / members)
            steps = max(best, affordable, INTERVAL_MIN_S / gauges.step_s) * STALLED**self._stall
        return min(round(max(steps, least_s / gauges.step_s)), STEPS_MAX)

    def follow(self, ctx: "Context", named: int, usual: int) -> int:
        """Return the steps of a round for which a coordinator named so many; 0: it has not."""
        step_s, self._is_asked = self.gauges.step_s, True
        if ctx.is_alone() or not step_s:
            return self.round_steps(ctx, named or usual)
        return min(max(named or usual, round(self.budget.interval_s() / step_s)), STEPS_MAX)

    def round_steps(self, ctx: "Context", usual: int) -> int:
        """Lengthen a round while nobody else is here: what comes between rounds is then wasted."""
        step_s = self.gauges.step_s
        if not step_s or usual * step_s >= ALONE_S or self._manifest.formation != "static":
            return usual
        return min(round(ALONE_S / step_s), STEPS_MAX) if ctx.is_alone() else usual

    # -- the codec ---------------------------------------------------------------------------------

    @property
    def weights_codec(self) -> str | None:
        """For weights that are exchanged in training; None: as the manifest says. Results stay exact."""
        return "int8" if self._manifest.codec == AUTO and self.gain is not None else None

    @property
    def difference_codec(self) -> str | None:
        """For differences of weights, which `strategy/outer_step.py` sends; None: as the manifest says."""
        gauges = self.gauges
        line = min(self.budget.upload or math.inf, gauges.bandwidth or math.inf)
        is_slow = gauges.numbers / line > max(SLOW_LINE_STEPS * gauges.step_s, 1.0)
        return "topk10" if self.weights_codec and is_slow else self.weights_codec
