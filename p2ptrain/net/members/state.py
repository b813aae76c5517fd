"""The swarm state, which holds the root's decisions, and the gossip that spreads it.

     0  64 the root's signature over `STATE_DOMAIN` and the rest
    64   … a `SwarmState` as msgpack

Any member can forward a state, but only the root can sign one. Peers compare states when they connect and
push a newer one to their neighbours.

GET /v1/state     -> the signed state, empty if there is none; 304 if `If-None-Match` matches
PUT /v1/state     the signed state -> 204, or 400 if the root did not sign it
"""

import asyncio
import hashlib
from collections import deque
from collections.abc import Callable, Collection
from datetime import datetime
from typing import Annotated, Protocol

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from p2ptrain.net.channel.server import peer_of, throttle
from p2ptrain.net.channel.sockets import Background
from p2ptrain.net.reach.client import Requester, ask, read_body
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import read_delegate
from p2ptrain.net.trust.identity import verify
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, Offence, RemoteProtocolError, UnreachableError
from p2ptrain.protocol.messages import Natural, Number
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds, short

STATE_DOMAIN = b"p2ptrain-state-v1\0"

REVOKED_PEERS_MAX = 1024
"""A tenth of the largest swarm (guess)."""

REVOKED_INVITES_MAX = 512
"""Enough for all that have not expired yet (guess)."""

STATE_BYTES_MAX = 64 * 1024
"""A state with all lists full takes 62 KiB."""

DELEGATES_MAX = 16
"""More than a swarm needs to always have an issuer online (guess)."""

DELEGATE_BYTES_MAX = 640
"""A certificate that lets a member issue takes about 420 bytes."""

_SIGNATURE_BYTES = 64

Key = Annotated[bytes, Meta(min_length=32, max_length=32)]


class SwarmState(Struct, frozen=True, array_like=True):
    """The root's decisions. Fields may only be appended.

    Attributes:
        version: the highest wins; 0 before the first decision.
        peers: revoked members.
        invites: the keys of revoked invites.
        issuers: certificates (DER) that let members issue with their own keys.
        aim: steps and target loss that override the manifest's, if any.
    """

    version: Annotated[int, Meta(ge=0, le=1 << 53)] = 0
    peers: Annotated[tuple[Key, ...], Meta(max_length=REVOKED_PEERS_MAX)] = ()
    invites: Annotated[tuple[Key, ...], Meta(max_length=REVOKED_INVITES_MAX)] = ()
    issuers: Annotated[
        tuple[Annotated[bytes, Meta(max_length=DELEGATE_BYTES_MAX)], ...], Meta(max_length=DELEGATES_MAX)
    ] = ()
    aim: tuple[Natural, Number | None] | None = None

    @property
    def revoked(self) -> frozenset[PeerId]:
        return frozenset(PeerId(peer) for peer in self.peers)

    def revoke(self, peer: PeerId) -> "SwarmState":
        """Revoke a member. Raises ConfigError if the list is full."""
        if len(self.peers) >= REVOKED_PEERS_MAX and peer not in self.peers:
            raise ConfigError(
                f"this swarm has revoked {REVOKED_PEERS_MAX} members: no more fit",
                "create a new swarm and invite the remaining members",
            )
        issuers = tuple(one for one in self.issuers if read_delegate(one) != peer)
        return msgspec.structs.replace(self, peers=_with(self.peers, peer), issuers=issuers)

    def readmit(self, peer: PeerId) -> "SwarmState":
        """Undo a revocation."""
        return msgspec.structs.replace(self, peers=tuple(one for one in self.peers if one != peer))

    @property
    def delegates(self) -> dict[PeerId, bytes]:
        """The members that may issue, with their certificates."""
        return {read_delegate(certificate): certificate for certificate in self.issuers}

    def delegate(self, certificate: bytes) -> "SwarmState":
        """Add or renew a delegation. Raises ConfigError if the list is full or the member is revoked."""
        peer = read_delegate(certificate)
        others = tuple(one for one in self.issuers if read_delegate(one) != peer)
        if peer in self.revoked:
            raise ConfigError(f"{short(peer)} was revoked", "undo that first: `swarm revoke … --undo`")
        if len(others) >= DELEGATES_MAX:
            raise ConfigError(f"{DELEGATES_MAX} members may issue: no more fit", "revoke one of them first")
        return msgspec.structs.replace(self, issuers=(*others, certificate))

    def revoke_invite(self, key: bytes) -> "SwarmState":
        """Revoke an invite by its key. A full list drops its oldest entry, which has long expired."""
        return msgspec.structs.replace(self, invites=_with(self.invites, key)[-REVOKED_INVITES_MAX:])


