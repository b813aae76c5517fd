"""The order in which the polytope tries points, and which it picks."""

import math

import pytest

from p2ptrain.strategies.polytope import LinePoints, LineSearch, slot_at

FIRST = {0.0: 1.0, 1.0: 2.0}


def line(ladder: LineSearch, losses: dict[float, float], error: float = math.nan) -> LinePoints:
    return LinePoints(ladder, 1e-4, FIRST | losses, dict.fromkeys(FIRST | losses, error))


def test_the_line_asks_for_all_points_at_once() -> None:
    assert line(LineSearch.LINE, {}).next(lowest=0.5) == (0.5, 1.5, 2.0)
    assert line(LineSearch.LINE, {0.5: 1.0, 1.5: 1.0, 2.0: 1.0}).next(lowest=0.5) == ()


@pytest.mark.parametrize(
    ("reflected", "lowest", "asked"),
    [
        (0.4, 0.5, (3.0,)),  # the best so far: expand
        (0.6, 0.5, ()),  # better than the local weights: stop
        (1.1, 0.5, (1.5, 0.5)),  # worse: contract
    ],
)
def test_the_simplex_reflects_first_and_then_expands_or_contracts(
    reflected: float, lowest: float, asked: tuple[float, ...]
) -> None:
    assert line(LineSearch.SIMPLEX, {}).next(lowest) == (2.0,)
    assert line(LineSearch.SIMPLEX, {2.0: reflected}).next(lowest) == asked
    assert line(LineSearch.SIMPLEX, {2.0: reflected} | dict.fromkeys(asked, 0.1)).next(lowest) == ()


@pytest.mark.parametrize(
    ("ladder", "losses", "best"),
    [
        (LineSearch.LINE, {0.5: 0.8, 1.5: 0.7, 2.0: 0.9}, 1.5),
        (LineSearch.LINE, {1.0: 0.1, 0.5: 0.8, 1.5: 0.7, 2.0: 0.9}, 1.0),
        (LineSearch.LINE, {0.5: 1.1, 1.5: 1.2, 2.0: 1.3}, 0.0),
        (LineSearch.SIMPLEX, {1.0: 0.1, 2.0: 0.9}, 2.0),  # moving to the mean loses diversity
        (LineSearch.SIMPLEX, {2.0: 0.4, 3.0: 0.3}, 3.0),
        (LineSearch.SIMPLEX, {2.0: 0.4, 3.0: 0.5}, 2.0),
        (LineSearch.SIMPLEX, {2.0: 1.1, 1.5: 0.9, 0.5: 0.2}, 1.5),  # the first that is better
        (LineSearch.SIMPLEX, {2.0: 1.1, 1.5: 1.1, 0.5: 0.2}, 0.5),
        (LineSearch.SIMPLEX, {2.0: 1.1, 1.5: math.inf, 0.5: 1.0}, 0.0),
    ],
)
def test_a_better_point_is_chosen(ladder: LineSearch, losses: dict[float, float], best: float) -> None:
    assert line(ladder, losses).best() == best


@pytest.mark.parametrize("ladder", list(LineSearch))
@pytest.mark.parametrize(("error", "best"), [(0.0, 2.0), (0.19, 2.0), (0.21, 0.0), (math.nan, 2.0)])
def test_an_insignificant_gain_is_ignored(ladder: LineSearch, error: float, best: float) -> None:
    """A gain of 0.1 must exceed half the standard error of the paired difference."""
    assert line(ladder, {0.5: 1.0, 1.5: 1.0, 2.0: 0.9}, error).best() == best


def test_a_tiny_gain_is_ignored() -> None:
    assert line(LineSearch.LINE, {0.5: 1.0 - 0.9e-4}).best() == 0.0
    assert line(LineSearch.LINE, {0.5: 1.0 - 1.1e-4}).best() == 0.5


def test_every_point_has_a_slot_of_its_own() -> None:
    slots = [slot_at(t) for t in (0.5, 1.5, 2.0, 3.0)]
    assert len(dict.fromkeys(slots)) == len(slots)
