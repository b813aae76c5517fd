"""Decides when a leader's last cycle begins, and when it is complete."""

import math

from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.messages import Ready, Record
from p2ptrain.strategies.diloco.state.member import Member

LONE_CYCLES = 6
"""A lone member's result is its local weights. Each cycle at least halves what 2 bits have left unsent."""

SETTLE_S: Seconds = 120.0
"""With a goal in steps, the end waits this long at most for members that catch up or have steps left."""

Members = dict[PeerId, Ready]


class Ending:
    def __init__(self, member: Member) -> None:
        self._member = member
        self._done_at = math.inf

    def rounds_so_far(self, members: Members) -> int:
        """Count the last cycle's rounds. It goes on whoever comes or goes, unless the goal was raised."""
        member = self._member
        latest = member.history.latest
        if latest is None or latest.ended:
            return 0
        if member.goal_work:
            return latest.final if self._has_tokens(members, cycles=2.0) else 0
        done = sum(one.is_done for one in members.values())
        # A liar could name a last cycle, resign, and then claim to be done.
        is_believed = latest.author == member.ctx.me or member.is_near_end or 2 * done > len(members)
        return latest.final if done and is_believed else 0

    def is_complete(self, members: Members, rounds: int) -> bool:
        member = self._member
        cycles = LONE_CYCLES if len(members) == 1 else 1
        has_work = member.history.tip.progress >= member.goal_work or member.is_overdue()
        return rounds >= cycles * member.fragments and has_work

    def is_due(self, members: Members, *, is_anyone_behind: bool) -> bool:
        """Return whether the last cycle should begin.

        It does once most members are done, or the few that are left would pull the result towards their own.
        """
        if not members or not self._member.goal:
            return False
        if self._member.goal_work:
            return self._has_tokens(members, cycles=1.0)
        now = self._member.ctx.now
        is_first_done = next(iter(members.values())).is_done
        is_most = 2 * sum(one.is_done for one in members.values()) + is_first_done > len(members)
        self._done_at = min(self._done_at, now) if is_most or is_first_done else math.inf
        return (is_most and not is_anyone_behind) or now > self._done_at + SETTLE_S

    def _has_tokens(self, members: Members, cycles: float) -> bool:
        """Return whether so many more cycles will reach the goal. A lone member knows that best itself."""
        member = self._member
        if member.is_overdue():
            return True
        if len(members) == 1:
            return all(one.is_done for one in members.values())
        recent = (member.history.record(member.history.tip.round - age) for age in range(member.overlap + 1))
        cycle = max((self._cycle_progress(one) for one in recent if one), default=0)
        is_most = 2 * sum(one.is_done for one in members.values()) > len(members)
        return is_most or member.history.tip.progress + cycles * cycle >= member.goal_work

    def _cycle_progress(self, record: Record) -> int:
        """Return the progress of a cycle of such records."""
        before = self._member.history.record(record.round - 1) or record
        return record.own + sum(record.counted) - self._member.fragments * (record.surplus - before.surplus)
