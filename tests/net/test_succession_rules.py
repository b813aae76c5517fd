"""The owners' votes, the choice of stewards and copies, and invites without an end."""

from datetime import timedelta
from random import Random

import pytest
from msgspec.structs import replace

from p2ptrain.net.admission import admitting, succession
from p2ptrain.net.admission.admitting import Refusal, decode_book
from p2ptrain.net.admission.invite import NO_COUNT, OWNERS_VERSION, create_invite, invite_digest
from p2ptrain.net.admission.succession import (
    COPIES_MAX,
    KeptCopy,
    Motion,
    OnlineMember,
    Seniority,
    VoteTally,
    choose_stewards,
    sign_vote,
    with_copy,
)
from p2ptrain.net.admission.succession import VoteAction as Do
from p2ptrain.net.admission.swarm_state import Profile, SuccessionRules, SwarmState, sign_state
from p2ptrain.net.trust.authority import Root, decode_standby
from p2ptrain.net.trust.certificates import Role
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, RemoteProtocolError
from p2ptrain.protocol.messages import Offer
from tests.net.fake_issuer import NOW, ROOT, FakeIssuer

FOUNDER, STANDBY, ANNA, BERT, CARL, PEST = (Identity.create() for _ in range(6))
RULES = SuccessionRules(FOUNDER.peer, STANDBY.peer, 0, absence_s=100, owners=(ANNA.peer, BERT.peer))
LATER = NOW + timedelta(days=3000)


def vote(voter, at, action=Do.REVOKE, subject=PEST):
    return sign_vote(voter, ROOT.swarm, Motion(action, subject.peer), at)


def tally(*cast, now=10**7, **rules):
    return VoteTally(ROOT.swarm, SwarmState(succession=replace(RULES, **rules)), cast, now)


def test_a_motion_needs_recent_votes_of_different_owners():
    assert tally(vote(ANNA, 100), vote(BERT, 101), threshold=2).revoked == {PEST.peer}
    for second in (vote(ANNA, 101), vote(CARL, 101), vote(BERT, 99), vote(BERT, 101 + succession.MOTION_S)):
        assert not tally(vote(ANNA, 100), second, threshold=2).revoked


def test_no_date_makes_a_vote_count_while_the_founder_is_present():
    beat = vote(FOUNDER, 1000, Do.HEARTBEAT, FOUNDER)
    assert tally(beat, *(vote(ANNA, at) for at in (500, 1030, 1100)), now=1030).votes == [beat]


@pytest.mark.parametrize("subject", [FOUNDER, STANDBY])
def test_owners_cannot_revoke_the_founder_or_the_standby_key(subject):
    assert not tally(vote(ANNA, 100, subject=subject)).revoked


def test_forged_votes_and_those_of_other_swarms_are_offences():
    elsewhere = sign_vote(ANNA, bytes(32), Motion(Do.REVOKE, PEST.peer), 100)
    for forged in (elsewhere, *(replace(vote(CARL, 100), voter=one.peer) for one in (ANNA, FOUNDER))):
        with pytest.raises(RemoteProtocolError):
            tally(forged)


def test_a_later_owner_waits_longer_and_cannot_overrule_an_earlier_one():
    assert not tally(vote(BERT, 199), in_order=True).revoked
    assert tally(vote(BERT, 200), in_order=True).revoked
    assert not tally(vote(BERT, 200), vote(ANNA, 201, Do.READMIT), vote(BERT, 202), in_order=True).revoked
    assert not tally(vote(BERT, 200, subject=ANNA), in_order=True).revoked


def test_ownership_passes_through_300_generations_in_any_order_of_arrival():
    holder, cast = ANNA, []
    for at in range(100, 700, 2):
        heir = Identity.create()
        cast += [vote(holder, at, Do.ADD_OWNER, heir), vote(heir, at + 1, Do.REMOVE_OWNER, holder)]
        holder = heir
    cast += [vote(holder, 800), vote(ANNA, 801, Do.READMIT), vote(holder, 802, Do.REMOVE_OWNER, holder)]
    Random(1).shuffle(cast)
    result = tally(*cast, owners=(ANNA.peer,))
    assert (result.owners, result.revoked) == ([holder.peer], {PEST.peer})


