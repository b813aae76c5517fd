"""Message links: one WebSocket per peer, with a bounded outbox, fair reading and a graceful close."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from enum import IntEnum
from functools import partial
from typing import NamedTuple, Protocol

import aiohttp
from aiohttp import WSCloseCode, WSMsgType, web

from p2ptrain.net.channel.sockets import cut, extra
from p2ptrain.net.channel.traffic import TrafficMeter
from p2ptrain.net.event_loop import Background
from p2ptrain.net.routes import ConnectionPath
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.rate_limit import TokenBucket
from p2ptrain.protocol.types import PeerId, Seconds, clean, remember

FRAMES_PER_S = 200
"""Several times what the largest swarm sends to a neighbour. Verifying them takes 1.3 % of a core."""

FRAMES_BURST = 2 * limits.OUTBOX_FRAMES_MAX
"""A peer that was cut off may send its whole outbox at once."""

FRAMES_AT_ONCE = 16
"""The reader yields to other tasks after this many frames: about 1 ms of signature checks."""

PING_EVERY_S: Seconds = 300.0
"""Interval of the pings that measure the round-trip time: 20 bytes each way."""

CLOSE_S: Seconds = 1.0
"""Timeout for a graceful close."""

SIMULTANEOUS_S: Seconds = 10.0
"""Connections from opposite ends within this time count as simultaneous dials."""

REASON_CHARS_MAX = 100
"""A close frame holds 123 bytes."""

EXPIRED = "the certificate of this connection expired"
"""Close reason. A member with a renewed certificate reconnects; any other fails the handshake."""

REPLACED = "replaced by a newer connection"
"""Close reason for the older of two connections that were not simultaneous. Peers compare this text."""

_FRAMES = frozenset({WSMsgType.BINARY, WSMsgType.TEXT, WSMsgType.PING, WSMsgType.PONG})

WebSocket = web.WebSocketResponse[bool] | aiohttp.ClientWebSocketResponse[bool]

RETIRED_S: Seconds = 0.5
"""A superseded connection is read for this long, so that frames in flight arrive."""

RETIRED_RELAY_S: Seconds = 5.0
"""The same for a relayed connection, which may have more in flight (guess)."""

PENDING_DIALS_MAX = 128
"""Concurrent dials caused by `send`. A newcomer's first round of `diloco` may write to every member."""

PENDING_FRAMES_MAX = 16
"""Queued frames per dial, of at most 64 KiB each."""

REDIAL_AFTER_S: Seconds = 30.0
"""After a failed dial, `send` does not dial that peer again for this long (guess)."""


class CloseCode(IntEnum):
    """WebSocket close codes that p2ptrain uses."""

    DONE = WSCloseCode.OK
    LEAVING = WSCloseCode.GOING_AWAY
    OFFENCE = WSCloseCode.POLICY_VIOLATION
    SUPERSEDED = 4000


class LinkTimeouts(NamedTuple):
    """How long a peer may be silent before it is pinged, redialled and dropped."""

    ping_s: Seconds
    redial_s: Seconds
    drop_s: Seconds

    @classmethod
    def of(cls, heartbeat_s: Seconds, *, has_dialled: bool, is_watched: bool) -> LinkTimeouts:
        """Ping later on the accepting side, which hears the dialler's pings, and with TCP keepalive."""
        ping_s = heartbeat_s * (1 if has_dialled else 1.25) * (3 if is_watched else 1)
        return cls(ping_s, ping_s + heartbeat_s / 2, 20 * heartbeat_s)


