"""The issuer's side of `knock`: who stands at the door, and whom the owner lets in.

Joining without an invite: a stranger asks, and a person who sees the same code on both screens says yes.

POST /v1/knock    `Hello` -> `Greeting`; then, again and again, `Knock` -> 202, or an encoded `Welcome`

The code has six digits, so nobody may try many. The one who asks is bound to its random number by a hash
before it sees the other's, and the other has chosen before it sees that number: somebody between the two,
with a code of his own on each side, has one guess in a million a visit.
"""

import asyncio
import hashlib
import hmac
import os
from collections.abc import Callable, Iterable
from typing import Annotated

import aiohttp
import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from p2ptrain.net.addresses import Address, AddressBook, AddressFilter, plain_host
from p2ptrain.net.channel.server import KNOCK_PATH
from p2ptrain.net.members.join import WELCOME_BYTES_MAX, Welcome, check_welcome
from p2ptrain.net.reach.client import explain, open_session, read_body
from p2ptrain.net.reach.connector import PeerConnector
from p2ptrain.net.trust import tls
from p2ptrain.net.trust.certificates import Clock, host_name, wall_clock
from p2ptrain.net.trust.identity import Identity, verify
from p2ptrain.protocol.errors import Offence, RefusedError, RemoteProtocolError, UnreachableError
from p2ptrain.protocol.rate_limit import Buckets, TokenBucket
from p2ptrain.protocol.types import PeerId, Seconds, SwarmId

DOMAIN = b"p2ptrain-knock-v1\0"
NONCE_BYTES = 32
CODE_DIGITS = 6

POLL_S: Seconds = 2.0
"""How often the one who asks asks again: whoever admits wants to see it (guess)."""

WAIT_S: Seconds = 600.0
"""How long a person may take to walk to the other computer (guess)."""

ANSWER_S: Seconds = 10.0
"""One question and its answer."""

KNOCK_BYTES_MAX = 512
"""A knock takes 170."""

_Bytes32 = Annotated[bytes, Meta(min_length=32, max_length=32)]


class Hello(Struct, frozen=True, tag=0, array_like=True):
    """Who asks, and the hash of its random number."""

    peer: _Bytes32
    commitment: _Bytes32


class Greeting(Struct, frozen=True, array_like=True):
    """The other's random number, and the word by which this visit is known."""

    ticket: Annotated[bytes, Meta(min_length=16, max_length=16)]
    nonce: _Bytes32


class Knock(Struct, frozen=True, tag=1, array_like=True):
    """The random number, and the proof of who asks."""

    ticket: Annotated[bytes, Meta(min_length=16, max_length=16)]
    nonce: _Bytes32
    signature: Annotated[bytes, Meta(min_length=64, max_length=64)]


Question = Hello | Knock


def commit(peer: PeerId, nonce: bytes) -> bytes:
    """Return the hash that binds somebody to a random number."""
    return hashlib.sha256(DOMAIN + b"commit" + peer + nonce).digest()


def statement(here: PeerId, peer: PeerId, nonce: bytes, their_nonce: bytes) -> bytes:
    """Return what the one who asks signs: both identities and both random numbers."""
    return DOMAIN + here + peer + nonce + their_nonce


def code_of(stated: bytes) -> str:
    """Return the code that both screens show, as `123 456`."""
    number = int.from_bytes(hashlib.sha256(stated).digest()[:8]) % 10**CODE_DIGITS
    return f"{number // 1000:03d} {number % 1000:03d}"


async def knock(
    here: PeerId,
    addresses: Iterable[Address],
    swarm: SwarmId,
    identity: Identity,
    show: Callable[[str], None],
    allow: AddressFilter,
    clock: Clock = wall_clock,
) -> Welcome:
    """Ask one issuer to be admitted, and wait for its owner.

    Args:
        here: the issuer.
        addresses: where it may be.
        swarm: that is meant; the answer counts only if its certificates and its manifest lead there.
        identity: who asks.
        show: is given the code.
        allow: says which addresses may be dialled.
        clock: certificates expire by it.

    Raises:
        RefusedError: the answer is no, or nobody answered the person who asks within `WAIT_S`.
        UnreachableError: the issuer is not there, or went away.
        RemoteProtocolError: it answers with something else.
    """
    book = AddressBook(allow)
    book.learn(here, map(str, addresses))
    nonce = os.urandom(NONCE_BYTES)
    async with open_session(PeerConnector(book, tls.joining_context())) as session:
        _, body = await _post(session, here, Hello(identity.peer, commit(identity.peer, nonce)))
        try:
            greeting = msgspec.msgpack.decode(body, type=Greeting)
        except (msgspec.DecodeError, UnicodeDecodeError):
            raise RemoteProtocolError(Offence.MALFORMED, "its greeting cannot be read") from None
        stated = statement(here, identity.peer, nonce, greeting.nonce)
        show(code_of(stated))
        question = Knock(greeting.ticket, nonce, identity.sign(stated))
        loop = asyncio.get_running_loop()
        ends = loop.time() + WAIT_S
        while loop.time() < ends:
            status, body = await _post(session, here, question)
            if status == 200:
                return check_welcome(body, swarm, identity.peer, clock)
            await asyncio.sleep(POLL_S)
    raise RefusedError("nobody admitted this computer in time", "ask again when somebody is at the other one")


