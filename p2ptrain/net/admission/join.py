"""Obtaining a certificate from an issuer.

POST /join     a 232-byte request -> an encoded `Welcome`, or 403 and a `Refusal`
POST /admit    a request that a member forwards -> an encoded `Membership`, or 403 and a `Refusal`
POST /renew    no body -> likewise

A member that cannot admit forwards requests, because it can reach issuers behind NAT. If none replies, the
joiner gets 503.

A member that a delegate admitted with an issuer invite joins again, to present it to the founder.
"""

import asyncio
import ipaddress
import itertools
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from contextlib import aclosing, nullcontext, suppress
from functools import partial

import aiohttp
from aiohttp import web

from p2ptrain.control.overview import Outcome, Pace
from p2ptrain.net.address_book import AddressBook
from p2ptrain.net.addresses import Address, AddressFilter, parse_address, plain_host
from p2ptrain.net.admission.admitting import (
    JOIN_REQUEST_BYTES,
    Admission,
    JoinRefusedError,
    Refusal,
    Welcome,
    check_request,
    is_public_request,
)
from p2ptrain.net.admission.invite import EntryPoint, Invite
from p2ptrain.net.admission.invite_uses import InviteUses
from p2ptrain.net.admission.swarm_state import read_state
from p2ptrain.net.channel.server import JOIN_PATH, is_member, leaf_of, peer_of
from p2ptrain.net.channel.versions import OtherProtocolError
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.reach import firewall, large_packets
from p2ptrain.net.reach.client import (
    CONNECTION_ERRORS,
    Requester,
    ask,
    ask_once,
    explain,
    read_limited,
    reply_with,
)
from p2ptrain.net.reach.connector import PeerConnector, connect, race
from p2ptrain.net.reach.identify import identify
from p2ptrain.net.trust import tls
from p2ptrain.net.trust.certificates import (
    Clock,
    MemberCertificate,
    Membership,
    check_member,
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
from p2ptrain.protocol.messages import decode
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds, SwarmId
from p2ptrain.system import full_disk

FORWARD_PATH, RENEW_PATH = "/admit", "/renew"

REQUEST_S: Seconds = 15.0
"""A request of 232 bytes takes one packet."""

JOIN_S: Seconds = 45.0
"""Timeout for one issuer, across all its addresses. An overseas handshake takes about 1 s."""

PROBE_S: Seconds = 2.0
"""Three round trips around the world. An issuer that stays silent is asked last (guess)."""

LATE_S: Seconds = 10.0
"""A second probe allows for a slow name server and two lost packets."""

LOOKUP_S: Seconds = 6.0
"""DNS timeout. Systems try the next name server after 5 s. The rest of `JOIN_S` is for dialling."""

WELCOME_BYTES_MAX = 256 * limits.KIB
"""24 contacts of 1.3 KiB, a manifest, three certificates and the swarm state."""

JOINS_PER_S = 1.0
JOINS_BURST = 64
"""Lets a classroom behind one router join at once, while guessing invites stays hopeless."""

PUBLIC_JOINS_PER_S, PUBLIC_JOINS_BURST = 1 / 60, 64
"""One network's share of the newcomers by public invite: a whole round's members, and too few to keep others
out."""

FORWARDED_PER_S, FORWARDED_BURST = 1 / 12, 60
"""One forwarding member's share: half of what an issuer admits."""

FORWARD_S, NEXT_ISSUER_S, ISSUERS_MAX = 15.0, 1.5, 16
"""Forwarding must end before the newcomer is disconnected, so a silent issuer is not waited for."""

RENEWALS_PER_S, RENEWALS_BURST = 1 / 60, 4
"""A member needs one renewal in twenty days, plus retries for lost replies (guess)."""

MEMBERSHIP_BYTES_MAX = 16 * limits.KIB
"""Three certificates of 0.5 KiB each (measured), with room to spare."""

ENTRY_POINTS_MAX = 40
"""Those of an invite, and of four pages."""

NETWORKS_MAX = 1024
"""Networks whose rates are remembered."""


class NoIssuerError(UnreachableError):
    """A member replied, but could not reach an issuer."""


class JoinServer:
    """Serves join and renewal requests.

    Args:
        admission: None while this node is not an issuer.
        here: this node.
        contacts: returns the signed contacts for a new member, the most reachable first.

    Attributes:
        forward: gets a certificate from an issuer; None if this node does not forward requests.
        stand_in: returns a steward's admission if it may handle a request made for the given member.
        uses: counts the uses of invites with other issuers; None if this node counts alone.
        state: returns the signed swarm state.
        outcome: returns how the run has ended, if it has.
        pace: returns the run's measured pace, if it has one.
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
        self._signed_manifest = manifest, manifest_signature
        self._contacts = contacts
        self._rates = Buckets(JOINS_PER_S, JOINS_BURST, NETWORKS_MAX)
        self._public_rates = Buckets(PUBLIC_JOINS_PER_S, PUBLIC_JOINS_BURST, NETWORKS_MAX)
        self._forwarded_rates = Buckets(FORWARDED_PER_S, FORWARDED_BURST, limits.PEERS_MAX)
        self._renewal_rates = Buckets(RENEWALS_PER_S, RENEWALS_BURST, limits.PEERS_MAX)
        self.stand_in: Callable[[bytes, PeerId], Awaitable[Admission | None]] | None = None
        self.forward: Callable[[bytes], Awaitable[Membership]] | None = None
        self.uses: InviteUses | None = None
        self.state: Callable[[], bytes] = bytes
        self.outcome: Callable[[], Outcome | None] = lambda: None
        self.pace: Callable[[], Pace | None] = lambda: None

    @property
    def admits(self) -> bool:
        """Whether non-members can join here."""
        return self.admission is not None or self.forward is not None

    def routes(self) -> list[web.RouteDef]:
        handlers = {JOIN_PATH: self._serve_join, FORWARD_PATH: self._serve_forwarded, RENEW_PATH: self._renew}
        return [web.post(path, partial(_reply, handler)) for path, handler in handlers.items()]

    def welcome(self, membership: Membership) -> Welcome:
        contacts = tuple(self._contacts())[: limits.CONTACTS_PER_MESSAGE_MAX]
        return Welcome(
            membership, *self._signed_manifest, contacts, self.state(), self.outcome(), self.pace()
        )

    async def _serve_join(self, request: web.Request) -> Welcome:
        if not self.admits:
            raise web.HTTPNotFound
        network = network_of(request.remote)
        _limit(self._rates, network)
        known = read_leaf(leaf_of(request)) if is_member(request) else None
        body = await _read_request(request)
        if is_public_request(body):
            _limit(self._public_rates, network)
        if admission := await self._admission_for(body, self._here):
            return self.welcome(await self._admit(admission, body, self._here, known))
        if self.forward is None or known is not None:
            raise web.HTTPNotFound
        return self.welcome(await self.forward(body))

    async def _serve_forwarded(self, request: web.Request) -> Membership:
        body, member = await _read_request(request), peer_of(request)
        _limit(self._forwarded_rates, member)
        if admission := await self._admission_for(body, member):
            return await self._admit(admission, body, member)
        raise web.HTTPNotFound

    async def _admit(
        self, admission: Admission, request: bytes, here: PeerId, known: MemberCertificate | None = None
    ) -> Membership:
        if self.uses is None:
            return admission.admit(request, here, known)
        asked = check_request(request, admission.issuer.root_key, here, admission.voted)
        async with nullcontext(0) if asked.uses is None else self.uses.deciding(asked.key) as rivals:
            membership = admission.admit(request, here, known, rivals)
        self.uses.share()
        return membership

    async def _renew(self, request: web.Request) -> Membership:
        if self.admission is None:
            raise web.HTTPNotFound
        _limit(self._renewal_rates, peer_of(request))
        return self.admission.renew(read_leaf(leaf_of(request)))

    async def _admission_for(self, request: bytes, here: PeerId) -> Admission | None:
        return self.admission or (await self.stand_in(request, here) if self.stand_in else None)


async def _reply(handler: Callable[[web.Request], Awaitable[object]], request: web.Request) -> web.Response:
    try:
        return reply_with(await handler(request))
    except JoinRefusedError as error:
        return web.Response(status=403, text=error.refusal)
    except OSError as error:
        if not full_disk.is_cause_of(error):
            raise
        return web.Response(status=403, text=Refusal.DISK_FULL)


def _limit(rates: Buckets, key: str | PeerId) -> None:
    if not rates.take(key, loop_time()):
        raise JoinRefusedError(Refusal.BUSY)


async def _read_request(request: web.Request) -> bytes:
    with suppress(RemoteProtocolError, TimeoutError):
        async with asyncio.timeout(REQUEST_S):
            if len(data := await read_limited(request.content, JOIN_REQUEST_BYTES)) == JOIN_REQUEST_BYTES:
                return data
    raise JoinRefusedError(Refusal.MALFORMED)


async def ask_issuer(requester: Requester, issuer: PeerId, request: bytes | None = None) -> Membership:
    """Forward a join request or, without one, ask for a renewal. The caller verifies the certificate.

    Raises:
        RefusedError: the peer refused, or is not an issuer.
        UnreachableError: it did not reply.
        RemoteProtocolError: its reply is malformed.
    """
    path = FORWARD_PATH if request else RENEW_PATH
    try:
        status, body = await ask(
            requester, "POST", issuer, path, data=request, bytes_max=MEMBERSHIP_BYTES_MAX
        )
    except UnreachableError as error:
        if isinstance(error.__cause__, OtherProtocolError):
            raise refusal_for(error.__cause__) from None
        raise
    if status != 200:
        raise _refusal(body) if status == 403 else RefusedError("it does not renew or issue certificates")
    return decode(body, Membership)


async def forward_request(
    ask_one: Callable[[PeerId], Awaitable[Membership]], issuers: Sequence[PeerId], trusted: Collection[PeerId]
) -> Membership:
    """Ask issuers in turn to certify a newcomer, and return the first certificate.

    Only the `trusted` can end the search by refusing: any other might be keeping newcomers out.

    Raises:
        JoinRefusedError: an issuer refused, and none agreed.
        web.HTTPServiceUnavailable: no issuer replied.
    """
    refusals: list[JoinRefusedError] = []
    final: list[JoinRefusedError] = []

    async def attempt(issuer: PeerId) -> Membership:
        with suppress(P2PTrainError):
            try:
                if not final:
                    return await ask_one(issuer)
            except JoinRefusedError as error:
                lasts = error.refusal in (Refusal.USED_UP, Refusal.EXPIRED, Refusal.REVOKED)
                (final if lasts and issuer in trusted else refusals).append(error)
        raise ConnectionError("no certificate")

    with suppress(TimeoutError):
        async with asyncio.timeout(FORWARD_S):
            if found := await race([partial(attempt, one) for one in issuers[:ISSUERS_MAX]], NEXT_ISSUER_S):
                return found
    refusals = final or refusals
    raise refusals[-1] if refusals else web.HTTPServiceUnavailable()


async def join(
    invite: Invite, identity: Identity, allow: AddressFilter, clock: Clock = wall_clock
) -> Welcome:
    """Join a swarm with an invite, or renew a membership with the same invite.

    The invite's issuers are asked one at a time, since two would assign two slots. A reply is accepted only
    if its certificates and manifest match the invite's root key.

    Raises:
        RefusedError: an issuer refused.
        UnreachableError: no issuer replied. It is a NoIssuerError if another member did.
    """
    refused: RefusedError | None = None
    failures: list[str] = []
    lacks_issuer = False
    neighbour: Address | None = None
    remedy = "check the internet connection, or ask for a fresh invite while the inviting computer is on"

    def has_reply() -> bool:
        return refused is not None or lacks_issuer

    async with aclosing(_reachable_first(invite.entry_points[:ENTRY_POINTS_MAX], allow, has_reply)) as turns:
        async for issuer, entry_points in turns:
            try:
                async with asyncio.timeout(JOIN_S):
                    reply = await _ask_whoever_is_there(issuer, entry_points, invite, identity, allow)
                return check_welcome(reply, invite.swarm, identity.peer, clock)
            except RefusedError as error:
                refused = refused or error
            except CONNECTION_ERRORS as error:
                lacks_issuer |= isinstance(error, NoIssuerError)
                if large_packets.CAUSE in explain(error):
                    remedy = large_packets.REMEDY
                dialled = (Address(entry.host, entry.port) for entry in entry_points)
                neighbour = neighbour or firewall.suspect(error, dialled)
                where = ", ".join(f"{entry.host} port {entry.port}" for entry in entry_points)
                failures.append(f"{where}: {explain(error)}")
    if refused is not None:
        raise refused
    if neighbour:  # or else the invite is from another home, whose network has the same addresses
        remedy = f"{firewall.remedy(neighbour)}; otherwise {remedy}"
    raise (NoIssuerError if lacks_issuer else UnreachableError)(
        "could not reach a member that can admit this computer: "
        + "; ".join(failures or ["no address is known"]),
        remedy,
    )


def check_welcome(reply: bytes, swarm: SwarmId, peer: PeerId, clock: Clock) -> Welcome:
    """Decode an issuer's reply. Raises RemoteProtocolError unless it admits this peer to this swarm."""
    welcome = decode(reply, Welcome)
    membership = welcome.membership
    if check_member(membership.root, membership.chain, clock()).peer != peer:
        raise RemoteProtocolError(Offence.FOREIGN, "its certificate is for another peer")
    if membership.swarm != swarm or not manifest_is_signed(
        membership.root_key, welcome.manifest_signature, welcome.manifest
    ):
        raise RemoteProtocolError(Offence.FOREIGN, "its reply is for another swarm")
    read_state(membership.root_key, welcome.state)
    return welcome


async def _reachable_first(
    entry_points: Sequence[EntryPoint], allow: AddressFilter, has_reply: Callable[[], bool]
) -> AsyncGenerator[tuple[PeerId, list[EntryPoint]]]:
    """Yield issuers and their entry points in order; silent ones come last, if no other replied."""
    issuers: dict[PeerId, list[EntryPoint]] = {}
    for entry in entry_points:
        issuers.setdefault(entry.peer, []).append(entry)
    probes = {issuer: asyncio.create_task(_is_reachable(those, allow)) for issuer, those in issuers.items()}
    late: dict[asyncio.Task[bool], PeerId] = {}
    try:
        silent = []
        for issuer, probe in probes.items():
            if await probe:
                yield issuer, issuers[issuer]
            else:
                silent.append(issuer)
        if has_reply():
            return
        deadline = loop_time() + JOIN_S
        if len(silent) > 2:  # each could cost `JOIN_S`, so wait for all of them together
            late = {asyncio.create_task(_is_reachable(issuers[one], allow, LATE_S)): one for one in silent}
            await asyncio.wait(late)
            silent = [late[probe] for probe in sorted(late, key=lambda probe: not probe.result())]
        for issuer in silent:
            if loop_time() <= deadline or not late:
                yield issuer, issuers[issuer]
    finally:
        for probe in (*probes.values(), *late):
            probe.cancel()


async def _is_reachable(
    entry_points: Sequence[EntryPoint], allow: AddressFilter, wait_s: Seconds = PROBE_S
) -> bool:
    """Return whether any entry point accepts a TCP connection within `wait_s`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(wait_s):
            found = await asyncio.gather(*map(resolve_entry, entry_points))
            dials = [
                partial(connect, one) for one in map(parse_address, itertools.chain(*found)) if allow(one)
            ]
            if opened := await race(dials[: limits.ADDRESSES_MAX], 0.0, discard=lambda one: one.close()):
                opened.close()
                return True
    return False


async def _ask_whoever_is_there(
    issuer: PeerId, entry_points: list[EntryPoint], invite: Invite, identity: Identity, allow: AddressFilter
) -> bytes:
    """Ask an issuer, or the one that has taken its place, as a new server does under the old one's name."""
    try:
        return await _ask(issuer, entry_points, invite.request(identity, issuer), allow)
    except aiohttp.ClientConnectorCertificateError:
        found = await asyncio.gather(*map(resolve_entry, entry_points))
        addresses = [one for one in map(parse_address, itertools.chain(*found)) if allow(one)]
        context = tls.joining_context(invite.root_key)

        async def ask_heir(address: Address) -> tuple[PeerId, Address]:
            try:
                return await identify(address, context, invite.root_key), address
            except UnreachableError as error:
                raise ConnectionError(error.message) from None

        if answer := await race([partial(ask_heir, one) for one in addresses[: limits.ADDRESSES_MAX]], 0.0):
            heir, (host, port) = answer
            return await _ask(heir, [EntryPoint(host, port, heir)], invite.request(identity, heir), allow)
        raise


async def _ask(issuer: PeerId, entry_points: list[EntryPoint], request: bytes, allow: AddressFilter) -> bytes:
    book = AddressBook(allow)
    found = await asyncio.gather(*(resolve_entry(entry) for entry in entry_points))
    if not book.learn(issuer, itertools.chain(*found)):
        raise UnreachableError("no address that can be dialled")
    connector = PeerConnector(book, tls.joining_context())
    try:
        status, body = await ask_once(connector, issuer, JOIN_PATH, WELCOME_BYTES_MAX, request)
    except OtherProtocolError as error:
        raise refusal_for(error) from None
    if status == 403:
        raise _refusal(body)
    if status == 503:
        raise NoIssuerError("it is online, but cannot reach a member that admits; try again later")
    if status != 200:
        raise UnreachableError("it does not admit members")
    return body


def refusal_for(error: OtherProtocolError) -> JoinRefusedError:
    return JoinRefusedError(Refusal.NEWER if error.is_newer else Refusal.OLDER)


def _refusal(word: bytes) -> RefusedError:
    try:
        return JoinRefusedError(Refusal(word.decode()))
    except ValueError:
        return RefusedError(
            "the swarm refused for a reason that this version does not know", "update p2ptrain"
        )


async def resolve_entry(entry: EntryPoint) -> list[str]:
    """Resolve an entry point. Host names come only from invites and the user, never from members."""
    try:
        async with asyncio.timeout(LOOKUP_S):
            loop = asyncio.get_running_loop()
            found = await loop.getaddrinfo(entry.host, entry.port, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:  # an invalid name raises UnicodeError
        return []
    return [str(Address(plain_host(str(where[0])), entry.port)) for *_, where in found]


def network_of(remote: str | None) -> str:
    """Return an address's /24 or /64, the range one household or attacker controls."""
    if not remote:
        return ""
    ip = ipaddress.ip_address(plain_host(remote))
    prefix = 24 if ip.version == 4 else 64
    return str(ipaddress.ip_network((ip, prefix), strict=False))
