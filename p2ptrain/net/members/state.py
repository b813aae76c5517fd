"""How the swarm's state reaches every member: whoever meets compares, whoever learns tells.

GET /v1/state     -> the signed state, empty for none; 304 if `If-None-Match` names it
PUT /v1/state     the signed state -> 204, or 400 for one that the root did not sign

The swarm's state: what its root decided since it was founded, the same everywhere, and only ever newer.

     0  64 signature by the root of `STATE_DOMAIN` and the rest
    64   … msgpack of a `SwarmState`

Whoever holds these bytes can pass them on; nobody but the root can make them. Pure: no sockets, no files.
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

from p2ptrain.net.channel.server import peer_of
from p2ptrain.net.channel.sockets import Background
from p2ptrain.net.reach.client import Asker, ask, read_body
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
"""Those that have not expired yet (guess)."""

STATE_BYTES_MAX = 64 * 1024
"""All lists full take 62 KiB."""

DELEGATES_MAX = 16
"""More issuers than a swarm needs to have one on at any time (guess)."""

DELEGATE_BYTES_MAX = 640
"""A certificate that lets a member issue takes about 420 bytes."""

_SIGNATURE_BYTES = 64

Key = Annotated[bytes, Meta(min_length=32, max_length=32)]


class SwarmState(Struct, frozen=True, array_like=True):
    """What the root says. Fields are only ever appended.

    version: the highest counts; 0: the root has said nothing yet.
    peers: members that are members no more, for ever or until they are taken off the list.
    invites: keys of invites that admit nobody any more.
    issuers: certificates, DER, by which members may issue with their own keys.
    aim: steps and target loss in the place of the manifest's; None: those hold.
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
        """The members that are none any more."""
        return frozenset(PeerId(peer) for peer in self.peers)

    def revoke(self, peer: PeerId) -> "SwarmState":
        """Turn a member away.

        Raises:
            ConfigError: the list is full.
        """
        if len(self.peers) >= REVOKED_PEERS_MAX and peer not in self.peers:
            raise ConfigError(
                f"this swarm has revoked {REVOKED_PEERS_MAX} members: no more fit",
                "make a new swarm and invite those who are to stay",
            )
        issuers = tuple(one for one in self.issuers if read_delegate(one) != peer)
        return msgspec.structs.replace(self, peers=_with(self.peers, peer), issuers=issuers)

    def readmit(self, peer: PeerId) -> "SwarmState":
        """Let a member be one again."""
        return msgspec.structs.replace(self, peers=tuple(one for one in self.peers if one != peer))

    @property
    def delegates(self) -> dict[PeerId, bytes]:
        """The members that may issue, and by which certificates."""
        return {read_delegate(certificate): certificate for certificate in self.issuers}

    def delegate(self, certificate: bytes) -> "SwarmState":
        """Let a member issue, or go on to.

        Raises:
            ConfigError: the list is full, or it was revoked.
        """
        peer = read_delegate(certificate)
        others = tuple(one for one in self.issuers if read_delegate(one) != peer)
        if peer in self.revoked:
            raise ConfigError(f"{short(peer)} was revoked", "take that back first: `swarm revoke … --undo`")
        if len(others) >= DELEGATES_MAX:
            raise ConfigError(f"{DELEGATES_MAX} members may issue: no more fit", "revoke one of them first")
        return msgspec.structs.replace(self, issuers=(*others, certificate))

    def revoke_invite(self, key: bytes) -> "SwarmState":
        """Let an invite admit nobody any more, by its key; the oldest of too many has expired long ago."""
        return msgspec.structs.replace(self, invites=_with(self.invites, key)[-REVOKED_INVITES_MAX:])


def sign_state(root: Root, state: SwarmState, before: SwarmState, now: datetime) -> bytes:
    """Sign a new state.

    Args:
        root: of the swarm.
        state: its version does not matter.
        before: the state that it replaces.
        now: the version grows with the time of day too, should `before` be lost.
    """
    version = max(before.version + 1, int(now.timestamp()))
    data = msgspec.msgpack.encode(msgspec.structs.replace(state, version=version))
    raw = root.sign(STATE_DOMAIN + data) + data
    assert len(raw) <= STATE_BYTES_MAX
    return raw


