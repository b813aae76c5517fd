"""TCP hole punching: two peers behind NATs dial each other from their listening ports.

Each side's first packet opens its own router for the other's. The routers must use one external port for all
destinations and silently drop unexpected packets, which holds for 70 % of pairs (arXiv 2510.27500). This is
tested on Linux; BSD and macOS have the same options. It is disabled on Windows, which lacks SO_REUSEPORT and
whose SO_REUSEADDR would let any program take the port.
"""

import asyncio
import contextlib
import ipaddress
import random
import socket
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from p2ptrain.net.addresses import (
    Address,
    AddressFilter,
    ConnectionPath,
    NoRouteError,
    OpenSocket,
    RouteError,
    family_of,
)
from p2ptrain.net.channel.sockets import CAN_SHARE, close_on_error, wait_for_event
from p2ptrain.net.reach.connector import connect, race
from p2ptrain.protocol.types import PeerId, Seconds

PUNCH_S: Seconds = 3.0
"""97.6 % of successes come with the first attempt (arXiv 2510.27500), which takes one round trip."""

AGAIN_S: Seconds = 0.05
"""Retry delay: a router may have sent a reset just before the other side started."""

TARGETS_MAX = 4
"""The peer's addresses to try: two routers with two each (guess)."""


def bound(here: Address, there: Address) -> socket.socket:
    """Return a socket bound to the listening address `here`, for dialling `there`. May raise OSError."""
    if not CAN_SHARE:
        raise NoRouteError("this system cannot dial from the port that it listens on")
    everywhere = not here.host or ipaddress.ip_address(here.host).is_unspecified
    with close_on_error(socket.socket(family_of(there.host), socket.SOCK_STREAM)) as sock:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.bind(("" if everywhere else here.host, here.port))
    return sock


async def punch(
    here: Address, targets: Iterable[Address], allow: AddressFilter, lasts_s: Seconds = PUNCH_S
) -> OpenSocket:
    """Dial a peer's observed addresses from `here` while it does the same. TLS must then authenticate it.

    Raises:
        NoRouteError: there is no allowed target, or this system cannot punch holes.
        RouteError: there was no connection within `lasts_s`.
    """
    good = [target for target in dict.fromkeys(targets) if allow(target)][:TARGETS_MAX]
    if not good:
        raise NoRouteError("the peer's public address is not known")
    reasons: list[OSError] = []
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(lasts_s):
            attempts = [partial(_keep_dialling, here, target) for target in good]
            opened = await race(attempts, 0.0, reasons.append, lambda opened: opened.socket.close())
            if opened is not None:
                return opened
    raise reasons[0] if reasons else RouteError("a router blocked hole punching")


async def _keep_dialling(here: Address, target: Address) -> OpenSocket:
    """Dial repeatedly, giving up only if the socket cannot be bound."""
    while True:
        sock = bound(here, target)
        with contextlib.suppress(OSError):
            return OpenSocket(await connect(target, sock), ConnectionPath("punched", target))
        await asyncio.sleep(AGAIN_S)


UPGRADE_EVERY_S: Seconds = 300.0
"""An attempt costs each side a few packets and the relay two calls (guess)."""

FIRST_UPGRADE_S: Seconds = 15.0
"""Delay before the first upgrade, since the relay may have won the race only narrowly (guess)."""

JITTER = 0.2
"""Relative jitter in both directions, so that the two ends do not retry together."""

UPGRADES_AT_ONCE = 4
"""Concurrent upgrades. After an address change, all neighbours are tried."""


class RelayUpgrader:
    """Periodically tries to connect directly to the `relayed` peers. `attempt` must not raise."""

    def __init__(
        self,
        relayed: Callable[[], Iterable[PeerId]],
        attempt: Callable[[PeerId], Awaitable[object]],
        rng: random.Random,
    ) -> None:
        self._relayed = relayed
        self._attempt = attempt
        self._rng = rng
        self._changed = asyncio.Event()

    def try_now(self) -> None:
        """Try all relayed peers now."""
        self._changed.set()

    async def run(self) -> None:
        while True:
            pause_s = UPGRADE_EVERY_S * (1 + JITTER * (2 * self._rng.random() - 1))
            await wait_for_event(self._changed, pause_s)
            self._changed.clear()
            await self._try_all()

    async def _try_all(self) -> None:
        free = asyncio.Semaphore(UPGRADES_AT_ONCE)

        async def attempt(peer: PeerId) -> None:
            async with free:
                await self._attempt(peer)

        async with asyncio.TaskGroup() as tries:
            for peer in list(self._relayed()):
                tries.create_task(attempt(peer))
