"""Relayed connections are tried again without the relay: now and then, and when an address changed.

TCP simultaneous open: two sides behind routers dial each other from the ports that they listen on.

Each side's first packet makes its own router expect the other's. That needs routers which keep the port of
what goes out, or give one port to all destinations, and which drop what they do not expect: 70 % of pairs
on the internet (arXiv 2510.27500). Tested on Linux. BSD and macOS have the same options and are untested.
Windows has no SO_REUSEPORT, and its SO_REUSEADDR would let any program take the port: not tried there.
"""

import asyncio
import contextlib
import ipaddress
import random
import socket
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from p2ptrain.net.addresses import Address, AddressFilter, NoWayError, Opened, Path, WayError
from p2ptrain.net.channel.sockets import CAN_SHARE
from p2ptrain.net.reach.connector import connect, race
from p2ptrain.protocol.types import PeerId, Seconds

PUNCH_S: Seconds = 3.0
"""97.6 % of successes come with the first attempt (arXiv 2510.27500), which takes one round trip."""

AGAIN_S: Seconds = 0.05
"""A router that answers with a reset may have done so just before the other side began."""

TARGETS_MAX = 4
"""Addresses that the other side may have: two routers with two of each kind (guess)."""


def bound(here: Address, there: Address) -> socket.socket:
    """Make a socket that begins its connection from a port that is listened on.

    Args:
        here: what is listened on; the host may be empty or that of all addresses.
        there: what it will be connected to.

    Raises:
        OSError: not on this system, or not to an address of that kind.
    """
    if not CAN_SHARE:
        raise NoWayError("this system cannot dial from the port that it listens on")
    family = socket.AF_INET6 if ":" in there.host else socket.AF_INET
    everywhere = not here.host or ipaddress.ip_address(here.host).is_unspecified
    made = socket.socket(family, socket.SOCK_STREAM)
    try:
        made.setblocking(False)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        made.bind(("" if everywhere else here.host, here.port))
    except BaseException:
        made.close()
        raise
    return made


async def punch(
    here: Address, targets: Iterable[Address], allow: AddressFilter, lasts_s: Seconds = PUNCH_S
) -> Opened:
    """Connect with whoever does the same from one of the targets. Who that is, TLS must tell.

    Args:
        here: what this node listens on.
        targets: where the other side is seen from outside.
        allow: says which addresses may be dialled.
        lasts_s: how long it is tried.

    Raises:
        NoWayError: there is no target, or this system cannot do it.
        WayError: it did not work.
    """
    good = [target for target in dict.fromkeys(targets) if allow(target)][:TARGETS_MAX]
    if not good:
        raise NoWayError("it is not known where the other side is seen")
    reasons: list[OSError] = []
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(lasts_s):
            attempts = [partial(_knock, here, target) for target in good]
            opened = await race(attempts, 0.0, reasons.append, lambda opened: opened.socket.close())
            if opened is not None:
                return opened
    raise reasons[0] if reasons else WayError("a router between the two let neither in")


async def _knock(here: Address, target: Address) -> Opened:
    """Dial again and again; only what cannot be done at all ends it."""
    while True:
        made = bound(here, target)
        with contextlib.suppress(OSError):
            return Opened(await connect(target, made), Path("punched", target))
        await asyncio.sleep(AGAIN_S)


UPGRADE_EVERY_S: Seconds = 300.0
"""A try costs both sides a few packets and the relay two calls (guess)."""

SOON_S: Seconds = 15.0
"""After a connection began with a relay: that may have won by a moment (guess)."""

JITTER = 0.2
"""Either way, as a part of that: two ends that started together need not try together."""

AT_ONCE = 4
"""Tries at the same time: after a change of address, all neighbours are tried."""


class Upgrades:
    """Tries again.

    Args:
        relayed: says which peers are reached through a relay now.
        attempt: tries one of them; does not raise.
        rng: decides on the jitter.
    """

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

    def hurry(self) -> None:
        """Try all of them now."""
        self._changed.set()

    async def run(self) -> None:
        """Try again, for ever."""
        while True:
            pause_s = UPGRADE_EVERY_S * (1 + JITTER * (2 * self._rng.random() - 1))
            try:
                async with asyncio.timeout(pause_s):
                    await self._changed.wait()
            except TimeoutError:
                pass
            self._changed.clear()
            await self._try_all()

    async def _try_all(self) -> None:
        free = asyncio.Semaphore(AT_ONCE)

        async def attempt(peer: PeerId) -> None:
            async with free:
                await self._attempt(peer)

        async with asyncio.TaskGroup() as tries:
            for peer in list(self._relayed()):
                tries.create_task(attempt(peer))
