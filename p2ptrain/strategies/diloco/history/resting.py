"""Takes a member out of the rounds while it is paused, doubted, turned away, out of traffic or of no use."""

import math
from statistics import fmean

from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.history.following import Following
from p2ptrain.strategies.diloco.history.states import State
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX, Wait, WaitFor
from p2ptrain.strategies.diloco.rounds import allowance
from p2ptrain.strategies.diloco.rounds.contributor import Contributor
from p2ptrain.strategies.diloco.state.health import APART

USELESS = 0.1
REVIEWS = 6
"""A member rests if less than this share of its work arrives over so many reviews. Sending it the means costs
the others more than that (guess)."""

REST_FIRST_S = 900.0
REST_MAX_S = 4 * 3600.0

SERVER_REST_S: Seconds = 120.0
"""Long enough for the members to go on by themselves. The server leads again only once it has caught up."""

REASONS = {WaitFor.PLACE: "the swarm is full", WaitFor.RATION: "snapshots are rationed"}


class Resting:
    def __init__(self, following: Following, contributor: Contributor) -> None:
        self._following = following
        self._member = following.member
        self._contributor = contributor
        self._rests = 0
        self._until = -math.inf

    def review(self) -> None:
        """Begin a rest if the member's part in the rounds is in vain, and end it once nobody else trains."""
        following = self._following
        member = self._member
        ctx = self._member.ctx
        delivered = self._contributor.delivered[-REVIEWS:]
        # With a goal in steps, the member has to take them anyway.
        if len(delivered) == REVIEWS and fmean(delivered) < USELESS and member.goal_work:
            self._rest(backoff(self._rests, REST_FIRST_S, REST_MAX_S), "its updates do not arrive in time")
            self._rests += 1
            self._contributor.forget_delivery()
        elif member.serves and member.is_stalled and following.leader.is_active:  # its disk may be full
            self._rest(SERVER_REST_S, "it gets none of the members' work")
            member.rounds.forget_empty()
        must_wait = following.turned_away in (WaitFor.RATION, WaitFor.JUDGE)
        if ctx.now < self._until and not (must_wait or self._do_others_train()):
            self._until = -math.inf

    def on_wait(self, peer: PeerId, message: Wait) -> None:
        """Rest on the word of a trusted leader, or of any in a swarm that is large enough to be full."""
        following = self._following
        member = self._member
        if peer != following.other:
            return
        may_be_full = message.what is WaitFor.PLACE and len(member.ctx.membership.members) >= MEMBERS_MAX
        if member.rank(peer) or may_be_full:
            if following.turned_away is not message.what and message.what in REASONS:
                member.out.add(Note("resting", {"reason": REASONS[message.what]}))
            following.turned_away = message.what
            self._until = member.ctx.now + message.rest_s
        else:
            following.give_up(shuns=True)

    def enforce(self) -> None:
        following = self._following
        ctx = self._member.ctx
        member = self._member
        # With nobody to send to, training costs no traffic. A goal in steps, or a script, cannot wait a day.
        is_spent = bool(allowance.is_spent(member) and member.goal_work and member.present())
        must_rest = ctx.paused or ctx.now < self._until or is_spent or member.health.state in APART
        if must_rest and following.state not in (State.RESTING, State.OPENING, State.FINISHED):
            if is_spent:
                self._member.out.add(Note("resting", {"reason": "its traffic for today is used up"}))
            following.rest()
        elif following.state is State.RESTING and not must_rest:
            following.seek()

    def _do_others_train(self) -> bool:
        """Others that rest pass for active too, so one that has finished says more than they do."""
        ctx = self._member.ctx
        has_ended = self._member.goal_work and any(map(ctx.has_finished, ctx.trusted_partners()))
        return bool(ctx.active_partners()) and not has_ended

    def _rest(self, seconds: Seconds, reason: str) -> None:
        self._until = self._member.ctx.now + seconds
        self._member.out.add(Note("resting", {"reason": reason}))
