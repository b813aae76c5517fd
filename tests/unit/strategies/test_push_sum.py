"""Push-sum conserves mass."""

from random import Random

import pytest

from p2ptrain.strategies.gossip.push_sum import MASS_MIN, REMEMBERED, Mass
from tests.helpers import peer


def test_pushes_conserve_mass_and_converge_to_the_mean() -> None:
    rng, values = Random(1), [float(n) for n in range(8)]
    masses = [Mass() for _ in values]
    for _ in range(400):
        giver, taker = rng.sample(range(8), 2)
        aside = masses[giver].set_aside()
        share = masses[taker].share(aside, 1.0) * rng.choice((0.2, 1.0))
        share, taken = masses[taker].accept_mass(aside, share)
        values[taker] += share * (values[giver] - values[taker])
        masses[giver].settle(aside, taken)
        assert sum(mass.now for mass in masses) == pytest.approx(8.0)
        weighed = sum(mass.now * value for mass, value in zip(masses, values, strict=True))
        assert weighed == pytest.approx(28.0)
    assert values == pytest.approx([3.5] * 8, abs=0.01)


def test_a_push_moves_a_node_at_most_halfway() -> None:
    mass = Mass()
    assert mass.share(1e4, 1.0) == 0.5
    mass.set_aside()
    share, taken = mass.accept_mass(1e4, mass.share(1e4, 1.0))
    assert (share, taken) == (0.5, 0.5)


def test_untaken_mass_returns() -> None:
    mass = Mass()
    mass.settle(mass.set_aside(), 0.2)
    assert mass.now == pytest.approx(0.8)


def test_a_receiver_cannot_claim_more_than_was_sent() -> None:
    mass = Mass()
    mass.settle(mass.set_aside(), 1e4)
    assert mass.now == 0.5


def test_a_late_acknowledgement_counts_once() -> None:
    mass = Mass()
    mass.give_up(peer(1), 7, mass.set_aside())
    assert mass.now == 1.0
    for who, number in ((2, 7), (1, 8), (1, 7), (1, 7)):
        mass.on_late(peer(who), number, 0.5)
    assert mass.now == 0.5


def test_mass_stays_positive() -> None:
    mass = Mass()
    for number in range(3):
        mass.give_up(peer(1), number, 0.5)
    mass.now = 1.0
    for number in range(3):
        mass.on_late(peer(1), number, 0.5)
    assert 0 < mass.now < MASS_MIN


def test_only_recent_pushes_can_be_acknowledged() -> None:
    mass = Mass()
    for number in range(1000):
        mass.lend(peer(1), number, 0.1)
    mass.on_late(peer(1), 999 - REMEMBERED, 0.1)
    assert mass.now == 1.0
    mass.on_late(peer(1), 1000 - REMEMBERED, 0.1)
    assert mass.now == 0.9


def test_a_node_with_little_mass_sends_none() -> None:
    mass = Mass()
    assert mass.is_enough(at_end=False)
    assert mass.is_enough(at_end=True)
    mass.set_aside()
    assert mass.is_enough(at_end=False)
    assert not mass.is_enough(at_end=True)
    mass.set_aside()
    mass.set_aside()
    assert not mass.is_enough(at_end=False)
