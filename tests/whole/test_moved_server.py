"""Members behind NAT follow a server that has moved or was set up anew, and say so while they cannot."""

import asyncio

import pytest
from msgspec.structs import replace

from p2ptrain.daemon.public.servers import ServerList
from p2ptrain.home.swarms import Swarms
from p2ptrain.net.admission.swarm_state import Profile
from tests.whole.mishaps import NAME, NamedSwarm, meets, tell, until, warnings


async def move(swarm: NamedSwarm) -> None:
    await swarm.server.stop()
    swarm.server.move("99.0.0.2")
    swarm.server.start()


@pytest.mark.parametrize("keeps_running", [True, pytest.param(False, marks=pytest.mark.thorough)])
def test_a_member_follows_the_servers_name_without_the_founder(keeps_running: bool) -> None:
    async def story(swarm: NamedSwarm) -> None:
        member = await swarm.member()
        await swarm.founder.stop()
        if not keeps_running:
            await member.stop()
        await move(swarm)
        if not keeps_running:
            member.start()
        await asyncio.sleep(120)  # the name still has the old address
        assert not meets(member, swarm.server)
        assert f"the server {NAME} cannot be reached" in await warnings(member)
        assert "ask the founder" in await warnings(member)
        swarm.names[NAME] = swarm.server.ip
        await until(lambda: meets(member, swarm.server))
        assert await warnings(member) == ""

    tell(story)


@pytest.mark.parametrize("keeps_its_address", [True, pytest.param(False, marks=pytest.mark.thorough)])
def test_a_member_that_was_away_connects_to_a_server_that_was_set_up_anew(keeps_its_address: bool) -> None:
    async def story(swarm: NamedSwarm) -> None:
        member, old = await swarm.member(), swarm.server
        await asyncio.gather(member.stop(), old.stop())
        new, address = swarm.swarm.computer(trains=False), old.ip
        if keeps_its_address:
            old.move("99.0.0.2")
            new.move(address)
        await swarm.pair(new)
        await swarm.founder.stop()
        member.start()
        await until(lambda: meets(member, new), 30)
        await asyncio.sleep(60)
        assert [(one.host, one.peer) for one in member.folder.swarm_state().servers] == [(NAME, new.peer)]
        assert await warnings(member) == ""

    tell(story)


def test_the_name_of_the_page_serves_until_a_founder_of_an_earlier_release_is_updated() -> None:
    async def story(swarm: NamedSwarm) -> None:
        member, servers = await swarm.member(), ServerList(swarm.founder.folder)
        paired = servers.all()
        servers.change(lambda _: [])  # so that this founder signs no server, as an earlier release would not
        await swarm.change(servers=(), profile=Profile(pages=(f"http://{NAME}:8080",)))
        await until(lambda: not member.folder.swarm_state().servers)
        await swarm.founder.stop()
        await move(swarm)
        swarm.names[NAME] = swarm.server.ip
        await until(lambda: meets(member, swarm.server))

        servers.change(lambda _: paired)
        swarm.founder.start()
        await until(lambda: [one.host for one in member.folder.swarm_state().servers] == [NAME])

    tell(story)


def test_a_name_that_leads_to_another_swarms_server_is_not_followed() -> None:
    async def story(swarm: NamedSwarm) -> None:
        member = await swarm.member()
        await asyncio.gather(swarm.founder.stop(), swarm.server.stop())
        stranger, manifest = swarm.swarm.computer(), member.folder.manifest()
        its_swarms = Swarms(stranger.home.swarms)
        await swarm.command(stranger, lambda: its_swarms.create(manifest, stranger.identity, 1))
        stranger.folder.save_record(replace(stranger.folder.record(), port=7070))
        stranger.start()
        swarm.names[NAME] = stranger.ip
        await asyncio.sleep(90)
        assert not member.daemon._network.transport.connected
        assert "not accepted as a member" in await warnings(member)

    tell(story)
