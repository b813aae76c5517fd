"""Shares a group's run among members with different data, so that nobody uses it up before the others come.

A member takes one *turn*: a day's part of its share of the run. Its next begins once all the plan's other
people have trained since, or else on the next day. While all are online, nobody waits for longer than a
report takes.
"""

import math

from msgspec import Struct

from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.types import PeerId, Seconds

NEXT_DAY_S: Seconds = 18 * 3600.0
"""Less than a day, since people come earlier on some evenings than on others."""

WAITING = "waiting for other members to train on their files; if they do not, it goes on tomorrow"


class Turn(Struct, frozen=True):
    """When a turn began: the Unix time, this member's examples, and the other members' steps."""

    began: Seconds
    samples: int
    steps: dict[PeerId, int]


class Turns:
    """Counts a member's steps against its turn. `batch` is the task's examples in a step."""

    def __init__(self, ctx: Context, batch: int, saved: Turn | None) -> None:
        self._ctx = ctx
        self._batch = batch
        self.current = saved

    def steps_left(self, unix_time: Seconds, samples: int) -> float:
        """Return the steps left in this turn, and begin the next if it is due; inf without turns."""
        ctx = self._ctx
        plan = ctx.manifest.plan
        if (
            not (ctx.manifest.learns_from_all and ctx.count.planned)
            or plan is None
            or not (plan.people and plan.days)
        ):
            return math.inf
        steps = {peer: ctx.step_of(peer) for peer in ctx.scores.others}
        turn = self.current
        if turn is None or self._is_next_due(turn, unix_time, steps, plan.people):
            turn = self.current = Turn(unix_time, samples, steps)
        # A run that was lengthened needs more days than were planned.
        days = ctx.count.planned * plan.step_s / (plan.people * 3600 * (plan.hours or 24))
        length = ctx.scores.weight(ctx.me) * ctx.count.planned / plan.people / max(plan.days, days)
        return max(0, math.ceil(length - (samples - turn.samples) / self._batch))

    @staticmethod
    def _is_next_due(turn: Turn, unix_time: Seconds, steps: dict[PeerId, int], people: int) -> bool:
        have_trained = sum(step > turn.steps.get(peer, 0) for peer, step in steps.items())
        return have_trained >= people - 1 or abs(unix_time - turn.began) > NEXT_DAY_S
