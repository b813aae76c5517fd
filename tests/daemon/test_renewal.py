"""Members whose certificates are about to end get new ones while they work, without being asked."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from p2ptrain.daemon.membership import IssuerRole
from p2ptrain.daemon.swarms import Swarms
from p2ptrain.net.members.state import SwarmState
from p2ptrain.net.trust.authority import Issuer
from p2ptrain.net.trust.certificates import Role, check_member, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.manifest import Manifest
from tests.daemon.conftest import MakeHome
from tests.daemon.helpers import Home, until

DAY = timedelta(days=1)


def grow_old(home: Home, issuer: Issuer | None) -> None:
    """Put a certificate there that is 25 of its 30 days old."""
    assert issuer is not None
    member = home.folder.membership().member
    then = wall_clock() - 25 * DAY
    home.folder.save_membership(issuer.certify(member.peer, member.role, member.slot, then))


def time_left(home: Home) -> timedelta:
    return home.folder.membership().member.expires - wall_clock()


def test_a_founder_whose_clock_was_ahead_for_a_while_admits_members_again(tmp_path: Path) -> None:
    now, identity = wall_clock(), Identity.create()
    folder = Swarms(tmp_path).create(Manifest(name="t", task="digits"), identity, 1)

    def look(time: datetime) -> Issuer:
        IssuerRole(folder, identity, SwarmState, tuple, lambda _: False, lambda: time).keep_fresh()
        issuer = folder.issuer()
        assert issuer is not None
        return issuer

    assert look(now + 400 * DAY).expires > now + 400 * DAY
    issuer = look(now + DAY)
    check_member(issuer.root, issuer.certify(identity.peer, Role.MEMBER, 1, now + DAY).chain, now + DAY)
    assert look(datetime(1970, 1, 1, tzinfo=UTC)).expires == issuer.expires, "that clock is wrong"


def test_founder_and_member_stay_members(homes: MakeHome) -> None:
    founder, member = homes("founder"), homes("member")
    founder.found()
    root = founder.folder.root()
    assert root is not None
    founder.folder.save_issuer(root.appoint(wall_clock() - 70 * DAY))
    grow_old(founder, founder.folder.issuer())
    founder.start()
    until(lambda: time_left(founder) > 29 * DAY, "the founder does not renew itself")
    renewed = founder.folder.issuer()
    assert renewed is not None
    assert renewed.expires > wall_clock() + 89 * DAY

    assert member.join(founder.invite()).code == 0
    grow_old(member, renewed)
    assert time_left(member) < 6 * DAY
    member.start()
    until(lambda: time_left(member) > 29 * DAY, "the member is not renewed")
    until(lambda: "the certificate was renewed" in member.log, "its owner is not told")
    fresh = member.folder.membership().chain
    until(lambda: any(fresh in raw for raw in founder.folder.contacts()), "others do not hear of it")
    assert founder.terminate() == 0
    replayed = founder.call("replay", founder.folder.journal)
    assert replayed.code == 0, replayed.err
