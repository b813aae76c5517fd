"""Creates, lists and revokes invites.

The list is stored next to the root key, without the invites' secrets. Use counts are in the admission book.
"""

import ipaddress
import secrets
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import zip_longest
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from p2ptrain.daemon.swarms import SwarmFolder
from p2ptrain.net.addresses import VIA, parse_address
from p2ptrain.net.members.invite import SEED_BYTES, EntryPoint, Invite, create_invite, decode_invite
from p2ptrain.net.members.swarm_state import read_state
from p2ptrain.net.trust.certificates import Role, SwarmVerifier, wall_clock
from p2ptrain.net.trust.identity import read_private, write_private
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, RemoteProtocolError
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.signed_envelope import MessageCodec, Opener
from p2ptrain.protocol.types import PeerId, short

INVITES_MAX = 1024
"""The oldest are forgotten first (guess)."""

FORGET_AFTER = timedelta(days=30)
"""How long an expired invite stays listed (guess)."""


class InviteRecord(Struct, frozen=True):
    """A stored invite: its public key, its expiry as a Unix timestamp, and its allowed uses."""

    key: Annotated[bytes, Meta(min_length=32, max_length=32)]
    expires: int
    uses: int


class InviteView(Struct, frozen=True):
    """An invite as listed to the user. `state` is `open`, `used up`, `expired` or `revoked`."""

    id: str
    state: str
    uses: int
    used: int
    left: int
    expires: str


class Invites:
    """The invites of one swarm."""

    def __init__(self, folder: SwarmFolder) -> None:
        self._folder = folder
        self._path = folder.path / "invites"

    def make(
        self,
        here: PeerId,
        addresses: Sequence[str],
        absent: Collection[PeerId],
        life: timedelta,
        uses: int,
        role: Role = Role.MEMBER,
    ) -> Invite:
        """Create and record an invite. See `entry_points` for the first three arguments.

        Raises:
            ConfigError: the root key is on another computer.
        """
        root, now = self._folder.need_root("ask the swarm's founder for an invite"), wall_clock()
        points = entry_points(self._folder, here, addresses, absent)
        invite = create_invite(root, secrets.token_bytes(SEED_BYTES), now + life, uses, role, points)
        self.remember(invite, now)
        return invite

    def remember(self, invite: Invite, now: datetime) -> None:
        """Record an invite, and forget those that expired long ago."""
        since = int((now - FORGET_AFTER).timestamp())
        kept = [record for record in self._all() if record.expires > since][1 - INVITES_MAX :]
        kept.append(InviteRecord(invite.key, invite.expires, invite.uses))
        write_private(self._path, msgspec.msgpack.encode(kept))

    def listed(self, now: datetime) -> list[InviteView]:
        """Return all invites, newest first."""
        admission = self._folder.admission()
        used = {record.key: admission.book.uses(record.key) if admission else 0 for record in self._all()}
        revoked = self._revoked()
        return [
            _view(record, used[record.key], record.key in revoked, now) for record in reversed(self._all())
        ]

    def revoke(self, text: str) -> str:
        """Revoke an invite, given its id prefix or full text, and return its id.

        Raises:
            ConfigError: there is no unique match, or the root key is on another computer.
            InviteError: the text is a damaged invite.
        """
        key = self._find(text)
        self._folder.decide(lambda state: state.revoke_invite(key))
        return short(PeerId(key))

    def _find(self, text: str) -> bytes:
        word = "".join(text.split()).lower()
        if len(word) > 52:
            invite = decode_invite(text)
            if invite.swarm != self._folder.swarm:
                raise ConfigError("that invite is for another swarm", "name its swarm with --swarm")
            return invite.key
        found = {record.key for record in self._all() if word and short(PeerId(record.key)).startswith(word)}
        if len(found) == 1:
            return found.pop()
        problem = "more than one invite's" if found else "no invite's"
        raise ConfigError(f"{problem} id begins with `{text}`", "`p2ptrain invite list` shows them")

    def _revoked(self) -> frozenset[bytes]:
        return frozenset(read_state(self._folder.membership().root_key, self._folder.state()).invites)

    def _all(self) -> list[InviteRecord]:
        if not self._path.exists():
            return []
        try:
            return msgspec.msgpack.decode(read_private(self._path), type=list[InviteRecord])
        except (OSError, msgspec.DecodeError, UnicodeDecodeError):
            raise ConfigError(
                f"{self._path} is damaged", "delete it: invites stay valid but are no longer listed"
            ) from None


def entry_points(
    folder: SwarmFolder, here: PeerId, addresses: Sequence[str], absent: Collection[PeerId] = ()
) -> tuple[EntryPoint, ...]:
    """Return up to eight addresses at which new members can join, bootstrap nodes first.

    Every issuer gets one address before any gets a second, so the invite survives the loss of any issuer.
    `here` and `addresses` describe this node. Issuers in `absent` are known to be offline and come last.
    """
    issuers = sorted(
        [_Issuer(here, tuple(addresses), trains=True, mine=True), *_delegates(folder)],
        key=lambda one: (one.peer in absent, one.is_relayed, one.trains, not one.mine),
    )
    found = [_entry_points_of(issuer) for issuer in issuers]
    interleaved = [entry for turn in zip_longest(*found) for entry in turn if entry is not None]
    chosen = interleaved[: limits.ADDRESSES_MAX]
    return tuple(entry for entries in found for entry in entries if entry in chosen)


class _Issuer(Struct, frozen=True):
    peer: PeerId
    addresses: tuple[str, ...]
    trains: bool
    mine: bool = False

    @property
    def is_relayed(self) -> bool:
        """Whether it is reachable only through a relay, which non-members cannot use."""
        return any(text.startswith(VIA) for text in self.addresses)


def _delegates(folder: SwarmFolder) -> Iterator[_Issuer]:
    membership = folder.membership()
    delegates = read_state(membership.root_key, folder.state()).delegates
    opener = Opener(SwarmVerifier(membership.root, lambda _: False), membership.swarm, MessageCodec())
    for raw in folder.contacts():
        with suppress(RemoteProtocolError):
            contact = opener.open_statement(raw)
            if contact.sender in delegates and isinstance(contact.message, Contact):
                yield _Issuer(contact.sender, contact.message.addresses, contact.message.trains)


def _entry_points_of(issuer: _Issuer) -> list[EntryPoint]:
    """Return an issuer's addresses, public ones first."""
    found = []
    for text in issuer.addresses:
        with suppress(ValueError):
            found.append(parse_address(text))
    found.sort(key=lambda address: not ipaddress.ip_address(address.host).is_global)
    return [EntryPoint(*address, issuer.peer) for address in found]


def _view(record: InviteRecord, used: int, revoked: bool, now: datetime) -> InviteView:
    until = datetime.fromtimestamp(record.expires, UTC)
    left = max(0, record.uses - used)
    state = "revoked" if revoked else "expired" if now >= until else "open" if left else "used up"
    return InviteView(
        id=short(PeerId(record.key)),
        state=state,
        uses=record.uses,
        used=used,
        left=left if state == "open" else 0,
        expires=f"{until:%Y-%m-%dT%H:%M:%SZ}",
    )
