"""Placing and answering calls through a relay, and the three routes that a call can arrange."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, closing
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import msgspec

from p2ptrain.net.addresses import Address, AddressFilter
from p2ptrain.net.channel.preamble import (
    LINE_END,
    TOKEN_S,
    Arrival,
    Arrivals,
    Preamble,
    PreambleKind,
    make_token,
)
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.net.reach.client import Requester, ask
from p2ptrain.net.reach.connector import race
from p2ptrain.net.reach.hole_punching import PunchPort
from p2ptrain.net.relay.protocol import (
    CALL_BYTES_MAX,
    PUNCH,
    RELAY,
    RELAY_PATH,
    RELAYS_MAX,
    REVERSE,
    SPENT,
    CallAccepted,
    CallReply,
    CallRequest,
    IncomingCall,
    Tunnels,
    confirm,
    dial,
    remote_address,
    send_preamble,
    usable,
)
from p2ptrain.net.routes import ConnectionPath, NoRouteError, OpenSocket, PeerRoute, RouteError
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError, UnreachableError
from p2ptrain.protocol.messages import decode
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds, peer_text, short

MEET_S: Seconds = 3.0
"""97 % of successes come on the first attempt (arXiv 2510.27500)."""

Punch = Callable[[Sequence[Address]], Awaitable[OpenSocket]]
"""Repeatedly dials addresses from one port; raises OSError when it gives up."""


"""Returns that port's external addresses, or none if they are unknown or unstable."""

OpenPort = Callable[[], AbstractAsyncContextManager[PunchPort]]
"""Opens a new port for one punch; raises OSError if its external address is unknown."""

CALLS_PER_S = 0.5
CALLS_BURST = 24
"""Per caller and relay: as many as a relay forwards."""

CALLERS_MAX = 1024
"""Callers whose rates are tracked."""

ACTIVE_CALLS_MAX = 192
"""Concurrent calls per relay. When a member arrives among 64, each partner may try three routes to it."""

PLACED_AT_ONCE = 8
"""Calls that this node places at one relay at once. Each takes a connection there."""

SPENT_S: Seconds = 300.0
"""How long a relay's word holds that it has used up its traffic. Dials are repeated more often."""

ADDRESSES_MAX = 4
"""Addresses dialled per call."""

DIAL_S: Seconds = 5.0
"""Timeout for all of those addresses; shorter than a token's lifetime."""

ADDRESS_STAGGER_S: Seconds = 0.3

CALL_S: Seconds = 5.0
"""Timeout for a relay's reply, including the forwarded call."""

RELAY_STAGGER_S: Seconds = 1.0
"""Head start of one relay over the next, as each call counts against two rate limits (guess)."""

_REFUSALS = {
    403: "it declined the call",
    404: "that member is not connected to it",
    429: "the relay reports too many calls",
    503: "the relay is full",
    504: "it does not answer the relay",
}


class CallContext(NamedTuple):
    """What both sides of a call need to connect.

    `opened` is called with every socket. `open_port` gives a port for one punch.
    """

    arrivals: Arrivals
    tunnels: Tunnels
    allow: AddressFilter
    opened: Callable[[socket.socket], None]
    open_port: OpenPort


class _Port(NamedTuple):
    addresses: tuple[str, ...]
    punch: Punch
    is_symmetric: bool = False


@asynccontextmanager
async def _port_of(context: CallContext) -> AsyncIterator[_Port]:
    """Hold a port to punch from. Raises OSError if its external address is unknown."""
    async with context.open_port() as port:
        yield _Port((str(port.outer),), port.punch, port.is_symmetric)


async def meet(arrival: Arrival, punch: Punch, targets: Sequence[Address]) -> socket.socket:
    """Punch a hole and return the connection, or raise OSError within `MEET_S`.

    Usually the two dials merge into one connection (TCP simultaneous open). If only one router lets a dial
    through, it may reach the listening port as `arrival` instead. Both sides therefore exchange the preamble.
    """
    preamble = Preamble(PreambleKind.PUNCH, arrival.token)
    errors: list[OSError] = []
    attempts = [partial(_outward, punch, targets, preamble), partial(_inward, arrival, preamble)]
    async with asyncio.timeout(MEET_S):
        met = await race(attempts, 0.0, errors.append, socket.socket.close)
    if met is None:
        raise RouteError(f"hole punching failed ({errors[0]})")
    return met


async def _outward(punch: Punch, targets: Sequence[Address], preamble: Preamble) -> socket.socket:
    connection, _ = await punch(targets)
    return await confirm(await send_preamble(connection, preamble), preamble)


async def _inward(arrival: Arrival, preamble: Preamble) -> socket.socket:
    return await send_preamble(await arrival.wait(), preamble)


