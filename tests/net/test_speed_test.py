"""Speed tests use little traffic, respect bandwidth limits and cannot be abused."""

import asyncio

import pytest

from p2ptrain.net import speed_test as module
from p2ptrain.net.channel.traffic import Bandwidth, TrafficMeter
from p2ptrain.net.reach.client import ask
from p2ptrain.net.speed_test import (
    PIECE_BYTES_MAX,
    PIECES_BYTES,
    REQUESTS_BURST,
    ROUND_TRIPS,
    SPEED_PATH,
    measure,
    round_trip,
)
from p2ptrain.protocol.errors import UnreachableError


async def pair(swarm, **options):
    one, other = await swarm.pair(**options)
    one.transport.learn(other.peer, other.addresses)
    return one, other


async def test_both_directions_and_the_round_trip_are_measured(swarm):
    one, other = await pair(swarm)
    speed = await measure(one.transport, other.peer, one.transport.bandwidth)
    assert speed.up > 0
    assert speed.down > 0
    assert 0 < speed.moved <= 2 * sum(PIECES_BYTES)
    assert sum(other.transport.moved) == speed.moved  # counts towards the daily quota
    assert await round_trip(one.transport, other.peer) < 1


async def test_a_slow_link_is_measured_with_few_bytes(swarm, monkeypatch):
    monkeypatch.setattr(module, "ENOUGH_TRIPS", 0)  # a busy computer has long round trips
    one, other = await pair(swarm, bandwidth=Bandwidth(1, 1))
    speed = await measure(one.transport, other.peer, one.transport.bandwidth)
    assert speed.moved == 2 * PIECES_BYTES[0]
    assert speed.up < 2 * 125_000 * 1.5
    assert speed.down < 2 * 125_000 * 1.5


@pytest.mark.parametrize("trip_s", [0.02, 0.1, 0.3])
@pytest.mark.parametrize("mbit", [1, 5, 50])
async def test_latency_does_not_make_a_link_look_slow(monkeypatch, mbit, trip_s):
    """TCP sends 14 KB in the first round trip of a piece, and then up to twice as many in each."""
    window = 14_000

    async def take_time(asker, method, peer, size, cap):
        nonlocal window
        seconds = trip_s
        while size > 0:
            size -= window
            seconds += max(trip_s if size > 0 else 0.0, window * 8e-6 / mbit)
            window = min(2 * window, max(14_000, int(trip_s * mbit / 8e-6)))
        return seconds

    monkeypatch.setattr(module, "_take_time", take_time)
    rate = (await measure(None, b"", Bandwidth())).down
    assert 0.5 < rate * 8e-6 / mbit < 1.5


@pytest.mark.parametrize("asked", [PIECE_BYTES_MAX + 1, 9_999_999])
@pytest.mark.attack
async def test_a_download_is_limited_to_one_piece(swarm, asked):
    one, other = await pair(swarm)
    answer = await ask(one.transport, "GET", other.peer, f"{SPEED_PATH}/{asked}", bytes_max=PIECE_BYTES_MAX)
    assert len(answer.body) == PIECE_BYTES_MAX


@pytest.mark.attack
async def test_an_upload_is_limited_to_one_piece(swarm, monkeypatch):
    one, other = await pair(swarm)
    monkeypatch.setattr(module, "PIECE_BYTES_MAX", 1000)
    data = bytes(1001)
    answer = await ask(one.transport, "PUT", other.peer, SPEED_PATH, data=data, bytes_max=1000)
    assert answer.status == 400


@pytest.mark.attack
async def test_speed_tests_do_not_starve_transfers(swarm):
    """A burst creates bandwidth debt, with which one member could block all downloads."""
    one, other = await pair(swarm, bandwidth=Bandwidth(0, 4))
    data = bytes(PIECE_BYTES_MAX)
    questions = [ask(one.transport, "PUT", other.peer, SPEED_PATH, data=data, bytes_max=99) for _ in range(8)]
    asking = asyncio.gather(*questions, return_exceptions=True)
    await asyncio.wait([asking], timeout=0.4)
    assert other.transport.bandwidth.down.owe(0, asyncio.get_running_loop().time()) < 1.0
    other.transport.bandwidth.down.bytes_per_s = 0.0
    await asking


@pytest.mark.attack
async def test_speed_tests_are_rate_limited(swarm, monkeypatch):
    monkeypatch.setattr(module, "REQUESTS_PER_S", 0.001)
    one, other = await pair(swarm)
    other.transport.learn(one.peer, one.addresses)
    for _ in range(REQUESTS_BURST // ROUND_TRIPS):
        await round_trip(one.transport, other.peer)
    with pytest.raises(UnreachableError, match="speed test"):
        await round_trip(one.transport, other.peer)
    assert await round_trip(other.transport, one.peer) < 1


async def test_a_truncated_piece_fails_the_measurement(swarm, monkeypatch):
    one, other = await pair(swarm)
    monkeypatch.setattr(module, "PIECE_BYTES_MAX", 1000)
    with pytest.raises(UnreachableError, match="speed test"):
        await measure(one.transport, other.peer, one.transport.bandwidth)


async def test_an_uplink_test_uses_several_connections_if_the_other_end_offers_them(swarm, monkeypatch):
    one, other = await pair(swarm)
    transport = one.transport
    await module.connect(transport, other.peer)
    assert len(transport.client.idle_since(other.peer)) == module.CONNECTIONS
    rate = await module.uplink(transport, other.peer, transport.bandwidth.up, transport.traffic, int)
    assert rate > 0
    assert other.transport.moved[1] == transport.moved[0]


@pytest.mark.attack
async def test_a_part_of_a_piece_must_be_small(swarm):
    one, other = await pair(swarm)
    data = bytes(PIECE_BYTES_MAX // module.CONNECTIONS + 1)
    path = f"{SPEED_PATH}?{module.PART}"
    assert (await ask(one.transport, "PUT", other.peer, path, data=data, bytes_max=1000)).status == 400


@pytest.mark.parametrize("trip_s", [0.03, 0.15, 0.3])
@pytest.mark.parametrize("first_trips_wait_s", [0.0, 0.3])
async def test_the_uplink_of_a_long_line_is_measured_as_it_is(monkeypatch, trip_s, first_trips_wait_s):
    """A burst that overflows the router's buffer of 300 ms takes several times as long."""
    line, window, sent = 2.5e6, 14_000, 0

    async def take_time(asker, method, peer, size, cap):
        nonlocal window, sent
        seconds = trip_s + first_trips_wait_s * (not sent)
        overflows = trip_s > 0.1 and min(size, window) > 0.3 * line
        sent += size
        while size > 0:
            flight = min(size, window)
            size -= flight
            seconds += max(trip_s if size > 0 else 0.0, flight / line)
            window += flight
        return seconds * (5 if overflows else 1)

    monkeypatch.setattr(module, "_take_time", take_time)
    monkeypatch.setattr(module, "_time_upload", lambda *to: take_time(to[0], "PUT", *to[1:], None))
    rate = await module.uplink(None, b"", Bandwidth().up, TrafficMeter(), int)
    assert 0.7 < rate / line < 1.1
