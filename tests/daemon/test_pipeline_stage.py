"""Pipeline stages across two and three nodes, and the failures that end them early."""

import asyncio
import os
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from p2ptrain.daemon.training.pipeline_stage import stage
from p2ptrain.net import streams
from p2ptrain.protocol.effects import Stage
from p2ptrain.protocol.inputs import LearnFailed, Staged
from p2ptrain.trainer.process.messages import PipelineSide, StreamClosed, StreamReceived, StreamSend
from tests.net import conftest

swarm, until = conftest.swarm, conftest.until

SILENCE_S = 1.0
ROUNDS = 3
SIZE = 3_000_000
"""More than a stream buffers."""


class Trainer:
    """Sends bytes forwards and waits for as many to return. The last stage sends them back."""

    def __init__(self, effect: Stage) -> None:
        self._effect = effect
        self._got = dict.fromkeys(PipelineSide, 0)
        self._done = 0
        self.has_started = self.is_over = self.is_stuck = False

    def start_stage(self, effect: Stage, put: Callable[[object], None]) -> bool:
        self._put, self.has_started = put, True
        if effect.before is None:
            self._forward(PipelineSide.AFTER)
        return True

    def send(self, command: StreamReceived | StreamClosed) -> None:
        if self.is_over or self.is_stuck:
            return
        if isinstance(command, StreamClosed):
            peers = {PipelineSide.BEFORE: self._effect.before, PipelineSide.AFTER: self._effect.after}
            return self.end(command.reason, peers[command.side] if command.is_at_fault else None)
        self._got[command.side] += len(command.data)
        if self._got[command.side] < SIZE:
            return
        self._got[command.side] = 0
        if command.side is PipelineSide.BEFORE and self._effect.after is not None:
            return self._forward(PipelineSide.AFTER)
        if self._effect.before is not None:
            self._forward(PipelineSide.BEFORE)
        self._done += 1
        if self._done == ROUNDS:
            self.end()
        elif self._effect.before is None:
            self._forward(PipelineSide.AFTER)

    def end(self, reason: str = "", silent: object = None) -> None:
        self.is_over = True
        self._put(Staged("s", self._done, 0, self._done, 1.0, 0.0, reason, silent))

    def die(self) -> None:
        self.is_over = True
        self._put(None)

    def _forward(self, side: PipelineSide) -> None:
        for _ in range(3):
            self._put(StreamSend("s", side, bytes(SIZE // 3)))


class Pipeline:
    def __init__(self, nodes) -> None:
        self.nodes, self.name = nodes, os.urandom(16).hex()
        peers = [None, *(node.peer for node in nodes), None]
        self.effects = [
            Stage("s", self.name, (at, at + 1), peers[at], peers[at + 2], ROUNDS, 1, "f32", 2.0, SILENCE_S)
            for at in range(len(nodes))
        ]
        self.trainers = [Trainer(effect) for effect in self.effects]

    def start(self, at: int, **options) -> asyncio.Task[object]:
        return asyncio.create_task(self._run(at, **options))

    @property
    def has_started(self) -> bool:
        return all(trainer.has_started for trainer in self.trainers)

    async def _run(self, at: int, **options) -> object:
        replies: list[object] = []
        streams = self.nodes[at].transport.streams
        async with asyncio.timeout(20):
            await stage(self.effects[at], streams, self.trainers[at], replies.append, **options)
        return replies[0] if replies else None


@pytest.fixture
def pipeline(swarm):
    async def make(count: int) -> Pipeline:
        nodes = [await swarm.node() for _ in range(count)]
        for node in nodes:
            for other in nodes:
                node.transport.learn(other.peer, other.addresses)
        return Pipeline(nodes)

    return make


async def test_a_stage_that_cannot_open_both_streams_releases_the_first(pipeline, until, monkeypatch):
    """Otherwise stream slots would leak."""
    monkeypatch.setattr(streams, "OFFERS_MAX", 1)
    stages = await pipeline(3)
    stages.effects[1] = replace(stages.effects[1], meet_s=0.1, silence_s=0.1)
    registry, writers = stages.nodes[1].transport.streams, []
    offer = registry.offer
    monkeypatch.setattr(registry, "offer", lambda *args: writers.append(offer(*args)) or writers[-1])
    assert isinstance(await stages.start(1), LearnFailed)
    (writer,) = writers
    await until(lambda: writer.is_over)


@pytest.mark.parametrize("count", [2, 3])
async def test_bytes_flow_both_ways_until_all_stages_finish(pipeline, count):
    stages = await pipeline(count)
    replies = await asyncio.gather(*(stages.start(at) for at in range(count)))
    assert [(reply.taken, reply.reason) for reply in replies] == [(ROUNDS, "")] * count


async def test_an_absent_neighbour_times_out(pipeline):
    stages = await pipeline(3)
    replies = await asyncio.gather(stages.start(0), stages.start(1))
    assert isinstance(replies[1], LearnFailed)
    assert "could not be formed" in replies[1].reason
    first = replies[0]
    assert isinstance(first, LearnFailed) or (first.taken == 0 and first.reason)


async def test_when_a_trainer_dies_the_others_stop_at_once(pipeline, until):
    stages = await pipeline(3)
    stages.trainers[1].is_stuck = True
    tasks = [stages.start(at) for at in range(3)]
    await until(lambda: stages.has_started)
    stages.trainers[1].die()
    first, second, third = await asyncio.gather(*tasks)
    assert second is None  # the supervisor reports the death instead
    assert first.reason
    assert third.reason
    assert first.silent is third.silent is None


async def test_neighbours_stop_soon_after_a_daemon_disappears(pipeline, until):
    stages = await pipeline(3)
    stages.trainers[1].is_stuck = True
    tasks = [stages.start(at) for at in range(3)]
    await until(lambda: stages.has_started)
    began = asyncio.get_running_loop().time()
    await stages.nodes[1].transport.close()
    tasks[1].cancel()
    first, third = await asyncio.gather(tasks[0], tasks[2])
    assert asyncio.get_running_loop().time() - began < 3 * SILENCE_S
    assert {first.taken, third.taken} == {0}
    assert first.reason
    assert third.reason


async def test_blocked_transfers_stop_the_pipeline_and_blame_no_peer(pipeline):
    stages = await pipeline(2)
    stages.nodes[0].transport.bandwidth.down.is_blocked = True
    first, _ = await asyncio.gather(stages.start(0), stages.start(1))
    assert ("block transfers" in first.reason, first.silent) == (True, None)


async def test_a_pause_while_connecting_stops_the_stage(pipeline):
    stages = await pipeline(2)
    replies = await asyncio.gather(stages.start(0, is_halted=lambda: True), stages.start(1))
    assert isinstance(replies[0], LearnFailed)
    assert "user" in replies[0].reason
    assert isinstance(replies[1], LearnFailed) or replies[1].reason


async def test_an_invalid_name_is_refused(pipeline):
    stages = await pipeline(2)
    stages.effects[0] = Stage("s", "../x", (0, 1), None, stages.nodes[1].peer, 1, 1, "f32", 1.0, 1.0)
    reply = await stages.start(0)
    assert isinstance(reply, LearnFailed)