def test_one_owner_cannot_use_up_the_room_for_votes(monkeypatch):
    monkeypatch.setattr(succession, "VOTES_PER_OWNER_MAX", 3)
    assert len(tally(*(vote(ANNA, at) for at in range(100, 110)), vote(BERT, 200)).votes) == 4


def test_a_newcomer_with_an_old_certificate_is_not_senior():
    seniority, known = Seniority(), [OnlineMember(b"b", 9), OnlineMember(b"a", 8)]
    seniority.rank(known, 0)
    ranked = seniority.rank([OnlineMember(b"new", 1), OnlineMember(b"owner", 9), *known], 10)
    assert choose_stewards(ranked, [b"owner"], 2) == [b"owner", b"a", b"b"]
    assert choose_stewards(ranked, [b"owner"], 0) == [b"owner"]


def test_a_standby_key_of_another_swarm_is_refused():
    foreign = Root.create(NOW).appoint_standby(NOW)
    foreign.root = ROOT.certificate
    with pytest.raises(ConfigError):
        decode_standby(foreign.encode(), ROOT.certificate)


@pytest.mark.parametrize("count", [1, COPIES_MAX])
def test_any_number_of_liars_in_two_networks_leave_the_newest_honest_copy(count):
    copies = honest = [KeptCopy(Offer(f"{at}", 1, 9.0 - at), bytes([at]), f"{at}") for at in range(count)]
    for at in range(100, 200):
        copies = with_copy(copies, KeptCopy(Offer(f"{at}", 1, -at), bytes([at]), f"bad {at // 10 % 2}"))
    assert honest[-1] in copies
    assert len(copies) == COPIES_MAX


def test_a_public_invite_is_limited_by_rate_and_fills_neither_book_nor_slots(monkeypatch):
    monkeypatch.setattr(admitting, "PUBLIC_ENTRIES_MAX", 8)
    issuer, public = FakeIssuer(), create_invite(ROOT, bytes(16), LATER, NO_COUNT, public=True)
    slots = [issuer.admit(public, Identity.create()).member.slot for _ in range(admitting.PUBLIC_BURST)]
    issuer.refuse(Refusal.BUSY, public)
    book = decode_book(issuer.saved[-1].encode())
    assert (len(book.members), max(slots), book.uses(public.key)) == (8, 8, len(slots))
    issuer.admission.book = replace(book, forgotten={public.key: 10**6})
    issuer.now += timedelta(seconds=7)
    assert issuer.admit(public, ANNA).member.peer == ANNA.peer


def test_a_full_book_forgets_expired_members_but_not_their_uses(monkeypatch):
    monkeypatch.setattr(limits, "PEERS_MAX", 2)
    issuer, counted = FakeIssuer(), create_invite(ROOT, bytes(16), LATER, 3)
    for one in (ANNA, BERT):
        issuer.admit(counted, one)
    issuer.refuse(Refusal.FULL, counted)
    issuer.now += timedelta(days=31)
    issuer.admit(counted, CARL)
    issuer.refuse(Refusal.USED_UP, counted)


def test_an_owners_invite_is_valid_only_as_voted_and_never_for_issuers():
    made = replace(create_invite(ROOT, bytes(16), LATER), version=OWNERS_VERSION, signature=bytes(64))
    issuer, raised = FakeIssuer(), replace(made, role=Role.ISSUER)
    issuer.refuse(Refusal.FORGED, made)
    issuer.admission.voted = {invite_digest(one.terms, one.key) for one in (made, raised)}.__contains__
    for wrong in (raised, replace(made, uses=9)):
        issuer.refuse(Refusal.FORGED, wrong)
    assert issuer.admit(made, ANNA).member.role is Role.MEMBER


def test_a_full_state_keeps_endless_invites_revoked_and_refuses_to_overflow():
    keys = tuple(at.to_bytes(32, "big") for at in range(1024))
    full = SwarmState(peers=keys, invites=keys[:512], issuers=(bytes(640),) * 16)
    assert full.revoke_invite(keys[-1], lasting=keys[:1]).invites[:2] == (keys[0], keys[2])
    with pytest.raises(ConfigError, match="fit"):
        sign_state(ROOT, replace(full, profile=Profile("😀" * 600, invite="x" * 1500)), full, NOW)
