"""Reaching peers that cannot be dialled.

Such a peer holds reservations at relays. A caller sends it a call through one of them, and the two then
connect in reverse, by hole punching, or through the relay.
"""

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random

import aiohttp
import msgspec
from aiohttp import WSMsgType, web
from msgspec import Struct

from p2ptrain.net.address_book import AddressBook
from p2ptrain.net.channel.preamble import Arrivals
from p2ptrain.net.event_loop import Background, loop_time, wait_for_event
from p2ptrain.net.reach.client import CONNECTION_ERRORS, PeerClient
from p2ptrain.net.relay.client import CallContext, Callee, Caller, OpenPort
from p2ptrain.net.relay.protocol import (
    CALL_BYTES_MAX,
    HEARTBEAT_S,
    RELAY_PATH,
    RELAYS_MAX,
    CallReply,
    IncomingCall,
    Tunnels,
)
from p2ptrain.net.relay.server import Relay, RelayLimits
from p2ptrain.net.routes import ConnectionPath
from p2ptrain.protocol.messages import decode
from p2ptrain.protocol.rate_limit import TokenBucket, backoff
from p2ptrain.protocol.types import PeerId, Seconds

POLL_S: Seconds = 5.0
"""How often to check for new relays and whether any is needed (guess)."""

RETRY_S: Seconds = 5.0
RETRY_MAX_S: Seconds = 300.0
"""Backoff after a failure, with 25 % jitter (guess)."""

SILENT_S: Seconds = 3600.0
"""A relay that forwards no call for this long is replaced if possible. It may be dropping calls, and two such
relays would leave a node unreachable for ever (guess)."""

CALLS_PER_S = 64.0
CALLS_BURST = 512
"""Per relay: eight from each partner of a member that arrives among 64. `Callee` also limits each caller."""

RelaysChanged = Callable[[tuple[PeerId, ...]], None]


class _RelayRetry(Struct):
    """When a failed relay may be tried again, and how often it has been retried."""

    until: Seconds
    retries: int


class Reservations:
    """Maintains this node's reservations.

    Args:
        answer: handles a call that a relay forwarded.
        candidates: returns possible relays, best first, or none if no relay is needed.
        changed: called with the current relays whenever they change.
        rng: the source of retry jitter.
    """

    def __init__(
        self,
        client: PeerClient,
        answer: Callable[[PeerId, IncomingCall], Awaitable[CallReply]],
        candidates: Callable[[], Sequence[PeerId]],
        changed: RelaysChanged,
        rng: Random,
    ) -> None:
        self._client = client
        self._answer = answer
        self._candidates = candidates
        self._changed = changed
        self._rng = rng
        self._tasks: dict[PeerId, asyncio.Task[None]] = {}
        self._held: dict[PeerId, Seconds] = {}
        self._called: dict[PeerId, Seconds] = {}  # time of the latest call, or of the reservation
        self._retries: dict[PeerId, _RelayRetry] = {}
        self._awake = asyncio.Event()
        self._background = Background()

    @property
    def relays(self) -> tuple[PeerId, ...]:
        """The relays that currently hold a reservation."""
        return tuple(self._held)

    def check_now(self) -> None:
        """Check the candidates now."""
        self._awake.set()

    def forgive(self, relay: PeerId) -> None:
        """Try a relay again now, however often it has failed."""
        self._retries.pop(relay, None)
        self.check_now()

    def renew(self) -> None:
        """Replace all reservations, which do not survive a change of network or a sleep."""
        for task in self._tasks.values():
            task.cancel()

    async def run(self) -> None:
        while True:
            self._fill()
            self._awake.clear()
            await wait_for_event(self._awake, POLL_S)

    async def close(self) -> None:
        """Leave all relays."""
        await self._background.cancel()

    def _fill(self) -> None:
        now, candidates = loop_time(), self._candidates()
        self._retries = {peer: one for peer, one in self._retries.items() if peer in candidates}
        if not candidates:
            self.renew()
        is_silent = len(self._held) == RELAYS_MAX and now - min(self._called.values()) >= SILENT_S
        for relay in candidates:
            retry = self._retries.get(relay)
            if len(self._tasks) >= RELAYS_MAX + is_silent:
                return
            if relay not in self._tasks and (retry is None or retry.until <= now):
                task = self._tasks[relay] = self._background.start(self._hold(relay))
                task.add_done_callback(partial(self._left, relay))

    async def _hold(self, relay: PeerId) -> None:
        answers = Background()
        try:
            async with self._client.websocket(relay, RELAY_PATH, CALL_BYTES_MAX, HEARTBEAT_S) as websocket:
                self._held[relay] = self._called[relay] = loop_time()
                if len(self._held) > RELAYS_MAX:
                    self._leave_silent(self._held[relay])
                self._changed(self.relays)
                await self._serve(relay, websocket, answers)
        except CONNECTION_ERRORS:
            pass  # the relay is gone, full or misbehaving; `_left` schedules a retry
        finally:
            await answers.cancel()

    def _leave_silent(self, now: Seconds) -> None:
        """Drop the longest-silent relay. At most one goes per hour, so that peers can keep up."""
        silent = min(self._called, key=self._called.__getitem__)
        self._tasks[silent].cancel()
        self._retries[silent] = _RelayRetry(now + SILENT_S, 0)
        del self._held[silent]
        self._called = dict.fromkeys(self._held, now)

    def _left(self, relay: PeerId, task: asyncio.Task[None]) -> None:
        del self._tasks[relay]
        self._called.pop(relay, None)
        now = since = loop_time()
        if relay in self._held:
            since = self._held.pop(relay)
            self._changed(self.relays)
        if not task.cancelled():
            before = self._retries.get(relay) if now - since < RETRY_MAX_S else None
            retries = before.retries + 1 if before else 0
            delay_s = backoff(retries, RETRY_S, RETRY_MAX_S) * self._rng.uniform(0.75, 1.25)
            self._retries[relay] = _RelayRetry(now + delay_s, retries)
        self.check_now()

    async def _serve(
        self, relay: PeerId, websocket: aiohttp.ClientWebSocketResponse[bool], answers: Background
    ) -> None:
        rate = TokenBucket(CALLS_PER_S, CALLS_BURST)

        async def answer(call: IncomingCall) -> None:
            reply = await self._answer(relay, call)
            with contextlib.suppress(OSError):  # the relay is gone
                await websocket.send_bytes(msgspec.msgpack.encode(reply))

        while (message := await websocket.receive()).type is WSMsgType.BINARY:
            if not rate.take(loop_time()):
                return
            call = decode(message.data, IncomingCall)
            self._called[relay] = loop_time()
            answers.start(answer(call))


