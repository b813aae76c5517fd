"""The other members as they introduced themselves: kept for the next start, told to who joins."""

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

LOOK_EVERY_S: Seconds = 10.0
"""How often a wrong clock is looked at, and then who was away is tried again (guess)."""

SAVE_EVERY_S: Seconds = 5.0
"""What was heard since then is heard again after a power cut."""


class ContactBook:
    """Signed contacts by peer, in memory and in the swarm's folder.

    Args:
        folder: of the swarm.
        opener: checks them.
    """

    def __init__(self, folder: SwarmFolder, opener: Opener) -> None:
        self._folder = folder
        self._opener = opener
        self._raw: dict[PeerId, bytes] = {}
        self._changed = asyncio.Event()
        self._failed = False

    def load(self) -> tuple[Verified[Message], ...]:
        """Read the file; what is no longer good is left out."""
        contacts = []
        for raw in self._folder.contacts():
            try:
                contacts.append(self._opener.open_statement(raw))
            except RemoteProtocolError as error:
                logger.info("a remembered contact is no longer good: %s", error.detail)
        self._raw = {contact.sender: contact.raw for contact in contacts}
        return tuple(contacts)

    def remember(self, peer: PeerId, raw: bytes) -> None:
        """Keep what a peer says of itself now; of too many, those who said nothing new for longest go."""
        self._raw.pop(peer, None)
        self._raw[peer] = raw
        if len(self._raw) > limits.PEERS_MAX:
            del self._raw[next(iter(self._raw))]
        self._changed.set()

    def forget(self, peer: PeerId) -> None:
        """Keep nothing of a peer."""
        if self._raw.pop(peer, None) is not None:
            self._changed.set()

    def of(self, peer: PeerId) -> Contact | None:
        """What a peer says of itself, if it is good now."""
        with suppress(RemoteProtocolError, KeyError):
            contact = self._opener.open_statement(self._raw[peer]).message
            return contact if isinstance(contact, Contact) else None
        return None

    def name(self, letters: str) -> str:
        """Return what a peer calls itself whose id begins like that; empty: nobody knows."""
        try:
            start = base64.b32decode(letters.upper())
        except ValueError:
            return ""  # a strategy's own word
        peer = next((one for one in self._raw if one.startswith(start)), None)
        contact = self.of(peer) if peer is not None else None
        return clean(contact.name) if contact else ""

    def all(self) -> Iterator[tuple[PeerId, Contact]]:
        """Those that are good now."""
        for peer in list(self._raw):
            contact = self.of(peer)
            if contact is not None:
                yield peer, contact

    def some(self, wanted: Callable[[Contact], bool], most: int) -> list[tuple[PeerId, Contact]]:
        """Return the first few that are as wanted."""
        return list(islice(((peer, one) for peer, one in self.all() if wanted(one)), most))

    def certificates(self) -> Iterator[tuple[PeerId, bytes]]:
        """The members' certificates as their contacts carry them."""
        for peer, contact in self.all():
            yield peer, contact.certificate

    def introductions(self, own: bytes | None, members: Collection[PeerId]) -> list[bytes]:
        """What a new member is told of others: this node first, then who is a member now."""
        here = set(members)
        others = sorted(self._raw, key=lambda peer: peer not in here)
        found = [*([own] if own else []), *(self._raw[peer] for peer in others)]
        return found[: limits.CONTACTS_PER_MESSAGE_MAX]

    async def run(self) -> None:
        """Keep the file up to date, for ever."""
        while True:
            await self._changed.wait()
            await asyncio.sleep(SAVE_EVERY_S)
            await asyncio.to_thread(self.save)  # a disk can take seconds

    def save(self) -> None:
        """Write the file, if anything changed; where the disk is full, that is tried again."""
        if not self._changed.is_set():
            return
        self._changed.clear()
        try:
            self._folder.save_contacts(self._raw)
        except OSError as error:
            self._changed.set()
            if not self._failed:
                logger.warning("the other members could not be noted: %s", error.strerror)
            self._failed = True
        else:
            self._failed = False


async def meet_in_time(
    begins: datetime, meet: Callable[[], Awaitable[bool]], clock: Clock = wall_clock
) -> None:
    """Meet members once the time of day is right: until then the contacts of all of them look invalid.

    A computer with an empty battery learns the time from the internet, often after this program began.

    Args:
        begins: when this node's own certificate does.
        meet: tries whoever is known now; says whether somebody is connected.
        clock: the time of day.
    """
    if clock() >= begins:
        return
    logger.warning("nobody can be met yet: %s", too_early(clock()))
    while True:
        await asyncio.sleep(LOOK_EVERY_S)
        if clock() >= begins and await meet():
            return


def too_early(now: datetime) -> str:
    """Say what is wrong with the clock."""
    return f"this computer's clock says {now:%Y-%m-%d}, and it was no member then; set it right"
