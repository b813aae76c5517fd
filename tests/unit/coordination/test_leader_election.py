"""The coordinator is the live member with the smallest hash of (seed, term, id)."""

import pytest

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.leader_election import AHEAD_MAX, LeaderElection
from p2ptrain.protocol.types import PeerId
from tests.helpers import peer
from tests.strategy_helpers import FakeContext

TIMEOUT_S = 10.0


def contexts(count: int) -> list[FakeContext]:
    return [FakeContext(number, range(count)) for number in range(count)]


def holder(ctx: Context, election: LeaderElection) -> PeerId:
    election.watch(ctx, TIMEOUT_S)
    assert election.holder is not None
    return election.holder


@pytest.mark.parametrize("count", [1, 2, 5, 16])
def test_all_members_elect_the_same_coordinator(count: int) -> None:
    them = contexts(count)
    assert len({holder(ctx, LeaderElection()) for ctx in them}) == 1
    assert sum(LeaderElection().watch(ctx, TIMEOUT_S) for ctx in them) == 1


def test_terms_fall_to_different_members() -> None:
    (ctx, *_) = contexts(8)
    holders = set()
    for term in range(40):
        election = LeaderElection()
        election.term = term
        holders.add(holder(ctx, election))
    assert len(holders) == 8


def test_a_silent_gone_or_distrusted_coordinator_is_replaced() -> None:
    for fault in ("silent", "gone", "distrusted"):
        ctx = next(ctx for ctx in contexts(5) if holder(ctx, LeaderElection()) != ctx.me)
        election = LeaderElection()
        first = holder(ctx, election)
        ctx.now = TIMEOUT_S
        assert holder(ctx, election) == first
        if fault == "silent":
            ctx.now += 0.1
        elif fault == "gone":
            ctx.living.remove(first)
        else:
            ctx.liars.add(first)
        holder(ctx, election)
        assert election.term == 1, fault


def test_a_responsive_coordinator_stays() -> None:
    ctx = next(ctx for ctx in contexts(5) if holder(ctx, LeaderElection()) != ctx.me)
    election = LeaderElection()
    first = holder(ctx, election)
    for _ in range(5):
        ctx.now += TIMEOUT_S
        assert election.renew(ctx, first, 0)
        assert holder(ctx, election) == first


def test_a_higher_term_counts_and_a_lower_one_does_not() -> None:
    (ctx, *_) = contexts(5)
    election = LeaderElection()
    holder(ctx, election)
    assert election.renew(ctx, peer(4), 7)
    assert (election.holder, election.term) == (peer(4), 7)
    assert not election.renew(ctx, peer(3), 6)
    assert (election.holder, election.term) == (peer(4), 7)


def test_terms_advance_by_a_limited_amount_per_message() -> None:
    (ctx, *_) = contexts(5)
    election = LeaderElection()
    for count in (1, 2):
        assert not election.renew(ctx, peer(4), 2 * AHEAD_MAX + 5)
        assert election.term == count * AHEAD_MAX
        holder(ctx, election)
    assert election.renew(ctx, peer(4), 2 * AHEAD_MAX + 5)
    assert (election.holder, election.term) == (peer(4), 2 * AHEAD_MAX + 5)


def test_terms_stand_still_if_no_peer_is_eligible() -> None:
    (ctx, *_) = contexts(3)
    election = LeaderElection()
    for _ in range(5):
        election.watch(ctx, TIMEOUT_S, lambda _: False)
    assert election.term == 0


def test_ties_within_a_term_are_broken_consistently() -> None:
    """As after a partition: both sides chose one, and did not see each other."""
    first, second = peer(1), peer(2)
    chosen = set()
    for order in ((first, second), (second, first)):
        (ctx, *_) = contexts(5)
        election = LeaderElection()
        for who in order:
            election.renew(ctx, who, 3)
        chosen.add(election.holder)
    assert len(chosen) == 1


def test_a_coordinator_yields_to_a_higher_term() -> None:
    ctx = next(ctx for ctx in contexts(5) if LeaderElection().watch(ctx, TIMEOUT_S))
    election = LeaderElection()
    assert election.watch(ctx, TIMEOUT_S)
    other = next(iter(ctx.living))
    assert election.renew(ctx, other, 1)
    assert not election.watch(ctx, TIMEOUT_S)
