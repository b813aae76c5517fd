"""A server whose disk is full for a while says so, and afterwards has what it could not save."""

import asyncio
import errno
from unittest.mock import patch

from lab.whole.computers import NoSensors
from p2ptrain.daemon.resources.readings import Readings
from p2ptrain.system import durable
from tests.whole.mishaps import NamedSwarm, tell, until, warnings


def test_a_decision_that_could_not_be_saved_is_saved_once_there_is_room() -> None:
    async def story(swarm: NamedSwarm) -> None:
        server, write = swarm.server, durable.write
        await swarm.member()

        def write_unless_full(path, data) -> None:
            if path.is_relative_to(server.home.path):
                raise OSError(errno.ENOSPC, "No space left on device")
            write(path, data)

        with (
            patch.object(durable, "write", write_unless_full),
            patch.object(NoSensors, "read", lambda *_: Readings(disk_free=4096)),
        ):
            await swarm.decide(lambda folder: folder.decide(lambda state: state.revoke_invite(bytes(32))))
            await asyncio.sleep(5)
            await swarm.founder.stop()
            await asyncio.sleep(90)
            assert not server.folder.swarm_state().invites
            assert "cannot store the swarm's work; the disk is full" in await warnings(server)
        await until(lambda: server.folder.swarm_state().invites)
        await asyncio.sleep(60)
        assert await warnings(server) == ""

    tell(story, expected="No space left")