class Rendezvous:
    """Assembles the three roles: caller, callee and relay.

    Args:
        opened: called with every socket.
        adopt: serves the peer at the other end of a socket.
        bounds: limits on relaying for other peers; None disables relaying.
        open_port: see `CallContext`.

    Attributes:
        arrivals: receives the listener's connections that start with a preamble.
        own: set by the daemon; returns this node's addresses for reverse connections.
        candidates, changed: set by the daemon; see `Reservations`.
    """

    def __init__(
        self,
        me: PeerId,
        client: PeerClient,
        book: AddressBook,
        *,
        refused: Callable[[PeerId], bool],
        opened: Callable[[socket.socket], None],
        adopt: Callable[[socket.socket, ConnectionPath], None],
        bounds: RelayLimits | None,
        rng: Random,
        open_port: OpenPort,
    ) -> None:
        self._me = me
        self.own: Callable[[], Sequence[str]] = tuple
        self.candidates: Callable[[], Sequence[PeerId]] = tuple
        self.changed: RelaysChanged = lambda _: None
        self.arrivals = Arrivals()
        self.relay = None if bounds is None else Relay(self.arrivals, refused, bounds, opened)
        self._tunnels = Tunnels(client, opened)
        context = CallContext(self.arrivals, self._tunnels, book.allow, opened, open_port)
        self._callee = Callee(context, adopt, refused)
        self.reservations = Reservations(
            client, self._callee.answer, lambda: self.candidates(), lambda relays: self.changed(relays), rng
        )

        def relays_of(peer: PeerId) -> list[PeerId]:
            return [relay for relay in book.relays_of(peer) if relay != me]

        self.caller = Caller(context, client, relays_of, lambda: self.own(), self._guest)
        self.fallbacks = self.caller.routes
        self._background = Background()

    def routes(self) -> list[web.RouteDef]:
        return self.relay.routes() if self.relay else []

    def start(self) -> None:
        """Start holding reservations whenever there are candidates."""
        self._background.start(self.reservations.run())

    def _guest(self, peer: PeerId) -> Awaitable[socket.socket] | None:
        return self.relay.call_in(self._me, peer) if self.relay and peer in self.relay.guests else None

    async def close(self) -> None:
        """Stop answering calls, release the reservations and end all relayed sessions."""
        await self._background.cancel()
        await self.reservations.close()
        await self._callee.close()
        if self.relay:
            await self.relay.close()
        await self._tunnels.close()
