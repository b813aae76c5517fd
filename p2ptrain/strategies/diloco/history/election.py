"""Finds the member to follow.

Members that follow nobody exchange candidacies, and the weaker tries the stronger. That one rule starts a
swarm, admits a newcomer, replaces a lost leader and heals a partition. More work is stronger, then a later
round, so a descendant wins over its ancestor. With the same weights, those whom the founder trusts are
stronger; a leader also hands over to such a follower once that has caught up.
"""

import math
from collections.abc import Callable, Collection

from p2ptrain.protocol.limits import PEERS_MAX
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.strategies.diloco.history import limits
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX, Candidacy
from p2ptrain.strategies.diloco.state.member import Member, Rank

FAN_OUT = 6
"""A member announces itself to this many random members in a tick, and to as many servers."""

ANNOUNCE_AGAIN_S: Seconds = 1.0

CALL_SERVER_S: Seconds = 15.0
"""A server that seems to be away gets a candidacy this often. The next dial could be many minutes off."""

SHUN_FIRST_S = 10.0
SHUN_MAX_S = 3600.0
"""How long a leader that failed a member is not tried again."""

SHUN_UNSENT_S = 120.0
"""The most after a download that failed. The line may be to blame, and unsent work is waiting for it."""

SEEK_S = 3.0
SEEK_SERVER_S = 20.0
"""A member that arrives waits this long for the answers of members, and of a trusted server."""

MISSED_MIN_S = 120.0
AWAIT_STRANGER_S = 300.0
AWAIT_TRUSTED_S = 900.0
"""It waits for newer weights that it has heard of, as long as it would take to train them again, within these
bounds. Their holder may never return."""

AWAIT_FOUNDER_S = 60.0
"""A newcomer whose server has no weights yet looks this long for a way to a trusted member."""


