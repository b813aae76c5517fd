"""Pairing schedules."""

import pytest

from p2ptrain.coordination.pairing import AHEAD_MAX, PairSchedule, partner_of
from p2ptrain.protocol.types import PeerId
from tests.helpers import peer

COUNTS = [2, 3, 4, 5, 8, 13, 16, 64, 100]


def members(count: int) -> list[PeerId]:
    return [peer(number) for number in range(count)]


def everyone(_: PeerId) -> bool:
    return True


@pytest.mark.parametrize("count", COUNTS)
def test_pairing_is_symmetric(count: int) -> None:
    them = members(count)
    for turn in range(50):
        partners = {me: partner_of(them, me, turn) for me in them}
        assert all(partner is None or partners[partner] == me for me, partner in partners.items())
        assert all(partner != me for me, partner in partners.items())
        assert sum(partner is None for partner in partners.values()) <= (1 if count % 2 else 2)


@pytest.mark.parametrize("count", [1, 2, 4, 8, 64])
def test_power_of_two_swarms_reach_the_exact_mean(count: int) -> None:
    them = members(count)
    values = {me: float(number) for number, me in enumerate(them)}
    for turn in range(5, 5 + count.bit_length() - 1):
        values = {me: (values[me] + values[partner_of(them, me, turn) or me]) / 2 for me in them}
    assert set(values.values()) == {(count - 1) / 2}


@pytest.mark.parametrize("count", [3, 5, 13, 100])
def test_other_swarm_sizes_approach_the_mean(count: int) -> None:
    them = members(count)
    values = {me: float(number) for number, me in enumerate(them)}
    for turn in range(4 * count.bit_length()):
        values = {me: (values[me] + values[partner_of(them, me, turn) or me]) / 2 for me in them}
    assert max(values.values()) - min(values.values()) < 0.05 * count


def test_a_non_member_has_no_partner() -> None:
    assert partner_of([], peer(1), 0) is None
    assert partner_of([peer(1)], peer(1), 0) is None
    assert partner_of(members(4), peer(7), 0) is None


def test_an_unavailable_partner_is_replaced_at_once() -> None:
    them, turns = members(4), PairSchedule()
    turns.begin(0, 1)
    assert partner_of(them, them[0], 0) == them[1]
    assert turns.partner(them, them[0], lambda who: who == them[3], 0) == them[3]
    assert turns.partner(them, them[0], lambda who: False, 0) is None


def test_a_busy_partner_is_replaced_after_repeated_failures() -> None:
    them, turns = members(8), PairSchedule()
    turns.begin(0, 1)
    for _ in range(3):
        assert turns.partner(them, them[0], everyone, 2) == them[1]
        turns.fail()
    assert turns.partner(them, them[0], everyone, 2) != them[1]
    turns.begin(0, 1)
    assert turns.partner(them, them[0], everyone, 2) == them[1]


def test_a_turn_that_the_partner_started_is_skipped() -> None:
    them, turns = members(4), PairSchedule()
    turns.begin(0, 2)
    turns.meet(them, them[0], them[2], 1)
    assert not turns.is_met
    turns.end()
    assert turns.is_met
    turns.end()
    assert (turns.now, turns.due, turns.is_met) == (2, 0, False)


def test_only_the_right_partner_in_a_nearby_turn_counts() -> None:
    them, turns = members(4), PairSchedule()
    turns.begin(10, 1)
    turns.meet(them, them[0], them[3], 10)
    turns.meet(them, them[0], them[1], 8)
    turns.meet(them, them[0], them[1], 10 + AHEAD_MAX)
    for turn in range(10, 12 + AHEAD_MAX):
        turns.begin(turn, 1)
        assert not turns.is_met


def test_only_those_ahead_wait() -> None:
    turns = PairSchedule()
    turns.begin(10, 3)
    assert [turns.reaches(turn) for turn in (9, 10, 11, 12, 13)] == [False, False, True, True, False]
