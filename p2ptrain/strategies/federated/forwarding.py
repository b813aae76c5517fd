"""Lets some clients pass the global weights on, so that the coordinator sends √n copies and not n.

The coordinator divides a round's clients into groups. The first of each is its *forwarder*, and the others
are its *followers*. A forwarder downloads from the coordinator, and then sends `Forwarding` to its followers.

A follower's states are: awaiting the forwarder, downloading from it, and downloading from the coordinator.
It reaches the last if the forwarder is late or fails. So a forwarder can delay its group for a round, and no
more: the coordinator names the weights by their hash.
"""

import math
from collections.abc import Collection

from p2ptrain.coordination.contract import Context, fetch_s
from p2ptrain.coordination.leader_election import seeded_rank
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.types import BlobId, PeerId, remember
from p2ptrain.strategies.federated.protocol import Forwarding, Task

DIRECT_MAX = 8
"""So many clients all download from the coordinator (guess)."""

WAIT_SHARE = 0.5
"""A follower awaits its forwarder for this share of the round's deadline (guess)."""


class Groups:
    """One round's forwarders and followers. They change with its `number`, so that all share the load."""

    def __init__(self, clients: Collection[PeerId] = (), seed: int = 0, number: int = 0) -> None:
        self.followers: dict[PeerId, tuple[PeerId, ...]] = {}
        if len(clients) > DIRECT_MAX:
            order = sorted(clients, key=lambda peer: seeded_rank(seed, number, peer))
            count = math.isqrt(len(order))
            self.followers = {order[at]: tuple(order[at + count :: count]) for at in range(count)}
        self.forwarders = {peer: forwarder for forwarder, group in self.followers.items() for peer in group}


class Follower:
    """Decides from whom a client downloads the global weights.

    source: whom it has asked; None while it awaits its forwarder.
    """

    TIMER = "forwarder"

    def __init__(self) -> None:
        self.source: PeerId | None = None
        self._announced: dict[PeerId, BlobId] = {}

    def begin(self, ctx: Context, coordinator: PeerId, task: Task) -> list[Effect]:
        """Choose the source of a task's weights, or else set the timer that ends the wait."""
        forwarder, self.source = task.forwarder, None
        is_needless = forwarder == ctx.me or ctx.holds(task.blob)
        if forwarder is None or is_needless or not ctx.is_available(forwarder):
            self.source = coordinator
        elif self._announced.get(forwarder) == task.blob:
            self.source = forwarder
        if self.source is not None:
            return []
        wait_s = min(WAIT_SHARE * task.deadline_s or math.inf, fetch_s(task.size_bytes))
        return [SetTimer(self.TIMER, wait_s)]

    def on_forwarding(self, sender: PeerId, forwarding: Forwarding, task: Task | None) -> bool:
        """Return whether this ends the wait for `task`. A `Forwarding` can also arrive before its task."""
        remember(self._announced, sender, forwarding.blob, limits.REPORTS_MAX)
        is_awaited = task is not None and (sender, forwarding.blob) == (task.forwarder, task.blob)
        if self.source is not None or not is_awaited:
            return False
        self.source = sender
        return True


def announce(ctx: Context, task: Task) -> list[Effect]:
    """Tell a forwarder's followers that it has the weights."""
    followers = [peer for peer in dict.fromkeys(task.followers) if ctx.is_trusted_partner(peer)]
    return [Send(peer, Forwarding(task.blob)) for peer in followers]
