"""Makes a member's traffic last for its day. The daemon counts the bytes, so nothing is left out.

A member that is short of traffic first gets no slice, which halves what it sends. If most are, the rounds
slow down. One that has none left rests: training on would only burn power on work that cannot be sent.
"""

import math

from p2ptrain.coordination.budget import BURST
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.state.member import Member

RESERVE = 0.03
"""For the rounds that are open when a member begins to rest, and for its messages while it does."""

USED = 0.8
"""Rounds are planned to use this share of what is left."""

HORIZON_MIN_S: Seconds = 60.0


def left_bytes(member: Member) -> float:
    meter = member.ctx.shared_state.meter
    if not meter.ends_at or member.serves:
        return math.inf
    if member.work.is_done:  # the last cycle must not wait for tomorrow
        return meter.left_bytes
    return meter.left_bytes - RESERVE * meter.day_bytes


def is_spent(member: Member) -> bool:
    return left_bytes(member) < 2 * member.fragment_bytes


def rate(member: Member) -> float:
    """Return the bytes a second that the member can afford; 0 if it need not save."""
    meter = member.ctx.shared_state.meter
    if not meter.ends_at or member.serves:
        return 0.0
    horizon_s = min(meter.ends_at - member.unix_time, member.work.done_at - member.ctx.now)
    plan = member.ctx.manifest.plan
    if plan is not None and plan.hours:
        # Its hours may lie anywhere in the day, so it has used as much of them as of its traffic.
        horizon_s = min(horizon_s, 3600 * plan.hours * meter.left_bytes / max(1, meter.day_bytes))
    elif meter.left_bytes > (1 - BURST) * meter.day_bytes:
        return 0.0
    return max(1.0, USED * left_bytes(member) / max(horizon_s, HORIZON_MIN_S))