class Callee:
    """Answers calls: connects to the caller and passes the socket to `adopt`. See `Rendezvous`."""

    def __init__(
        self,
        context: CallContext,
        adopt: Callable[[socket.socket, ConnectionPath], None],
        refused: Callable[[PeerId], bool],
    ) -> None:
        self._context = context
        self._adopt = adopt
        self._refused = refused
        self._rates = Buckets(CALLS_PER_S, CALLS_BURST, CALLERS_MAX)
        self._active: list[PeerId] = []
        self._background = Background()

    async def answer(self, relay: PeerId, call: IncomingCall) -> CallReply:
        """Accept or decline a call. An accepted call connects in the background."""
        caller, declined = PeerId(call.caller), CallReply(call.number, agreed=False)
        is_full = self._active.count(relay) >= ACTIVE_CALLS_MAX
        if is_full or LINE_END in call.ask.token or self._refused(caller):
            return declined
        # The relay could invent callers, so it may only exhaust its own buckets.
        if not self._rates.take((relay, caller), loop_time()):
            return declined
        targets = usable(call.ask.addresses, self._context.allow)[:ADDRESSES_MAX]
        match call.ask.way:
            case "relay":
                self._start(relay, self._join(relay, caller, call.ask.token))
                return CallReply(call.number, agreed=True)
            case "reverse" if targets:
                self._start(relay, self._dial(targets, Preamble(PreambleKind.REVERSE, call.ask.token)))
                return CallReply(call.number, agreed=True)
            case "punch" if targets:
                return await self._start_punching(relay, call, targets) or declined
            case _:
                return declined

    async def close(self) -> None:
        await self._background.cancel()

    async def _start_punching(
        self, relay: PeerId, call: IncomingCall, targets: Sequence[Address]
    ) -> CallReply | None:
        """Start hole punching if this node knows its external address, and the two routers can meet."""
        ready: asyncio.Future[_Port] = asyncio.get_running_loop().create_future()
        meeting = self._start(relay, self._meet(call.ask, targets, ready))
        either: list[asyncio.Future[Any]] = [ready, meeting]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        return (
            CallReply(call.number, agreed=True, addresses=ready.result().addresses) if ready.done() else None
        )

    def _start(self, relay: PeerId, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._active.append(relay)
        task = self._background.start(work)
        task.add_done_callback(partial(self._finished, relay))
        return task

    def _finished(self, relay: PeerId, task: asyncio.Task[None]) -> None:
        self._active.remove(relay)
        if not task.cancelled() and (error := task.exception()) and not isinstance(error, OSError):
            raise error

    async def _join(self, relay: PeerId, caller: PeerId, token: bytes) -> None:
        connection = await self._context.tunnels.open(relay, token)
        there = remote_address(connection)
        self._adopt(
            connection,
            ConnectionPath("reverse", there) if caller == relay else ConnectionPath("relay", there, relay),
        )

    async def _dial(self, targets: Sequence[Address], preamble: Preamble) -> None:
        async with asyncio.timeout(DIAL_S):
            dials = [partial(dial, target, preamble, self._context.opened) for target in targets]
            connection = await race(dials, ADDRESS_STAGGER_S, discard=socket.socket.close)
        if connection:
            self._adopt(connection, ConnectionPath("reverse", remote_address(connection)))

    async def _meet(self, ask: CallRequest, targets: Sequence[Address], ready: asyncio.Future[_Port]) -> None:
        async with _port_of(self._context) as port:
            if port.is_symmetric and ask.is_symmetric:
                return
            with closing(self._context.arrivals.expect(PreambleKind.PUNCH, ask.token)) as arrival:
                ready.set_result(port)
                connection = await meet(arrival, port.punch, targets)
            self._adopt(connection, ConnectionPath("punched", remote_address(connection)))


class Caller:
    """Calls peers through the relays that `relays_of` returns, and connects by one of `routes`.

    Args:
        own: returns this node's diallable addresses.
        guest: calls a peer that holds a reservation at this node; returns None for other peers.
    """

    def __init__(
        self,
        context: CallContext,
        requester: Requester,
        relays_of: Callable[[PeerId], Sequence[PeerId]],
        own: Callable[[], Sequence[str]],
        guest: Callable[[PeerId], Awaitable[socket.socket] | None],
    ) -> None:
        self._context = context
        self._requester = requester
        self._relays_of = relays_of
        self._own = own
        self._guest = guest
        self._asked: list[PeerId] = []
        self._turns: WeakValueDictionary[PeerId, asyncio.Semaphore] = WeakValueDictionary()
        self._spent: tuple[PeerId, Seconds] | None = None
        self.routes = (
            PeerRoute("reverse", self._open_reverse),
            PeerRoute("punched", self._open_punched),
            PeerRoute("relay", self._open_relayed),
        )

    @property
    def spent_relay(self) -> PeerId | None:
        """The relay that has just refused a call because it has used up its traffic, if any."""
        return self._spent[0] if self._spent and loop_time() - self._spent[1] < SPENT_S else None

    def relays(self, peer: PeerId) -> Sequence[PeerId]:
        """Return a peer's relays. Raises NoRouteError if there are none."""
        # A peer in use as a relay must be reached directly, or calls would recurse.
        relays = [] if peer in self._asked else self._relays_of(peer)[:RELAYS_MAX]
        if not relays:
            raise NoRouteError("it has no known relay")
        return relays

    async def call(self, peer: PeerId, request: CallRequest) -> tuple[PeerId, CallAccepted]:
        """Call a peer and return the relay used and the peer's acceptance, or raise RouteError."""
        errors: list[OSError] = []
        calls = [partial(self._call, relay, peer, request) for relay in self.relays(peer)]
        answer = await race(calls, RELAY_STAGGER_S, errors.append)
        if answer is None:
            raise errors[0]
        return answer

    async def _call(self, relay: PeerId, peer: PeerId, request: CallRequest) -> tuple[PeerId, CallAccepted]:
        self._asked.append(relay)
        path, data = f"{RELAY_PATH}/{peer_text(peer)}", msgspec.msgpack.encode(request)
        try:
            async with (
                self._turns.setdefault(relay, asyncio.Semaphore(PLACED_AT_ONCE)),
                asyncio.timeout(CALL_S),
            ):
                answer = await ask(self._requester, "POST", relay, path, data=data, bytes_max=CALL_BYTES_MAX)
            if answer == (503, SPENT):
                self._spent = relay, loop_time()
                raise RouteError(f"called at {short(relay)}: the relay has used up its traffic")
            if answer.status == 403 and request.way == PUNCH:  # the relay's own failure says more
                raise NoRouteError(f"called at {short(relay)}: it declined to punch")
            if answer.status != 200:
                reason = _REFUSALS.get(answer.status, "the relay does not forward calls")
                raise RouteError(f"called at {short(relay)}: {reason}")
            return relay, decode(answer.body, CallAccepted)
        except TimeoutError:
            raise RouteError(f"its relay {short(relay)} does not answer") from None
        except UnreachableError as error:
            raise RouteError(f"its relay {short(relay)}: {error.message}") from None
        except RemoteProtocolError:
            raise RouteError(f"its relay {short(relay)} sent a malformed reply") from None
        finally:
            self._asked.remove(relay)

    async def _open_reverse(self, peer: PeerId) -> OpenSocket:
        """Have the peer dial this node, which still acts as the TLS client."""
        connection = await (self._guest(peer) or self._ask_to_dial(peer))
        return OpenSocket(connection, ConnectionPath("reverse", remote_address(connection)))

    async def _ask_to_dial(self, peer: PeerId) -> socket.socket:
        own = tuple(self._own())[: limits.ADDRESSES_MAX]
        if not own:
            raise NoRouteError("this computer cannot be dialled either")
        with closing(self._context.arrivals.expect(PreambleKind.REVERSE)) as arrival:
            await self.call(peer, CallRequest(REVERSE, arrival.token, own))
            try:
                async with asyncio.timeout(TOKEN_S):
                    return await arrival.wait()
            except TimeoutError:
                raise RouteError("it accepted the call but could not reach this computer") from None

    async def _open_punched(self, peer: PeerId) -> OpenSocket:
        """Dial the peer while the peer dials this node."""
        self.relays(peer)  # fail before asking members for the external address
        with ExitStack() as on_error:  # closing the port can be cancelled too
            async with _port_of(self._context) as port:
                connection = on_error.enter_context(await self._ask_to_punch(peer, port))
            on_error.pop_all()
        return OpenSocket(connection, ConnectionPath("punched", remote_address(connection)))

    async def _ask_to_punch(self, peer: PeerId, port: _Port) -> socket.socket:
        with closing(self._context.arrivals.expect(PreambleKind.PUNCH)) as arrival:
            request = CallRequest(PUNCH, arrival.token, port.addresses, port.is_symmetric)
            _, accepted = await self.call(peer, request)
            targets = usable(accepted.addresses, self._context.allow)
            if not targets:
                raise RouteError("its addresses may not be dialled")
            return await meet(arrival, port.punch, targets)

    async def _open_relayed(self, peer: PeerId) -> OpenSocket:
        token = make_token()
        relay, _ = await self.call(peer, CallRequest(RELAY, token))
        self._spent = None
        connection = await self._context.tunnels.open(relay, token)
        return OpenSocket(connection, ConnectionPath("relay", remote_address(connection), relay))
