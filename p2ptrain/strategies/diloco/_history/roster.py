"""What a leader knows of its followers: who takes part, who keeps, who catches up and who should lead."""

from typing import cast

from p2ptrain.protocol.shared_effects import WHOLE
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco._history.messages import Attendance
from p2ptrain.strategies.diloco._history.participant import Participant
from p2ptrain.strategies.diloco._rounds.followers import Followers
from p2ptrain.strategies.diloco._rounds.messages import MEMBERS_MAX, Slice

SERVERS_MAX = 2
"""Each costs the members' lines as much as one more member. Trusted ones are always taken."""

AWAITED_S: Seconds = 600.0
"""Rounds slow down this long for a download, and again for a replay. Some members never catch up."""


class Roster(Followers):
    _member: Participant

    def __init__(self, member: Participant) -> None:
        super().__init__(member)
        self._behind_since: dict[tuple[PeerId, bool], Seconds] = {}

    def _is_present(self, peer: PeerId) -> bool:
        return self._member.is_present(peer) and not self._ctx.has_finished(peer)

    def admit(self, peer: PeerId, said: Attendance, *, is_linked: bool) -> bool:
        """Record a follower's state. Return False if there is no room for it."""
        member = self._member
        is_spare = peer not in self._known and member.is_server(peer) and not member.rank(peer)
        if is_spare and len(self.servers()) + member.serves >= SERVERS_MAX:
            return False
        return self.on_ready(peer, said, is_linked=is_linked)

    def said(self, peer: PeerId) -> Attendance:
        return cast("Attendance", self._known[peer].ready)

    def left_s(self, peer: PeerId, said: Attendance) -> Seconds:
        """Return the time until a member is done. It has said so a whole round ago."""
        return said.left_s - (self._ctx.now - self._known[peer].heard if peer in self._known else 0.0)

    def current(self) -> list[PeerId]:
        """Return the followers that keep up."""
        return [peer for peer in self.audience() if self._keeps_up(self._known[peer])]

    def servers(self) -> list[PeerId]:
        return list(filter(self._member.is_server, self.audience()))

    @property
    def is_kept(self) -> bool:
        """Whether a server has the current weights, and so can serve newcomers."""
        return self._member.serves or any(map(self._member.is_server, self.current()))

    def members(self, own: Attendance) -> dict[PeerId, Attendance]:
        """Return the members of the next round: the leader, those of the last round, and then newcomers."""
        able = {peer: self.said(peer) for peer in self.current() if not self._member.is_server(peer)}
        able[self._ctx.me] = own
        latest = self._member.latest
        order = dict.fromkeys([self._ctx.me, *(latest.members if latest else ()), *able])
        chosen = [peer for peer in order if peer in able and able[peer].trains]
        return {peer: able[peer] for peer in chosen[:MEMBERS_MAX]}

    def behind(self) -> int:
        """Count the followers that catch up, and that are still waited for."""
        now = self._ctx.now
        late = [peer for peer in self.audience() if not self._keeps_up(self._known[peer])]
        stages = [(peer, self._known[peer].is_linked) for peer in late]
        self._behind_since = {stage: self._behind_since.get(stage, now) for stage in stages}
        return sum(now - since < AWAITED_S for since in self._behind_since.values())

    def has_everything(self, peer: PeerId) -> bool:
        tip = self._member.history.tip
        return self.said(peer).digest == tip.digest and self.said(peer).applied == tip.round

    def heir(self) -> PeerId | None:
        """Return the follower that should lead in place of this member, if any."""
        rank = self._member.rank
        if not self._ctx.board.brief.trusted:
            return None
        staying = [peer for peer in self.current() if not self.said(peer).is_leaving]
        best = max(staying, key=rank, default=self._ctx.me)
        return best if rank(best) > rank(self._ctx.me) else None

    def slices(self, rates: dict[PeerId, float]) -> tuple[Slice, ...]:
        slices = super().slices(rates)
        if slices[0].aggregator in rates:
            return slices
        # Nobody has been reliable, and this leader is not in the round.
        return (Slice(self._ctx.rng.choice(list(rates)), 0, WHOLE),)
