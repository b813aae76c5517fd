"""Measures the bandwidth to a member with little traffic, within both users' bandwidth limits.

GET /speed/{bytes}     -> that many random bytes, at most `PIECE_BYTES_MAX`
PUT /speed             up to `PIECE_BYTES_MAX` bytes, which are discarded -> 204
"""

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from aiohttp import web
from msgspec import Struct

from p2ptrain.net.channel.server import peer_of
from p2ptrain.net.channel.traffic import Bandwidth, BandwidthCap, TrafficMeter
from p2ptrain.net.event_loop import cancel_all, loop_time
from p2ptrain.net.reach.client import REQUEST_S, Requester, ask
from p2ptrain.net.reach.keep_alive import ALIVE_PATH
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds

SPEED_PATH = "/speed"

PART = "part"
"""Query parameter of a request that carries a share of a piece."""

PIECE_BYTES_MAX = limits.MIB
PIECES_BYTES = (64 * limits.KIB, 256 * limits.KIB, PIECE_BYTES_MAX, PIECE_BYTES_MAX)
"""Each piece is sent only if the previous one was fast. At 1 Mbit/s the test ends after the first."""

SMALL_PIECES = 2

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

CONNECTIONS = 4
"""An uplink test spreads each piece over this many. Rounds use several too, and on a line with loss one
connection shows only its own speed."""

BUFFER_S: Seconds = 0.2
"""On a long line, the last piece takes only this long. It leaves in one burst, which must fit the router's
buffer."""

REQUESTS_PER_S = 0.2
REQUESTS_BURST = 32
"""Per peer: four tests, at most 32 MiB. The requests of one piece count as one."""

WRITE_BYTES = 64 * limits.KIB

REFUSAL_BYTES_MAX = 1024
"""Room for the body of an aiohttp error response."""


class LinkSpeed(Struct, frozen=True):
    """Rates in bytes per second. `moved` is the test's traffic in bytes, both directions together."""

    up: float
    down: float
    moved: int


class _Piece(NamedTuple):
    """An upload of the test. `beside` is what else this node sent meanwhile."""

    size: int
    took_s: Seconds
    beside: int

    def rate(self, trip_s: Seconds) -> float:
        return self.size / max(self.took_s - trip_s, self.took_s / 3) + self.beside / self.took_s


class SpeedTestServer:
    """Serves members' speed tests."""

    def __init__(self, bandwidth: Bandwidth, traffic: TrafficMeter) -> None:
        self._bandwidth = bandwidth
        self._traffic = traffic
        self._running: Counter[PeerId] = Counter()
        self._rates = Buckets(CONNECTIONS * REQUESTS_PER_S, CONNECTIONS * REQUESTS_BURST, limits.PEERS_MAX)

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
        """Allow one test at a time, because tests share the bandwidth limits with weights.

        Small parts of a piece may come together, on connections of their own.
        """
        peer = peer_of(request)
        is_part = request.method == "PUT" and PART in request.query
        if is_part and not 0 < (request.content_length or 0) <= PIECE_BYTES_MAX // CONNECTIONS:
            raise web.HTTPBadRequest
        shares = 1 if is_part else CONNECTIONS
        if self._running.total() > self._running[peer] or self._running[peer] + shares > CONNECTIONS:
            raise web.HTTPTooManyRequests
        if not self._rates.take(peer, loop_time(), shares):
            raise web.HTTPTooManyRequests
        self._running[peer] += shares
        try:
            yield
        except TimeoutError:
            raise ConnectionError("it took too long") from None
        finally:
            self._running -= Counter({peer: shares})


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
    """Open the connections for an uplink test. Raises UnreachableError."""
    await _together([ask(requester, "GET", peer, ALIVE_PATH, bytes_max=0) for _ in range(CONNECTIONS)])


async def uplink(
    requester: Requester,
    peer: PeerId,
    cap: BandwidthCap,
    traffic: TrafficMeter,
    sent: Callable[[], int],
) -> float:
    """Return the bytes a second that the uplink carries while a member receives. Raises as `measure` does.

    `sent` counts all that this node uploads, since that shares the uplink. `cap` delays and shortens the
    test, but is not measured. Call `connect` first.
    """
    trip_s = await round_trip(requester, peer)
    pieces: list[_Piece] = []
    for planned in PIECES_BYTES:
        size, last = planned, pieces[-1] if pieces else None
        if last is not None:
            rate = last.rate(trip_s)
            if planned == last.size and trip_s > BUFFER_S / 2:
                size = round(min(max(rate * BUFFER_S, planned / 4), planned))
            if _is_enough(last.took_s, trip_s, size, rate) or 0 < cap.bytes_per_s * CAPPED_S < size:
                break
        await cap.pay(size)
        before = sent()
        took_s = max(TICK_S, await _time_upload(requester, peer, size))
        pieces.append(_Piece(size, took_s, sent() - before))
        traffic.add("blobs_up", peer, size)
    # If a queue lengthened the first round trips and has gone since, the line would look too fast.
    trip_s = min(trip_s, await _take_time(requester, "GET", peer, 0, BandwidthCap()))
    # A lost packet can spoil any one piece, but the small first ones say little.
    return max(piece.rate(trip_s) for piece in pieces[SMALL_PIECES:] or pieces[-1:])


async def _time_upload(requester: Requester, peer: PeerId, size: int) -> Seconds:
    part, path, started = os.urandom(size // CONNECTIONS), f"{SPEED_PATH}?{PART}", loop_time()
    asked = [
        ask(requester, "PUT", peer, path, data=part, bytes_max=REFUSAL_BYTES_MAX) for _ in range(CONNECTIONS)
    ]
    if any(reply.status != 204 for reply in await _together(asked)):
        raise UnreachableError("it does not accept a speed test now")
    return loop_time() - started


async def _together[T](work: list[Coroutine[Any, Any, T]]) -> list[T]:
    """Run requests at once. None outlives the failure of another."""
    tasks = [asyncio.create_task(one) for one in work]
    try:
        return await asyncio.gather(*tasks)
    finally:
        await cancel_all(tasks)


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