class PeerLink:
    """A message connection to a member.

    Args:
        dialler: which of the two ends dialled.
        path: None if the connection has already ended.
        since: when it was established, in loop time.
        redial: tries to replace a silent connection; cancelled when the peer is heard again.

    Attributes:
        protocol: the negotiated WebSocket subprotocol.
        close_reason: the reason, once this side has started to close it.
        is_silent: a pong is overdue.
        rtt_s: the latest round-trip time, if any.
    """

    def __init__(
        self,
        peer: PeerId,
        socket: WebSocket,
        dialler: PeerId,
        path: ConnectionPath | None,
        since: Seconds,
        traffic: TrafficMeter,
        timeouts: LinkTimeouts,
        redial: Callable[[], Coroutine[None, None, None]],
    ) -> None:
        self.peer = peer
        self.dialler = dialler
        self.path = path
        self.since = since
        self.protocol = socket.ws_protocol if isinstance(socket, web.WebSocketResponse) else socket.protocol
        self.close_reason: str | None = None
        self.rtt_s: Seconds | None = None
        self._pinged_at = since - PING_EVERY_S
        self._heard_at = since
        self._timeouts = timeouts
        self._redial = redial
        self._redialling = Background()
        self.is_silent = False
        self._socket = socket
        self._raw = extra(socket, "socket")
        tls = extra(socket, "ssl_object")
        self._expires = tls.expires if tls else None
        self._traffic = traffic
        self._outbox: deque[bytes] = deque()
        self._awake = asyncio.Event()
        self._close_code = CloseCode.DONE
        self._rate = TokenBucket(FRAMES_PER_S, FRAMES_BURST)

    @property
    def is_relayed(self) -> bool:
        return self.path is not None and self.path.is_relayed

    def send(self, frame: bytes) -> None:
        """Queue a frame. A full outbox drops its oldest frame."""
        if len(self._outbox) >= limits.OUTBOX_FRAMES_MAX:
            self._outbox.popleft()
            self._traffic.add("dropped", self.peer, 1)
        self._outbox.append(frame)
        self._awake.set()

    def take_over(self, older: PeerLink) -> None:
        """Adopt the unsent frames of another connection to the same peer."""
        while older._outbox:
            self.send(older._outbox.popleft())

    def close(self, reason: str, code: CloseCode = CloseCode.DONE) -> None:
        """Start closing. The outbox is still flushed, and `run` returns soon."""
        if self.close_reason is None:
            self.close_reason = reason
            self._close_code = code
            self._awake.set()
            # A peer that reads nothing must not keep it open.
            asyncio.get_running_loop().call_later(2 * CLOSE_S, self._cut)

    async def run(self, received: Callable[[bytes], None]) -> str:
        """Exchange frames until the connection ends, and return the reason for the user.

        Raises:
            RemoteProtocolError: the peer violated the protocol.
        """
        writer = asyncio.create_task(self._write())
        watch = asyncio.create_task(self._watch())
        try:
            return await self._read(received)
        except RemoteProtocolError as error:
            self.close(error.offence, CloseCode.OFFENCE)
            raise
        finally:
            watch.cancel()
            self._redialling.stop()
            self.close("the connection is gone")
            await asyncio.wait({writer}, timeout=CLOSE_S)
            writer.cancel()
            await asyncio.wait({writer, watch})
            self._cut()

    async def _read(self, received: Callable[[bytes], None]) -> str:
        loop = asyncio.get_running_loop()
        count = 0
        while True:
            message = await self._socket.receive()
            self._allow_backlog(loop.time() - self._heard_at)
            self._heard_at = loop.time()
            if self.is_silent:
                self.is_silent = False
                self._redialling.stop()
            if message.type in _FRAMES and not self._rate.take(self._heard_at):
                raise RemoteProtocolError(Offence.FLOODING, f"more than {FRAMES_PER_S} frames a second")
            match message.type:
                case WSMsgType.BINARY:
                    received(message.data)
                case WSMsgType.PING:
                    await self._pong(message.data)
                case WSMsgType.PONG:
                    if message.data == _ping_payload(self._pinged_at):
                        self.rtt_s = self._heard_at - self._pinged_at
                case WSMsgType.CLOSE:
                    return (
                        self.close_reason
                        or f"the peer closed the connection: {clean(message.extra or '', REASON_CHARS_MAX)}"
                    )
                case WSMsgType.CLOSING | WSMsgType.CLOSED:
                    return self.close_reason or "the connection was lost"
                case WSMsgType.ERROR:
                    return self.close_reason or _lost(message.data)
                case _:
                    raise RemoteProtocolError(Offence.MALFORMED, "text instead of bytes")
            count += 1
            if count % FRAMES_AT_ONCE == 0:
                await asyncio.sleep(0)

    def _allow_backlog(self, silence_s: Seconds) -> None:
        """What a peer sent while this computer slept arrives at once, and is no flood."""
        backlog = FRAMES_PER_S * min(silence_s, self._timeouts.drop_s)
        self._rate.burst = max(FRAMES_BURST, backlog, self._rate.available(self._heard_at))

    async def _write(self) -> None:
        """Drain the outbox, and close the connection when asked to."""
        try:
            while self._outbox or self.close_reason is None:
                if not self._outbox:
                    self._awake.clear()
                    await self._awake.wait()
                    continue
                frame = self._outbox.popleft()
                await self._socket.send_bytes(frame)
                self._traffic.add("messages_up", self.peer, len(frame))
            reason = (self.close_reason or "").encode("ascii", "replace")[:REASON_CHARS_MAX]
            await self._socket.close(code=self._close_code, message=reason)
        except ConnectionError:
            self.close("the connection was lost")

    async def _watch(self) -> None:
        """Ping the peer when due, and close the connection when its certificate expires."""
        loop = asyncio.get_running_loop()
        with suppress(ConnectionError):  # the reader fails too
            while True:
                if self._expires and wall_clock() >= self._expires:
                    return self.close(EXPIRED)
                if (wait_s := self._due() - loop.time()) > 0:
                    await asyncio.sleep(wait_s)
                    continue
                self._pinged_at = loop.time()
                await self._await_pong()

    async def _await_pong(self) -> None:
        """Wait and redial: a slow link replies eventually, but a lost NAT entry needs a new connection."""
        wait_s, loop = self._timeouts.redial_s - self._timeouts.ping_s, asyncio.get_running_loop()
        with suppress(TimeoutError):  # the peer reads nothing
            async with asyncio.timeout(wait_s):
                await self._socket.ping(_ping_payload(self._pinged_at))
        await asyncio.sleep(wait_s)
        attempt = None
        while self._heard_at < self._pinged_at:
            self.is_silent = True
            if loop.time() - self._heard_at >= self._timeouts.drop_s:
                self.close("the peer stopped answering")
                self._cut()
            elif attempt is None or attempt.done():
                attempt = self._redialling.start(self._redial())
            await asyncio.sleep(wait_s)

    def _due(self) -> Seconds:
        return min(self._heard_at + self._timeouts.ping_s, self._pinged_at + PING_EVERY_S)

    def _cut(self) -> None:
        if self._raw:
            cut(self._raw)

    async def _pong(self, data: bytes) -> None:
        try:
            await self._socket.pong(data)
        except ConnectionError:
            self.close("the connection was lost")


