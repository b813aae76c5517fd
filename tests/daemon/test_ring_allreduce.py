"""Ring all-reduce gives identical bits with minimal traffic, and never hangs."""

import asyncio
import math
import os
import socket
import time
from pathlib import Path

import numpy as np
import pytest

from lab.net.ring import measure
from p2ptrain.daemon.training import ring_allreduce
from p2ptrain.daemon.training.ring_allreduce import RingError, RingPosition, average
from p2ptrain.protocol.effects import Reduce
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.inputs import Reduced, ReduceFailed
from p2ptrain.protocol.types import OWN, Ref, Slot
from p2ptrain.trainer.process.messages import ExportValues
from tests.net import conftest
from tests.systems import windows_lacks

swarm = conftest.swarm

SILENCE_S = 1.5
"""The timeout in tests with a silent peer."""

TIMEOUT_S = 30.0
"""The timeout in all other tests, generous for a busy machine."""

OUT = Slot(Ref("mean"))


class Ring:
    """Members of a ring that know each other."""

    def __init__(self, swarm, count: int, values: int) -> None:
        self.swarm, self.count, self.size = swarm, count, values
        rng = np.random.default_rng(7)
        self.given = [rng.standard_normal(values, dtype=np.float32) for _ in range(count)]
        self.weights = [float(1 + at) for at in range(count)]
        self.silence_s = TIMEOUT_S

    async def start(self) -> Ring:
        self.nodes = [await self.swarm.node() for _ in range(self.count)]
        self.group = tuple(node.peer for node in self.nodes)
        for node in self.nodes:
            for other in self.nodes:
                node.transport.learn(other.peer, other.addresses)
        self.name = os.urandom(16).hex()
        return self

    def position(self, rank, /, **changed) -> RingPosition:
        return RingPosition(self.group, rank, self.name, self.silence_s)._replace(**changed)

    async def take_part(self, rank, /, **changed):
        values = self.given[rank].copy()
        position = self.position(rank, **changed)
        try:
            await average(self.nodes[rank].transport.streams, position, values, self.weights[rank])
        except RingError as error:
            return error
        return values

    async def all(self, *without):
        ranks = [rank for rank in range(self.count) if rank not in without]
        return await asyncio.gather(*map(self.take_part, ranks))

    @property
    def mean(self):
        exact = sum(
            weight * given.astype(np.float64)
            for weight, given in zip(self.weights, self.given, strict=True)
            if weight
        )
        return exact / sum(self.weights)


@pytest.fixture
def ring(swarm):
    async def make(count: int, values: int = 300_001) -> Ring:
        return await Ring(swarm, count, values).start()

    return make


@pytest.mark.parametrize("count", [2, 3, 4])
async def test_all_peers_get_identical_bits_with_minimal_traffic(ring, count):
    """Each peer sends 2 (n - 1) / n of the values, within 2 %."""
    ring = await ring(count)
    results = await ring.all()
    assert all(result.tobytes() == results[0].tobytes() for result in results)
    np.testing.assert_allclose(results[0], ring.mean, rtol=0, atol=1e-5)
    least = 2 * (count - 1) / count * ring.size * 4
    for node in ring.nodes:
        assert node.transport.traffic.total.blobs_up == pytest.approx(least, rel=0.02)
        assert node.transport.traffic.total.blobs_down == pytest.approx(least, rel=0.02)


@pytest.mark.parametrize("values", [0, 1, 2, 3, 5])
async def test_fewer_values_than_peers_are_averaged(ring, values):
    ring = await ring(3, values)
    results = await ring.all()
    assert all(result.tobytes() == results[0].tobytes() for result in results)
    np.testing.assert_allclose(results[0], ring.mean, rtol=0, atol=1e-6)


async def test_a_peer_with_zero_weight_gets_the_mean_of_the_others(ring):
    ring = await ring(3, 10)
    ring.weights[1] = 0.0
    ring.given[1][:] = np.nan
    results = await ring.all()
    np.testing.assert_allclose(results[1], ring.mean, rtol=0, atol=1e-6)
    assert results[1].tobytes() == results[0].tobytes()


@pytest.mark.parametrize("gone", [0, 2])
async def test_an_absent_peer_is_blamed_after_one_timeout(ring, gone):
    ring = await ring(4)
    ring.silence_s = 2 * SILENCE_S  # it is also the margin for a busy machine
    started = time.monotonic()
    errors = await ring.all(gone)
    assert time.monotonic() - started < 2 * ring.silence_s
    assert [error.silent for error in errors] == 3 * [ring.group[gone]]


