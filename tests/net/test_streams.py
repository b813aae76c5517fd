"""Streams between two members: in order, for one reader, at the reader's pace, and never a hang."""

import asyncio
import os
import struct
import time

import pytest
from aiohttp import web

from p2ptrain.net import streams, transport
from p2ptrain.net.channel.traffic import Bandwidth
from p2ptrain.net.event_loop import cancel_all
from p2ptrain.net.streams import StreamAbortedError, StreamLostError
from p2ptrain.protocol.errors import LocalProtocolError, RemoteProtocolError
from p2ptrain.protocol.limits import KIB, MIB
from p2ptrain.protocol.types import PeerId
from tests.net import virtual

NAME = "0123456789abcdef" * 2
SILENCE_S = 30.0
SHORT_S = 0.4
"""Only for waits that are meant to time out, since a busy computer can take longer to connect."""


@pytest.fixture(autouse=True)
def quick_shutdown(monkeypatch):
    monkeypatch.setattr("p2ptrain.net.channel.server.SHUTDOWN_S", 0.1)


class Pair:
    """A node that offers, and one that reads."""

    def __init__(self, swarm) -> None:
        self.swarm = swarm

    async def start(self, **options) -> None:
        self.there, self.here = await self.swarm.pair(**options)
        self.here.transport.learn(self.there.peer, self.there.addresses)

    def offer(self, name=NAME, reader=None, silence_s=SILENCE_S):
        return self.there.transport.streams.offer(name, reader or self.here.peer, silence_s)

    def read(self, name=NAME, silence_s=SILENCE_S, by=None):
        return (by or self.here).transport.streams.read(self.there.peer, name, silence_s)

    async def stranger(self):
        """Another member that knows all names."""
        node = await self.swarm.node()
        node.transport.learn(self.there.peer, self.there.addresses)
        return node


@pytest.fixture
async def pair(swarm):
    pair = Pair(swarm)
    await pair.start()
    return pair


async def say(writer, *data) -> None:
    for piece in data:
        await writer.write(piece)
    await writer.end()


async def test_all_bytes_come_in_order_and_once(pair):
    data = os.urandom(3 * MIB + 17)
    async with pair.read() as reader:
        saying = asyncio.create_task(say(pair.offer(), data[:5], data[5:]))
        got = bytearray(len(data))
        await reader.read_into(memoryview(got))
        await reader.expect_end()
        await saying
    assert got == data
    assert pair.here.transport.traffic.total.blobs_down == pytest.approx(len(data), rel=0.001)
    assert pair.there.transport.traffic.total.blobs_up == pair.here.transport.traffic.total.blobs_down


@pytest.mark.attack
@pytest.mark.parametrize("side", ["reader", "writer"])
async def test_a_stream_ends_when_either_side_refuses_the_other(swarm, monkeypatch, side):
    monkeypatch.setattr(transport, "CLOSE_S", 0.05)
    banned: set[PeerId] = set()
    pair = Pair(swarm)
    await pair.start(refused=banned.__contains__)
    me, other = (pair.here, pair.there) if side == "reader" else (pair.there, pair.here)
    writer = pair.offer()
    async with pair.read(silence_s=60.0) as reader:
        await writer.write(b"first")
        assert await reader.read(5) == b"first"
        banned.add(other.peer)
        me.transport.hangup(other.peer, "banned")
        async with asyncio.timeout(20.0):
            with pytest.raises(StreamLostError, match="disconnected"):
                await reader.read(1)


async def test_pieces_can_be_read_as_they_come(pair):
    saying = asyncio.create_task(say(pair.offer(), b"one", b"two"))
    async with pair.read() as reader:
        assert [await reader.some() for _ in range(3)] == [b"one", b"two", b""]
    await saying


async def test_a_reader_waits_for_an_offer_that_comes_late(pair):
    async def later():
        await asyncio.sleep(0.3)
        await say(pair.offer(), b"late")

    saying = asyncio.create_task(later())
    async with pair.read() as reader:
        assert await reader.read(4) == b"late"
        await reader.expect_end()
    await saying


async def test_waiting_for_an_offline_peer_times_out(pair):
    await pair.there.transport.close()
    began = time.monotonic()
    async with pair.read(silence_s=SHORT_S) as reader:
        with pytest.raises(StreamLostError, match="no stream"):
            await reader.open()
    assert SHORT_S <= time.monotonic() - began < SILENCE_S


async def test_an_offer_that_never_comes_ends_the_wait(pair):
    async with pair.read(silence_s=SHORT_S) as reader:
        with pytest.raises(StreamLostError, match="does not offer it"):
            await reader.read(1)


def test_an_unreachable_writer_is_retried_with_backoff():
    """Each attempt may cost three calls, and a relay allows a pair only one every 2 s."""
    line = virtual.Transport()
    asked = []

    def get(peer, path, headers=None):
        asked.append(asyncio.get_running_loop().time())
        return virtual.Transport.get(line, peer, path, headers)

    async def read() -> None:
        line.download = get
        with pytest.raises(StreamLostError, match="no address is known"):
            await streams.StreamReader(line, PeerId(bytes(32)), NAME, 30.0).open()

    virtual.run(read())
    assert 4 <= len(asked) <= 9
    assert asked[1] < 1.0