def sign_state(root: Root, state: SwarmState, before: SwarmState, now: datetime) -> bytes:
    """Sign `state` as the successor of `before`. The version also follows `now`, in case `before` is lost."""
    version = max(before.version + 1, int(now.timestamp()))
    data = msgspec.msgpack.encode(msgspec.structs.replace(state, version=version))
    raw = root.sign(STATE_DOMAIN + data) + data
    assert len(raw) <= STATE_BYTES_MAX
    return raw


def read_state(root_key: bytes, raw: bytes) -> SwarmState:
    """Verify and decode a signed state. Empty bytes stand for the initial state.

    Raises:
        RemoteProtocolError: it is too long, forged or malformed.
    """
    if not raw:
        return SwarmState()
    if len(raw) > STATE_BYTES_MAX:
        raise RemoteProtocolError(Offence.OVERSIZED, f"a state of {len(raw)} bytes")
    signature, data = raw[:_SIGNATURE_BYTES], raw[_SIGNATURE_BYTES:]
    if not verify(root_key, signature, STATE_DOMAIN + data):
        raise RemoteProtocolError(Offence.FORGED, "a state that the root did not sign")
    try:
        state = msgspec.msgpack.decode(data, type=SwarmState)
        for certificate in state.issuers:
            read_delegate(certificate)
        return state
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise RemoteProtocolError(Offence.MALFORMED, "a state that cannot be read") from None


def is_newer(root_key: bytes, raw: bytes, than: bytes) -> bool:
    """Return whether a signed state supersedes another. Raises as `read_state` does.

    Equal versions are ordered by their bytes, so that a copied root key cannot split the swarm.
    """
    return (read_state(root_key, raw).version, raw) > (read_state(root_key, than).version, than)