@windows_lacks("`accept` in the event loop, by which this finds the sockets to cut")
async def test_a_peer_that_dies_midway_is_blamed_at_once(ring, monkeypatch):
    accepted, accept = [], socket.socket.accept
    monkeypatch.setattr(socket.socket, "accept", lambda self: accepted.append(accept(self)) or accepted[-1])
    ring = await ring(4, 4_000_000)
    ring.silence_s = SILENCE_S

    async def die():
        node = ring.nodes[1]
        while node.transport.traffic.total.blobs_up < 2_000_000:
            await asyncio.sleep(0.001)
        own = [
            one for one, _ in accepted if one.fileno() >= 0 and one.getsockname()[1] == node.transport.port
        ]
        assert own
        for connection in own:
            connection.shutdown(socket.SHUT_RDWR)
        await node.transport.client.close()

    started = time.monotonic()
    _, errors = await asyncio.gather(die(), ring.all())
    assert time.monotonic() - started < 4 * SILENCE_S
    living = [error for rank, error in enumerate(errors) if rank != 1]
    assert all(isinstance(error, RingError) for error in living)
    assert ring.group[1] in [error.silent for error in living]


async def test_a_different_length_is_refused(ring):
    ring = await ring(3, 1000)
    ring.given[1] = ring.given[1][:-1]
    errors = await ring.all()
    assert any("different size" in str(error) for error in errors)
    assert all(isinstance(error, RingError) for error in errors)


@pytest.mark.parametrize("weight", [math.nan, math.inf, -0.5])
async def test_an_invalid_weight_is_refused(ring, weight):
    ring = await ring(2, 10)
    ring.weights[1] = weight
    errors = await ring.all()
    assert isinstance(errors[0], RingError)


async def test_another_group_of_the_same_name_is_another_ring(ring):
    ring = await ring(3, 10)
    ring.silence_s = SILENCE_S
    swapped = (ring.group[0], ring.group[2], ring.group[1])
    results = await asyncio.gather(
        ring.take_part(0), ring.take_part(1), ring.take_part(2, group=swapped, rank=1)
    )
    assert all(isinstance(result, RingError) for result in results)


async def test_other_ranges_of_the_same_length_are_refused(ring):
    ring = await ring(2, 10)
    errors = await asyncio.gather(ring.take_part(0, ranges=((0, 10),)), ring.take_part(1))
    assert any("size or ring" in str(error) for error in errors)


async def test_blocked_transfers_blame_no_peer(ring):
    three = await ring(3)
    three.nodes[0].transport.bandwidth.down.is_blocked = True
    ends = await three.all()
    assert [type(end) for end in ends] == [RingError] * 3
    assert ends[0].silent is None
    assert all("block transfers" in end.message for end in ends)


async def test_a_peer_that_loses_its_successor_waits_for_the_reason(ring):
    """The successor left because another peer is silent, and that news is still on its way."""
    ring = await ring(4, 1000)
    name = f"ring-{ring.name}"
    before = ring.nodes[3].transport.streams.offer(name, ring.group[0], TIMEOUT_S)
    after = ring.nodes[1].transport.streams.read(ring.group[0], name, TIMEOUT_S)

    async def leave():
        await after.read(1)
        await after.close()
        await asyncio.sleep(0.3)
        before.abort(f"{ring_allreduce.SILENT}{ring_allreduce.peer_text(ring.group[2])}")

    leaving = asyncio.create_task(leave())
    error = await ring.take_part(0)
    await leaving
    assert error.silent == ring.group[2]


async def test_a_lost_successor_is_blamed_if_no_reason_arrives(ring):
    ring = await ring(4, 1000)
    name = f"ring-{ring.name}"
    before = ring.nodes[3].transport.streams.offer(name, ring.group[0], TIMEOUT_S)
    async with ring.nodes[1].transport.streams.read(ring.group[0], name, TIMEOUT_S) as after:
        taking = asyncio.create_task(ring.take_part(0))
        await after.read(1)
    error = await taking
    before.abort("over")
    assert error.silent == ring.group[1]


@pytest.mark.attack
async def test_non_finite_values_fail_the_whole_ring(ring):
    ring = await ring(3)
    ring.given[2][5] = np.nan
    errors = await ring.all()
    assert all(isinstance(error, RingError) for error in errors)
    assert any("not finite" in str(error) for error in errors)


