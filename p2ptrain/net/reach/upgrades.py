"""Decides when to try to replace a relayed connection with a direct one."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable

from p2ptrain.net.event_loop import Background, wait_for_event
from p2ptrain.protocol.types import PeerId, Seconds

UPGRADE_EVERY_S: Seconds = 300.0
"""An attempt costs each side a few packets and the relay two calls (guess)."""

FIRST_UPGRADE_S: Seconds = 1.0
EARLY_UPGRADES_S = (10.0, 60.0)
"""Delays before the first upgrades of a new connection. Between distant members the relay wins the race, and
a punch can fail by chance."""

JITTER = 0.2
"""Relative jitter in both directions, so that the two ends do not retry together."""

UPGRADES_AT_ONCE = 16
"""Concurrent upgrades. One that fails takes up to 10 s, and a newcomer among 64 has 63 to try."""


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
        self._free = asyncio.Semaphore(UPGRADES_AT_ONCE)
        self._early: set[PeerId] = set()
        self._background = Background()

    def try_soon(self, peer: PeerId) -> None:
        """Try a peer that has a new relayed connection, a few times."""
        if peer not in self._early:
            self._early.add(peer)
            self._background.start(self._try_early(peer))

    def try_now(self) -> None:
        """Try all relayed peers now."""
        self._changed.set()

    async def run(self) -> None:
        try:
            while True:
                await wait_for_event(self._changed, self._jittered(UPGRADE_EVERY_S))
                self._changed.clear()
                async with asyncio.TaskGroup() as tries:
                    for peer in list(self._relayed()):
                        tries.create_task(self._try(peer))
        finally:
            await self._background.cancel()

    async def _try_early(self, peer: PeerId) -> None:
        try:
            for delay_s in (FIRST_UPGRADE_S, *EARLY_UPGRADES_S):
                await asyncio.sleep(self._jittered(delay_s))
                await self._try(peer)
        finally:
            self._early.discard(peer)

    async def _try(self, peer: PeerId) -> None:
        async with self._free:
            if peer in self._relayed():
                await self._attempt(peer)

    def _jittered(self, delay_s: Seconds) -> Seconds:
        return delay_s * (1 + JITTER * (2 * self._rng.random() - 1))