class SwarmStateStore:
    """Holds the newest known state and its signed bytes, `raw`. An update calls `save`, then `changed`."""

    def __init__(
        self,
        root_key: bytes,
        raw: bytes,
        save: Callable[[bytes], None],
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        self.raw = raw
        self.state = read_state(root_key, raw)
        self.changed = changed
        self._root_key = root_key
        self._save = save
        self.revoked = self.state.revoked

    def take(self, raw: bytes) -> bool:
        """Adopt a state if it is newer, and return whether it was.

        Raises:
            RemoteProtocolError: this swarm's root did not sign it.
            OSError: it is in effect but could not be saved.
        """
        if raw == self.raw or not is_newer(self._root_key, raw, self.raw):
            return False
        self.raw, self.state = raw, read_state(self._root_key, raw)
        self.revoked = self.state.revoked
        try:
            self._save(raw)
        finally:
            self.changed()
        return True

    def revokes(self, peer: PeerId) -> bool:
        return peer in self.revoked

    def describe(self) -> str:
        """Summarise the state for the user."""
        names = ", ".join(short(PeerId(peer)) for peer in self.state.peers[:8])
        more = ", …" if len(self.state.peers) > 8 else ""
        return f"swarm state {self.state.version}, revoked members: {names or 'none'}{more}"


def _with(keys: tuple[bytes, ...], key: bytes) -> tuple[bytes, ...]:
    return keys if key in keys else (*keys, bytes(key))


STATE_PATH = "/v1/state"

COMPARE_EVERY_S: Seconds = 60.0
"""Lets undiallable members catch up (guess). "Unchanged" takes 100 bytes, and possibly a handshake."""

EXCHANGES_PER_S = 0.5
EXCHANGES_BURST = 16
"""One request per new connection and one per change (guess)."""


class GossipTransport(Requester, Protocol):
    """The part of the transport that state gossip uses."""

    @property
    def connected(self) -> Collection[PeerId]:
        """The peers that are connected now."""

    def agrees(self, peer: PeerId) -> bool:
        """Return whether a peer had the same state when it connected."""


class StateGossip:
    """Spreads the swarm state. Set `line` to the transport first. `offended` reports protocol violations."""

    def __init__(self, keeper: SwarmStateStore, offended: Callable[[PeerId, Offence, str], None]) -> None:
        self.line: GossipTransport
        self._keeper = keeper
        self._offended = offended
        self._rates = Buckets(EXCHANGES_PER_S, EXCHANGES_BURST, limits.PEERS_MAX)
        self._background = Background()

    def routes(self) -> list[web.RouteDef]:
        return [web.get(STATE_PATH, self._serve_get, allow_head=False), web.put(STATE_PATH, self._serve_put)]

    async def _serve_get(self, request: web.Request) -> web.StreamResponse:
        throttle(self._rates, request)
        tag = tag_of(self._keeper.raw)
        if request.headers.get("If-None-Match") == tag:
            return web.Response(status=304, headers={"ETag": tag})
        return web.Response(body=self._keeper.raw, headers={"ETag": tag})

    async def _serve_put(self, request: web.Request) -> web.StreamResponse:
        throttle(self._rates, request)
        peer = peer_of(request)
        try:
            self._take(await read_body(request, STATE_BYTES_MAX), peer)
        except RemoteProtocolError as error:
            self._offended(peer, error.offence, error.detail)
            raise web.HTTPBadRequest from None
        return web.Response(status=204)

    def greet(self, peer: PeerId) -> None:
        """Compare states with a new peer, unless the handshake showed that they match."""
        if not self.line.agrees(peer):
            self._background.start(self.compare(peer))

    @property
    def name(self) -> str:
        """The tag of this node's state."""
        return tag_of(self._keeper.raw).strip('"')

    def tell_all(self, source: PeerId | None = None) -> None:
        """Push the state to all connected peers except its source."""
        for peer in self.line.connected:
            if peer != source:
                self._background.start(self._push(peer))

    async def run(self) -> None:
        """Compare with the connected peers in turn, until cancelled."""
        turns: deque[PeerId] = deque()
        while True:
            await asyncio.sleep(COMPARE_EVERY_S)
            up = self.line.connected
            turns = deque(peer for peer in turns if peer in up) or deque(up)
            if turns:
                await self.compare(turns.popleft())

    async def close(self) -> None:
        await self._background.cancel()

    async def compare(self, peer: PeerId) -> None:
        """Exchange states with a peer, so that both have the newer one."""
        headers = {"If-None-Match": tag_of(self._keeper.raw)}
        try:
            reply = await ask(self.line, "GET", peer, STATE_PATH, headers=headers, bytes_max=STATE_BYTES_MAX)
            if reply.status == 200 and not self._take(reply.body, peer) and reply.body != self._keeper.raw:
                await self._push(peer)
        except RemoteProtocolError as error:
            self._offended(peer, error.offence, error.detail)
        except UnreachableError:
            pass  # one side will try again

    async def _push(self, peer: PeerId) -> None:
        try:
            await ask(self.line, "PUT", peer, STATE_PATH, data=self._keeper.raw, bytes_max=STATE_BYTES_MAX)
        except RemoteProtocolError as error:
            self._offended(peer, error.offence, error.detail)
        except UnreachableError:
            pass  # the peer will poll

    def _take(self, raw: bytes, source: PeerId) -> bool:
        newer = self._keeper.take(raw)
        if newer:
            self.tell_all(source)
        return newer


def tag_of(raw: bytes) -> str:
    """Return the HTTP entity tag of a state."""
    return f'"{hashlib.sha256(raw).hexdigest()[:32]}"'