@pytest.mark.attack
async def test_weights_are_bounded(ring):
    ring = await ring(3, 10)
    ring.weights = [1.0, 1.0, 1e300]
    results = await ring.all()
    ring.weights[2] = 4.0
    np.testing.assert_allclose(results[0], ring.mean, rtol=0, atol=1e-6)


@pytest.mark.attack
async def test_a_live_peer_that_sends_nothing_times_out(ring):
    """Heartbeats keep its stream alive, so the ring must count pieces."""
    ring = await ring(3, 1000)
    ring.silence_s = SILENCE_S
    streams = ring.nodes[1].transport.streams
    writer = streams.offer(f"ring-{ring.name}", ring.group[2], 60.0)
    started = time.monotonic()
    errors = await ring.all(1)
    writer.abort("over")
    assert time.monotonic() - started < 2 * ring_allreduce.STALLS * SILENCE_S
    assert all(isinstance(error, RingError) for error in errors)


@pytest.mark.attack
async def test_blaming_an_outsider_or_the_receiver_is_ignored(ring):
    ring = await ring(2, 1000)
    for blamed in (ring.group[0], os.urandom(32)):
        ring.name = os.urandom(16).hex()
        streams = ring.nodes[1].transport.streams
        streams.offer(f"ring-{ring.name}", ring.group[0], TIMEOUT_S).abort(
            f"{ring_allreduce.SILENT}{ring_allreduce.peer_text(blamed)}"
        )
        error = await ring.take_part(0)
        assert isinstance(error, RingError)
        assert error.silent is None


# -- the effect ------------------------------------------------------------------------------------


class Weights:
    """A trainer with one vector."""

    def __init__(self, values) -> None:
        self.values, self.slots = values, {}

    async def move(self, command) -> int:
        if isinstance(command, ExportValues):
            if not np.isfinite(self.values).all():
                raise P2PTrainError("the weights are not finite")
            self.values.tofile(command.path)
        else:
            self.slots[command.out] = np.fromfile(command.path, np.float32)
        return len(self.values)


async def reduce(ring, folder: Path, rank: int):
    replies = []
    effect = Reduce("t", OUT, OWN, ring.weights[rank], ring.group, ring.name, ring.silence_s)
    trainer = Weights(ring.given[rank])
    home = folder / str(rank)
    home.mkdir(exist_ok=True)
    streams = ring.nodes[rank].transport.streams
    await ring_allreduce.reduce(effect, streams, trainer, home, replies.append)
    assert list(home.iterdir()) == []
    (reply,) = replies
    return reply, trainer.slots.get(OUT)


async def test_the_effect_puts_the_mean_into_the_slot(ring, tmp_path):
    ring = await ring(2, 1000)
    (first, one), (second, two) = await asyncio.gather(*(reduce(ring, tmp_path, rank) for rank in (0, 1)))
    assert isinstance(first, Reduced)
    assert isinstance(second, Reduced)
    assert one.tobytes() == two.tobytes()


@pytest.mark.attack
async def test_a_failed_export_aborts_the_ring_at_once(ring, tmp_path):
    ring = await ring(3, 1000)
    ring.given[0][:] = np.inf
    started = time.monotonic()
    replies = await asyncio.gather(*(reduce(ring, tmp_path, rank) for rank in range(3)))
    assert time.monotonic() - started < TIMEOUT_S
    assert [reply for reply, _ in replies][1:] == [
        ReduceFailed("t", replies[1][0].reason, ring.group[0]),
        ReduceFailed("t", replies[2][0].reason, ring.group[0]),
    ]
    assert all(slot is None for _, slot in replies)


@pytest.mark.attack
@pytest.mark.parametrize("name", ["", "../../x", "g" * 32, "a" * 31, "a" * 33, "A" * 32])
async def test_an_invalid_name_touches_no_file(ring, tmp_path, name):
    ring = await ring(2, 4)
    ring.name = name
    reply, _ = await reduce(ring, tmp_path, 0)
    assert isinstance(reply, ReduceFailed)
    assert "name" in reply.reason


def test_the_benchmark_compares_equal_work():
    """`benchmarks.methods` does the timing; this only checks that every method completes."""
    figures = measure(3, 300_000, 0.0, 1)
    assert figures.identical
    assert figures.bytes_over_least == pytest.approx(1, abs=0.02)
    assert min(figures.ring_s, figures.server_s, figures.streamed_s) > 0
