"""Which weights robust mixing accepts, and how far they move the local ones."""

import math
from random import Random
from statistics import quantiles

import msgspec
import pytest

from p2ptrain.coordination.robust_mixing import (
    DECAY,
    DISTANCES_MAX,
    LENGTH_FACTOR,
    PEERS_MAX,
    WORSE_MAX,
    RobustMixing,
)

pytestmark = pytest.mark.byzantine


def test_a_helpful_mixture_is_accepted() -> None:
    assert RobustMixing().accepts("anna", own=1.0, mixed=0.9)


def test_only_slight_harm_is_tolerated() -> None:
    assert RobustMixing().accepts("anna", own=1.0, mixed=1.0 + WORSE_MAX)
    assert not RobustMixing().accepts("anna", own=1.0, mixed=1.01 + WORSE_MAX)


@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("which", ["own", "mixed"])
def test_non_finite_losses_are_rejected_and_not_recorded(which: str, number: float) -> None:
    mixing = RobustMixing()
    assert not mixing.accepts("anna", **{"own": 1.0, "mixed": 0.9, which: number})
    assert mixing == RobustMixing()


def test_the_judgement_is_a_running_average() -> None:
    mixing = RobustMixing()
    mixing.accepts("anna", own=1.0, mixed=0.8)
    mixing.accepts("anna", own=1.0, mixed=1.2)
    effect = 0.2 / 1.05
    assert mixing.effects["anna"] == pytest.approx(DECAY * -effect + (1 - DECAY) * effect)


def test_one_bad_mixture_does_not_exclude_an_honest_peer() -> None:
    mixing = RobustMixing()
    for _ in range(5):
        assert mixing.accepts("anna", own=1.0, mixed=0.9)
    assert mixing.accepts("anna", own=1.0, mixed=1.1)


def test_a_peer_that_diverged_once_is_soon_accepted_again() -> None:
    mixing = RobustMixing()
    assert not mixing.accepts("anna", own=0.5, mixed=1e5)
    refused = [not mixing.accepts("anna", own=0.5, mixed=0.49) for _ in range(20)]
    assert sum(refused) <= 6


def test_a_harmful_record_outweighs_one_good_mixture() -> None:
    mixing = RobustMixing()
    for _ in range(5):
        mixing.accepts("mallory", own=1.0, mixed=1.5)
    assert not mixing.accepts("mallory", own=1.0, mixed=0.98)


def test_peers_are_judged_separately() -> None:
    mixing = RobustMixing()
    for _ in range(5):
        mixing.accepts("mallory", own=1.0, mixed=1.5)
    assert mixing.accepts("anna", own=1.0, mixed=0.98)


@pytest.mark.parametrize("seed", range(5))
def test_sign_flippers_are_found_and_honest_peers_are_not_refused(seed: int) -> None:
    """A quarter of the flips pass a single test; the running average refuses nine in ten.

    That average has a mean of 0.12 and a deviation of 0.05, so 92 % lie above the limit of 0.05. Refusing
    95 % takes a test of the peer's own loss, which excludes honest peers with rare classes (decision 0007).
    """
    rng, mixing = Random(seed), RobustMixing()
    refused = {"honest": 0, "flipped": 0}
    for meeting in range(400):
        kind = "flipped" if meeting % 5 == 0 else "honest"
        effect = rng.gauss(0.12, 0.10) if kind == "flipped" else rng.gauss(-0.03, 0.03)
        refused[kind] += not mixing.accepts(f"{kind}{meeting % 20}", 1.0, 1.0 + effect)
    assert refused["flipped"] >= 0.85 * 80, (seed, refused)
    assert refused["honest"] <= 0.03 * 320, (seed, refused)


def test_the_first_moves_are_not_clipped() -> None:
    mixing = RobustMixing()
    assert [mixing.share(distance) for distance in (1.0, 100.0, 5.0)] == [1.0, 1.0, 1.0]


def test_a_move_is_not_much_longer_than_usual() -> None:
    mixing = RobustMixing()
    for _ in range(DISTANCES_MAX):
        mixing.share(1.0)
    assert mixing.share(1.9) == 1.0
    assert mixing.share(40.0) * 40.0 == pytest.approx(LENGTH_FACTOR)


def test_regular_long_moves_are_not_clipped() -> None:
    """Half of the exchanges are near, half are far: none is cut."""
    mixing = RobustMixing()
    assert [mixing.share(distance) for distance in (10.0, 1.0) * 20] == [1.0] * 40


@pytest.mark.parametrize("seed", range(5))
def test_no_move_is_longer_than_the_bound_whatever_came_before(seed: int) -> None:
    rng, mixing = Random(seed), RobustMixing()
    for _ in range(300):
        distance = rng.expovariate(1.0) * (1000.0 if rng.random() < 0.2 else 1.0)
        usual = quantiles(mixing.distances, n=4)[2] if len(mixing.distances) >= 3 else math.inf
        assert mixing.share(distance) * distance <= LENGTH_FACTOR * usual * (1 + 1e-9), seed


def test_zero_distances_are_handled() -> None:
    mixing = RobustMixing()
    for _ in range(5):
        assert mixing.share(0.0) == 1.0
    assert mixing.share(3.0) == 0.0


def test_the_history_is_bounded() -> None:
    mixing = RobustMixing()
    for number in range(2 * PEERS_MAX):
        mixing.accepts(f"peer{number}", 1.0, 1.0)
        mixing.share(1.0)
    assert len(mixing.effects) == PEERS_MAX
    assert f"peer{2 * PEERS_MAX - 1}" in mixing.effects
    assert len(mixing.distances) == DISTANCES_MAX


def test_peer_records_survive_a_restart() -> None:
    mixing = RobustMixing({"mallory": 0.5}, [1.0])
    again = msgspec.msgpack.decode(msgspec.msgpack.encode(mixing), type=RobustMixing)
    assert again == mixing
    assert not again.accepts("mallory", own=1.0, mixed=0.9)
