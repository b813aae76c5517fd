"""Keeps a member that stops or pauses for as long as work that only it has is on its way to another.

A member of a group only sends its updates for the rounds that are open, which hold its oldest work. It loses
the rest, under half a cycle: sending that would take a whole one.
"""

import math
from enum import Enum, auto

from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.history.following import Following
from p2ptrain.strategies.diloco.history.states import State
from p2ptrain.strategies.diloco.rounds.contributor import Contributor

CYCLES = 2
"""The first sends the last steps, and the second most of what 2 bits have left of them."""


GRACE_S: Seconds = 5.0
"""A member is out of touch for a moment when its leader changes."""

WORTH_S: Seconds = 30.0
PARTING_MAX_S: Seconds = 15.0
"""A member of a group stays for at most the second time, and only to save more work than the first."""


class Phase(Enum):
    STAYING = auto()
    PARTING = auto()
    """It leaves a group, and the aggregators fetch its last updates."""
    SENDING = auto()
    SERVING = auto()
    """Its work is in the records, but a follower has yet to fetch it."""
    DONE = auto()


class HandOver:
    def __init__(self, following: Following, contributor: Contributor) -> None:
        self._following = following
        self._member = following.member
        self._contributor = contributor
        self._stage = Phase.STAYING
        self._in_touch_at = self._parts_at = -math.inf

    def owes(self) -> bool:
        """Move on, and return whether the member should stay."""
        following = self._following
        member = self._member
        ctx = self._member.ctx
        if member.serves or not ctx.shared_state.is_leaving:
            self._stage = Phase.STAYING
            following.wants_place = not (member.serves or self._has_sent_its_turn())
            return False
        if self._is_in_touch():
            self._in_touch_at = ctx.now
        if self._stage is Phase.STAYING:
            self._begin()
        if self._stage is Phase.PARTING:
            left_s = min(self._parts_at, self._contributor.sends_until) - ctx.now
            if left_s > 0:
                member.out.after("part", left_s + 1e-3, lambda: None)
            else:
                self._stage = Phase.DONE
        if self._stage is Phase.SENDING:
            self._contributor.hurry()
            is_ending = member.is_done and member.goal > 0  # the last cycle takes in everything
            # In a group, a member without new steps sends nothing, so no further round settles its work.
            is_in_group = following.record is not None and len(following.record.members) > 1
            is_settled = self._contributor.settled >= CYCLES * member.fragments
            is_sent = is_settled or (is_in_group and not member.local_work)
            if member.has_ended or (is_sent and not is_ending):
                self._stage = Phase.SERVING
            elif ctx.now - self._in_touch_at > GRACE_S or following.state is State.LOADING:
                self._stage = Phase.DONE
        if self._stage is Phase.SERVING and self._is_fetched():
            self._stage = Phase.DONE
            ctx.shared_state.is_stranded &= not self._is_in_touch()
        following.wants_place = self._stage is Phase.SENDING
        return self._stage is not Phase.DONE

    def _has_sent_its_turn(self) -> bool:
        """Return whether a member that waits for its next turn has nothing left to put into rounds."""
        member = self._member
        is_needed = member.local_work or member.is_done or member.is_overdue()
        return member.ctx.shared_state.awaits_turn and not is_needed

    def _begin(self) -> None:
        following = self._following
        ctx = self._member.ctx
        members = following.record.members if following.record else ()
        has_company = any(peer != ctx.me and ctx.can_take_part(peer) for peer in members)
        ctx.shared_state.is_stranded = False
        if following.state is State.FINISHED:
            self._stage = Phase.SERVING
            ctx.shared_state.is_stranded = not self._is_fetched()
        elif has_company and self._is_worth_parting():
            self._stage = Phase.PARTING
            self._parts_at = ctx.now + PARTING_MAX_S
            self._contributor.send_early()
        elif has_company or following.is_outdated:
            self._stage = Phase.DONE
        else:
            self._stage = Phase.SENDING
            ctx.shared_state.is_stranded = self._is_in_touch() or bool(following.election.servers)
            self._contributor.settled = 0
            following.ask()  # the leader hurries once it knows

    def _is_worth_parting(self) -> bool:
        member, record = self._member, self._following.record
        if record is None or self._following.is_outdated or member.ctx.me not in record.weighed:
            return False
        return member.overlap * record.round_s > WORTH_S

    def _is_in_touch(self) -> bool:
        following = self._following
        return (
            following.upstream is not None
            or following.state is State.OPENING
            or bool(following.leader.followers.audience())
        )

    def _is_fetched(self) -> bool:
        """Return whether a follower has all the records. If a server follows, it must be that one."""
        leader = self._following.leader
        takers = leader.followers.servers() or leader.followers.audience()
        return not takers or (not leader.is_active and any(map(leader.followers.has_everything, takers)))
