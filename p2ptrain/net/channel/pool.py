"""Keeps one link per peer, and queues frames for peers that are being dialled."""

import asyncio
from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import Protocol

from p2ptrain.net.addresses import store_recent
from p2ptrain.net.channel.link import REPLACED, CloseCode, PeerLink, are_simultaneous, is_better
from p2ptrain.net.channel.sockets import Background
from p2ptrain.net.channel.traffic import TrafficBook
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.types import PeerId, Seconds

RETIRED_S: Seconds = 0.5
"""A superseded connection is read for this long, so that frames in flight arrive."""

RETIRED_RELAY_S: Seconds = 5.0
"""The same for a relayed connection, which may have more in flight (guess)."""


class TransportEvents(Protocol):
    """Callbacks of a transport. It calls them from its own tasks, never from within its methods."""

    def peer_up(self, peer: PeerId) -> None:
        """A member is connected."""

    def peer_down(self, peer: PeerId, reason: str) -> None:
        """The connection ended, or a dial failed."""

    def received(self, peer: PeerId, frame: bytes) -> None:
        """A frame arrived. Its content is unchecked."""

    def offended(self, peer: PeerId, offence: Offence, detail: str) -> None:
        """The peer violated the transport protocol. `peer_down` follows."""


class LinkPool:
    """Keeps one link per peer, the better one if there are two."""

    def __init__(self, events: TransportEvents, traffic: TrafficBook) -> None:
        self._events = events
        self._traffic = traffic
        self._links: dict[PeerId, PeerLink] = {}
        self._running: dict[PeerLink, None] = {}
        self._background = Background()

    def link(self, peer: PeerId) -> PeerLink | None:
        """Return the open link to a peer, if any."""
        link = self._links.get(peer)
        return link if link and link.close_reason is None else None

    def links(self) -> Iterator[PeerLink]:
        return (link for link in self._links.values() if link.close_reason is None)

    def begin(self, link: PeerLink, *, instead: bool = False) -> asyncio.Task[None]:
        """Use a new link unless the current one is better. Return the task that runs it.

        With `instead`, the dialler is knowingly replacing the current link and the session continues.
        """
        peer, old = link.peer, self._links.get(link.peer)
        if old and old.close_reason is None and (instead or are_simultaneous(link, old)):
            if is_better(link, old):
                link.take_over(old)
                self._links[peer] = link
                self._retire(old)
            else:
                self._retire(link)
        else:
            if old:
                old.close(REPLACED, CloseCode.SUPERSEDED)
                self._down(old, old.close_reason or "")
            self._links[peer] = link
            self._events.peer_up(peer)
        return self._background.start(self._run(link))

    async def close(self, reason: str, timeout_s: Seconds) -> None:
        """Close all links gracefully, and cut those that take too long."""
        for link in self._running:
            link.close(reason, CloseCode.LEAVING)
        await self._background.finish(timeout_s)
        await self._background.cancel()

    async def _run(self, link: PeerLink) -> None:
        reason = "this computer ended the connection"
        self._running[link] = None
        try:
            reason = await link.run(partial(self._received, link))
        except RemoteProtocolError as error:
            reason = error.offence
            self._events.offended(link.peer, error.offence, error.detail)
        finally:
            del self._running[link]
            self._down(link, reason)

    def _received(self, link: PeerLink, frame: bytes) -> None:
        self._traffic.add("messages_down", link.peer, len(frame))
        if link.close_reason is None:
            self._events.received(link.peer, frame)

    def _down(self, link: PeerLink, reason: str) -> None:
        if self._links.get(link.peer) is link:
            del self._links[link.peer]
            self._events.peer_down(link.peer, reason)

    def _retire(self, link: PeerLink) -> None:
        after_s = RETIRED_RELAY_S if link.is_relayed else RETIRED_S
        asyncio.get_running_loop().call_later(
            after_s, link.close, "one connection is enough", CloseCode.SUPERSEDED
        )


PENDING_DIALS_MAX = 32
"""Concurrent dials caused by `send`. Gossip goes to a few addresses per second (measured)."""

PENDING_FRAMES_MAX = 16
"""Queued frames per dial, of at most 64 KiB each: 32 MiB in total."""

REDIAL_AFTER_S: Seconds = 30.0
"""After a failed dial, `send` does not dial that peer again for this long (guess)."""


class PendingFrames:
    """Frames waiting for a dial to finish."""

    def __init__(self) -> None:
        self._frames: dict[PeerId, deque[bytes]] = {}
        self._retry_at: dict[PeerId, Seconds] = {}

    def put(self, peer: PeerId, frame: bytes, now: Seconds) -> bool:
        """Queue a frame, dropping the oldest. Return False after a failed dial or with too many dials."""
        if now < self._retry_at.get(peer, now):
            return False
        if peer not in self._frames and len(self._frames) >= PENDING_DIALS_MAX:
            return False
        self._frames.setdefault(peer, deque(maxlen=PENDING_FRAMES_MAX)).append(frame)
        return True

    def take(self, peer: PeerId) -> deque[bytes]:
        """Remove and return the frames for a peer that is now connected."""
        self._retry_at.pop(peer, None)
        return self._frames.pop(peer, deque())

    def give_up(self, peer: PeerId, now: Seconds) -> int:
        """Record a failed dial and return the number of dropped frames."""
        store_recent(self._retry_at, peer, now + REDIAL_AFTER_S, limits.PEERS_MAX)
        return len(self._frames.pop(peer, ()))
