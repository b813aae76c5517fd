"""When the next exchange is due where no fixed number of steps says so.

Both partners of an exchange count from its beginning and go on with the turn after it. So peers of like speed
fall into step and ask each other, whenever they joined.

Where a run stands, and what it keeps over a restart.
"""

import math
from enum import StrEnum

from msgspec import Struct

from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.gossip.config import USUAL_STEPS
from p2ptrain.strategies.gossip.exchange import WAIT_MAX_S, Meeting
from p2ptrain.strategy.contract import Context
from p2ptrain.strategy.robust_mixing import Mixing


class Phase(StrEnum):
    """Where a run stands."""

    RUN = "training and averaging"
    SETTLE = "own steps done, waiting for the others"
    CONSENSUS = "averaging without training"
    DONE = "done"


PHASES: dict[tuple[Phase, str], Phase] = {
    (Phase.RUN, "own steps done"): Phase.SETTLE,
    (Phase.SETTLE, "others done, or waited long enough"): Phase.CONSENSUS,
    (Phase.CONSENSUS, "averaged often enough"): Phase.DONE,
}


class Memory(Struct, frozen=True):
    """What survives a restart of the program."""

    keep: Offer | None
    mixing: Mixing
    mass: float = 1.0
    older: float = 0.0
    lr_scale: float = 1.0
    has_averaged: bool = False


LOOK_STEPS, LOOK_S = 10, 0.25
"""The gain follows the swarm every so many steps, but not more often than every so many seconds."""

EARLY = 0.5
"""A partner is welcome when no more than this share of the interval is left."""

TURNS_MAX = 2**32


class Timing:
    """Of one peer. turn: of its next exchange."""

    __slots__ = ("_began", "_resting", "turn")

    def __init__(self) -> None:
        self.turn, self._began = 1, -math.inf
        self._resting: dict[PeerId, Seconds] = {}

    def steps(self, ctx: Context) -> int:
        """Return how many steps to ask of the trainer at once; exchanges get in between."""
        gauges = ctx.pacing.gauges
        if ctx.manifest.reads_files and not 0 < gauges.step_s < LOOK_S:  # a step may take seconds
            return max(1, round(LOOK_STEPS * LOOK_S / gauges.step_s)) if gauges.step_s else 1
        if gauges.signal is None and gauges.step_s and not ctx.manifest.fine_tunes:
            return max(USUAL_STEPS, round(LOOK_S / gauges.step_s))
        return max(LOOK_STEPS, round(LOOK_S / (gauges.step_s or LOOK_S)))

    def wait_s(self, ctx: Context, *, is_asked: bool = False) -> Seconds:
        """Return the time until this peer asks, or until it accepts being asked."""
        pacing, gauges = ctx.pacing, ctx.pacing.gauges
        if not gauges.step_s and self._began > -math.inf:
            return LOOK_S  # exchanges without a pause would keep the first steps from ever ending
        steps = pacing.interval(USUAL_STEPS, overlaps=True) + (gauges.exchange_cost or 0.0)
        interval_s = max(steps * gauges.step_s * (EARLY if is_asked else 1.0), pacing.budget.interval_s())
        return min(round(max(0.0, self._began + interval_s - ctx.now), 3), WAIT_MAX_S)

    def on_met(self, ctx: Context, meeting: Meeting) -> None:
        """An exchange took place. Turns from the planned number of steps on are those of the end."""
        self._began, self.turn = meeting.begun, (meeting.turn + 1) % (ctx.manifest.steps or TURNS_MAX)

    def on_busy(self, now: Seconds, peer: PeerId, wait_s: Seconds) -> None:
        """A partner does not want to be asked for so long."""
        self._resting = {other: until for other, until in self._resting.items() if until > now}
        self._resting[peer] = now + wait_s

    def may_ask(self, now: Seconds, peer: PeerId) -> bool:
        """Say whether that time is over."""
        return self._resting.get(peer, now) <= now
