"""Measures the bandwidth to a member with little traffic, within both users' bandwidth limits.

GET /v1/speed/{bytes}     -> that many random bytes, at most `PIECE_BYTES_MAX`
PUT /v1/speed             up to `PIECE_BYTES_MAX` bytes, which are discarded -> 204
"""

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from aiohttp import web
from msgspec import Struct

from p2ptrain.net.channel.server import peer_of
from p2ptrain.net.channel.traffic import Bandwidth, BandwidthCap, TrafficMeter
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.reach.client import REQUEST_S, Requester, ask
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds

SPEED_PATH = "/v1/speed"

PIECE_BYTES_MAX = limits.MIB
PIECES_BYTES = (64 * limits.KIB, 256 * limits.KIB, PIECE_BYTES_MAX, PIECE_BYTES_MAX)
"""Each piece is sent only if the previous one was fast. At 1 Mbit/s the test ends after the first."""

ENOUGH_S: Seconds = 0.4
ENOUGH_TRIPS = 8
"""A piece that takes this long, and this many round trips, outlasts TCP slow start (guess)."""

PIECE_S: Seconds = 5.0
"""A piece that is expected to take longer is not sent (guess)."""

CAPPED_S: Seconds = 2.0
"""An uplink test sends no piece that takes more of the user's limit."""

TICK_S: Seconds = 1e-6
"""A coarse clock may show no time for a piece."""

ROUND_TRIPS = 3
"""The fastest counts, since the first may include dialling and any may queue behind other traffic."""

REQUESTS_PER_S = 0.2
REQUESTS_BURST = 32
"""Per peer: two tests, at most 9 MiB, which is less than a blob (guess)."""

WRITE_BYTES = 64 * limits.KIB

REFUSAL_BYTES_MAX = 1024
"""Room for the body of an aiohttp error response."""


class LinkSpeed(Struct, frozen=True):
    """Rates in bytes per second. `moved` is the test's traffic in bytes, both directions together."""

    up: float
    down: float
    moved: int


class SpeedTestServer:
    """Serves members' speed tests."""

    def __init__(self, bandwidth: Bandwidth, traffic: TrafficMeter) -> None:
        self._bandwidth = bandwidth
        self._traffic = traffic
        self._busy = False
        self._rates = Buckets(REQUESTS_PER_S, REQUESTS_BURST, limits.PEERS_MAX)

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get(f"{SPEED_PATH}/{{bytes:[0-9]{{1,7}}}}", self._send, allow_head=False),
            web.put(SPEED_PATH, self._receive),
        ]

    async def _send(self, request: web.Request) -> web.StreamResponse:
        left = min(int(request.match_info["bytes"]), PIECE_BYTES_MAX)
        with self._exclusive(request):
            response = web.StreamResponse()
            response.content_length = left
            await response.prepare(request)
            async with asyncio.timeout(REQUEST_S):  # the client has given up by then
                while left:
                    piece = os.urandom(min(left, self._bandwidth.up.piece_bytes(WRITE_BYTES)))
                    await self._bandwidth.up.pay(len(piece))
                    await response.write(piece)
                    self._traffic.add("blobs_up", peer_of(request), len(piece))
                    left -= len(piece)
        return response

    async def _receive(self, request: web.Request) -> web.StreamResponse:
        left = PIECE_BYTES_MAX
        with self._exclusive(request):
            async with asyncio.timeout(REQUEST_S):
                # All that has arrived may be most of the test, and paying for that would hold up weights.
                size = self._bandwidth.down.piece_bytes(WRITE_BYTES)
                async for piece in request.content.iter_chunked(size):
                    self._traffic.add("blobs_down", peer_of(request), len(piece))
                    await self._bandwidth.down.pay(len(piece))
                    left -= len(piece)
                    if left < 0:
                        raise web.HTTPBadRequest
        return web.Response(status=204)

    @contextmanager
    def _exclusive(self, request: web.Request) -> Iterator[None]:
        """Allow one test at a time, because tests share the bandwidth limits with weights."""
        if self._busy or not self._rates.take(peer_of(request), loop_time()):
            raise web.HTTPTooManyRequests
        self._busy = True
        try:
            yield
        except TimeoutError:
            raise ConnectionError("it took too long") from None
        finally:
            self._busy = False


async def round_trip(requester: Requester, peer: PeerId) -> Seconds:
    """Return the round-trip time to a member. Raises as `measure` does."""
    return min([await _take_time(requester, "GET", peer, 0, BandwidthCap()) for _ in range(ROUND_TRIPS)])


async def measure(requester: Requester, peer: PeerId, bandwidth: Bandwidth) -> LinkSpeed:
    """Measure download and then upload speed.

    Raises:
        UnreachableError: the peer did not reply.
        RemoteProtocolError: the reply was longer than requested.
        ConnectionError: the user's settings block transfers.
    """
    trip_s = await round_trip(requester, peer)
    down, received = await _rate(requester, "GET", peer, trip_s, bandwidth.down)
    up, sent = await _rate(requester, "PUT", peer, trip_s, bandwidth.up)
    return LinkSpeed(up, down, received + sent)


async def connect(requester: Requester, peer: PeerId) -> None:
    """Open the connection for a test. Raises as `measure` does."""
    await _take_time(requester, "GET", peer, 0, BandwidthCap())


async def uplink(
    requester: Requester, peer: PeerId, cap: BandwidthCap, traffic: TrafficMeter, sent: Callable[[], int]
) -> float:
    """Return the bytes a second that the uplink carries while a member receives. Raises as `measure` does.

    `sent` counts all that this node uploads, since that shares the uplink. `cap` delays and shortens the
    test, but is not measured.
    """
    trip_s, rate, took_s = await round_trip(requester, peer), 0.0, 0.0
    for size in PIECES_BYTES:
        if _is_enough(took_s, trip_s, size, rate) or (rate and 0 < cap.bytes_per_s * CAPPED_S < size):
            break
        await cap.pay(size)
        before = sent()
        took_s = max(TICK_S, await _take_time(requester, "PUT", peer, size, BandwidthCap()))
        rate = size / max(took_s - trip_s, took_s / 2) + (sent() - before) / took_s
        traffic.add("blobs_up", peer, size)
    return rate


def _is_enough(took_s: Seconds, trip_s: Seconds, next_bytes: int, rate: float) -> bool:
    return took_s >= ENOUGH_S and (took_s >= ENOUGH_TRIPS * trip_s or next_bytes > PIECE_S * rate)


async def _rate(
    requester: Requester, method: str, peer: PeerId, trip_s: Seconds, cap: BandwidthCap
) -> tuple[float, int]:
    """Transfer growing pieces. Return the last one's bytes per second and the total bytes."""
    moved, rate, took_s = 0, 0.0, 0.0
    for size in PIECES_BYTES:
        if _is_enough(took_s, trip_s, size, rate):
            break
        took_s = await _take_time(requester, method, peer, size, cap)
        moved += size
        rate = size / max(took_s - trip_s, took_s / 2)
    return rate, moved


async def _take_time(
    requester: Requester, method: str, peer: PeerId, size: int, cap: BandwidthCap
) -> Seconds:
    started = loop_time()
    await cap.pay(size)
    path, data, expected = f"{SPEED_PATH}/{size}", None, size
    if method == "PUT":
        path, data, expected = SPEED_PATH, os.urandom(size), 0
    reply = await ask(requester, method, peer, path, data=data, bytes_max=expected + REFUSAL_BYTES_MAX)
    if reply.status not in (200, 204) or len(reply.body) != expected:
        raise UnreachableError("it does not accept a speed test now")
    return loop_time() - started
