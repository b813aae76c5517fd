"""Measures this computer's uplink, so that uploads leave room on it and `diloco` can size its rounds."""

import asyncio
import ipaddress
import math
import random
from collections import deque
from collections.abc import Callable

from p2ptrain.coordination.budget import LINE_SHARE
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.net import speed_test
from p2ptrain.net.addresses import CARRIER_NAT, is_public
from p2ptrain.net.channel.traffic import BYTES_PER_MBIT
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.transport import Transport
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import PeerId, Seconds, remember, short

POLL_S: Seconds = 1.0

APART_S = (20.0, 300.0, 3600.0)
"""The time after each test, with the last repeated. The first test competes with a newcomer's downloads."""

RETRY_FIRST_S, RETRY_MAX_S = 2.0, 3600.0
"""A member takes one test at a time, and newcomers often ask the same one."""

RESULTS_KEPT = 3
"""The best of these counts: a receiver or another program can slow a test, but nothing speeds it up."""

HOLD_S: Seconds = 2.0
"""Transfers wait this long at most for a test: their bytes are counted when they are queued, not sent."""

RELAYED_SHARE = 0.5
"""A relay has one limit for both directions, and a test uses only one."""

THROTTLE_MIN = BYTES_PER_MBIT
"""A lower result more often comes from a busy computer than from its line."""

FAST_BYTES_PER_S = 100 * BYTES_PER_MBIT
"""The test is too short to fill a faster line, so a throttle would only slow it."""


class UplinkMeter:
    """Tests the upload to members that train, each in turn.

    Args:
        partners: returns the connected members to test against; none while this node does not train.
        report: called with the uplink in bytes a second after each test.
        relayed_share: how much of a relayed test's result counts.
    """

    def __init__(
        self,
        transport: Transport,
        partners: Callable[[], list[PeerId]],
        report: Callable[[float], None],
        relayed_share: float = RELAYED_SHARE,
    ) -> None:
        self._transport, self._partners, self._report = transport, partners, report
        self._results: deque[float] = deque(maxlen=RESULTS_KEPT)
        self._asked: dict[PeerId, Seconds] = {}
        self._tests = self._failures = 0
        self._due = self._retry_at = -math.inf
        self._relayed_share = relayed_share
        self._was_relayed = self._was_near = False

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            await self.update()

    async def update(self) -> None:
        """Run a test if one is due, or if the last was relayed and a direct path has opened."""
        now = loop_time()
        if self._was_near and self._far_partners():  # the local network says nothing about the uplink
            self._results.clear()
            self._tests, self._due, self._was_near = 0, now, False
        is_early = now < self._due and not self._was_relayed
        if is_early or now < self._retry_at or self._transport.bandwidth.up.is_blocked:
            return
        far = self._far_partners()
        partners = far or self._partners()
        ranked = [(self._is_relayed(one), self._asked.get(one, -math.inf), one) for one in partners]
        if not ranked:
            return
        is_relayed, _, peer = min(ranked)
        if is_relayed and now < self._due:
            return
        remember(self._asked, peer, now, limits.REPORTS_MAX)
        try:
            rate = await self._test(peer) * (self._relayed_share if is_relayed else 1.0)
        except (ConnectionError, P2PTrainError) as error:
            logger.debug("the uplink was not measured with %s: %s", short(peer), error)
            spread = random.Random(f"{now} {self._transport.port}").uniform(0.5, 1.5)
            self._retry_at = loop_time() + spread * backoff(self._failures, RETRY_FIRST_S, RETRY_MAX_S)
            self._failures += 1
            return
        logger.debug("the uplink to %s carries %.1f Mbit/s", short(peer), rate / BYTES_PER_MBIT)
        self._due = loop_time() + APART_S[min(self._tests, len(APART_S) - 1)]
        self._tests, self._failures, self._was_relayed = self._tests + 1, 0, is_relayed
        self._was_near = not far
        self._results.append(rate)
        self._report(max(self._results))

    def _far_partners(self) -> list[PeerId]:
        return [peer for peer in self._partners() if not _is_near(self._transport, peer)]

    def _is_relayed(self, peer: PeerId) -> bool:
        path = self._transport.path_to(peer)
        return path is None or path.is_relayed

    async def _test(self, peer: PeerId) -> float:
        transport = self._transport
        # Dialling can take longer than transfers may wait.
        await speed_test.connect(transport, peer)
        with transport.blobs.holding(HOLD_S):
            return await speed_test.uplink(
                transport,
                peer,
                transport.bandwidth.up,
                transport.traffic,
                lambda: transport.moved[0],
            )


async def spare_the_line(transport: Transport, partners: Callable[[], list[PeerId]]) -> None:
    """Throttle uploads to the internet, for a strategy that does not do so itself. Runs until cancelled."""

    def far_partners() -> list[PeerId]:
        return [peer for peer in partners() if not _is_near(transport, peer)]

    def throttle(line: float) -> None:
        transport.throttle.bytes_per_s = (
            max(LINE_SHARE * line, THROTTLE_MIN) if line < FAST_BYTES_PER_S else 0.0
        )

    transport.throttle.spares = lambda peer: _is_near(transport, peer)
    await UplinkMeter(transport, far_partners, throttle, relayed_share=1.0).run()


def _is_near(transport: Transport, peer: PeerId) -> bool:
    """Return whether a peer is on a private network. Addresses of carrier NAT also serve VPNs."""
    path = transport.path_to(peer)
    if path is None or path.is_relayed or path.address is None:
        return False
    host = path.address.host
    return not is_public(host) and ipaddress.ip_address(host) not in CARRIER_NAT
