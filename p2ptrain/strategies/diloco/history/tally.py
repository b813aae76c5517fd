"""A leader's count of the work in a round: what each member has signed for, as far as it is in the means."""

from collections.abc import Sequence
from statistics import median_high
from typing import NamedTuple

from p2ptrain.coordination.bookkeeping import remember
from p2ptrain.coordination.contract import PeerMessage
from p2ptrain.protocol.full_members import full_members
from p2ptrain.protocol.rate_limit import TokenBucket
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.diloco.history import limits
from p2ptrain.strategies.diloco.messages import (
    CLAIM_BYTES_MAX,
    MEMBERS_MAX,
    Mean,
    Record,
    WorkClaim,
    held_share,
)
from p2ptrain.strategies.diloco.state.member import LONG_MIN_S, Member
from p2ptrain.strategies.diloco.state.standings import WAIT_CYCLES

SLACK = 1.25
"""On a checked speed. It changes with a GPU's duty cycle and heat, and checks are minutes apart (guess)."""


class Count(NamedTuple):
    """The work in one round, as the fields of `Record` with these names."""

    carried: tuple[bytes, ...] = ()
    counted: tuple[int, ...] = ()
    own: int = 0
    effective_members: int = 1

    @property
    def examples(self) -> int:
        return self.own + sum(self.counted)


class Tally:
    """workers: the members whose work the last `count` has found."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self.workers: list[PeerId] = []
        self._waited: dict[int, dict[PeerId, int]] = {}
        self._allowed: dict[PeerId, TokenBucket] = {}
        self._claims: dict[bytes, dict[PeerId, tuple[int, bytes]]] = {}

    def on_claim(self, incoming: PeerMessage, claim: WorkClaim) -> None:
        history = self._member.history
        opening = history.record(claim.round)
        if opening is None or incoming.sender not in opening.members or len(incoming.raw) > CLAIM_BYTES_MAX:
            return
        if claim.digest != history.digest(claim.round) or not self._member.is_open(opening):
            return
        self._claims.setdefault(claim.digest, {})[incoming.sender] = claim.examples, incoming.raw
        if len(self._claims) > 2 * self._member.overlap:
            del self._claims[next(iter(self._claims))]

    def count(self, opening: Record, means: Sequence[Mean]) -> Count:
        member = self._member
        claims = self._claims.pop(member.history.digest(opening.round) or b"", {})
        time_s = min(max(limits.unused_s(member), 1e-3), limits.SAVED_MAX_S + opening.wait_s)
        most = time_s * limits.speed_limit(member) * member.fragments
        believed = {
            peer: self._believed(peer, claims[peer][0], opening) for peer in opening.weighed if peer in claims
        }
        counts = {}
        for index, peer in enumerate(opening.members):
            if count := round(held_share(means, index) * min(believed.get(peer, 0), most)):
                counts[peer] = count
        # Work that has waited is of earlier cycles, and removes no noise from this one.
        fragment = opening.round % member.fragments
        waited = self._waited.get(fragment, {})
        self._waited[fragment] = {peer: claims[peer][0] for peer in claims if peer not in believed}
        new = [
            max(believed[peer] - waited.get(peer, 0), believed[peer] // (WAIT_CYCLES + 1), 1)
            for peer in counts
        ]
        effective_members = _effective_members(new, opening.planned_examples)
        self.workers = list(counts)
        own = counts.pop(member.ctx.me, 0)
        return Count(
            tuple(claims[peer][1] for peer in counts), tuple(counts.values()), own, effective_members
        )

    def _believed(self, peer: PeerId, claimed: int, opening: Record) -> int:
        """Return as much of a claim as there was time for, at the speed that is believed of its member."""
        member = self._member
        if not (member.is_visitor(peer) and member.goal_work and limits.planned_speed(member)):
            return claimed
        # Each fragment's update claims the same examples once more.
        per_s = member.fragments * max(limits.planned_speed(member), SLACK * member.standings.speed(peer))
        # So much can be unsent when a member has waited for its standing, or when its leader changes.
        saved_s = (WAIT_CYCLES + 1) * member.fragments * max(
            opening.round_s, member.rounds.round_s
        ) + LONG_MIN_S
        allowed = self._allowed.get(peer) or TokenBucket(per_s, per_s * saved_s)
        allowed.per_s, allowed.burst = per_s, per_s * saved_s
        remember(self._allowed, peer, allowed, 2 * MEMBERS_MAX)
        believed = min(claimed, int(allowed.available(member.ctx.now)))
        allowed.take(member.ctx.now, believed)
        return believed


def _effective_members(examples: list[int], planned: int) -> int:
    """Return how many usual members a mean is worth. A laptop removes too little noise for momentum."""
    if not examples:
        return 1
    usual = median_high(examples[at] for at in full_members(examples, planned))
    return max(1, round(sum(min(count / usual, 1.0) for count in examples)))
