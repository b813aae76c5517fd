"""The swarm state: the root's decisions. Any member can forward it, but only the root can sign it.

0  64 the root's signature over `STATE_DOMAIN` and the rest
64   … a `SwarmState` as msgpack
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import datetime
from typing import Annotated

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.net.admission.invite import decode_invite
from p2ptrain.net.admission.revocations import (
    RETIRED_MAX,
    REVOKED_PEERS_MAX,
    SIGNATURE_BYTES,
    Retired,
    RetiredIssuers,
    Revocations,
    RevokedPeers,
    signature_of,
)
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import read_delegate
from p2ptrain.net.trust.identity import verify
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, InviteError, Offence, RemoteProtocolError
from p2ptrain.protocol.messages import Key, Natural, Number, decode
from p2ptrain.protocol.schedule import Corners
from p2ptrain.protocol.signed_envelope import STAGES_MAX
from p2ptrain.protocol.summaries import AUTHORS_MAX
from p2ptrain.protocol.types import PeerId, short

STATE_DOMAIN = b"p2ptrain-state-v1\0"

REVOKED_INVITES_MAX = 512
"""Enough for all that have not expired yet (guess)."""

STATE_BYTES_MAX = 64 * 1024
"""Full lists of revocations and delegates take 62 KiB, so a profile and rules leave room for fewer."""

OWNERS_MAX = OWNER_INVITES_MAX = 16

DELEGATES_MAX = 16
"""More than a swarm needs to always have an issuer online (guess)."""

DELEGATE_BYTES_MAX = 640
"""A certificate that lets a member issue takes about 420 bytes."""

_SERVERS_MAX = 8
"""Four can be paired, and two lists of those may have to be merged."""

_About = Annotated[str, Meta(max_length=600)]


class Profile(Struct, frozen=True, array_like=True):
    """What a swarm tells the public about itself. Fields may only be appended.

    Attributes:
        about: what is trained, and why.
        licence: the licence of the result, such as `Apache-2.0`.
        pages: the base URLs of the servers that serve its page.
        invite: the invite that pages and lists may show to anyone; empty if a link is needed to join.
        listed: whether it asks to appear in lists of swarms.
        samples: whether pages may show the model's output, which can reveal training data.
        source: the URL of a repository from which p2ptrain can be installed.
    """

    about: _About = ""
    licence: Annotated[str, Meta(max_length=60)] = ""
    pages: Annotated[tuple[Annotated[str, Meta(max_length=200)], ...], Meta(max_length=4)] = ()
    invite: Annotated[str, Meta(max_length=1500)] = ""
    listed: bool = False
    samples: bool = False
    source: Annotated[str, Meta(max_length=200)] = ""


class SuccessionRules(Struct, frozen=True, array_like=True):
    """What members may do while the founder is away. Fields may only be appended.

    Attributes:
        founder: the member whose heartbeats show that the founder is present.
        standby: the public key of the issuer that stewards use.
        since: when these rules were signed, in Unix seconds. Earlier votes are void.
        absence_s: how long after the last heartbeat the founder counts as away.
        stewards: how many of the longest-serving trainers get the standby key.
        owners: the members that may vote. They get the key too.
        threshold: the number of votes that pass a motion.
        in_order: each owner waits one absence longer than the one before, and cannot overrule that one.
        weights_bytes: the size of the largest weights that members keep.
        invites: the digests of the invites that owners made during earlier absences.
    """

    founder: Key
    standby: Key
    since: Annotated[int, Meta(ge=0, lt=1 << 36)]
    absence_s: Natural = 900
    stewards: Natural = 5
    owners: Annotated[tuple[Key, ...], Meta(max_length=OWNERS_MAX)] = ()
    threshold: Natural = 1
    in_order: bool = False
    weights_bytes: Natural = limits.GIB
    invites: Annotated[tuple[Key, ...], Meta(max_length=OWNER_INVITES_MAX)] = ()


class ServerPlace(Struct, frozen=True, array_like=True):
    """The name or IP address at which the founder paired with a server. Fields may only be appended."""

    host: Annotated[str, Meta(max_length=253)]
    port: Annotated[int, Meta(ge=1, le=65535)]
    peer: Key


class SwarmState(Struct, frozen=True, array_like=True):
    """The root's decisions. Fields may only be appended.

    Attributes:
        version: the highest wins; 0 before the first decision.
        peers: revoked members.
        invites: the keys of revoked invites.
        issuers: certificates (DER) that let members issue with their own keys.
        aim: steps and target loss that override the manifest's, if any.
        profile: the swarm's public description, if it has one.
        listing: its signed entry for lists of swarms, or the withdrawal of that entry.
        succession: the rules for the founder's absence, if there are any.
        tokens, corners, ends_at: with `aim`, they override the manifest's.
        stage, manifest: from the second stage on, this manifest replaces the one that the swarm began with.
        servers: where members look for the paired servers.
        decided_at: when the founder last changed anything, in Unix seconds; 0 if that is not known.
        restore: the number of the last order to roll the model back, and the digest of that snapshot.
        name: replaces the manifest's, unless it is empty.
        about: the description for members and for those who are invited. A profile's replaces it.
        openings: how often the founder has opened the swarm to anyone. Members agree to each time.
        was_private: whether a stage before this one has read members' private files.
        dropped: the members whose summaries are left out of a solved head.
        retired: the revoked issuers whose members stay.
        revocations_signature: the root's, over `revocations`; empty while nobody is revoked.
    """

    version: Annotated[int, Meta(ge=0, le=1 << 53)] = 0
    peers: RevokedPeers = ()
    invites: Annotated[tuple[Key, ...], Meta(max_length=REVOKED_INVITES_MAX)] = ()
    issuers: Annotated[
        tuple[Annotated[bytes, Meta(max_length=DELEGATE_BYTES_MAX)], ...], Meta(max_length=DELEGATES_MAX)
    ] = ()
    aim: tuple[Natural, Number | None] | None = None
    profile: Profile | None = None
    listing: Annotated[bytes, Meta(max_length=4096)] = b""
    succession: SuccessionRules | None = None
    tokens: Natural = 0
    corners: Corners = ()
    ends_at: Natural = 0
    stage: Annotated[int, Meta(ge=1, le=STAGES_MAX)] = 1
    manifest: bytes = b""
    servers: Annotated[tuple[ServerPlace, ...], Meta(max_length=_SERVERS_MAX)] = ()
    decided_at: Natural = 0
    restore: tuple[Natural, Annotated[bytes, Meta(max_length=32)]] = (0, b"")
    name: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    about: _About = ""
    openings: Natural = 0
    was_private: bool = False
    dropped: Annotated[tuple[Key, ...], Meta(max_length=AUTHORS_MAX)] = ()
    retired: RetiredIssuers = ()
    revocations_signature: Annotated[bytes, Meta(max_length=SIGNATURE_BYTES)] = b""

    @property
    def description(self) -> str:
        return self.profile.about if self.profile else self.about

    @property
    def revoked(self) -> frozenset[PeerId]:
        return frozenset(PeerId(peer) for peer in self.peers)

    @property
    def revocations(self) -> Revocations:
        return Revocations(self.version, self.peers, self.retired)

    @property
    def signed_revocations(self) -> bytes:
        """What `read_revocations` takes."""
        signature = self.revocations_signature
        return signature and signature + msgspec.msgpack.encode(self.revocations)

    def revoke(self, peer: PeerId, until: int = 0) -> SwarmState:
        """Revoke a member. Raises ConfigError if the list is full.

        The certificates that it has signed hold if they end by the Unix time `until`.
        """
        if len(self.peers) >= REVOKED_PEERS_MAX and peer not in self.peers:
            raise ConfigError(
                f"this swarm has revoked {REVOKED_PEERS_MAX} members: no more fit",
                "create a new swarm and invite the remaining members",
            )
        issuers = tuple(one for one in self.issuers if read_delegate(one) != peer)
        servers = tuple(one for one in self.servers if one.peer != peer)
        retired = tuple(one for one in self.retired if until or one.peer != peer)
        if until and peer in self.delegates:
            retired = (*(one for one in retired if one.peer != peer), Retired(peer, until))[-RETIRED_MAX:]
        return replace(self, peers=_with(self.peers, peer), issuers=issuers, servers=servers, retired=retired)

    def with_server(self, host: str, port: int, peer: PeerId) -> SwarmState:
        """Name a server, in place of whichever was at that address, and of its own former address."""
        others = [one for one in self.servers if one.peer != peer and (one.host, one.port) != (host, port)]
        return replace(self, servers=(ServerPlace(host, port, peer), *others)[:_SERVERS_MAX])

    def readmit(self, peer: PeerId) -> SwarmState:
        """Undo a revocation."""
        return replace(self, peers=tuple(one for one in self.peers if one != peer))

    @property
    def delegates(self) -> dict[PeerId, bytes]:
        """The members that may issue, with their certificates."""
        return {read_delegate(certificate): certificate for certificate in self.issuers}

    def delegate(self, certificate: bytes) -> SwarmState:
        """Add or renew a delegation. Raises ConfigError if the list is full or the member is revoked."""
        peer = read_delegate(certificate)
        others = tuple(one for one in self.issuers if read_delegate(one) != peer)
        if peer in self.revoked:
            raise ConfigError(f"{short(peer)} was revoked", "undo that first: `swarm revoke … --undo`")
        if len(others) >= DELEGATES_MAX:
            raise ConfigError(f"{DELEGATES_MAX} members may issue: no more fit", "revoke one of them first")
        return replace(self, issuers=(*others, certificate))

    def revoke_invite(self, key: bytes, lasting: Collection[bytes] = ()) -> SwarmState:
        """Revoke an invite by its key, and take it out of the profile.

        A full list drops its oldest entry, which has long expired, unless that is one of the `lasting` keys.
        """
        keys, profile = list(_with(self.invites, key)), self.profile
        if len(keys) > REVOKED_INVITES_MAX:
            expired = next((one for one in self.invites if one not in lasting), None)
            if expired is None:
                raise ConfigError(f"this swarm has revoked {REVOKED_INVITES_MAX} invites: no more fit")
            keys.remove(expired)
        with suppress(InviteError):
            if profile is not None and decode_invite(profile.invite).key == key:
                profile = replace(profile, invite="")
        return replace(self, invites=tuple(keys), profile=profile)


def sign_state(root: Root, state: SwarmState, before: SwarmState, now: datetime) -> bytes:
    """Sign `state` as the successor of `before`. The version also follows `now`, in case `before` is lost.

    Raises:
        ConfigError: it is too large.
    """
    version = max(before.version + 1, int(now.timestamp()))
    state = replace(state, version=version)
    signature = signature_of(root, state.revocations) if state.peers else b""
    data = msgspec.msgpack.encode(replace(state, revocations_signature=signature))
    raw = root.sign(STATE_DOMAIN + data) + data
    if len(raw) > STATE_BYTES_MAX:
        raise ConfigError(
            f"the swarm's state would take {len(raw):,} bytes, and only {STATE_BYTES_MAX:,} fit",
            "shorten its description, or undo old revocations with `p2ptrain swarm revoke PEER --undo`",
        )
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
    signature, data = raw[:SIGNATURE_BYTES], raw[SIGNATURE_BYTES:]
    if not verify(root_key, signature, STATE_DOMAIN + data):
        raise RemoteProtocolError(Offence.FORGED, "a state that the root did not sign")
    state = decode(data, SwarmState, "the swarm's state")
    for certificate in state.issuers:
        read_delegate(certificate)
    return state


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

    def adopt(self, raw: bytes) -> bool:
        """Adopt a state if it is newer, and return whether it was.

        Raises:
            RemoteProtocolError: this swarm's root did not sign it.
            OSError: it is in effect but could not be saved.
        """
        if raw == self.raw or not is_newer(self._root_key, raw, self.raw):
            return False
        self.raw, self.state = raw, read_state(self._root_key, raw)
        try:
            self._save(raw)
        finally:
            self.changed()
        return True

    def describe(self) -> str:
        """Summarise the state for the user."""
        names = ", ".join(short(PeerId(peer)) for peer in self.state.peers[:8])
        more = ", …" if len(self.state.peers) > 8 else ""
        return f"swarm state {self.state.version}, revoked members: {names or 'none'}{more}"


def _with(keys: tuple[bytes, ...], key: bytes) -> tuple[bytes, ...]:
    return keys if key in keys else (*keys, bytes(key))
