"""Of two computers with one identity, one works and the other says why it does not."""

import asyncio

import pytest

from lab.whole.computers import Computer
from lab.whole.public_swarm import DAY_S
from p2ptrain.daemon.peers.copies import STAND_BACK_S
from p2ptrain.sim.history_checks import engine_of
from tests.whole.mishaps import NamedSwarm, meets, tell, until, warnings

IGNORED = "replayed message"


def is_heard(member: Computer, server: Computer) -> bool:
    """Return whether the server has a report that this computer signed in the last minute."""
    entry = server.node.reports.of(member.peer)
    signed = entry and member.signed.get((entry.report.boot, entry.report.sequence))
    return bool(signed) and member.world.loop.time() - signed < 60


@pytest.mark.parametrize("stopped", ["working", pytest.param("waiting", marks=pytest.mark.thorough)])
def test_one_copy_stands_back_and_whichever_remains_is_heard(stopped: str) -> None:
    async def story(swarm: NamedSwarm) -> None:
        original, server = await swarm.member(), swarm.server
        await swarm.founder.stop()
        copy = swarm.copy(original)
        copy.start()
        await asyncio.sleep(90)
        working, waiting = (original, copy) if meets(original, server) else (copy, original)
        assert "a copy of the other's home folder" in await warnings(waiting)
        assert "delete its home folder and join" in await warnings(waiting)

        replaced = server.daemon._notes.counts["peer_up"]
        await asyncio.sleep(STAND_BACK_S + 30)
        assert server.daemon._notes.counts["peer_up"] - replaced <= 3
        assert "stays disconnected" in await warnings(waiting)
        await until(lambda: is_heard(working, server))

        gone, left = (working, waiting) if stopped == "working" else (waiting, working)
        await gone.stop()
        await until(lambda: meets(left, server) and is_heard(left, server), STAND_BACK_S + 60)
        assert await warnings(left) == ""

    tell(story, expected=IGNORED)


def test_files_from_before_a_fast_clock_are_heard_again() -> None:
    """The boot number follows the clock, and peers ignore all but the highest that they have seen."""

    async def story(swarm: NamedSwarm) -> None:
        original = await swarm.member()
        await original.stop()
        restored = swarm.copy(original)
        original.clock_error_s = 5 * DAY_S
        original.start()
        await until(lambda: is_heard(original, swarm.server))
        await original.stop()
        restored.start()
        await until(lambda: is_heard(restored, swarm.server))

    tell(story, expected=IGNORED)


@pytest.mark.parametrize("seed", [6, *(pytest.param(one, marks=pytest.mark.thorough) for one in range(1, 6))])
def test_the_work_of_the_copy_that_stays_reaches_the_server(seed: int) -> None:
    async def story(swarm: NamedSwarm) -> None:
        swarm.swarm.step_s = 0.3
        original, server = await swarm.member(), swarm.server
        await swarm.founder.stop()
        await asyncio.sleep(30)
        swarm.copy(original).start()
        await asyncio.sleep(40)
        before = engine_of(server).member.label.position.work
        await until(lambda: engine_of(server).member.label.position.work > before, 30)

    tell(story, seed, expected=IGNORED, strategy="diloco")
