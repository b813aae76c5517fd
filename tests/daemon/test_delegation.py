"""Delegates and invited issuers admit and renew members while the founder is offline."""

from datetime import timedelta

import pytest

from lab.daemon.helpers import Home, until
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.invite import decode_invite
from p2ptrain.net.admission.swarm_state import read_state
from p2ptrain.net.trust.certificates import Role, read_chain, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.types import peer_text
from tests.daemon.conftest import MakeHome

pytestmark = pytest.mark.usefixtures("short_timers")

DAY = timedelta(days=1)


def delegates(folder: SwarmFolder) -> int:
    return len(read_state(folder.membership().root_key, folder.state()).delegates)


def test_a_delegate_admits_and_renews_while_the_founder_is_offline(homes: MakeHome) -> None:
    founder, delegate, guest = homes("founder"), homes("delegate"), homes("guest")
    founder.found()
    founder.start_paused()
    assert delegate.join(founder.invite()).code == 0
    delegate.start_paused()
    delegate.until(lambda status: status.node.peers and status.node.peers[0].connected, "not connected")
    assert not delegate.now().swarm.issuer
    assert founder.call("swarm", "delegate", delegate.now().peer[:8]).code == 0
    delegate.until(lambda status: status.swarm.issuer, "it does not become an issuer")
    assert founder.call("swarm", "show", "--json").json["delegates"] == [delegate.now().peer]
    until(founder.folder.contacts, "the founder does not save the delegate's address")
    founder.kill()
    invite = founder.invite()
    assert delegate.now().peer in {peer_text(entry.peer) for entry in decode_invite(invite).entry_points}
    outcome = guest.join(invite)
    assert outcome.code == 0, outcome.err
    member = guest.folder.membership().member
    assert member.slot == 2, "0 and 1 are the founder's and the delegate's"
    assert member.issuer == delegate.folder.membership().member.peer
    root = founder.folder.root()
    assert root is not None
    old = root.appoint(wall_clock()).certify(member.peer, Role.MEMBER, 2, wall_clock() - 25 * DAY)
    guest.folder.save_membership(old)
    guest.start_paused()
    until(lambda: guest.folder.membership().member.expires > wall_clock() + 29 * DAY, "it was not renewed")


def test_the_founder_appoints_invited_issuers_and_renews_delegates(homes: MakeHome) -> None:
    founder, delegate = homes("founder"), homes("delegate")
    founder.found()
    root = founder.folder.root()
    assert root is not None
    ancient = root.delegate(Identity.create().peer, wall_clock() - 80 * DAY)
    founder.folder.decide(lambda state: state.delegate(ancient))
    founder.start_paused()
    invite = str(founder.call("invite", "--role", "issuer", "--json").json["invite"])
    assert delegate.join(invite).code == 0
    assert read_chain(delegate.folder.membership().chain).role is Role.ISSUER
    until(lambda: delegates(founder.folder) == 2, "the founder did not let it issue")
    fresh = read_state(root.public_key, founder.folder.state()).issuers
    assert ancient not in fresh


def test_a_revoked_member_cannot_be_a_delegate(home: Home) -> None:
    home.found(task="digits")
    peer = "a" * 52
    assert home.call("swarm", "revoke", peer, "--yes").code == 0
    outcome = home.call("swarm", "delegate", "aaaa")
    assert outcome.code == 2
    assert "was revoked" in outcome.err
    assert home.call("swarm", "revoke", peer, "--undo").code == 0
    assert home.call("swarm", "delegate", peer).code == 0
    assert home.call("swarm", "revoke", peer, "--yes").code == 0
    assert delegates(home.folder) == 0