class Election:
    """Exchanges candidacies, and remembers who has answered and who has failed this member.

    `own_candidacy` returns this member's, given whether it is a reply.

    servers: those that it knows, also after the swarm's directory has forgotten them.
    unmet: the members that have not been in touch since this one came, and so may have newer weights.
    """

    def __init__(self, member: Member, own_candidacy: Callable[[bool], Candidacy]) -> None:
        self._member = member
        self._ctx = member.ctx
        self._own_candidacy = own_candidacy
        self.seniors: tuple[PeerId, ...] = ()
        self._announced_at: dict[PeerId, Seconds] = {}
        self._shunned: dict[PeerId, tuple[int, Seconds]] = {}
        self._claimed: dict[PeerId, int] = {}
        self.servers: list[PeerId] = []
        self._came_at = member.ctx.now
        self._empty: dict[PeerId, None] = {}
        self._vouched_for: PeerId | None = None
        self.begin_seeking()

    @property
    def seniority(self) -> int:
        return self.seniors.index(self._ctx.me) if self._ctx.me in self.seniors else MEMBERS_MAX

    def is_stronger(self, peer: PeerId, candidacy: Candidacy) -> bool:
        """Return whether this member should try to follow that one."""
        own = self._own_candidacy(True)
        if not candidacy.has_weights or limits.is_invented(candidacy.round, candidacy.work, 2):
            return False
        if candidacy.is_over and own.has_weights:  # it has only records or a snapshot to give
            return (candidacy.work, candidacy.round) > (own.work, own.round)
        return self._strength(peer, candidacy) > self._strength(self._ctx.me, own)

    def _strength(self, peer: PeerId, candidacy: Candidacy) -> tuple[int, ...]:
        """Return what is compared, in order. Both sides compute the same, so only one of them yields."""
        return (
            candidacy.has_weights,  # a new server has none
            candidacy.work,  # invariant 3
            candidacy.round,  # a record may add no work, and still descends from the one before
            candidacy.is_active,  # rounds that are running need not stop
            self._member.rank(peer),
            -candidacy.seniority,  # the order in the last round, so all expect the same successor
            -int.from_bytes(peer),
        )

    # -- campaigning -----------------------------------------------------------------------------------

    def campaign(self, followers: Collection[PeerId], *, is_settled: bool) -> None:
        """Announce this member to a random outsider.

        Before a first round it tells many, so that no two histories begin.
        """
        member = self._member
        ctx = self._ctx
        for peer in self.servers:
            if peer not in followers and not self.is_shunned(peer):
                is_urgent = member.is_present(peer) and not is_settled
                self.announce_to(peer, ANNOUNCE_AGAIN_S if is_urgent else CALL_SERVER_S)
        outsiders = [one for one in ctx.trusted_partners() if not (one in followers or self.is_shunned(one))]
        if not outsiders:
            return
        if is_settled:
            return self.announce_to(ctx.rng.choice(outsiders))
        # Everybody tells the likely winner, so that nobody has to find it by chance.
        obvious = [*(peer for peer in self.seniors if peer in outsiders), outsiders[0]]
        drawn = ctx.rng.sample(outsiders, len(outsiders))
        drawn.sort(key=lambda peer: peer in self._answered)
        for peer in (*obvious[:2], *drawn[:FAN_OUT]):
            self.announce_to(peer)

    def announce_to(self, peer: PeerId, again_s: Seconds = ANNOUNCE_AGAIN_S) -> None:
        """Send this member's candidacy, unless that was just done: many may name the same leader."""
        if peer != self._ctx.me and self._ctx.now - self._announced_at.get(peer, -math.inf) >= again_s:
            remember(self._announced_at, peer, self._ctx.now, MEMBERS_MAX)
            self._member.out.send(peer, self._own_candidacy(False))

    def on_candidacy(self, peer: PeerId, candidacy: Candidacy) -> None:
        self.on_answer(peer)
        remember(self._claimed, peer, candidacy.work, MEMBERS_MAX)
        self._empty.pop(peer, None)
        if self._member.rank(peer) and not candidacy.has_weights:
            self._empty[peer] = None

    def on_redirect(self, peer: PeerId, leader: PeerId) -> None:
        self.on_answer(peer)
        self._empty.pop(peer, None)
        if self._member.rank(peer):
            self._vouched_for = leader

    def on_answer(self, peer: PeerId) -> None:
        remember(self._answered, peer, None, MEMBERS_MAX)

    # -- members that have failed this one -------------------------------------------------------------

    def shun(self, peer: PeerId, most_s: Seconds = SHUN_MAX_S) -> None:
        """Do not try a member again for a while, which grows with each failure."""
        count, _ = self._shunned.get(peer, (0, 0.0))
        until = self._ctx.now + backoff(count, SHUN_FIRST_S, most_s)
        remember(self._shunned, peer, (count + 1, until), PEERS_MAX)

    def pardon(self, peer: PeerId) -> None:
        self._shunned.pop(peer, None)

    def is_shunned(self, peer: PeerId) -> bool:
        return peer in self._shunned and self._ctx.now < self._shunned[peer][1]

    def has_failed(self, peer: PeerId) -> bool:
        return peer in self._shunned

    # -- a member that has just come -------------------------------------------------------------------

    def begin_seeking(self) -> None:
        self._sought_at = self._ctx.now
        self._answered: dict[PeerId, None] = {}
        known = [*self._ctx.shared_state.brief.trusted, *self._ctx.membership.members]
        self.unmet = [peer for peer in known if peer != self._ctx.me]
        self.update_members()

    def awaits_server(self) -> bool:
        """Return whether a trusted server has yet to answer. A liar could be quicker."""
        return any(self._member.rank(peer) is Rank.TRUSTED_SERVER for peer in self._silent())

    def awaits_first_weights(self) -> bool:
        """Return whether this is a newcomer, and a trusted member in reach has or is getting weights.

        It then begins no history of its own, which trusted members might never believe.
        """
        member = self._member
        waited_s = self._ctx.now - self._came_at
        is_new = not (member.campaign_work or member.history.tip.round or member.rank(self._ctx.me))
        if member.serves or not is_new or waited_s > AWAIT_TRUSTED_S:
            return False
        trusted = self._ctx.shared_state.brief.trusted
        known = self._ctx.membership.members
        here = [peer for peer in trusted if peer in known and member.is_present(peer)]
        usable = [peer for peer in here if not (peer in self._empty or self.has_failed(peer))]
        return bool(usable) or (0 < len(here) < len(trusted) and waited_s < AWAIT_FOUNDER_S)

    def may_follow_first(self, peer: PeerId) -> bool:
        """Return whether a newcomer may get its weights from that member."""
        return bool(self._member.rank(peer)) or peer == self._vouched_for or not self.awaits_first_weights()

    def has_sought(self) -> bool:
        """Return whether nobody is left to wait for."""
        is_waiting = self._silent() or self.awaits_first_weights()
        return not is_waiting and self._ctx.now - self._sought_at >= self.awaited_s()

    def awaited_s(self) -> Seconds:
        """Return how long newer weights are worth waiting for; 0 if none were heard of."""
        member = self._member
        speed = limits.planned_speed(member)
        if not (speed and member.goal_work):
            return 0.0
        surplus = member.history.tip.surplus
        heard = {
            peer: steps * member.work.batch + surplus for peer, steps in self._ctx.shared_state.heard.items()
        }
        longest_s = 0.0
        for peer, work in (self._claimed | heard).items():
            missed_s = (work - member.history.tip.work - member.local_work) / speed
            if missed_s > MISSED_MIN_S and not self.has_failed(peer):
                most_s = AWAIT_TRUSTED_S if member.rank(peer) else AWAIT_STRANGER_S
                longest_s = max(longest_s, min(missed_s, most_s))
        return longest_s

    def _silent(self) -> list[PeerId]:
        member = self._member
        spent_s = self._ctx.now - self._sought_at
        silent = [peer for peer in member.present() if peer not in self._answered]
        if spent_s < SEEK_S:
            return silent
        return [
            peer for peer in silent if member.rank(peer) is Rank.TRUSTED_SERVER and spent_s < SEEK_SERVER_S
        ]

    def update_members(self) -> None:
        member = self._member
        # The directory forgets a server that is away for long, but it may still have the newest weights.
        gone = [peer for peer in self.servers if peer not in self._ctx.membership.members]
        known = [*member.servers(), *gone]
        self.servers = sorted(known, key=lambda peer: not member.rank(peer))[:FAN_OUT]
        in_rounds = (
            member.history.latest.members
            if member.history.latest and member.rounds.added_at >= self._sought_at
            else ()
        )
        self.unmet = [peer for peer in self.unmet if peer not in self._answered and peer not in in_rounds]
