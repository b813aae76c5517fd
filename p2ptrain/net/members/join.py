"""Obtaining a certificate from an issuer.

POST /v1/join     a 232-byte request -> an encoded `Welcome`, or 403 and a `Refusal`

Members use this route too: one that a deputy admitted with an issuer invite presents it to the founder.
"""

import asyncio
import ipaddress
import itertools
import socket
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from typing import Annotated

import aiohttp
import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from p2ptrain.net.addresses import Address, AddressBook, AddressFilter, parse_address, plain_host
from p2ptrain.net.channel.server import JOIN_PATH, is_member, leaf_of
from p2ptrain.net.channel.sockets import cancel_all, loop_time
from p2ptrain.net.members.admission import JOIN_REQUEST_BYTES, Admission, JoinRefusedError, Refusal
from p2ptrain.net.members.invite import Door, Invite
from p2ptrain.net.reach.client import explain, open_session, read_limited
from p2ptrain.net.reach.connector import PeerConnector, connect
from p2ptrain.net.trust import tls
from p2ptrain.net.trust.certificates import (
    Clock,
    Membership,
    check_member,
    host_name,
    manifest_is_signed,
    read_leaf,
    wall_clock,
)
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import (
    Offence,
    P2PTrainError,
    RefusedError,
    RemoteProtocolError,
    UnreachableError,
)
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds, SwarmId

REQUEST_S: Seconds = 15.0
"""A request of 232 bytes takes one packet."""

JOIN_S: Seconds = 45.0
"""Timeout for one issuer, across all its addresses. An overseas handshake takes about 1 s."""

PROBE_S: Seconds = 2.0
"""Three round trips around the world. An issuer that stays silent is asked last (guess)."""

LOOKUP_S: Seconds = 6.0
"""DNS timeout. Systems try the next name server after 5 s. The rest of `JOIN_S` is for dialling."""

MANIFEST_BYTES_MAX = 64 * limits.KIB
WELCOME_BYTES_MAX = 256 * limits.KIB
"""24 contacts of 1.3 KiB, a manifest, three certificates."""

JOINS_PER_S = 1.0
JOINS_BURST = 64
"""Lets a classroom behind one router join at once, while guessing invites stays hopeless."""

NETWORKS_MAX = 1024
"""Networks whose rates are remembered."""


class Welcome(Struct, frozen=True):
    """An issuer's reply to a new member. `contacts` are signed contacts of other members."""

    membership: Membership
    manifest: Annotated[bytes, Meta(max_length=MANIFEST_BYTES_MAX)]
    manifest_signature: bytes
    contacts: Annotated[
        tuple[Annotated[bytes, Meta(max_length=limits.FRAME_BYTES_MAX)], ...],
        Meta(max_length=limits.CONTACTS_PER_MESSAGE_MAX),
    ] = ()


class Reception:
    """Serves join requests.

    Args:
        admission: None while this node is not an issuer.
        here: this node.
        contacts: returns the signed contacts for a new member, the most reachable first.
    """

    def __init__(
        self,
        admission: Admission | None,
        here: PeerId,
        manifest: bytes,
        manifest_signature: bytes,
        contacts: Callable[[], Sequence[bytes]],
    ) -> None:
        self.admission = admission
        self._here = here
        self._manifest = manifest
        self._manifest_signature = manifest_signature
        self._contacts = contacts
        self._rates = Buckets(JOINS_PER_S, JOINS_BURST, NETWORKS_MAX)

    @property
    def admits(self) -> bool:
        """Whether this node is an issuer."""
        return self.admission is not None

    def routes(self) -> list[web.RouteDef]:
        return [web.post(JOIN_PATH, self.reply)]

    async def reply(self, request: web.Request) -> web.StreamResponse:
        """Read a request of exactly the right size, and admit or refuse."""
        if self.admission is None:
            raise web.HTTPNotFound
        try:
            if not self._rates.take(_network(request.remote), loop_time()):
                raise JoinRefusedError(Refusal.BUSY)
            known = read_leaf(leaf_of(request)) if is_member(request) else None
            membership = self.admission.admit(await _read_request(request), self._here, known)
        except JoinRefusedError as error:
            return web.Response(status=403, text=error.refusal)
        contacts = tuple(self._contacts())[: limits.CONTACTS_PER_MESSAGE_MAX]
        welcome = Welcome(membership, self._manifest, self._manifest_signature, contacts)
        return web.Response(body=msgspec.msgpack.encode(welcome))


async def join(
    invite: Invite, identity: Identity, allow: AddressFilter, clock: Clock = wall_clock
) -> Welcome:
    """Join a swarm with an invite, or renew a membership with the same invite.

    The invite's issuers are asked one at a time, since two would assign two slots. A reply is accepted only
    if its certificates and manifest match the invite's root key.

    Raises:
        RefusedError: an issuer refused.
        UnreachableError: no issuer replied.
    """
    refused: RefusedError | None = None
    failures = []
    async with aclosing(_reachable_first(invite.doors, allow)) as turns:
        async for issuer, doors in turns:
            try:
                async with asyncio.timeout(JOIN_S):
                    reply = await _ask(issuer, doors, invite.request(identity, issuer), allow)
                return check_welcome(reply, invite.swarm, identity.peer, clock)
            except RefusedError as error:
                refused = refused or error
            except (OSError, aiohttp.ClientError, P2PTrainError) as error:
                where = ", ".join(f"{entry.host} port {entry.port}" for entry in doors)
                failures.append(f"{where}: {explain(error)}")
    if refused is not None:
        raise refused
    raise UnreachableError(
        "could not reach a member that can admit this computer: "
        + "; ".join(failures or ["no address is known"]),
        "check the internet connection, or ask for a fresh invite while the inviting computer is on",
    )


