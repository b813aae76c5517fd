"""Gives members with their own texts a common ancestor.

Two GPTs that take their first steps apart learn different features, so their mean is worse than either, even
on similar texts. Copies of one trained model stay mixable, as Frankle 2020 (arXiv 1912.05671) found for
vision models. So a young member, which has little to lose, goes on from a senior's weights.
"""

import math

from p2ptrain.coordination.averaging_rule import TEXT_APART, YOUNG_EXCHANGES
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.pair_exchange import Meeting


class Youth:
    """A member's first intervals, while it has half of its run left to recover."""

    def __init__(self) -> None:
        self._interval = 0  # set once, or a tight budget would bring youth back

    def lasts(self, ctx: Context, step: int, snapshot_age: int) -> bool:
        """Call this at the end of each exchange."""
        if not ctx.manifest.traits.pretrains:
            return False
        if not self._interval:
            usual = ctx.pacing.interval(TEXT_APART, overlaps=True)
            # A newcomer's first exchange shows a slow uplink. As in a plan, it counts as half an interval.
            self._interval = max(usual, 2 * step) if snapshot_age <= usual else usual
        planned = ctx.manifest.steps or ctx.count.planned / ctx.pacing.members or math.inf
        return step <= min(YOUNG_EXCHANGES * self._interval, planned / 2)


def is_junior(ctx: Context, meeting: Meeting) -> bool:
    """Return whether this member gives way. Only one of a pair does, or they would just swap weights."""
    lead = meeting.their_age - meeting.age
    return lead > 0 if abs(lead) >= TEXT_APART else meeting.partner < ctx.me
