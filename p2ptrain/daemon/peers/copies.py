"""Copes with a second computer that runs a copy of this home folder, and so has this identity.

Peers keep one connection for each identity, and ignore all but its highest boot number. Left alone, two
copies would replace each other's connection every second, and one would stay ignored after the other had
stopped. So one of them stands back for a while, and whichever remains takes a higher boot number.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress

from p2ptrain.control.api import Finding
from p2ptrain.daemon.doctor.findings import failure
from p2ptrain.daemon.doctor.reachability import REPLACED_OFTEN
from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.net.channel.link import REPLACED
from p2ptrain.net.event_loop import loop_time
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.messages import Contact, Contacts
from p2ptrain.protocol.types import PeerId, Seconds

STAND_BACK_S: Seconds = 240.0
"""How soon this node is back once the copy has stopped. Each try interrupts a copy that still runs."""

MEMORY_S: Seconds = 2.5 * STAND_BACK_S
"""The copy that stays must remember the other's last two tries."""

FIGHT_S: Seconds = 60.0
"""Two copies that both redial replace each other `REPLACED_OFTEN` times well within this."""

SUSPECT = 2
"""One replaced connection can come from a change of network."""

SEEN = "another computer uses this identity: one of the two runs a copy of the other's home folder"
REMEDY = "stop the copy; to train there too, delete its home folder and join with the link"


class CopyGuard:
    """Watches the node's inputs for signs of a copy.

    Args:
        boot: this node's boot number.
        reboot: starts signing with a boot number above the given one, and returns it. May raise OSError.
    """

    def __init__(self, driver: Driver, here: PeerId, boot: int, reboot: Callable[[int], int]) -> None:
        self._driver = driver
        self._here = here
        self._boot = boot
        self._reboot = reboot
        self._replaced: deque[tuple[Seconds, PeerId]] = deque(maxlen=limits.PEERS_MAX)
        self._told: set[PeerId] = set()
        self._stood_back_at = -MEMORY_S + loop_time()
        self._return: asyncio.TimerHandle | None = None

    @property
    def stands_back(self) -> bool:
        """Whether this node refuses all connections, so that the copy can work."""
        return self._return is not None

    @property
    def trouble(self) -> Finding | None:
        if self.stands_back:
            return failure("copies", f"{SEEN}, so this one stays disconnected", REMEDY)
        return failure("copies", SEEN, REMEDY) if self._count(FIGHT_S) > SUSPECT else None

    def close(self) -> None:
        if self._return is not None:
            self._return.cancel()

    def observe(self, now: Seconds, event: inputs.Input, _: list[Effect]) -> None:
        match event:
            case inputs.Received() if isinstance(event.message.message, Contacts):
                own = (one for one in event.message.carried if one.sender == self._here)
                boot = max((one.boot for one in own if isinstance(one.message, Contact)), default=0)
                if boot > self._boot:
                    self._outbid(boot)
            case inputs.Offended(offence=Offence.REPLAYED):
                self._tell(event.peer)
            case inputs.PeerDown():
                self._told.discard(event.peer)
                # The bare reason means that this node replaced the peer's connection.
                if event.reason.endswith(REPLACED) and event.reason != REPLACED:
                    self._replaced.append((now, event.peer))
                    self._on_replaced(now)

    def _tell(self, peer: PeerId) -> None:
        """Show a peer whose messages are ignored its own newest contact, whose boot number it must beat."""
        if peer not in self._told and (contact := self._driver.node.signed_contact(peer)):
            self._told.add(peer)
            self._driver.send(peer, Contacts((contact,), (0,)))

    def _on_replaced(self, now: Seconds) -> None:
        if self.stands_back:
            return
        # The one that stood back before does so again at once, so that the two do not take turns.
        has_stood_back = now - self._stood_back_at < MEMORY_S
        if has_stood_back or self._count(FIGHT_S) >= REPLACED_OFTEN:
            self._stand_back(now)
        elif self._count(MEMORY_S) >= SUSPECT:
            self._outbid(self._boot)  # the peer's notice may have been lost

    def _count(self, within_s: Seconds) -> int:
        """Return how often any one peer has lately replaced this node's connection."""
        recent = Counter(peer for at, peer in self._replaced if loop_time() - at < within_s)
        return max(recent.values(), default=0)

    def _stand_back(self, now: Seconds) -> None:
        logger.warning("%s; %s", SEEN, REMEDY)
        self._stood_back_at = now
        self._return = asyncio.get_running_loop().call_later(STAND_BACK_S, self._come_back)
        # A peer that has just dropped this node may still hold a connection for downloads. Unless that is
        # cut too, it goes on asking here for the work of the copy.
        for peer in self._driver.node.members:
            self._driver.transport.hangup(peer, "another computer uses this identity")

    def _come_back(self) -> None:
        self._return = None
        self._outbid(self._boot)
        for peer in self._driver.node.members:
            if peer != self._here:
                self._driver.dial(peer)

    def _outbid(self, boot: int) -> None:
        with suppress(OSError):  # the disk is full, which is reported; the next sign tries again
            self._boot = self._reboot(boot)
