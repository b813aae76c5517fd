"""A peer whose protocol has another number is refused at every path, and both sides learn the number."""

import re
from pathlib import Path

import pytest

from p2ptrain.net.admission.admitting import JoinRefusedError
from p2ptrain.net.admission.invite import EntryPoint
from p2ptrain.net.admission.join import join
from p2ptrain.net.channel import server
from p2ptrain.net.reach.client import ask
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.version import PROTOCOL

OTHERS = pytest.mark.parametrize(
    ("number", "message"), [(PROTOCOL - 1, "an older p2ptrain"), (PROTOCOL + 1, "a newer p2ptrain")]
)


@OTHERS
async def test_members_are_refused_without_an_offence_until_they_update(swarm, monkeypatch, number, message):
    one, other = await swarm.pair()
    with monkeypatch.context() as before:
        before.setattr(server, "PROTOCOL", number)
        assert not await one.dial(other)
        for path in ("/state", "/alive", "/blob/" + "0" * 64, "/speed/1"):
            with pytest.raises(UnreachableError, match=message):
                await ask(one.transport, "GET", other.peer, path, bytes_max=1024)
    assert one.transport.other_protocols.current() == {other.peer: number}
    assert one.events.ups + other.events.ups + one.events.offences + other.events.offences == []
    assert await one.dial(other)
    assert not one.transport.other_protocols.current()


async def test_a_path_that_a_member_does_not_serve_says_nothing_of_its_version(swarm):
    one, other = await swarm.pair()
    assert await one.dial(other)
    assert (await ask(one.transport, "GET", other.peer, "/nothing", bytes_max=1024)).status == 404
    assert not one.transport.other_protocols.current()


@OTHERS
async def test_join_says_who_must_update_and_keeps_the_invite(reception, monkeypatch, number, message):
    host = await reception.start()
    once = reception.invite(EntryPoint("127.0.0.1", host.transport.port, host.peer))
    with monkeypatch.context() as before:
        before.setattr(server, "PROTOCOL", number)
        with pytest.raises(JoinRefusedError, match=message):
            await join(once, Identity.create(), lambda _: True)
    assert (await join(once, Identity.create(), lambda _: True)).membership.member.slot == 1


def test_the_raw_requests_of_these_tests_have_the_present_number():
    """With any other they would be refused unread, and a test of a guard would pass without the guard."""
    source = "".join(file.read_text("utf-8") for file in Path(__file__).parent.glob("*.py"))
    assert set(re.findall(r'[ "]/v(\d+)/', source)) == {str(PROTOCOL)}
