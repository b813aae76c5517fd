"""The greedy model soup."""

import math
from random import Random

import pytest

from p2ptrain.coordination.finalisation import SOUP_SLOTS, ModelSoup
from p2ptrain.protocol.effects import Combine, Evaluate
from tests.helpers import blob


def test_all_three_candidates_share_one_evaluation() -> None:
    assert ModelSoup(blob(1)).taste("taste", blob(2)) == [
        Combine("taste", SOUP_SLOTS[0], ((0.5, blob(1)), (0.5, blob(2)))),
        Evaluate("taste", (blob(1), blob(2), SOUP_SLOTS[0])),
    ]


def test_the_best_candidate_is_kept() -> None:
    cases = (
        ((1.0, 2.0, 3.0), blob(1)),
        ((2.0, 1.0, 3.0), blob(2)),
        ((3.0, 1.0, 2.0), blob(2)),
        ((3.0, 2.0, 1.0), SOUP_SLOTS[0]),
    )
    for losses, kept in cases:
        soup = ModelSoup(blob(1))
        soup.judge(blob(2), "bert", losses)
        assert (soup.ref, soup.loss) == (kept, min(losses))


def test_a_tie_changes_nothing() -> None:
    soup = ModelSoup(blob(1))
    soup.judge(blob(2), "bert", (1.0, 1.0, 1.0))
    assert soup.ref == blob(1)
    assert not soup.is_mixed


def test_every_result_in_a_soup_has_the_same_share() -> None:
    soup = ModelSoup(blob(1))
    soup.judge(blob(2), "bert", (3.0, 3.0, 2.0))
    (combine, _) = soup.taste("taste", blob(3))
    assert isinstance(combine, Combine)
    assert combine.terms == ((pytest.approx(2 / 3), SOUP_SLOTS[0]), (pytest.approx(1 / 3), blob(3)))
    assert combine.out == SOUP_SLOTS[1], "the soup so far is not overwritten"


def test_broken_weights_are_never_kept() -> None:
    for broken in (math.nan, math.inf):
        soup = ModelSoup(blob(1))
        soup.judge(blob(2), "mallory", (1.0, broken, broken))
        assert soup.ref == blob(1)


def test_any_result_beats_broken_local_weights() -> None:
    soup = ModelSoup(blob(1))
    soup.judge(blob(2), "bert", (math.nan, 5.0, math.nan))
    assert (soup.ref, soup.loss) == (blob(2), 5.0)


@pytest.mark.parametrize("seed", range(5))
def test_the_soup_is_never_worse_than_the_best_single_result(seed: int) -> None:
    rng = Random(seed)
    soup, own, best = ModelSoup(blob(0)), rng.random(), math.inf
    for number in range(1, 20):
        alone, mixed = rng.random(), rng.random()
        soup.judge(blob(number), "bert", (own, alone, mixed))
        best = min(best, own, alone)
        assert soup.loss <= best, seed
        own = soup.loss


def test_a_soup_names_those_whose_results_are_in_it() -> None:
    soup = ModelSoup(blob(1), "ann")
    soup.judge(blob(2), "bert", (3.0, 3.0, 2.0))
    assert "ann and bert" in soup.why
    soup.judge(blob(3), "cleo", (2.0, 1.0, 1.5))
    soup.judge(blob(4), "dora", (1.0, 1.0, 0.5))
    assert "of cleo and dora" in soup.why
