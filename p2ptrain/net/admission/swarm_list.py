"""Lists of public swarms: signed files that anyone can write, host and merge. This module does no I/O.

A swarm's root signs its listing, which never expires and so outlives the founder:

     0  32 root key   32  64 its signature over `LISTING_DOMAIN` and the rest   96  … a `Listing` as msgpack

A list is the JSON object {"format": 1, "writer", "signature", "list"}. Its writer signs `LIST_DOMAIN` and
"list", a `ListBody`, with sorted keys and no spaces. A writer can thus choose swarms and say when they were
seen, but can neither alter a listing nor list a swarm that did not ask for it.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Annotated

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.net.admission.invite import EntryPoint, decode_invite
from p2ptrain.net.admission.invite_link import ID_CHARS, EntryPointText, Invitation, valid_pages
from p2ptrain.net.admission.swarm_state import Profile
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import Role, swarm_id
from p2ptrain.net.trust.identity import Identity, verify
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, InviteError
from p2ptrain.protocol.types import SwarmId, peer_from_text, peer_text

LISTING_DOMAIN = b"p2ptrain-listing-v1\0"
LIST_DOMAIN = b"p2ptrain-list-v1\0"
FORMAT = 1

LISTING_BYTES_MAX = 4096
ENTRIES_MAX = 500
LIST_BYTES_MAX = 4 * 1024 * 1024
"""Holds `ENTRIES_MAX` entries of the largest size, which is 7 KB."""

STALE_AFTER = timedelta(days=30)
"""A member's certificate lasts this long, so a swarm that was offline for longer has probably ended."""

CLOCK_SKEW = timedelta(days=1)

Timestamp = Annotated[int, Meta(ge=0, lt=1 << 32)]
Label = Annotated[str, Meta(max_length=100)]
UNREADABLE = (msgspec.DecodeError, ValueError, RecursionError)


class Listing(Struct, frozen=True, array_like=True):
    """A swarm's request to be listed or, without a profile, its withdrawal. Fields may only be appended."""

    version: Timestamp = 0
    name: Label = ""
    task: Label = ""
    strategy: Label = ""
    profile: Profile | None = None


class ListEntry(Struct, frozen=True):
    """A signed listing, with the writer's word on when the swarm was last seen, how large and where."""

    listing: Annotated[bytes, Meta(max_length=LISTING_BYTES_MAX)]
    seen: Timestamp = 0
    online: Annotated[int, Meta(ge=0, le=limits.PEERS_MAX)] = 0
    entry_points: Annotated[tuple[EntryPointText, ...], Meta(max_length=limits.ADDRESSES_MAX)] = ()


class ListBody(Struct, frozen=True):
    """Each of `swarms` is a `ListEntry`. They are decoded one by one, so that a bad one spoils no other."""

    written: Timestamp
    swarms: Annotated[list[msgspec.Raw], Meta(max_length=ENTRIES_MAX)]


class ListFile(Struct, frozen=True):
    format: int
    writer: str = ""
    signature: bytes = b""
    body: msgspec.Raw = msgspec.field(name="list", default_factory=msgspec.Raw)


class ListedSwarm(Struct, frozen=True):
    """A verified entry."""

    swarm: SwarmId
    listing: Listing
    entry: ListEntry

    @property
    def seen(self) -> int:
        """The last sign of life. Signing the listing was one."""
        return max(self.entry.seen, self.listing.version)

    def is_stale(self, now: datetime) -> bool:
        return self.seen < (now - STALE_AFTER).timestamp()

    def invitation(self) -> Invitation:
        """Return the way into this swarm. Raises InviteError if it has withdrawn."""
        profile = self.listing.profile
        if profile is None:
            raise InviteError("this swarm has withdrawn from the lists", "ask its founder for an invite")
        hints = tuple(entry.parse() for entry in self.entry.entry_points)
        pages = tuple(valid_pages(profile.pages))
        return Invitation(self.swarm.hex()[:ID_CHARS], decode_invite(profile.invite), pages, hints)


class SwarmList(Struct, frozen=True):
    """A verified list. `rejected` counts the forged, damaged and postdated entries that were left out."""

    writer: str
    written: int
    swarms: list[ListedSwarm]
    rejected: int


def sign_listing(root: Root, listing: Listing, before: bytes, now: datetime) -> bytes:
    """Sign a listing that supersedes `before`, which may be empty. Raises ConfigError if it is too long."""
    previous = verify_entry(ListEntry(before))
    version = max(int(now.timestamp()), previous.listing.version + 1 if previous else 0)
    data = msgspec.msgpack.encode(replace(listing, version=version))
    signed = root.public_key + root.sign(LISTING_DOMAIN + data) + data
    if len(signed) > LISTING_BYTES_MAX:
        raise ConfigError("the swarm's description is too long for a list", "shorten --about")
    return signed


