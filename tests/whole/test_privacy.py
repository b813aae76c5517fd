"""What leaves a member's computer, as SECURITY.md promises. TLS is a stub here, so all is in plain text."""

import asyncio

import pytest
from msgspec.structs import replace

from lab.whole.computers import NoSensors
from lab.whole.network import MemorySocket
from lab.whole.public_swarm import play
from p2ptrain.daemon.resources.readings import Readings

PROGRAM = "secret-game.exe"


@pytest.fixture
def traffic(monkeypatch):
    """The addresses that anybody dialled, and all bytes that were sent."""
    dialled, sent = set(), bytearray()
    connect, send = MemorySocket.connect, MemorySocket.send

    def watch_connect(sock, address):
        dialled.add(address[0])
        return connect(sock, address)

    def watch_send(sock, data, flags=0):
        sent.extend(data)
        return send(sock, data, flags)

    monkeypatch.setattr(MemorySocket, "connect", watch_connect)
    monkeypatch.setattr(MemorySocket, "send", watch_send)
    return dialled, sent


def test_daemons_connect_only_to_members_and_do_not_say_why_they_pause(traffic, monkeypatch):
    async def story(swarm):
        member = swarm.computer()
        member._config = replace(member._config, when=replace(member._config.when, not_while=(PROGRAM,)))
        await swarm.enter(await swarm.found(None), member)
        await asyncio.sleep(30)
        playing = Readings(running=(PROGRAM,))
        monkeypatch.setattr(NoSensors, "read", lambda *_: playing)
        await asyncio.sleep(30)
        await swarm.skip(86_400, 30)
        (peer,) = swarm.founder.node.view(swarm.world.loop.time()).peers
        assert peer.paused
        assert PROGRAM in member.node.view(swarm.world.loop.time()).reason
        return {one.ip for one in swarm.world.computers}, peer.name

    (members, nickname), _ = play(story)
    dialled, sent = traffic
    assert dialled
    assert dialled <= members
    assert nickname.encode() in sent, "the test cannot read the traffic"
    assert PROGRAM.encode() not in sent