async def _post(session: aiohttp.ClientSession, here: PeerId, question: Question) -> tuple[int, bytes]:
    """Ask one thing; 200 and 202 are answers."""
    url, data = f"https://{host_name(here)}{KNOCK_PATH}", msgspec.msgpack.encode(question)
    once = {"Connection": "close"}  # a stranger's ends soon, perhaps at the moment of the next question
    try:
        async with (
            asyncio.timeout(ANSWER_S),
            session.post(url, data=data, headers=once, allow_redirects=False) as answer,
        ):
            body = bytearray()
            async for piece in answer.content.iter_any():
                body += piece
                if len(body) > WELCOME_BYTES_MAX:
                    raise RemoteProtocolError(Offence.OVERSIZED, "it sent more than an answer")
    except (OSError, aiohttp.ClientError) as error:
        raise UnreachableError(f"that computer does not answer: {explain(error)}", "try again") from None
    if answer.status == 429:
        raise RefusedError("too many ask that computer at this moment", "try again in a minute")
    if answer.status not in (200, 202):
        raise RefusedError(
            "that computer does not admit this one: it shows its swarm no more, or forgot who asked",
            "ask again, or ask its owner for an invite",
        )
    return answer.status, bytes(body)


VISITORS_MAX = 32
"""A class room joins at once; who comes when it is full is told to come again."""

FORGOTTEN_S: Seconds = 15.0
"""Who has not asked for so long is gone: it asks every 2 s."""

HELLOS_PER_S = 0.2
"""All together: somebody who needs a certain code has 150 guesses in ten minutes, of a million."""

HELLOS_BURST = 4
HELLOS_PER_ADDRESS_S = 0.03
ADDRESSES_MAX = 1024
"""One computer asks once, and again if its owner made a mistake (guess). So many are remembered."""

TICKET_BYTES = 16


class Visitor(Struct):
    """Somebody who asks to be admitted.

    code: as on its screen; empty: it has not proved yet who it is.
    since, seen: of the loop's clock.
    """

    peer: PeerId
    commitment: bytes
    nonce: bytes
    address: str
    since: Seconds
    seen: Seconds
    code: str = ""
    admitted: bool = False


class Visitors:
    """Answers strangers who knock.

    Args:
        here: this node.
        welcome: makes somebody a member; raises RefusedError if that cannot be.
        is_open: says whether anybody may ask now.
        asked: told of everyone who asks, for the owner.
    """

    def __init__(
        self,
        here: PeerId,
        welcome: Callable[[PeerId], Welcome],
        is_open: Callable[[], bool],
        asked: Callable[[Visitor], None],
    ) -> None:
        self._here = here
        self._welcome = welcome
        self._is_open = is_open
        self._asked = asked
        self._visitors: dict[bytes, Visitor] = {}
        self._all = TokenBucket(HELLOS_PER_S, VISITORS_MAX)
        self._each = Buckets(HELLOS_PER_ADDRESS_S, HELLOS_BURST, ADDRESSES_MAX)

    def routes(self) -> list[web.RouteDef]:
        """Return what the HTTP server needs."""
        return [web.post(KNOCK_PATH, self.answer)]

    @property
    def waiting(self) -> list[Visitor]:
        """Who waits to be admitted, longest first."""
        self._forget(asyncio.get_running_loop().time())
        return [visitor for visitor in self._visitors.values() if visitor.code and not visitor.admitted]

    def admit(self, code: str) -> Visitor | None:
        """Let in whoever shows that code; None: nobody does. It hears of it when it asks again."""
        meant = [
            visitor for visitor in self.waiting if visitor.code.replace(" ", "") == code.replace(" ", "")
        ]
        if len(meant) != 1:  # of two with one code, at most one is who it says
            return None
        meant[0].admitted = True
        return meant[0]

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """Greet a stranger, or say to a known one whether it was admitted."""
        if not self._is_open():
            raise web.HTTPNotFound
        try:
            question = msgspec.msgpack.decode(await read_body(request, KNOCK_BYTES_MAX), type=Question)
        except (RemoteProtocolError, msgspec.DecodeError, UnicodeDecodeError):
            raise web.HTTPBadRequest from None
        now = asyncio.get_running_loop().time()
        self._forget(now)
        if isinstance(question, Hello):
            return self._greet(question, plain_host(request.remote or "::"), now)
        return self._hear(question, now)

    def _greet(self, hello: Hello, address: str, now: Seconds) -> web.Response:
        full = len(self._visitors) >= VISITORS_MAX
        if full or not self._each.take(address, now) or not self._all.take(now):
            raise web.HTTPTooManyRequests
        greeting = Greeting(os.urandom(TICKET_BYTES), os.urandom(NONCE_BYTES))
        peer = PeerId(hello.peer)
        self._visitors[greeting.ticket] = Visitor(peer, hello.commitment, greeting.nonce, address, now, now)
        return web.Response(body=msgspec.msgpack.encode(greeting))

    def _hear(self, knock: Knock, now: Seconds) -> web.Response:
        visitor = self._visitors.get(knock.ticket)
        if visitor is None or not hmac.compare_digest(visitor.commitment, commit(visitor.peer, knock.nonce)):
            raise web.HTTPForbidden
        stated = statement(self._here, visitor.peer, knock.nonce, visitor.nonce)
        if not verify(visitor.peer, knock.signature, stated):
            raise web.HTTPForbidden
        visitor.seen = now
        if not visitor.code:
            visitor.code = code_of(stated)
            self._asked(visitor)
        if not visitor.admitted:
            return web.Response(status=202)
        try:
            return web.Response(body=msgspec.msgpack.encode(self._welcome(visitor.peer)))
        except RefusedError:
            raise web.HTTPForbidden from None

    def _forget(self, now: Seconds) -> None:
        gone = [ticket for ticket, one in self._visitors.items() if now - one.seen > FORGOTTEN_S]
        for ticket in gone:
            del self._visitors[ticket]
