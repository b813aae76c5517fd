"""Creates, lists and revokes invites.

The list is stored next to the root key, without the invites' secrets. Use counts are in the admission book.
"""

import secrets
from collections.abc import Collection, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from itertools import zip_longest
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from p2ptrain.daemon.peers.audience import check_all_allow_public, check_base_is_public
from p2ptrain.daemon.peers.contacts import saved_contacts
from p2ptrain.daemon.public.owners import cast_vote, is_owner
from p2ptrain.home import consent
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.addresses import VIA, address_or_none, ip_version, is_public
from p2ptrain.net.admission.invite import (
    NO_COUNT,
    NO_END,
    OWNERS_VERSION,
    SEED_BYTES,
    EntryPoint,
    Invite,
    create_invite,
    decode_invite,
    invite_digest,
)
from p2ptrain.net.admission.succession import Motion, VoteAction
from p2ptrain.net.admission.swarm_state import SwarmState
from p2ptrain.net.trust.certificates import Role, wall_clock
from p2ptrain.net.trust.identity import read_private
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.types import PeerId, short
from p2ptrain.system import durable

INVITES_MAX = 1024
"""The oldest are forgotten first (guess)."""

FORGET_AFTER = timedelta(days=30)
"""How long an expired invite stays listed (guess)."""


class InviteRecord(Struct, frozen=True):
    """A stored invite: its public key, its expiry as a Unix timestamp, and its allowed uses."""

    key: Annotated[bytes, Meta(min_length=32, max_length=32)]
    expires: int
    uses: int
    uncounted: bool = False


class InviteView(Struct, frozen=True):
    """An invite as listed to the user. `state` is `open`, `used up`, `expired` or `revoked`."""

    id: str
    state: str
    uses: int
    used: int
    left: int
    expires: str
    endless: bool = False
    uncounted: bool = False


class Invites:
    """The invites of one swarm. On an owner's computer, `notice` describes the vote that was last cast."""

    def __init__(self, folder: SwarmFolder) -> None:
        self.notice = ""
        self._folder = folder
        self._path = folder.path / "invites"

    def make(
        self,
        here: PeerId,
        addresses: Sequence[str],
        absent: Collection[PeerId],
        life: timedelta | None,
        uses: int | None,
        role: Role = Role.MEMBER,
    ) -> Invite:
        """Create and record an invite. See `entry_points` for the first three arguments.

        Without `life` it never ends. Without `uses` it is public, and limited only by rate.

        Raises:
            ConfigError: this computer is neither the founder's nor an owner's.
        """
        folder, now, seed = self._folder, wall_clock(), secrets.token_bytes(SEED_BYTES)
        if uses is None and role is not Role.MEMBER:
            raise ConfigError("a public invite can admit only ordinary members")
        if uses is None:
            self.check_may_open(admits=True)
        ends = datetime.fromtimestamp(NO_END, UTC) if life is None else now + life
        points, public, uses = entry_points(folder, here, addresses, absent), uses is None, uses or NO_COUNT
        if role is Role.MEMBER and is_owner(folder):
            terms = folder.membership().root_key, role, public, int(ends.timestamp()), uses
            invite = Invite(*terms, seed, bytes(64), points, OWNERS_VERSION)
            self.notice = cast_vote(
                folder, Motion(VoteAction.INVITE, invite_digest(invite.terms, invite.key))
            )
        else:
            root = folder.need_root("ask the swarm's founder for an invite")
            invite = create_invite(root, seed, ends, uses, role, points, public=public)
            if public and not self.is_open_to_anyone():
                folder.decide(consent.opened)
                consent.allow_public(folder)
        self.remember(invite, now)
        return invite

    def remember(self, invite: Invite, now: datetime) -> None:
        """Record an invite, and forget those that expired long ago."""
        since = int((now - FORGET_AFTER).timestamp())
        kept = [record for record in self._all() if record.expires > since]
        while len(kept) >= INVITES_MAX:
            kept.remove(min(kept, key=lambda record: record.expires == NO_END))
        kept.append(InviteRecord(invite.key, invite.expires, invite.uses, invite.is_uncounted))
        durable.write(self._path, msgspec.msgpack.encode(kept))

    def listed(self, now: datetime) -> list[InviteView]:
        """Return all invites, newest first."""
        book = self._folder.admitted()
        revoked = {*self._folder.swarm_state().invites, *self._folder.tally().withdrawn}
        return [_view(one, book.uses(one.key), one.key in revoked, now) for one in reversed(self._all())]

    def is_open_to_anyone(self) -> bool:
        """Return whether a public invite from this computer still admits."""
        return any(one.uncounted and one.state == "open" for one in self.listed(wall_clock()))

    def check_may_open(self, *, admits: bool = False) -> None:
        """Raise ConfigError if the swarm is closed, and must stay so. One that `admits` gives its base."""
        profile = self._folder.swarm_state().profile
        if not (self.is_open_to_anyone() or (profile and profile.invite)):
            check_all_allow_public(self._folder)
            if admits:
                check_base_is_public(self._folder)

    def revoke(self, text: str) -> str:
        """Revoke an invite, given its id prefix or full text, and return its id.

        Raises:
            ConfigError: there is no unique match, or the root key is on another computer.
            InviteError: the text is a damaged invite.
        """
        key = self._find(text)
        if is_owner(self._folder):
            self.notice = cast_vote(self._folder, Motion(VoteAction.WITHDRAW_INVITE, key))
        else:
            endless = {record.key for record in self._all() if record.expires == NO_END}
            self._folder.decide(lambda state: state.revoke_invite(key, endless))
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

    def _all(self) -> list[InviteRecord]:
        if not self._path.exists():
            return []
        try:
            return msgspec.msgpack.decode(read_private(self._path), type=list[InviteRecord])
        except OSError, msgspec.DecodeError, UnicodeDecodeError:
            raise ConfigError(
                f"{self._path} is damaged", "delete it: invites stay valid but are no longer listed"
            ) from None


