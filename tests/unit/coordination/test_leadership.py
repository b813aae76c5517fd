"""The engine under the five strategies with a coordinator."""

import pytest

from p2ptrain.coordination.deadlines import AdaptiveDeadline, Patience
from p2ptrain.coordination.terms.barrier import Barrier
from p2ptrain.coordination.terms.leadership import FRUITLESS_MAX, Leadership
from tests.helpers import peer
from tests.strategy_helpers import FakeContext

TIMEOUT_S = 15.0


def follower():
    ctx, calls = FakeContext(1, [2, 3]), []
    one = Leadership(Patience(TIMEOUT_S), lambda: calls.append("down"))
    one.take_over = lambda _: calls.append(one.term) or []
    assert one.on_order(ctx, peer(2), 5)
    return ctx, one, calls


@pytest.mark.parametrize(("waits", "paused", "term"), [(True, False, 6), (False, False, 5), (True, True, 5)])
def test_a_coordinator_times_out_only_for_a_member_that_listens_for_it(waits, paused, term):
    ctx, one, _ = follower()
    if waits:
        one.wait(ctx.now)
    ctx.now, ctx.paused = ctx.now + TIMEOUT_S + 1, paused
    one.run(ctx)
    ctx.paused = False
    one.run(ctx)
    assert one.term == term


def test_a_member_takes_over_once_a_term_and_steps_down_for_a_later_one():
    ctx, one, calls = follower()
    for term in (5, 6, 6):
        one.on_request(ctx, term)
    assert not one.on_order(ctx, peer(2), 5)
    assert calls == [6]
    assert one.on_order(ctx, peer(3), 7)
    assert calls == [6, "down"]


def test_a_member_that_resigned_never_leads_again():
    ctx, one, calls = follower()
    one.on_request(ctx, 6)
    one.resign()
    one.on_request(ctx, 9)
    assert calls == [6, "down"]
    assert one.holder != ctx.me


def test_hints_do_not_keep_a_silent_coordinator_in_office():
    ctx, one, _ = follower()
    one.wait(ctx.now)
    ctx.now += TIMEOUT_S + 1
    assert not one.on_hint(ctx, peer(2), 5)
    one.run(ctx)
    assert one.term == 6


def test_a_request_is_repeated_until_answered_and_again_before_the_timeout():
    ctx, one, _ = follower()
    one.wait(ctx.now)
    assert one.should_ask(ctx.now)
    one.on_order(ctx, peer(2), 5)
    assert not one.should_ask(ctx.now + 1)
    assert one.should_ask(ctx.now + TIMEOUT_S / 2)


def test_only_fruitless_rounds_in_a_row_depose_a_coordinator():
    _, one, _ = follower()
    for has_result in [False, True, *[False] * FRUITLESS_MAX]:
        assert one.term == 5
        one.on_round_over(has_result=has_result)
    assert one.term == 6


@pytest.mark.parametrize(("replies", "closes_at"), [(4, 0), (2, 10), (1, 20)])
def test_a_round_closes_with_all_or_a_quorum_at_the_deadline_or_at_twice_that(replies, closes_at):
    barrier = Barrier(AdaptiveDeadline(10.0, 10.0), 0.5)
    barrier.open(0.0, map(peer, range(4)))
    for number in range(replies):
        barrier.answer(0.0, peer(number), in_time=True)
    assert next(now for now in range(30) if barrier.is_due(now, bool, barrier.share(bool))) == closes_at
