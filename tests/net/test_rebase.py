"""What a founder with old files changes is applied to the swarm's state, and nothing else is."""

from datetime import UTC, datetime

from msgspec.structs import replace

from p2ptrain.net.admission.rebase import rebase
from p2ptrain.net.admission.swarm_state import Profile, SuccessionRules, SwarmState
from p2ptrain.net.trust.authority import Root
from tests.helpers import peer

NOW = datetime(2030, 1, 1, tzinfo=UTC)
ROOT = Root.create(NOW)
RULES = SuccessionRules(peer(0), peer(9), since=1)
BASE = SwarmState(peers=(peer(1),), aim=(100, None), profile=Profile("old"), succession=RULES, decided_at=10)


def test_bans_and_pardons_of_both_sides_hold() -> None:
    merged = rebase(BASE, BASE.revoke(peer(2)), BASE.readmit(peer(1)).revoke(peer(3)))
    assert merged.revoked == {peer(2), peer(3)}


def test_a_renewed_delegation_does_not_bring_back_a_revoked_server() -> None:
    base = BASE.delegate(ROOT.delegate(peer(4), NOW)).with_server("a.example", 7070, peer(4))
    merged = rebase(base, base.delegate(ROOT.delegate(peer(4), NOW)), base.revoke(peer(4)))
    assert (merged.delegates, merged.servers) == ({}, ())


def test_the_later_goal_wins_whole() -> None:
    theirs = replace(BASE, aim=(0, None), tokens=80, ends_at=5, decided_at=20)
    ours = replace(BASE, aim=(0, None), tokens=90)
    later, earlier = (rebase(BASE, replace(ours, decided_at=at), theirs) for at in (30, 15))
    assert [(one.tokens, one.ends_at) for one in (later, earlier)] == [(90, 0), (80, 5)]


def test_a_goal_for_an_earlier_stage_lapses() -> None:
    theirs = replace(BASE, aim=None, stage=2, manifest=b"second")
    merged = rebase(BASE, replace(BASE, aim=(200, None), decided_at=30), theirs)
    assert (merged.aim, merged.stage, merged.manifest) == (None, 2, b"second")


def test_an_edit_does_not_publish_a_swarm_that_was_unpublished() -> None:
    ours = replace(BASE, profile=Profile("new"), listing=b"listed", decided_at=30)
    merged = rebase(BASE, ours, replace(BASE, profile=None, listing=b"withdrawn"))
    assert (merged.profile, merged.listing) == (None, b"withdrawn")


def test_a_new_owner_does_not_bring_back_a_replaced_key() -> None:
    ours = replace(BASE, succession=replace(RULES, owners=(peer(5),)), decided_at=30)
    theirs = replace(BASE, succession=replace(RULES, standby=peer(8), owners=(peer(6),)))
    assert rebase(BASE, ours, theirs).succession == replace(RULES, standby=peer(8), owners=(peer(6), peer(5)))