async def test_a_quiet_writer_is_not_a_silent_one(pair, monkeypatch):
    monkeypatch.setattr(streams, "HEARTBEAT_S", 0.1)
    writer = pair.offer()

    async def slowly():
        await writer.write(b"a")
        await asyncio.sleep(2.5)
        await say(writer, b"b")

    saying = asyncio.create_task(slowly())
    async with pair.read() as reader:
        assert await reader.read(1) == b"a"
        reader.silence_s = 2.0
        assert await reader.read(1) == b"b"
        await reader.expect_end()
    await saying


async def test_a_slow_reader_slows_the_writer_down(pair):
    """Data in flight is limited to the writer's buffer and the two kernel buffers."""
    writer, given = pair.offer(), 0

    async def pour():
        nonlocal given
        for _ in range(200):
            await writer.write(bytes(256 * KIB))
            given += 256 * KIB

    pouring = asyncio.create_task(pour())
    async with pair.read() as reader:
        await reader.read(1)
        before = 0
        while given > before:
            before = given
            await asyncio.sleep(0.2)
        assert streams.BUFFER_BYTES <= given < 16 * MIB
    with pytest.raises(StreamLostError):
        await pouring


async def test_a_closed_reader_is_noticed_at_once(pair):
    writer = pair.offer()
    async with pair.read() as reader:
        await writer.write(b"x")
        await reader.read(1)
    began = time.monotonic()
    with pytest.raises(StreamLostError, match="disconnected"):
        await say(writer, bytes(8 * MIB))
    assert time.monotonic() - began < SILENCE_S


async def test_a_stalled_reader_is_dropped(pair):
    writer = pair.offer(silence_s=SHORT_S)
    with pytest.raises(StreamLostError, match="stalled"):
        await say(writer, bytes(2 * MIB))
    assert writer.is_over


async def test_an_abort_arrives_at_once_with_its_reason(pair):
    writer = pair.offer()
    async with pair.read() as reader:
        await writer.write(b"x")
        await reader.read(1)
        began = time.monotonic()
        writer.abort("the disk is \x1b[31mfull")
        with pytest.raises(StreamAbortedError) as caught:
            await reader.read(1)
        assert time.monotonic() - began < SILENCE_S / 3
    assert "the disk is" in str(caught.value)
    assert "\x1b" not in str(caught.value)


async def test_a_late_reader_gets_the_abort_too(pair):
    pair.offer().abort("no")
    async with pair.read() as reader:
        with pytest.raises(StreamAbortedError, match="no"):
            await reader.read(1)


async def test_a_writer_that_dies_is_noticed_at_once(pair):
    writer = pair.offer()
    async with pair.read() as reader:
        await writer.write(b"x")
        await reader.read(1)
        closing = asyncio.create_task(pair.there.transport.close())
        with pytest.raises((StreamLostError, StreamAbortedError)):
            await asyncio.wait_for(reader.read(1), 20)
        await closing


async def test_a_stream_of_the_wrong_length_is_an_error(pair):
    first = asyncio.create_task(say(pair.offer(), b"abc"))
    async with pair.read() as reader:
        with pytest.raises(RemoteProtocolError, match="too early"):
            await reader.read(4)
    await first
    await pair.offer().write(b"abcd")
    async with pair.read() as reader:
        await reader.read(3)
        with pytest.raises(RemoteProtocolError, match="longer"):
            await reader.expect_end()


async def test_bandwidth_limits_apply_to_streams(swarm):
    pair = Pair(swarm)
    await pair.start(bandwidth=Bandwidth(up_mbit=8))
    saying = asyncio.create_task(say(pair.offer(), bytes(MIB)))

    async def three_seconds():
        """On a busy machine they take longer, as the limiter's waits do."""
        for _ in range(300):
            await asyncio.sleep(0.01)

    began, limit = time.monotonic(), asyncio.create_task(three_seconds())
    async with pair.read() as reader:
        await reader.read(MIB)
        await reader.expect_end()
    await saying
    assert limit.cancel()
    assert time.monotonic() - began > 0.8


async def test_a_name_is_offered_once_to_the_same_reader(pair):
    pair.offer()
    with pytest.raises(LocalProtocolError):
        pair.offer()
    pair.offer(reader=pair.there.peer)


async def test_unread_offers_do_not_pile_up(pair, monkeypatch):
    monkeypatch.setattr(streams, "OFFERS_MAX", 2)
    pair.offer(NAME, silence_s=1.0).abort("over")
    pair.offer(NAME[:-1] + "0")
    with pytest.raises(LocalProtocolError, match="2 already"):
        pair.offer(NAME[:-1] + "1")
    await asyncio.sleep(1.05)
    pair.offer(NAME[:-1] + "1")


# -- attacks ---------------------------------------------------------------------------------------


