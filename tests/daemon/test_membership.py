"""Certificates are renewed automatically, and a node that members refuse explains why."""

import zipfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from lab.daemon.helpers import Home, until
from p2ptrain.daemon.peers.membership import IssuerRole
from p2ptrain.daemon.public.stewardship import Stewardship
from p2ptrain.home.swarms import Swarms
from p2ptrain.net.admission.swarm_state import SwarmState
from p2ptrain.net.trust.authority import Issuer
from p2ptrain.net.trust.certificates import Role, check_member, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.manifest import Manifest
from tests.daemon.conftest import MakeHome

pytestmark = pytest.mark.usefixtures("short_timers")

DAY = timedelta(days=1)


def age_certificate(home: Home, issuer: Issuer | None) -> None:
    """Install a certificate that has used 25 of its 30 days."""
    assert issuer is not None
    member = home.folder.membership().member
    then = wall_clock() - 25 * DAY
    home.folder.save_membership(issuer.certify(member.peer, member.role, member.slot, then))


def time_left(home: Home) -> timedelta:
    return home.folder.membership().member.expires - wall_clock()


def test_a_founder_whose_clock_was_ahead_for_a_while_admits_members_again(tmp_path: Path) -> None:
    now, identity = wall_clock(), Identity.create()
    folder = Swarms(tmp_path).create(Manifest(name="t", task="digits"), identity, 1)
    stewardship = Stewardship(folder, identity, SwarmState, lambda *_: None)

    def renew_at(time: datetime) -> Issuer:
        IssuerRole(
            folder, identity, SwarmState, tuple, lambda _: False, lambda: time, stewardship
        ).renew_due()
        issuer = folder.issuer()
        assert issuer is not None
        return issuer

    assert renew_at(now + 400 * DAY).expires > now + 400 * DAY
    issuer = renew_at(now + DAY)
    check_member(issuer.root, issuer.certify(identity.peer, Role.MEMBER, 1, now + DAY).chain, now + DAY)
    assert renew_at(datetime(1970, 1, 1, tzinfo=UTC)).expires == issuer.expires, "that clock is wrong"


def test_founder_and_member_stay_members(homes: MakeHome) -> None:
    founder, member = homes("founder"), homes("member")
    founder.found()
    root = founder.folder.root()
    assert root is not None
    founder.folder.save_issuer(root.appoint(wall_clock() - 70 * DAY))
    age_certificate(founder, founder.folder.issuer())
    founder.start_paused()
    until(lambda: time_left(founder) > 29 * DAY, "the founder does not renew itself")
    renewed = founder.folder.issuer()
    assert renewed is not None
    assert renewed.expires > wall_clock() + 89 * DAY

    assert member.join(founder.invite()).code == 0
    age_certificate(member, renewed)
    assert time_left(member) < 6 * DAY
    member.start_paused()
    until(lambda: time_left(member) > 29 * DAY, "the member is not renewed")
    until(lambda: "renewed" in member.log, "the renewal is not logged")
    fresh = member.folder.membership().chain
    until(lambda: any(fresh in raw for raw in founder.folder.contacts()), "the founder lacks the new contact")
    assert founder.terminate() == 0
    replayed = founder.call("replay", founder.folder.journal)
    assert replayed.code == 0, replayed.err


def test_a_backup_with_damaged_compression_is_refused(homes: MakeHome, tmp_path: Path) -> None:
    home, file = homes("founder"), tmp_path / "backup.zip"
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("identity.pem", "key")
    data = bytearray(file.read_bytes())
    data[data.index(b".pem") + 4] = 0xFF
    file.write_bytes(data)
    assert "not a p2ptrain backup" in home.call("identity", "restore", file).err
