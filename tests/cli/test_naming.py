"""What people see of a swarm: its name, its description, and the link that members pass on."""

import urllib.request

import msgspec
import pytest

from lab.daemon.helpers import until
from p2ptrain.control.api import InviteCommand
from p2ptrain.net.admission.swarm_state import SwarmState
from p2ptrain.protocol.errors import ControlError


@pytest.fixture
def pair(homes):
    founder, member = homes("founder"), homes("member")
    founder.found(task="digits")
    founder.start_paused()
    assert member.join(founder.invite()).code == 0
    member.start_paused()
    member.until(lambda status: any(one.connected for one in status.node.peers), "they do not connect")
    return founder, member


def publish(founder, member, *words):
    link = founder.call("publish", "--yes", "--page", "https://127.0.0.1:9", *words, "--json").json["link"]
    until(lambda: member.folder.swarm_state().profile == founder.folder.swarm_state().profile, "no news")
    return link


def test_a_new_name_reaches_members_and_newcomers_without_a_restart(pair, homes):
    founder, member = pair
    assert founder.call("swarm", "set", "name=2027", "about=Reads  digits").code == 0
    for home in pair:
        home.until(lambda status: status.swarm.name == "2027", "it shows the old name")
    told = homes("newcomer").join(founder.invite()).err
    assert "swarm        2027 (" in told
    assert "Reads digits" in told
    assert member.folder.swarm_state().profile is None, "a description made the swarm public"
    assert member.call("swarm", "show", "test", "--json").json["about"] == "Reads digits"
    assert "did not create" in member.call("swarm", "set", "name=mine").err
    assert "restarting" not in founder.log + member.log


def test_the_page_and_the_listing_follow(pair):
    founder, member = pair
    founder.call("swarm", "set", "about=First words")
    assert "First words" in founder.call("publish", stdin="n\n").err, "it is not shown before it goes public"
    publish(founder, member, "--list")
    assert member.folder.swarm_state().profile.about == "First words"
    founder.call("swarm", "set", "name=<b>bard", "about=Other words")
    member.until(lambda status: status.swarm.name == "<b>bard", "it shows the old name")
    until(lambda: b"<b>bard" in member.folder.swarm_state().listing, "the listing has the old name")
    with urllib.request.urlopen(member.client.page().message) as reply:
        page = reply.read().decode()
    assert "&lt;b&gt;bard" in page
    assert "Other words" in page


@pytest.mark.parametrize("wrong", ["name= ", "name=" + "x" * 41, "about=" + "x" * 601], ids=len)
def test_a_wrong_text_changes_nothing(home, wrong):
    home.found(task="digits")
    before = home.folder.manifest()
    assert home.call("swarm", "set", "steps=77", wrong).code == 2
    assert home.folder.manifest() == before


def test_a_stored_state_without_a_name_is_read():
    fields = [(one.name, one.type, one.default) for one in msgspec.structs.fields(SwarmState)]
    stored = msgspec.defstruct("Stored", fields[:16], array_like=True)
    assert stored.__struct_fields__[-1] == "restore"
    state = msgspec.msgpack.decode(msgspec.msgpack.encode(stored(version=3)), type=SwarmState)
    assert state == SwarmState(version=3)


def test_start_names_a_new_swarm_and_repeating_it_undoes_no_renaming(home):
    first = "start", "-d", "--paused", "--task", "digits", "--steps", "50", "--name", "bard"
    home.command(*first)
    assert home.now().swarm.name == "bard"
    home.call("swarm", "set", "name=poet")
    assert "keeps its name" in home.call(*first).err
    assert [one["name"] for one in home.call("swarm", "list", "--json").json["swarms"]] == ["poet"]


def test_a_member_passes_on_the_link_only_while_anyone_may_join(pair, homes):
    founder, member = pair
    assert "founder" in member.call("invite").err
    link = publish(founder, member)
    assert member.call("invite").out.strip() == link
    assert link in member.call("invite", "--message").out
    assert member.client.invite(InviteCommand()).link == link
    assert homes("newcomer").join(member.invite()).code == 0

    assert member.call("invite", "--uses", "1").code == 2
    with pytest.raises(ControlError):
        member.client.invite(InviteCommand(uses=1))
    publish(founder, member, "--invite-only")
    assert member.call("invite")[:2] == (2, "")
