"""Ways to a peer that cannot be dialled: a relay at which it waits passes on that it is wanted.

What this node does when it is called: it goes to meet the caller, and then serves it like anybody.

Two peers that meet at one moment: both dial each other, and whichever way it comes about, it is one.

Between routers that open for what goes out, both attempts become one connection (TCP simultaneous open).
Where only one router lets the other's attempt in, it comes to a listening port instead. So each side says
first for which meeting it comes, and waits to hear the same.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Literal

import msgspec

from p2ptrain.net.addresses import Address, AddressFilter, NoWayError, Opened, Path, WayError
from p2ptrain.net.channel.preamble import LINE_END, TOKEN_S, Arrival, Arrivals, Kind, Preamble, make_token
from p2ptrain.net.channel.sockets import Background
from p2ptrain.net.reach.client import Asker, ask
from p2ptrain.net.reach.connector import race
from p2ptrain.net.relay.messages import (
    CALL_BYTES_MAX,
    PUNCH,
    RELAY,
    RELAY_PATH,
    REVERSE,
    Ask,
    Call,
    Reply,
    Told,
    decode,
    usable,
)
from p2ptrain.net.relay.tunnel import Legs, dial, far_end, known
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError, UnreachableError
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds, peer_text, short

MEET_S: Seconds = 3.0
"""97 % of those that succeed do so at the first try (arXiv 2510.27500)."""

Punch = Callable[[Sequence[Address]], Awaitable[Opened]]
"""Dials addresses from the listening port, again and again; raises OSError when it gives up."""

Observed = Callable[[], Awaitable[Sequence[Address]]]
"""Says from which addresses others see this node's listening port come; none: not known, or not always the
same."""


async def meet(arrival: Arrival, punch: Punch, targets: Sequence[Address]) -> socket.socket:
    """Dial, and be dialled; return the first connection that is the one meant.

    Args:
        arrival: what comes to the listening port.
        punch: see `Punch`.
        targets: where the other side is.

    Raises:
        OSError: neither within `MEET_S`.
    """
    preamble = Preamble(Kind.PUNCH, arrival.token)
    errors: list[OSError] = []
    async with asyncio.timeout(MEET_S):
        met = await race(
            [partial(_outward, punch, targets, preamble), partial(_inward, arrival, preamble)],
            0.0,
            errors.append,
            socket.socket.close,
        )
    if met is None:
        raise WayError(f"both sides dialled, and neither came through ({errors[0]})")
    return met


async def _outward(punch: Punch, targets: Sequence[Address], preamble: Preamble) -> socket.socket:
    connection, _ = await punch(targets)
    return await known(await _say(connection, preamble), preamble)


async def _inward(arrival: Arrival, preamble: Preamble) -> socket.socket:
    return await _say(await arrival.wait(), preamble)


async def _say(connection: socket.socket, preamble: Preamble) -> socket.socket:
    try:
        await asyncio.get_running_loop().sock_sendall(connection, bytes(preamble))
    except BaseException:
        connection.close()
        raise
    return connection


CALLS_PER_S = 0.2
CALLS_BURST = 12
"""By one caller at one relay: three ways for each of four connections, then 12 a minute (guess)."""

CALLERS_MAX = 1024
"""Callers whose calls are counted: of those that a relay lets through."""

MEETINGS_MAX = 16
"""Calls of one relay that are being answered: each may dial some addresses for some seconds."""

ADDRESSES_MAX = 4
"""Addresses of one caller that are dialled."""

DIAL_S: Seconds = 5.0
"""For all of them; less than a token is good for."""

CALLED_STAGGER_S: Seconds = 0.3


class Called:
    """Answers calls.

    Args:
        arrivals: where a caller may come in while it is met.
        legs: opens ends of relayed connections.
        adopt: serves whoever is at the other end of a socket.
        allow: says which addresses may be dialled.
        refused: says whether a peer was turned away.
        punch: see `meeting`.
        observed: see `meeting`.
        opened: told of every socket.
    """

    def __init__(
        self,
        arrivals: Arrivals,
        legs: Legs,
        adopt: Callable[[socket.socket, Path], None],
        *,
        allow: AddressFilter,
        refused: Callable[[PeerId], bool],
        punch: Punch,
        observed: Observed,
        opened: Callable[[socket.socket], None],
    ) -> None:
        self._arrivals = arrivals
        self._legs = legs
        self._adopt = adopt
        self._allow = allow
        self._refused = refused
        self._punch = punch
        self._observed = observed
        self._opened = opened
        self._rates = Buckets(CALLS_PER_S, CALLS_BURST, CALLERS_MAX)
        self._meetings: list[PeerId] = []
        self._background = Background()

    async def answer(self, relay: PeerId, call: Call) -> Reply:
        """Say whether this node comes, and then go: `adopt` is called if they meet."""
        caller, no = PeerId(call.caller), Reply(call.number, agreed=False)
        if LINE_END in call.ask.token or self._refused(caller) or self._meetings.count(relay) >= MEETINGS_MAX:
            return no
        # Who calls is the relay's word: one that invents callers drowns only its own.
        if not self._rates.take((relay, caller), asyncio.get_running_loop().time()):
            return no
        targets = usable(call.ask.addresses, self._allow)[:ADDRESSES_MAX]
        match call.ask.way:
            case "relay":
                self._go(relay, self._join(relay, caller, call.ask.token))
                return Reply(call.number, agreed=True)
            case "reverse" if targets:
                self._go(relay, self._dial(targets, Preamble(Kind.REVERSE, call.ask.token)))
                return Reply(call.number, agreed=True)
            case "punch" if targets:
                return await self._agree(relay, call, targets) or no
            case _:
                return no

    async def close(self) -> None:
        """Go nowhere any more."""
        await self._background.cancel()

    async def _agree(self, relay: PeerId, call: Call, targets: Sequence[Address]) -> Reply | None:
        """Begin to dial and to be dialled, if this node knows where others see it."""
        if not (here := await self._observed()):
            return None
        try:
            arrival = self._arrivals.expect(Kind.PUNCH, call.ask.token)
        except OSError:
            return None
        self._go(relay, self._meet(arrival, targets)).add_done_callback(lambda _: arrival.close())
        return Reply(call.number, agreed=True, addresses=tuple(map(str, here))[: limits.ADDRESSES_MAX])

    def _go(self, relay: PeerId, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._meetings.append(relay)
        task = self._background.start(work)
        task.add_done_callback(partial(self._gone, relay))
        return task

    def _gone(self, relay: PeerId, task: asyncio.Task[None]) -> None:
        self._meetings.remove(relay)
        if not task.cancelled() and (error := task.exception()) and not isinstance(error, OSError):
            raise error

    async def _join(self, relay: PeerId, caller: PeerId, token: bytes) -> None:
        connection = await self._legs.open(relay, token)
        there = far_end(connection)
        self._adopt(connection, Path("reverse", there) if caller == relay else Path("relay", there, relay))

    async def _dial(self, targets: Sequence[Address], preamble: Preamble) -> None:
        async with asyncio.timeout(DIAL_S):
            dials = [partial(dial, target, preamble, self._opened) for target in targets]
            connection = await race(dials, CALLED_STAGGER_S, lambda _: None, socket.socket.close)
        if connection:
            self._adopt(connection, Path("reverse", far_end(connection)))

    async def _meet(self, arrival: Arrival, targets: Sequence[Address]) -> None:
        connection = await meet(arrival, self._punch, targets)
        self._adopt(connection, Path("punched", far_end(connection)))


CALL_S: Seconds = 5.0
"""For a relay to answer, with the call that it passes on."""

CALLING_STAGGER_S: Seconds = 1.0
"""The head start of one relay on the next: a call counts at the relay and at who is called (guess)."""

RELAYS_MAX = 2

_ANSWERS = {
    403: "it does not come",
    404: "it waits for no calls there",
    429: "the relay wants to be asked less often",
    503: "the relay has enough to do",
    504: "it does not answer the relay",
}


class Caller:
    """Calls peers at their relays.

    Args:
        asker: reaches the relays.
        relays_of: says at which relays a peer waits.
    """

    def __init__(self, asker: Asker, relays_of: Callable[[PeerId], Sequence[PeerId]]) -> None:
        self._asker = asker
        self._relays_of = relays_of
        self._asked: Counter[PeerId] = Counter()

    def relays(self, peer: PeerId) -> Sequence[PeerId]:
        """Return where a peer can be called.

        Raises:
            NoWayError: nowhere.
        """
        # Whoever is asked as a relay just now must be reached directly: calls for calls would never end.
        relays = [] if self._asked[peer] else self._relays_of(peer)[:RELAYS_MAX]
        if not relays:
            raise NoWayError("it waits at no relay that is known")
        return relays

    async def call(self, peer: PeerId, wanted: Ask) -> tuple[PeerId, Told]:
        """Call a peer.

        Returns:
            The relay that passed it on, and what the peer said: it comes.

        Raises:
            WayError: it does not.
        """
        errors: list[OSError] = []
        calls = [partial(self._call, relay, peer, wanted) for relay in self.relays(peer)]
        answer = await race(calls, CALLING_STAGGER_S, errors.append, lambda _: None)
        if answer is None:
            raise errors[0]
        return answer

    async def _call(self, relay: PeerId, peer: PeerId, wanted: Ask) -> tuple[PeerId, Told]:
        self._asked[relay] += 1
        path, data = f"{RELAY_PATH}/{peer_text(peer)}", msgspec.msgpack.encode(wanted)
        try:
            async with asyncio.timeout(CALL_S):
                answer = await ask(self._asker, "POST", relay, path, data=data, bytes_max=CALL_BYTES_MAX)
            if answer.status != 200:
                word = _ANSWERS.get(answer.status, "the relay does not pass calls on")
                raise WayError(f"called at {short(relay)}: {word}")
            return relay, decode(answer.body, Told)
        except TimeoutError:
            raise WayError(f"its relay {short(relay)} does not answer") from None
        except UnreachableError as error:
            raise WayError(f"its relay {short(relay)}: {error.message}") from None
        except RemoteProtocolError:
            raise WayError(f"its relay {short(relay)} answers nonsense") from None
        finally:
            self._asked[relay] -= 1
            if not self._asked[relay]:
                del self._asked[relay]


class ReverseWay:
    """Asks the peer to dial this node, and does TLS as client on what comes.

    Args:
        caller: calls it.
        arrivals: where it comes in.
        own: says where this node can be dialled; none: nowhere.
        guest: asks a peer that waits at this node itself; None: it does not.
    """

    name: Literal["reverse"] = "reverse"

    def __init__(
        self,
        caller: Caller,
        arrivals: Arrivals,
        own: Callable[[], Sequence[str]],
        guest: Callable[[PeerId], Awaitable[socket.socket] | None],
    ) -> None:
        self._caller = caller
        self._arrivals = arrivals
        self._own = own
        self._guest = guest

    async def open(self, peer: PeerId) -> Opened:
        """See `Way`."""
        connection = await (self._guest(peer) or self._call(peer))
        return Opened(connection, Path("reverse", far_end(connection)))

    async def _call(self, peer: PeerId) -> socket.socket:
        own = tuple(self._own())[: limits.ADDRESSES_MAX]
        if not own:
            raise NoWayError("this computer cannot be dialled either")
        arrival = self._arrivals.expect(Kind.REVERSE)
        try:
            await self._caller.call(peer, Ask(REVERSE, arrival.token, own))
            async with asyncio.timeout(TOKEN_S):
                return await arrival.wait()
        except TimeoutError:
            raise WayError("it was called, and did not get through to this computer") from None
        finally:
            arrival.close()


class PunchWay:
    """Dials the peer while the peer dials this node.

    Args:
        caller: arranges it.
        arrivals: where its connection may come in instead.
        allow: says which addresses may be dialled.
        punch: see `meeting`.
        observed: see `meeting`.
    """

    name: Literal["punched"] = "punched"

    def __init__(
        self, caller: Caller, arrivals: Arrivals, allow: AddressFilter, punch: Punch, observed: Observed
    ) -> None:
        self._caller = caller
        self._arrivals = arrivals
        self._allow = allow
        self._punch = punch
        self._observed = observed

    async def open(self, peer: PeerId) -> Opened:
        """See `Way`."""
        self._caller.relays(peer)  # else other members are asked for nothing how they see this node
        here = tuple(map(str, await self._observed()))[: limits.ADDRESSES_MAX]
        if not here:
            raise NoWayError("how others see this computer is not known, or changes")
        arrival = self._arrivals.expect(Kind.PUNCH)
        try:
            _, told = await self._caller.call(peer, Ask(PUNCH, arrival.token, here))
            targets = usable(told.addresses, self._allow)
            if not targets:
                raise WayError("the addresses that it named may not be dialled")
            connection = await meet(arrival, self._punch, targets)
        finally:
            arrival.close()
        return Opened(connection, Path("punched", far_end(connection)))


class RelayWay:
    """Meets the peer at a relay, which passes on everything from then on.

    Args:
        caller: arranges it.
        legs: opens this node's end.
    """

    name: Literal["relay"] = "relay"

    def __init__(self, caller: Caller, legs: Legs) -> None:
        self._caller = caller
        self._legs = legs

    async def open(self, peer: PeerId) -> Opened:
        """See `Way`."""
        token = make_token()
        relay, _ = await self._caller.call(peer, Ask(RELAY, token))
        connection = await self._legs.open(relay, token)
        return Opened(connection, Path("relay", far_end(connection), relay))
