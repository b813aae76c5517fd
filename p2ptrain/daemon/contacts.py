"""What this node stores about other members: their signed contacts, and the user's aliases and bans."""

import asyncio
import base64
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from datetime import datetime
from itertools import islice
from pathlib import Path

import msgspec
from msgspec import Struct

from p2ptrain.control.api import Done, PeerCommand
from p2ptrain.daemon.logs import logger
from p2ptrain.daemon.swarms import SwarmFolder
from p2ptrain.net.trust.certificates import Clock, SwarmVerifier, wall_clock
from p2ptrain.net.trust.identity import read_private, write_private
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, RemoteProtocolError, writing
from p2ptrain.protocol.messages import Contact, Message
from p2ptrain.protocol.signed_envelope import MessageCodec, Opener, Verified, sender_of
from p2ptrain.protocol.types import PeerId, Seconds, clean, peer_from_text, peer_text, remember, short

CLOCK_CHECK_EVERY_S: Seconds = 10.0
"""How often to recheck a wrong clock, and then to retry known members (guess)."""

SAVE_EVERY_S: Seconds = 5.0
"""Contacts lost in a power cut are simply received again."""

FORMER_MAX = 64
"""Contacts of departed members that are kept in a swarm where strangers come and go (guess)."""


class _FormerMemberVerifier(SwarmVerifier):
    def vouch(self, peer: PeerId, certificate: bytes) -> bool:
        return True


def saved_contacts(folder: SwarmFolder, *, expired: bool = False) -> dict[PeerId, Contact]:
    """Read the contacts, oldest first. Even `expired` ones are safe to dial, since TLS checks membership."""
    own, found = folder.membership(), {}
    verifier = _FormerMemberVerifier if expired else SwarmVerifier
    opener = Opener(verifier(own.root, lambda _: False), own.swarm, MessageCodec())
    for raw in folder.contacts():
        with suppress(RemoteProtocolError):
            if isinstance(contact := opener.open_statement(raw).message, Contact):
                found[sender_of(raw)] = contact
    return found


class ContactBook:
    """Signed contacts by peer, in memory and in the swarm's folder."""

    def __init__(self, folder: SwarmFolder, opener: Opener) -> None:
        self._folder = folder
        self._opener = opener
        self._raw: dict[PeerId, bytes] = {}
        self._changed = asyncio.Event()
        self._failed = False

    def load(self) -> tuple[Verified[Message], ...]:
        """Load the saved contacts, skipping those that are no longer valid."""
        contacts = []
        for raw in self._folder.contacts():
            try:
                contacts.append(self._opener.open_statement(raw))
            except RemoteProtocolError as error:
                logger.info("a saved contact is no longer valid: %s", error.detail)
        self._raw = {contact.sender: contact.raw for contact in contacts}
        return tuple(contacts)

    def remember(self, peer: PeerId, raw: bytes) -> None:
        """Store a peer's contact. If the book is full, evict the least recently updated one."""
        remember(self._raw, peer, raw, limits.PEERS_MAX)
        self._changed.set()

    def forget(self, peer: PeerId) -> None:
        if self._raw.pop(peer, None) is not None:
            self._changed.set()

    def forget_departed(self, current: Collection[PeerId]) -> None:
        """Keep only `FORMER_MAX` contacts besides the current ones: bootstraps first, then the newest."""
        departed = [peer for peer in self._raw if peer not in current]
        departed.sort(key=lambda peer: (contact := self.of(peer)) is not None and not contact.trains)
        for peer in departed[:-FORMER_MAX]:
            self.forget(peer)

    def of(self, peer: PeerId) -> Contact | None:
        """Return a peer's contact if it is currently valid."""
        with suppress(RemoteProtocolError, KeyError):
            contact = self._opener.open_statement(self._raw[peer]).message
            return contact if isinstance(contact, Contact) else None
        return None

    def name(self, prefix: str) -> str:
        """Return the name of the peer with this id prefix, or an empty string."""
        try:
            start = base64.b32decode(prefix.upper())
        except ValueError:
            return ""  # a strategy's note may hold something other than an id
        peer = next((one for one in self._raw if one.startswith(start)), None)
        contact = self.of(peer) if peer is not None else None
        return clean(contact.name) if contact else ""

    def all(self) -> Iterator[tuple[PeerId, Contact]]:
        """Yield the contacts that are currently valid."""
        return ((peer, contact) for peer in list(self._raw) if (contact := self.of(peer)))

    def some(self, wanted: Callable[[Contact], bool], limit: int) -> list[tuple[PeerId, Contact]]:
        """Return up to `limit` matching contacts."""
        return list(islice(((peer, one) for peer, one in self.all() if wanted(one)), limit))

    def certificates(self) -> Iterator[tuple[PeerId, bytes]]:
        for peer, contact in self.all():
            yield peer, contact.certificate

    def introductions(self, own: bytes | None, members: Collection[PeerId]) -> list[bytes]:
        """Return contacts for a new member: this node first, then current members."""
        current = set(members)
        others = sorted(self._raw, key=lambda peer: peer not in current)
        found = [*([own] if own else []), *(self._raw[peer] for peer in others)]
        return found[: limits.CONTACTS_PER_MESSAGE_MAX]

    async def run(self) -> None:
        """Keep the file up to date until cancelled."""
        while True:
            await self._changed.wait()
            await asyncio.sleep(SAVE_EVERY_S)
            await asyncio.to_thread(self.save)  # a disk can take seconds

    def save(self) -> None:
        """Save any changes. A failed write is retried later."""
        if not self._changed.is_set():
            return
        self._changed.clear()
        try:
            self._folder.save_contacts(self._raw)
        except OSError as error:
            self._changed.set()
            if not self._failed:
                logger.warning("the contacts could not be saved: %s", error.strerror)
            self._failed = True
        else:
            self._failed = False


