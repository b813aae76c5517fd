"""Lets some clients pass the global weights on, so that the coordinator sends √n copies and not n.

The coordinator divides a round's clients into groups. The first of each is its *relay*, and the others are
its *followers*. A relay downloads from the coordinator, and then tells its followers with `Have`.

A follower's states are: awaiting the relay, downloading from it, and downloading from the coordinator. It
reaches the last if the relay is late or fails. So a relay can delay its group for a round, and no more:
the coordinator names the weights by their hash.
"""

import math
from collections.abc import Collection

from p2ptrain.coordination.contract import Context, fetch_s
from p2ptrain.coordination.leader_election import seeded_rank
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.types import BlobId, PeerId, remember
from p2ptrain.strategies.federated.protocol import Have, Task

DIRECT_MAX = 8
"""So many clients all download from the coordinator (guess)."""

WAIT_SHARE = 0.5
"""A follower awaits its relay for this share of the round's deadline (guess)."""


class Groups:
    """One round's relays and followers. They change with the round's `number`, so that all share the load."""

    def __init__(self, clients: Collection[PeerId] = (), seed: int = 0, number: int = 0) -> None:
        self.followers: dict[PeerId, tuple[PeerId, ...]] = {}
        if len(clients) > DIRECT_MAX:
            order = sorted(clients, key=lambda peer: seeded_rank(seed, number, peer))
            count = math.isqrt(len(order))
            self.followers = {order[at]: tuple(order[at + count :: count]) for at in range(count)}
        self.relays = {peer: relay for relay, group in self.followers.items() for peer in group}


class Follower:
    """Decides from whom a client downloads the global weights.

    source: whom it has asked; None while it awaits its relay.
    """

    TIMER = "relay"

    def __init__(self) -> None:
        self.source: PeerId | None = None
        self._announced: dict[PeerId, BlobId] = {}

    def begin(self, ctx: Context, coordinator: PeerId, task: Task) -> list[Effect]:
        """Choose the source of a task's weights, or else set the timer that ends the wait."""
        relay, self.source = task.relay, None
        if relay is None or relay == ctx.me or not ctx.is_available(relay) or ctx.holds(task.blob):
            self.source = coordinator
        elif self._announced.get(relay) == task.blob:
            self.source = relay
        if self.source is not None:
            return []
        wait_s = min(WAIT_SHARE * task.deadline_s or math.inf, fetch_s(task.size_bytes))
        return [SetTimer(self.TIMER, wait_s)]

    def on_have(self, sender: PeerId, have: Have, task: Task | None) -> bool:
        """Return whether this ends the wait for `task`. A `Have` can also arrive before its task."""
        remember(self._announced, sender, have.blob, limits.REPORTS_MAX)
        if self.source is not None or task is None or (sender, have.blob) != (task.relay, task.blob):
            return False
        self.source = sender
        return True


def announce(ctx: Context, task: Task) -> list[Effect]:
    """Tell a relay's followers that it has the weights."""
    followers = [peer for peer in dict.fromkeys(task.followers) if ctx.is_trusted_partner(peer)]
    return [Send(peer, Have(task.blob)) for peer in followers]
