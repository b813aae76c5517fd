"""A founder that comes back with old files undoes no later decision, and loses none that it takes then."""

import asyncio
import shutil

import pytest

from p2ptrain.daemon.peers.invites import Invites
from p2ptrain.daemon.public.servers import ServerList
from p2ptrain.net.admission.swarm_state import Profile
from tests.whole.mishaps import NAME, NamedSwarm, meets, tell, until


@pytest.mark.parametrize("how", ["backup", pytest.param("folder", marks=pytest.mark.thorough)])
def test_old_files_undo_no_goal_ban_revoked_link_stage_or_server(how: str) -> None:
    async def story(swarm: NamedSwarm) -> None:
        founder, banned = swarm.founder, await swarm.member()
        await swarm.change(profile=Profile(about="Writes tales", invite=swarm.invite.encode()))
        await asyncio.sleep(10)
        file, copy = swarm.back_up(), swarm.swarm.world.folder / "copy"
        shutil.copytree(founder.home.path, copy)

        await asyncio.gather(banned.stop(), swarm.server.stop())
        await swarm.pair(swarm.swarm.computer(trains=False))
        await swarm.decide(lambda folder: folder.decide(lambda state: state.revoke(banned.peer)))
        await swarm.decide(lambda folder: Invites(folder).revoke(swarm.invite.id))
        await swarm.change(aim=(2**41, None), stage=2, manifest=founder.folder.record().manifest)
        await until(lambda: not founder.up and not swarm.server.up)  # both restart for the new stage
        later = swarm.server.folder.swarm_state()
        swarm.server.start()

        if how == "backup":
            swarm.restore(file)
        else:
            shutil.rmtree(founder.home.path)
            shutil.copytree(copy, founder.home.path)
        for about in ("Writes", "Writes fab", "Writes fables"):
            await swarm.change(profile=Profile(about=about, invite=swarm.invite.encode()))
        founder.start()
        await until(lambda: not founder.up)  # it has learnt of the stage
        founder.start()
        await until(lambda: meets(founder, swarm.server) and founder.folder.decisions().base() is None)
        await asyncio.sleep(5)

        state = swarm.server.folder.swarm_state()
        assert state == founder.folder.swarm_state()
        assert (state.aim, state.stage, state.revoked) == ((2**41, None), 2, {banned.peer})
        assert (state.invites, state.profile.invite) == ((swarm.invite.key,), "")
        assert [(one.host, one.peer) for one in state.servers] == [(NAME, swarm.server.peer)]
        assert state.delegates == later.delegates
        assert state.profile.about == "Writes fables"

    tell(story, expected="the swarm revoked it")


def test_a_member_that_was_away_too_does_not_pass_for_the_swarm() -> None:
    async def story(swarm: NamedSwarm) -> None:
        founder, stale = swarm.founder, await swarm.swarm.enter(swarm.invite)
        await asyncio.sleep(10)
        file = swarm.back_up()
        await stale.stop()
        await swarm.decide(lambda folder: Invites(folder).revoke(swarm.invite.id))
        await asyncio.sleep(5)
        await asyncio.gather(founder.stop(), swarm.server.stop())

        swarm.restore(file)
        assert [one.host for one in ServerList(founder.folder).all()] == [NAME]
        await swarm.change(profile=Profile(about="Writes fables"))
        stale.start()
        founder.start()
        await until(lambda: stale.folder.swarm_state().profile)
        await asyncio.sleep(120)
        swarm.server.start()
        await until(lambda: stale.folder.swarm_state().invites and stale.folder.swarm_state().profile, 120)

    tell(story)