def check_welcome(reply: bytes, swarm: SwarmId, peer: PeerId, clock: Clock) -> Welcome:
    """Decode an issuer's reply. Raises RemoteProtocolError unless it admits this peer to this swarm."""
    try:
        welcome = msgspec.msgpack.decode(reply, type=Welcome)
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise RemoteProtocolError(Offence.MALFORMED, "its reply cannot be read") from None
    membership = welcome.membership
    if check_member(membership.root, membership.chain, clock()).peer != peer:
        raise RemoteProtocolError(Offence.FOREIGN, "its certificate is for another peer")
    if membership.swarm != swarm or not manifest_is_signed(
        membership.root_key, welcome.manifest_signature, welcome.manifest
    ):
        raise RemoteProtocolError(Offence.FOREIGN, "its reply is for another swarm")
    return welcome


async def _reachable_first(
    doors: Sequence[Door], allow: AddressFilter
) -> AsyncGenerator[tuple[PeerId, list[Door]]]:
    """Yield issuers and their entry points in order, but silent ones last: each can cost `JOIN_S`."""
    issuers: dict[PeerId, list[Door]] = {}
    for entry in doors:
        issuers.setdefault(entry.peer, []).append(entry)
    probes = {issuer: asyncio.create_task(_is_reachable(those, allow)) for issuer, those in issuers.items()}
    try:
        silent = []
        for issuer, probe in probes.items():
            if await probe:
                yield issuer, issuers[issuer]
            else:
                silent.append(issuer)
        for issuer in silent:
            yield issuer, issuers[issuer]
    finally:
        for probe in probes.values():
            probe.cancel()


async def _is_reachable(doors: Sequence[Door], allow: AddressFilter) -> bool:
    """Return whether any entry point accepts a TCP connection within `PROBE_S`."""

    async def probe(address: Address) -> None:
        (await connect(address)).close()

    probes: list[asyncio.Task[None]] = []
    try:
        async with asyncio.timeout(PROBE_S):
            found = await asyncio.gather(*(_resolve(entry) for entry in doors))
            addresses = [one for one in map(parse_address, itertools.chain(*found)) if allow(one)]
            probes += [asyncio.create_task(probe(one)) for one in addresses[: limits.ADDRESSES_MAX]]
            for done in asyncio.as_completed(probes):
                with suppress(OSError):
                    await done
                    return True
    except TimeoutError:
        pass
    finally:
        await cancel_all(probes)
    return False


async def _read_request(request: web.Request) -> bytes:
    try:
        async with asyncio.timeout(REQUEST_S):
            data = await request.content.readexactly(JOIN_REQUEST_BYTES)
            rest = await request.content.read(1)
    except (asyncio.IncompleteReadError, TimeoutError):
        raise JoinRefusedError(Refusal.MALFORMED) from None
    if rest:
        raise JoinRefusedError(Refusal.MALFORMED)
    return data


async def _ask(issuer: PeerId, doors: list[Door], request: bytes, allow: AddressFilter) -> bytes:
    book = AddressBook(allow)
    found = await asyncio.gather(*(_resolve(entry) for entry in doors))
    if not book.learn(issuer, itertools.chain(*found)):
        raise UnreachableError("no address that can be dialled")
    async with (
        open_session(PeerConnector(book, tls.joining_context())) as session,
        session.post(f"https://{host_name(issuer)}{JOIN_PATH}", data=request, allow_redirects=False) as reply,
    ):
        data = await read_limited(reply.content, WELCOME_BYTES_MAX)
        if reply.status == 403:
            raise _refusal(data)
        if reply.status != 200:
            raise UnreachableError("it does not admit members")
        return data


def _refusal(word: bytes) -> RefusedError:
    try:
        return JoinRefusedError(Refusal(word.decode()))
    except ValueError:
        return RefusedError(
            "the issuer refused for a reason that this version does not know", "update p2ptrain"
        )


async def _resolve(entry: Door) -> list[str]:
    """Resolve an entry point. Only invites may contain host names, and only the joiner looks them up."""
    try:
        async with asyncio.timeout(LOOKUP_S):
            loop = asyncio.get_running_loop()
            found = await loop.getaddrinfo(entry.host, entry.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):  # an invalid name raises UnicodeError
        return []
    return [str(Address(plain_host(str(where[0])), entry.port)) for *_, where in found]


def _network(remote: str | None) -> str:
    """Return an address's /24 or /64, the range one household or attacker controls."""
    if not remote:
        return ""
    ip = ipaddress.ip_address(plain_host(remote))
    prefix = 24 if ip.version == 4 else 64
    return str(ipaddress.ip_network((ip, prefix), strict=False))
