"""Translates between the assignment of shards and its messages."""

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.terms.posts import Posts
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.parameter_server.protocol import Servers, Silent


class ShardAssignment(Posts):
    def message(self) -> Servers:
        return Servers(
            self.election.term, self.election.holder or PeerId(bytes(32)), self.number, self.servers
        )

    def complaint(self, shards: tuple[int, ...]) -> Silent:
        return Silent(*self.state, shards)

    def on_servers(self, ctx: Context, sender: PeerId, message: Servers) -> bool:
        return self.adopt(ctx, sender, message.holder, (message.term, message.number), message.servers)
