"""One computer's curve: which runs it takes, how it is read, and what its cache depends on."""

import math

import pytest
from msgspec.structs import replace

from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.solo_curve import SoloCurve

DIGITS = Manifest(name="t", task="digits", task_config={"lr": 0.1})


@pytest.fixture
def runs(tmp_path, monkeypatch):
    """Training is a formula: each doubling lowers the loss by 0.1, and long runs want half the rate."""
    taken = []

    def train(_, steps, rate):
        taken.append((steps, rate))
        return 5 - 0.1 * math.log2(steps) + 0.01 * abs(math.log2(rate / (0.2 if steps < 6000 else 0.1)))

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(SoloCurve, "_train", train)
    return taken


@pytest.mark.parametrize("steps", [3, 100, 750, 2000, 10_000])
def test_steps_are_interpolated_on_a_logarithmic_scale(runs, steps):
    curve = SoloCurve(DIGITS)
    assert curve.steps_for(5 - 0.1 * math.log2(steps), 20_000) == pytest.approx(steps)
    assert max(taken for taken, _ in runs) <= max(750, 2 * steps)


def test_long_runs_try_few_rates(runs):
    curve = SoloCurve(DIGITS)
    curve.point(4)
    assert [(one.rate, len(one.rates)) for one in curve.points] == [
        (0.2, 4),
        (0.2, 3),
        (0.2, 3),
        (0.1, 2),
        (0.1, 1),
    ]


@pytest.mark.parametrize("loss", [math.nan, math.inf, 9.0, 0.0])
def test_a_loss_off_the_curve_has_no_steps(runs, loss):
    assert SoloCurve(DIGITS).steps_for(loss, 3000) is None
    assert all(steps <= 3000 for steps, _ in runs)


def test_the_cache_depends_on_the_task_but_not_on_the_swarm(runs):
    first, count = SoloCurve(DIGITS).point(1), len(runs)
    assert SoloCurve(replace(DIGITS, strategy="federated", seed=9, steps=7, parts=4)).point(1) == first
    assert len(runs) == count
    SoloCurve(replace(DIGITS, task_config={"lr": 0.1, "batch_size": 5})).point(1)
    assert len(runs) == 2 * count


def test_a_damaged_point_is_measured_again(runs):
    first = (curve := SoloCurve(DIGITS)).point(0)
    (curve.folder / "750-0.2").write_bytes(b"\xff")
    runs.clear()
    assert SoloCurve(DIGITS).point(0) == first
    assert runs == [(750, 0.2)]
