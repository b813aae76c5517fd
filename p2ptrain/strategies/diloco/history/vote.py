"""Counts the objections of untrusted members. A server cannot evaluate, so it goes by their word."""

from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX
from p2ptrain.strategies.diloco.state.member import Member

OBJECTION_S: Seconds = 900.0
"""An objection counts this long, while the archiver waits for others."""


class Vote:
    """A vote on a rollback, among the members that are online and have work in recent rounds.

    If any of them has standing, only those vote.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self._objected_at: dict[PeerId, Seconds] = {}

    def is_carried_by(self, objector: PeerId) -> bool:
        """Count an objection, and return whether half of the voters have made one.

        That half could spoil the means anyway. A trusted voter evaluates for itself, and is never outvoted.
        """
        member = self._member
        now = member.ctx.now
        voters = member.standings.voters(list(filter(member.has_worked_lately, member.present())))
        if objector not in voters:
            return False
        remember(self._objected_at, objector, now, MEMBERS_MAX)
        if member.has_ended or any(map(member.rank, voters)):
            return False
        recent = [peer for peer, at in self._objected_at.items() if now - at < OBJECTION_S]
        return 2 * sum(peer in recent for peer in voters) >= len(voters)

    def clear(self) -> None:
        self._objected_at = {}
