"""Whole daemons under `diloco`: the server carries the model from one member to the next."""

import asyncio
import shutil

from lab.whole.public_swarm import check
from p2ptrain.home.journal import replay
from p2ptrain.sim.history_checks import engine_of


def member(computer):
    return engine_of(computer).member


def test_a_stranger_goes_on_from_the_founders_weights_after_the_server_has_restarted(tmp_path):
    async def story(swarm):
        invite, founder = await swarm.found({"absence_s": 60}, strategy="diloco"), swarm.founder
        server = await swarm.enter(invite, trains=False)
        await asyncio.sleep(60)
        invite, first = await swarm.invite(founder), member(founder)
        await founder.stop()
        assert member(server).label.position == first.label.position
        assert abs(first.label.position.work - first.work.samples) <= first.fragments
        assert not founder.home.unsent.exists()
        await server.stop()
        shutil.copy(server.folder.journal, tmp_path / "journal")
        server.start()
        await swarm.skip(60)
        stranger = await swarm.enter(invite, nat=True)
        await asyncio.sleep(60)
        assert member(stranger).label.descends_from(first.label)
        assert member(server).label.position.work > first.label.position.work
        reached = member(server).label
        founder.start()
        await asyncio.sleep(60)
        assert member(stranger).history.latest.members == (founder.peer, stranger.peer)
        assert member(stranger).history.latest.author == founder.peer
        assert member(founder).label.descends_from(reached)

    check(story)
    count, divergences = replay(tmp_path / "journal")
    assert (count > 100, divergences) == (True, [])