def read_state(root_key: bytes, raw: bytes) -> SwarmState:
    """Open a signed state; no bytes at all are the state of a swarm whose root has said nothing yet.

    Raises:
        RemoteProtocolError: it is too long, not signed by the root, or cannot be read.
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
    """Say whether a signed state replaces another.

    Equal versions are ordered by their bytes: a root key that was copied must not split the swarm.

    Raises:
        RemoteProtocolError: one of them is none, see `read_state`.
    """
    return (read_state(root_key, raw).version, raw) > (read_state(root_key, than).version, than)


class StateKeeper:
    """Holds the newest state that was seen.

    Args:
        root_key: of the swarm, 32 bytes.
        raw: as it was when the daemon stopped; empty: none.
        save: makes it last on disk.
        changed: told after a newer one was taken.

    raw: the signed bytes, to be passed on as they came.
    revoked: the members that are none any more.
    """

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
        """Take a state if it is newer; say whether it was.

        Raises:
            RemoteProtocolError: it is not of this swarm's root.
            OSError: it counts from now on, but could not be saved.
        """
        if raw == self.raw:
            return False
        if not is_newer(self._root_key, raw, self.raw):
            return False
        self.raw, self.state = raw, read_state(self._root_key, raw)
        self.revoked = self.state.revoked
        try:
            self._save(raw)
        finally:
            self.changed()
        return True

    def revokes(self, peer: PeerId) -> bool:
        """Say whether the root turned a peer away."""
        return peer in self.revoked

    def describe(self) -> str:
        """Say what the state says, for the owner."""
        names = ", ".join(short(PeerId(peer)) for peer in self.state.peers[:8])
        more = ", …" if len(self.state.peers) > 8 else ""
        return f"state {self.state.version} of the swarm: revoked are {names or 'nobody'}{more}"


def _with(keys: tuple[bytes, ...], key: bytes) -> tuple[bytes, ...]:
    return keys if key in keys else (*keys, bytes(key))


STATE_PATH = "/v1/state"

COMPARE_EVERY_S: Seconds = 60.0
"""A member that nobody can dial learns by asking one of the others (guess): an answer of "the same" is 100
bytes, but a question may cost a handshake."""

EXCHANGES_PER_S = 0.5
EXCHANGES_BURST = 16
"""Each connection asks once, each change tells once (guess)."""


class Line(Asker, Protocol):
    """What spreading needs of a transport."""

    @property
    def connected(self) -> Collection[PeerId]:
        """The peers that are connected now."""
        ...

    def agrees(self, peer: PeerId) -> bool:
        """Say whether a peer knew the same state when it was connected."""
        ...


class Spreading:
    """Passes the state on.

    Args:
        keeper: holds it.
        line: to the members; set before anything else is called.
        offended: told which rule a peer broke.
    """

    def __init__(self, keeper: StateKeeper, offended: Callable[[PeerId, Offence, str], None]) -> None:
        self.line: Line
        self._keeper = keeper
        self._offended = offended
        self._rates = Buckets(EXCHANGES_PER_S, EXCHANGES_BURST, limits.PEERS_MAX)
        self._background = Background()

    # -- being asked ---------------------------------------------------------------------------------

    def routes(self) -> list[web.RouteDef]:
        """Return what the HTTP server needs."""
        return [web.get(STATE_PATH, self._show, allow_head=False), web.put(STATE_PATH, self._hear)]

    async def _show(self, request: web.Request) -> web.StreamResponse:
        self._count(request)
        tag = tag_of(self._keeper.raw)
        if request.headers.get("If-None-Match") == tag:
            return web.Response(status=304, headers={"ETag": tag})
        return web.Response(body=self._keeper.raw, headers={"ETag": tag})

    async def _hear(self, request: web.Request) -> web.StreamResponse:
        self._count(request)
        peer = peer_of(request)
        try:
            self._take(await read_body(request, STATE_BYTES_MAX), peer)
        except RemoteProtocolError as error:
            self._offended(peer, error.offence, error.detail)
            raise web.HTTPBadRequest from None
        return web.Response(status=204)

    def _count(self, request: web.Request) -> None:
        if not self._rates.take(peer_of(request), asyncio.get_running_loop().time()):
            raise web.HTTPTooManyRequests

    # -- asking --------------------------------------------------------------------------------------

    def greet(self, peer: PeerId) -> None:
        """Compare with a peer that was just connected, unless that told already that both know the same."""
        if not self.line.agrees(peer):
            self._background.start(self.compare(peer))

    @property
    def name(self) -> str:
        """What tells the state known here from others."""
        return tag_of(self._keeper.raw).strip('"')

    def tell_all(self, source: PeerId | None = None) -> None:
        """Tell everyone connected, but for who told this node."""
        for peer in self.line.connected:
            if peer != source:
                self._background.start(self._tell(peer))

    async def run(self) -> None:
        """Compare with one after the other of those connected, for ever."""
        turns: deque[PeerId] = deque()
        while True:
            await asyncio.sleep(COMPARE_EVERY_S)
            up = self.line.connected
            turns = deque(peer for peer in turns if peer in up) or deque(up)
            if turns:
                await self.compare(turns.popleft())

    async def close(self) -> None:
        """Ask nothing more."""
        await self._background.cancel()

    async def compare(self, peer: PeerId) -> None:
        """Take a peer's state if it is newer, and give it this node's if that is."""
        headers = {"If-None-Match": tag_of(self._keeper.raw)}
        try:
            answer = await ask(self.line, "GET", peer, STATE_PATH, headers=headers, bytes_max=STATE_BYTES_MAX)
            if answer.status == 200 and not self._take(answer.body, peer) and answer.body != self._keeper.raw:
                await self._tell(peer)
        except RemoteProtocolError as error:
            self._offended(peer, error.offence, error.detail)
        except UnreachableError:
            pass  # it may be able to ask here, or it will be asked again

    async def _tell(self, peer: PeerId) -> None:
        try:
            await ask(self.line, "PUT", peer, STATE_PATH, data=self._keeper.raw, bytes_max=STATE_BYTES_MAX)
        except RemoteProtocolError as error:
            self._offended(peer, error.offence, error.detail)
        except UnreachableError:
            pass  # it will ask

    def _take(self, raw: bytes, source: PeerId) -> bool:
        newer = self._keeper.take(raw)
        if newer:
            self.tell_all(source)
        return newer


def tag_of(raw: bytes) -> str:
    """Return the HTTP entity tag of a state."""
    return f'"{hashlib.sha256(raw).hexdigest()[:32]}"'