async def connect_when_clock_is_set(
    valid_from: datetime, connect: Callable[[], Awaitable[bool]], clock: Clock = wall_clock
) -> None:
    """If the clock is wrong, connect once it is corrected: until then every contact looks invalid.

    A computer with a flat clock battery often gets the time from the internet after the daemon has started.

    Args:
        valid_from: the start of this node's certificate.
        connect: dials known members and returns whether any is connected.
        clock: the wall clock.
    """
    if clock() >= valid_from:
        return
    logger.warning("cannot connect to peers yet: %s", clock_warning(clock()))
    while True:
        await asyncio.sleep(CLOCK_CHECK_EVERY_S)
        if clock() >= valid_from and await connect():
            return


def clock_warning(now: datetime) -> str:
    return f"this computer's clock says {now:%Y-%m-%d}, which is before it joined; correct the clock"


class PeerPreferences(Struct, frozen=True, omit_defaults=True):
    """The user's settings for one peer. An alias, if set, is shown instead of its name."""

    alias: str = ""
    banned: bool = False


class PeerBook:
    """The user's aliases and bans for all swarms. A change is saved before it takes effect.

    Raises:
        ConfigError: the file is damaged.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            entries = msgspec.json.decode(read_private(path), type=dict[str, PeerPreferences])
            self._entries = {peer_from_text(peer): entry for peer, entry in entries.items()}
        except FileNotFoundError:
            self._entries = {}
        except (OSError, ValueError) as error:  # includes msgspec's errors
            raise ConfigError(f"{path} is damaged: {error}", "delete it: bans and aliases are lost") from None

    @property
    def banned(self) -> list[PeerId]:
        return [peer for peer, entry in self._entries.items() if entry.banned]

    @property
    def aliases(self) -> dict[str, str]:
        """Aliases by peer id, in text form."""
        return {peer_text(peer): entry.alias for peer, entry in self._entries.items() if entry.alias}

    def alias(self, prefix: str) -> str:
        """Return the alias of the peer with this id prefix, or an empty string."""
        return next((alias for peer, alias in self.aliases.items() if peer.startswith(prefix)), "")

    def change(self, peer: PeerId, *, ban: bool | None = None, alias: str | None = None) -> None:
        """Update a peer's entry. None leaves a field unchanged.

        Raises:
            ConfigError: the book is full or cannot be written.
        """
        old = self._entries.get(peer, PeerPreferences())
        named = old.alias if alias is None else clean(alias.strip())
        new = PeerPreferences(named, old.banned if ban is None else ban)
        entries = {**self._entries, peer: new}
        if new == PeerPreferences():
            del entries[peer]
        if len(entries) > limits.PEERS_MAX:
            raise ConfigError(f"{self._path} cannot hold more than {limits.PEERS_MAX} peers")
        data = msgspec.json.encode({peer_text(one): entry for one, entry in entries.items()})
        with writing(self._path):
            write_private(self._path, msgspec.json.format(data) + b"\n")
        self._entries = entries


def find_member(folder: SwarmFolder, text: str) -> PeerId:
    """Return the known peer with this id prefix. Raise ConfigError if there is no unique match."""
    known = set(folder.admitted().members)
    known |= {peer_text(sender_of(raw)) for raw in folder.contacts()}
    known |= {peer_text(peer) for peer in (*folder.revoked(), *folder.tally().owners)}
    found = sorted(one for one in known if text and one.startswith(text.lower()))
    if len(found) == 1:
        return peer_from_text(found[0])
    if found:
        shown = ", ".join(one[:12] for one in found[:8])
        raise ConfigError(f"more than one member's id begins with `{text}`: {shown}", "use a longer prefix")
    try:
        return peer_from_text(text.lower())
    except ValueError:
        others = ", ".join(sorted(short(peer_from_text(one)) for one in known)[:16])
        raise ConfigError(f"no member's id begins with `{text}`", f"known members: {others}") from None


def apply_peer_command(
    folder: SwarmFolder, book: PeerBook, here: PeerId, command: PeerCommand
) -> tuple[PeerId, Done]:
    """Apply a ban or an alias, and return the peer and a confirmation.

    Raises:
        ConfigError: there is no such peer, or it is this computer.
    """
    peer = find_member(folder, command.peer)
    if peer == here:
        raise ConfigError("that is this computer", "to rename it, run `p2ptrain config set name NAME`")
    book.change(peer, ban=command.ban, alias=command.alias)
    done = []
    if command.ban is not None:
        done.append("is banned from this computer" if command.ban else "is no longer banned")
    if command.alias is not None:
        alias = book.aliases.get(peer_text(peer))
        done.append(f"is called {alias} here" if alias else "no longer has an alias")
    return peer, Done(f"{short(peer)} {', '.join(done) or 'is unchanged'}")
