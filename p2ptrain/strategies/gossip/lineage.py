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
        self._is_over = False  # a tight budget lengthens the interval later, which must not bring it back

    def lasts(self, ctx: Context, step: int) -> bool:
        if self._is_over or not ctx.manifest.pretrains_on_own_texts:
            return False
        planned = ctx.manifest.steps or ctx.count.goal / ctx.pacing.members or math.inf
        interval = ctx.pacing.interval(TEXT_APART, overlaps=True)
        self._is_over = step > min(YOUNG_EXCHANGES * interval, planned / 2)
        return not self._is_over


def is_junior(ctx: Context, meeting: Meeting) -> bool:
    """Return whether this member gives way. Only one of a pair does, or they would just swap weights."""
    lead = meeting.their_age - meeting.age
    return lead > 0 if abs(lead) >= TEXT_APART else meeting.partner < ctx.me