@pytest.mark.attack
async def test_another_member_that_knows_the_name_gets_nothing_and_takes_nothing_away(pair):
    thief = await pair.stranger()
    async with pair.read(silence_s=SHORT_S, by=thief) as stolen:
        writer = pair.offer()
        await writer.write(b"secret")
        with pytest.raises(StreamLostError, match="does not offer it"):
            await stolen.read(1)
    saying = asyncio.create_task(say(writer))
    async with pair.read() as reader:
        assert await reader.read(6) == b"secret"
        await reader.expect_end()
    await saying


@pytest.mark.attack
async def test_a_stream_is_read_once(pair):
    writer = pair.offer()
    async with pair.read() as reader, pair.read(silence_s=SHORT_S) as again:
        await writer.write(b"x")
        assert await reader.read(1) == b"x"
        with pytest.raises(StreamLostError):
            await again.read(1)


@pytest.mark.attack
@pytest.mark.parametrize("name", ["../../blob", "a" * 15, "A" * 32, "a" * 81, "%2e%2e%2f" + "a" * 20])
async def test_invalid_names_are_not_found(pair, name):
    async with pair.here.transport.get(pair.there.peer, f"/flow/{name}") as answer:
        assert answer.status == 404


@pytest.mark.attack
async def test_guessing_names_takes_few_slots(pair, monkeypatch, until):
    """A guesser's surplus requests are refused, and other readers are still served."""
    monkeypatch.setattr(streams, "ABSENT_S", SILENCE_S)
    monkeypatch.setattr(streams, "READERS_PER_PEER_MAX", 2)
    guesser = await pair.stranger()
    asked = []

    async def guess(number):
        async with guesser.transport.get(pair.there.peer, f"/flow/{number:032x}") as answer:
            asked.append(answer.status)

    guessing = [asyncio.create_task(guess(number)) for number in range(8)]
    await until(lambda: len(asked) == 6)
    saying = asyncio.create_task(say(pair.offer(), b"x"))
    async with pair.read() as reader:
        assert await reader.read(1) == b"x"
        await reader.expect_end()
    await saying
    assert asked == 6 * [503]
    await cancel_all(guessing)


async def test_a_request_for_an_unknown_name_is_not_held_for_ever(pair, monkeypatch):
    monkeypatch.setattr(streams, "ABSENT_S", 0.1)
    async with pair.here.transport.get(pair.there.peer, f"/flow/{NAME}") as answer:
        assert answer.status == 404


def hostile(*said, beat_s=0.05, forever=b""):
    """A server that sends these bytes for every name and then repeats `forever`."""

    async def serve(request):
        response = web.StreamResponse()
        await response.prepare(request)
        for data in said:
            await response.write(data)
        while forever:
            await response.write(forever)
            await asyncio.sleep(beat_s)
        return response

    return [web.get("/flow/{name}", serve)]


async def liar(swarm, monkeypatch, *said, **options):
    monkeypatch.setattr(streams.Streams, "routes", lambda _: hostile(*said, **options))
    pair = Pair(swarm)
    await pair.start()
    return pair


@pytest.mark.attack
@pytest.mark.parametrize("length", [streams.PIECE_BYTES + 1, 2**31, 0xFFFF_FFFD])
async def test_a_piece_that_is_too_long_is_not_waited_for(swarm, monkeypatch, length):
    pair = await liar(swarm, monkeypatch, struct.pack(">I", length), forever=b"x")
    async with pair.read() as reader:
        with pytest.raises(RemoteProtocolError, match="a piece of"):
            await reader.some()


@pytest.mark.attack
async def test_the_abort_reason_is_limited(swarm, monkeypatch):
    pair = await liar(swarm, monkeypatch, struct.pack(">II", streams.ABORT, 10**6), forever=b"x")
    async with pair.read() as reader:
        with pytest.raises(RemoteProtocolError, match="a piece of"):
            await reader.some()


@pytest.mark.attack
async def test_a_cut_is_not_mistaken_for_the_end(swarm, monkeypatch):
    pair = await liar(swarm, monkeypatch, struct.pack(">I", 3) + b"ab")
    async with pair.read() as reader:
        with pytest.raises(StreamLostError, match="disconnected"):
            await reader.read(3)


@pytest.mark.attack
async def test_endless_heartbeats_need_the_callers_timeout(swarm, monkeypatch):
    """Heartbeats keep a stream alive, so the reader needs its own deadline."""
    pair = await liar(swarm, monkeypatch, forever=bytes(4))
    async with pair.read() as reader:
        await reader.open()
        reader.silence_s = 2.0
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(2.5):
                await reader.read(1)


@pytest.mark.attack
async def test_a_refused_reader_is_cut_off(swarm):
    banned = set()
    pair = Pair(swarm)
    await pair.start(refused=banned.__contains__)
    writer = pair.offer()
    async with pair.read() as reader:
        await writer.write(b"x")
        await reader.read(1)
        banned.add(pair.here.peer)
        with pytest.raises(StreamLostError):
            await asyncio.wait_for(reader.read(1), 20)