def entry_points(
    folder: SwarmFolder, here: PeerId, addresses: Sequence[str], absent: Collection[PeerId] = ()
) -> tuple[EntryPoint, ...]:
    """Return up to eight addresses at which new members can join, servers first.

    Every issuer gets one address before any gets a second, so the invite survives the loss of any issuer.
    `here` and `addresses` describe this node. Issuers in `absent` are known to be offline and come last.
    """
    own = here, Contact(b"", tuple(addresses))
    return choose_entry_points(folder.swarm_state(), own, reversed(saved_contacts(folder).items()), absent)


def choose_entry_points(
    state: SwarmState,
    own: tuple[PeerId, Contact],
    others: Iterable[tuple[PeerId, Contact]],
    absent: Collection[PeerId] = (),
) -> tuple[EntryPoint, ...]:
    """Choose among the members that admit or forward: issuers, servers and, under succession, all."""
    named = {*state.delegates, *(state.succession.owners if state.succession else ())}
    me, contacts = own[0], dict([own])
    contacts |= {
        peer: contact
        for peer, contact in others
        if (state.succession or peer in named or not contact.trains) and peer not in (me, *state.peers)
    }

    def obstacles(peer: PeerId) -> tuple[bool, bool]:
        """Return whether it is offline, and whether it needs a relay, which non-members cannot use."""
        return peer in absent, any(text.startswith(VIA) for text in contacts[peer].addresses)

    # Any member can claim to be a server, which must not crowd out this node and those the founder named.
    peers = sorted(
        contacts, key=lambda one: (one != me, obstacles(one), one not in named, contacts[one].trains)
    )
    peers = sorted(peers[: limits.ADDRESSES_MAX], key=lambda one: (obstacles(one), contacts[one].trains))
    found = [_entry_points_of(peer, contacts[peer], state) for peer in peers]
    interleaved = [entry for turn in zip_longest(*found) for entry in turn if entry is not None]
    chosen = interleaved[: limits.ADDRESSES_MAX]
    return tuple(entry for entries in found for entry in entries if entry in chosen)


def _entry_points_of(peer: PeerId, contact: Contact, state: SwarmState) -> list[EntryPoint]:
    """Return a member's addresses, public ones first. A server's name leads: it outlasts a move."""
    names = [one for one in state.servers if one.peer == peer and not ip_version(one.host)]
    found = [EntryPoint(*address, peer) for address in map(address_or_none, contact.addresses) if address]
    found.sort(key=lambda entry: not is_public(entry.host))
    return [
        *(EntryPoint(one.host, one.port, peer) for one in names if len(one.host) <= limits.ADDRESS_CHARS_MAX),
        *found,
    ]


def _view(record: InviteRecord, used: int, revoked: bool, now: datetime) -> InviteView:
    until = datetime.fromtimestamp(record.expires, UTC)
    left = record.uses if record.uncounted else max(0, record.uses - used)
    state = "revoked" if revoked else "expired" if now >= until else "open" if left else "used up"
    return InviteView(
        id=short(PeerId(record.key)),
        state=state,
        uses=record.uses,
        used=used,
        left=left if state == "open" else 0,
        expires=f"{until:%Y-%m-%dT%H:%M:%SZ}",
        endless=record.expires == NO_END,
        uncounted=record.uncounted,
    )
