"""A revoked member is disconnected from all daemons at once, and cannot rejoin."""

import pytest

from lab.daemon.helpers import Home, until
from p2ptrain.daemon.peers.membership import WAS_REVOKED
from p2ptrain.net.admission.swarm_state import SwarmState, read_state
from p2ptrain.protocol.types import peer_from_text, peer_text
from tests.daemon.conftest import MakeHome

pytestmark = pytest.mark.usefixtures("forked_trainers", "short_timers", "slow_steps")


def state_of(home: Home) -> SwarmState:
    return read_state(home.folder.membership().root_key, home.folder.state())


def connected(home: Home) -> set[str]:
    return {peer.peer for peer in home.now().node.peers if peer.connected}


def all_connected(homes: MakeHome) -> list[Home]:
    founder, good, bad = made = [homes("founder"), homes("good"), homes("bad")]
    founder.found()
    founder.start_paused()
    invite = founder.invite()
    for home in (good, bad):
        assert home.join(invite).code == 0
    good.start_paused()
    bad.start()  # a paused node would not show why it is alone
    until(lambda: all(len(connected(home)) == 2 for home in made), "not all are connected")
    return made


def test_revocation_reaches_all_daemons(homes: MakeHome) -> None:
    """These checks share one test, because three daemons take seconds to start."""
    founder, good, bad = all_connected(homes)
    revoked = bad.now().peer
    assert founder.call("swarm", "revoke", bad.name.upper(), "--yes").code == 0

    # The revoked member is disconnected at once.
    until(lambda: connected(bad) == set(), "the revoked member is still connected")
    until(lambda: connected(founder) == {good.now().peer}, "the other members are not connected")
    until(lambda: connected(good) == {founder.now().peer}, "the other members are not connected")
    until(lambda: WAS_REVOKED in bad.now().node.reason, "the reason is not shown")
    assert WAS_REVOKED in bad.log
    bad.until(lambda status: status.node.state == "paused", "it trains on")
    assert "revoked" in bad.call("status").out
    assert all("revoked" not in home.call("status").out for home in (founder, good))

    # The other members save and show the revocation.
    for home in (founder, good):
        assert state_of(home).revoked == {peer_from_text(revoked)}
        assert home.call("swarm", "show", "--json").json["revoked"] == [revoked]
        assert "revoked members" in home.log

    # No invite brings it back.
    outcome = bad.join(founder.invite())
    assert outcome.code == 4

    # Only the founder can revoke.
    outcome = good.call("swarm", "revoke", founder.now().peer[:8], "--yes")
    assert outcome.code == 2
    assert "did not create `test`" in outcome.err

    withdraws_an_invite(founder, homes)


def withdraws_an_invite(founder: Home, homes: MakeHome) -> None:
    made = founder.call("invite", "--uses", "2", "--json").json
    assert homes("one").join(made["invite"]).code == 0
    (listed,) = (
        one for one in founder.call("invite", "list", "--json").json["invites"] if one["id"] == made["id"]
    )
    assert (listed["state"], listed["used"], listed["left"]) == ("open", 1, 1)
    assert founder.call("invite", "revoke", made["id"]).code == 0
    assert f"{made['id']}  revoked" in founder.call("invite", "list").out
    outcome = homes("two").join(made["invite"])
    assert outcome.code == 4


# -- without a daemon --------------------------------------------------------------------------------


@pytest.fixture
def founder(home: Home) -> Home:
    home.found(task="digits")
    return home


PEER = "a" * 52


def test_revoking_without_a_daemon_is_saved_and_can_be_undone(founder: Home) -> None:
    outcome = founder.call("swarm", "revoke", PEER, "--yes")
    assert outcome.code == 0
    assert "`p2ptrain start" in outcome.err
    assert state_of(founder).revoked == {peer_from_text(PEER)}
    before = state_of(founder).version
    assert founder.call("swarm", "revoke", PEER, "--yes").code == 0
    assert state_of(founder).version == before
    assert founder.call("swarm", "revoke", "aaaa", "--undo").code == 0
    assert state_of(founder).revoked == set()
    assert state_of(founder).version > before


def test_revoking_needs_confirmation(founder: Home) -> None:
    assert founder.call("swarm", "revoke", PEER, stdin="n\n").code == 130
    assert state_of(founder) == SwarmState()
    assert founder.call("swarm", "revoke", PEER, stdin="y\n").code == 0


@pytest.mark.parametrize("text", ["1", "", "zzzz", "ä", PEER[1:] + "1"])
def test_an_unknown_member_is_reported(text: str, founder: Home) -> None:
    outcome = founder.call("swarm", "revoke", text, "--yes")
    assert outcome.code == 2
    assert "no member has the name or id" in outcome.err
    assert "fix: known members: " in outcome.err


def test_the_founder_cannot_revoke_itself(founder: Home) -> None:
    own = founder.folder.membership().member.peer
    outcome = founder.call("swarm", "revoke", peer_text(own), "--yes")
    assert outcome.code == 2
    assert "cannot be revoked" in outcome.err


def test_a_damaged_state_is_reported_with_a_fix(founder: Home) -> None:
    path = founder.folder.path / "state"
    path.write_bytes(b"garbage")
    for command in (("start",), ("swarm", "show"), ("swarm", "revoke", PEER, "--yes")):
        outcome = founder.call(*command)
        assert outcome.code == 2
        assert f"{path} is damaged" in outcome.err
        assert "delete it" in outcome.err
