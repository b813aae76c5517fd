"""The members' signed contacts, saved for the next start and passed on to new members."""

import asyncio
import base64
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from datetime import datetime
from itertools import islice

from p2ptrain.daemon.logs import logger
from p2ptrain.daemon.swarms import SwarmFolder
from p2ptrain.net.trust.certificates import Clock, wall_clock
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.messages import Contact, Message
from p2ptrain.protocol.signed_envelope import Opener, Verified
from p2ptrain.protocol.types import PeerId, Seconds, clean

CLOCK_CHECK_EVERY_S: Seconds = 10.0
"""How often to recheck a wrong clock, and then to retry known members (guess)."""

SAVE_EVERY_S: Seconds = 5.0
"""Contacts lost in a power cut are simply received again."""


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
        self._raw.pop(peer, None)
        self._raw[peer] = raw
        if len(self._raw) > limits.PEERS_MAX:
            del self._raw[next(iter(self._raw))]
        self._changed.set()

    def forget(self, peer: PeerId) -> None:
        if self._raw.pop(peer, None) is not None:
            self._changed.set()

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
        for peer in list(self._raw):
            contact = self.of(peer)
            if contact is not None:
                yield peer, contact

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


async def meet_in_time(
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
    logger.warning("cannot connect to peers yet: %s", too_early(clock()))
    while True:
        await asyncio.sleep(CLOCK_CHECK_EVERY_S)
        if clock() >= valid_from and await connect():
            return


def too_early(now: datetime) -> str:
    return f"this computer's clock says {now:%Y-%m-%d}, which is before it joined; correct the clock"
