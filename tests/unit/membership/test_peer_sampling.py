"""Peer sampling spreads messages evenly."""

from random import Random

import pytest

from p2ptrain.membership.report_gossip import ShuffledRoundRobin, expo, turns, uniform
from p2ptrain.protocol.types import PeerId
from tests.helpers import peer


def members(count: int) -> list[PeerId]:
    return [peer(number) for number in range(count)]


def everyone(_: PeerId) -> bool:
    return True


@pytest.mark.parametrize("count", [2, 3, 4, 5, 8, 13, 16, 64, 100])
def test_each_member_receives_once_per_turn(count: int) -> None:
    them = members(count)
    for turn in range(2 * turns(count)):
        assert sorted(expo(them, me, turn, everyone) for me in them) == them


@pytest.mark.parametrize("count", [2, 3, 4, 5, 8, 13, 16, 64, 100])
def test_one_period_reaches_distinct_peers(count: int) -> None:
    them = members(count)
    for me in them:
        for first in (0, 1, 7):
            addressed = [expo(them, me, first + turn, everyone) for turn in range(turns(count))]
            assert len(dict.fromkeys(addressed)) == turns(count)
            assert me not in addressed


@pytest.mark.parametrize("count", [4, 8, 16, 64])
def test_news_reaches_all_members_in_log2_turns(count: int) -> None:
    """With everyone at the same turn: the reason for powers of two."""
    them = members(count)
    informed = [them[0]]
    for turn in range(turns(count)):
        informed += [to for me in informed if (to := expo(them, me, turn, everyone)) is not None]
    assert sorted(informed) == them


def test_the_number_of_turns_is_the_logarithm_rounded_up() -> None:
    assert [turns(count) for count in (0, 1, 2, 3, 4, 5, 8, 9, 16, 17)] == [1, 1, 1, 2, 2, 3, 3, 4, 4, 5]


def test_a_lone_member_has_no_peer_to_sample() -> None:
    assert expo([], peer(1), 0, everyone) is None
    assert expo([peer(1)], peer(1), 0, everyone) is None
    assert uniform([peer(1)], peer(1), Random(0), everyone) is None


def test_an_unreachable_peer_is_skipped() -> None:
    them, down = members(8), [peer(1), peer(2)]
    assert expo(them, peer(0), 0, lambda candidate: candidate not in down) == peer(3)
    assert expo(them, peer(7), 1, lambda candidate: candidate not in down) == peer(3)


def test_any_single_reachable_peer_is_found_from_anywhere() -> None:
    them = members(9)
    for only in them:
        for me in them:
            found = [expo(them, me, turn, only.__eq__) for turn in range(8)]
            assert found == [None if me == only else only] * 8


def test_a_node_never_samples_itself() -> None:
    for turn in range(8):
        assert expo(members(5), peer(3), turn, peer(3).__eq__) is None


@pytest.mark.parametrize("seed", range(3))
def test_a_shuffled_round_robin_visits_all_before_repeating(seed: int) -> None:
    rng, deck, them = Random(seed), ShuffledRoundRobin(), members(6)
    others = [one for one in them if one != peer(2)]
    rounds = [[deck.draw(them, peer(2), rng, everyone) for _ in others] for _ in range(4)]
    assert all(sorted(filter(None, round_)) == others for round_ in rounds)
    assert len({tuple(round_) for round_ in rounds}) > 1
    down = [deck.draw(them, peer(2), rng, peer(4).__ne__) for _ in range(40)]
    assert peer(4) not in down
    assert deck.draw(them, peer(2), rng, lambda _: False) is None
    assert ShuffledRoundRobin().draw([], peer(2), rng, everyone) is None


@pytest.mark.parametrize("seed", range(3))
def test_uniform_sampling_reaches_all_other_members(seed: int) -> None:
    rng, them = Random(seed), members(6)
    found = {uniform(them, peer(2), rng, peer(4).__ne__) for _ in range(200)}
    assert found == {peer(0), peer(1), peer(3), peer(5)}
