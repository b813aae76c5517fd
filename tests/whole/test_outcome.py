"""Whole daemons in virtual time: a server keeps how a run has ended, and latecomers change nothing."""

import asyncio

import pytest
from msgspec.structs import replace

from lab.whole.public_swarm import PublicSwarm, check
from p2ptrain.home import result
from p2ptrain.home.result import outcome_of
from p2ptrain.net.trust.certificates import wall_clock

STRATEGIES = [
    "allreduce",
    "diloco",
    "federated",
    "gossip",
    "layerwise",
    "parameter_server",
    "polytope",
    "restart",
]


async def until(condition, what):
    for _ in range(3000):
        if found := condition():
            return found
        await asyncio.sleep(0.1)
    raise AssertionError(what)


def has_tested(computer):
    return computer.node is not None and computer.node.context.result.test is not None


def kept_file(server):
    ended = outcome_of(server.folder)
    return ended and ended.is_kept and (server.folder.kept / ended.blob).read_bytes()


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_the_server_has_the_result_of_a_founder_that_leaves_at_once(strategy):
    async def story(swarm: PublicSwarm) -> None:
        public = await swarm.found({}, strategy=strategy, steps=60)
        server = await swarm.enter(public, trains=False)
        await until(lambda: has_tested(swarm.founder), "it does not end")
        await swarm.founder.stop()
        record = result.read(swarm.founder.folder).result
        assert kept_file(server) == (swarm.founder.folder.blobs / record.settled_offer.blob).read_bytes()
        assert outcome_of(server.folder).score.loss == record.test.loss

    check(story)


def test_a_server_that_comes_after_the_end_gets_the_result():
    async def story(swarm: PublicSwarm) -> None:
        public = await swarm.found({}, steps=20)
        await until(lambda: outcome_of(swarm.founder.folder), "it does not end")
        ended = outcome_of(swarm.founder.folder)
        server = await swarm.enter(public, trains=False)
        await until(lambda: kept_file(server), "the server lacks the weights")
        assert outcome_of(server.folder).score == ended.score

    check(story)


def test_an_outcome_outlasts_restarts_and_latecomers_but_not_a_new_goal():
    async def story(swarm: PublicSwarm) -> None:
        public = await swarm.found({}, steps=60)
        server = await swarm.enter(public, trains=False)
        await swarm.command(swarm.founder, lambda folder: delegate(folder, server))
        await until(lambda: kept_file(server), "the server lacks the weights")
        public, ended = await swarm.invite(swarm.founder), outcome_of(server.folder)
        for one in (server, swarm.founder):
            await one.stop()
            one.start()
            await asyncio.sleep(30)
        await swarm.founder.stop()
        latecomer = await swarm.enter(public)
        while not has_tested(latecomer):
            assert server.daemon._progress.overview().state == "ended"
            await asyncio.sleep(1)
        await asyncio.sleep(30)
        assert outcome_of(server.folder) == outcome_of(latecomer.folder) == ended

        swarm.founder.start()
        await asyncio.sleep(10)
        await swarm.command(
            swarm.founder, lambda folder: folder.decide(lambda it: replace(it, aim=(900, None)))
        )
        await asyncio.sleep(10)
        assert server.daemon._progress.overview().state != "ended"
        assert server.daemon._progress.view().goal == 900

    check(story)


def delegate(folder, server):
    certificate = folder.need_root().delegate(server.peer, wall_clock())
    return folder.decide(lambda state: state.delegate(certificate))