def _ping_payload(pinged_at: Seconds) -> bytes:
    return str(pinged_at).encode()


def are_simultaneous(new: PeerLink, old: PeerLink) -> bool:
    """Return whether both ends dialled at once. If not, the old connection is dead."""
    return new.dialler != old.dialler and new.since - old.since < SIMULTANEOUS_S and not old.is_silent


def is_better(new: PeerLink, old: PeerLink) -> bool:
    """Return whether to keep `new`, preferring unrelayed connections. Both ends decide alike."""
    return (new.is_relayed, new.dialler) < (old.is_relayed, old.dialler)


def _lost(error: object) -> str:
    """Describe a connection error, or raise if aiohttp caught a protocol violation."""
    if isinstance(error, aiohttp.WebSocketError):
        if error.code == WSCloseCode.MESSAGE_TOO_BIG:
            raise RemoteProtocolError(Offence.OVERSIZED, f"more than {limits.FRAME_BYTES_MAX} bytes")
        raise RemoteProtocolError(Offence.MALFORMED, "not a WebSocket frame")
    if isinstance(error, TimeoutError):
        return "the peer stopped answering"
    return "the connection was lost"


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

    def __init__(self, events: TransportEvents, traffic: TrafficMeter) -> None:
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

    def pop(self, peer: PeerId) -> deque[bytes]:
        """Remove and return the frames for a peer that is now connected."""
        self._retry_at.pop(peer, None)
        return self._frames.pop(peer, deque())

    def forgive(self, peer: PeerId) -> None:
        """Let the next frame dial a peer again, although the last dial failed."""
        self._retry_at.pop(peer, None)

    def give_up(self, peer: PeerId, now: Seconds) -> int:
        """Record a failed dial and return the number of dropped frames."""
        remember(self._retry_at, peer, now + REDIAL_AFTER_S, limits.PEERS_MAX)
        return len(self._frames.pop(peer, ()))
