"""A leader's followers in the first protocol. All of them train, and so does the leader."""

from p2ptrain._compat.rounds1.messages import FirstReady
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.diloco._messages import MEMBERS_MAX
from p2ptrain.strategies.diloco._rounds.followers import Followers


class FirstFollowers(Followers):
    def ready(self, peer: PeerId) -> FirstReady | None:
        follower = self._known.get(peer)
        return FirstReady.of(follower.ready) if follower else None

    def _is_present(self, peer: PeerId) -> bool:
        return self._ctx.can_take_part(peer)

    def roster(self) -> list[PeerId]:
        """Return the members of the next round: the leader, those of the last round, and then newcomers."""
        able = {peer: None for peer in self.audience() if self._keeps_up(self._known[peer])}
        latest = self._member.history.latest
        seniors = [peer for peer in latest.members if peer in able] if latest else []
        return list(dict.fromkeys([self._ctx.me, *seniors, *able]))[:MEMBERS_MAX]
