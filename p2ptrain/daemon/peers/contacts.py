"""The other members' signed contacts, which are saved so that this node finds them again after a restart."""

import asyncio
import base64
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from itertools import islice

from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.trust.certificates import SwarmVerifier, read_chain
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.messages import Contact, Message
from p2ptrain.protocol.signed_envelope import MessageCodec, Opener, Verified, sender_of
from p2ptrain.protocol.types import PeerId, Seconds, clean, remember

SAVE_EVERY_S: Seconds = 5.0
"""Contacts lost in a power cut are simply received again."""

FORMER_MAX = 64
"""Contacts of departed members that are kept in a swarm where newcomers come and go (guess)."""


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


class ContactRegistry:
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
        """Keep only `FORMER_MAX` contacts besides the current ones: servers first, then the newest."""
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

    def slot_of(self, peer: PeerId) -> int | None:
        """Return the slot in a peer's certificate, which decides its examples."""
        return read_chain(contact.certificate).slot if (contact := self.of(peer)) else None

    def find(self, prefix: str) -> PeerId | None:
        """Return the peer with this id prefix, if its contact is here."""
        try:
            start = base64.b32decode(prefix.upper())
        except ValueError:
            return None  # a strategy's note may hold something other than an id
        return next((one for one in self._raw if one.startswith(start)), None)

    def name(self, prefix: str) -> str:
        """Return the name of the peer with this id prefix, or an empty string."""
        peer = self.find(prefix)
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