def withdraw_listing(root: Root, before: bytes, now: datetime) -> bytes:
    """Return the withdrawal of a listing. A swarm that was never listed needs none."""
    previous = verify_entry(ListEntry(before))
    return sign_listing(root, Listing(), before, now) if previous and previous.listing.profile else before


def verify_entry(entry: ListEntry) -> ListedSwarm | None:
    """Return None unless the swarm's root signed the listing, and its invite leads to that swarm."""
    key, signature, data = entry.listing[:32], entry.listing[32:96], entry.listing[96:]
    if not verify(key, signature, LISTING_DOMAIN + data):
        return None
    try:
        listing = msgspec.msgpack.decode(data, type=Listing)
        invite = decode_invite(listing.profile.invite) if listing.profile else None
    except (*UNREADABLE, InviteError):
        return None
    if invite is None:  # a swarm that has withdrawn reveals nothing more
        return ListedSwarm(swarm_id(key), listing, ListEntry(entry.listing))
    is_own = invite.root_key == key and invite.role is Role.MEMBER
    return ListedSwarm(swarm_id(key), listing, entry) if is_own else None


def sighting(
    listing: bytes, now: datetime, online: int, entry_points: Sequence[EntryPoint]
) -> list[ListedSwarm]:
    """Return a member's entry for its own swarm, or nothing if the swarm has no listing."""
    hints = tuple(map(EntryPointText.of, entry_points[: limits.ADDRESSES_MAX]))
    found = verify_entry(ListEntry(listing, int(now.timestamp()), min(online, limits.PEERS_MAX), hints))
    return [found] if found else []


def own_list(
    identity: Identity, listing: bytes, now: datetime, online: int, entry_points: Sequence[EntryPoint]
) -> bytes:
    """Return the list that a server serves: its own swarm, or that swarm's withdrawal."""
    return write_list(identity, sighting(listing, now, online, entry_points), now)


def write_list(identity: Identity, swarms: Sequence[ListedSwarm], now: datetime) -> bytes:
    """Sign a list of the first `ENTRIES_MAX` swarms."""
    entries = [msgspec.Raw(msgspec.json.encode(swarm.entry)) for swarm in swarms[:ENTRIES_MAX]]
    body = msgspec.json.encode(ListBody(int(now.timestamp()), entries))
    signature = identity.sign(LIST_DOMAIN + _canonical(body))
    return msgspec.json.encode(ListFile(FORMAT, peer_text(identity.peer), signature, msgspec.Raw(body)))


def read_list(data: bytes, now: datetime) -> SwarmList:
    """Verify a list. Raises ConfigError if it is too large, damaged, altered or from a newer version."""
    if len(data) > LIST_BYTES_MAX:
        raise ConfigError(f"it is larger than {LIST_BYTES_MAX:,} bytes")
    try:
        file = msgspec.json.decode(data.removeprefix(b"\xef\xbb\xbf"), type=ListFile)
        if file.format > FORMAT:
            raise ConfigError("it needs a newer p2ptrain", "run `p2ptrain update`")
        writer, signed = peer_from_text(file.writer), _canonical(bytes(file.body))
        if not verify(writer, file.signature, LIST_DOMAIN + signed):
            raise ConfigError("it was changed after it was signed", "get an unedited copy")
        body = msgspec.json.decode(signed, type=ListBody)
    except UNREADABLE:
        raise ConfigError(f"it is damaged, or not a list of up to {ENTRIES_MAX} swarms") from None
    latest = (now + CLOCK_SKEW).timestamp()
    if body.written > latest:
        raise ConfigError("it is dated in the future", "check this computer's clock")
    swarms = []
    for raw in body.swarms:
        with suppress(*UNREADABLE):
            found = verify_entry(msgspec.json.decode(raw, type=ListEntry))
            if found is not None and found.seen <= latest:
                swarms.append(found)
    return SwarmList(peer_text(writer), body.written, merge(swarms), len(body.swarms) - len(swarms))


def _canonical(body: bytes) -> bytes:
    """Undo what formatters and site generators do to JSON."""
    return msgspec.json.encode(msgspec.json.decode(body), order="sorted")


def merge(swarms: Iterable[ListedSwarm]) -> list[ListedSwarm]:
    """Keep each swarm's newest listing with its latest sighting, whatever the order. Newest first."""

    def rank(swarm: ListedSwarm) -> tuple[int, bool, int, bytes]:
        listing = swarm.listing
        return listing.version, listing.profile is None, swarm.entry.seen, msgspec.json.encode(swarm.entry)

    newest = {swarm.swarm: swarm for swarm in sorted(swarms, key=rank)}
    return sorted(newest.values(), key=lambda one: (-one.seen, one.swarm))
