"""`task compare`: its variants, table and plot."""

import math
import sys
from pathlib import Path

import click
import msgspec
import numpy as np
import pytest
from matplotlib.colors import to_rgb
from matplotlib.image import imread

from lab.daemon.helpers import Outcome, p2ptrain
from p2ptrain.cli.commands.task.compare import VARIANTS_MAX, combine
from p2ptrain.cli.common.plots import COLOURS
from p2ptrain.operations.tasks.comparing import TaskVariant
from p2ptrain.trainer import solo
from p2ptrain.trainer.process.messages import Setup
from tests.trainer.conftest import toys  # noqa: F401

SEVEN = ("sgd", "momentum", "nesterov", "adagrad", "rmsprop", "adam", "nadam")
SLOW = SEVEN[:3]
ADAPTIVE = SEVEN[4:]


def compare(task: str, *words: object) -> Outcome:
    return p2ptrain("task", "compare", task, "--threads", 1, *words)


def test_two_settings_give_lines_and_panels(tmp_path: Path) -> None:
    json, png = tmp_path / "four.json", tmp_path / "four.png"
    words = ["--set", "optimizer=sgd,adam", "--set", "lr=1e-2,tuned", "--steps", 8]
    done = compare("digits", *words, "--json", json, "--plot", png)
    variants = msgspec.json.decode(json.read_bytes())["variants"]
    assert [one["lr"] for one in variants] == [1e-2, 1e-2, 0.05, 1e-3]
    assert len({one["runs"][0]["curve"][0]["test_loss"] for one in variants}) == 1, "same initial weights"
    assert all(f"{100 * one['held_out_accuracy']:.2f} %" in done.out for one in variants)
    assert_shows_lines(png, 2)


@pytest.mark.thorough
def test_seven_optimizers_in_a_table_and_a_plot(tmp_path: Path) -> None:
    """Adaptive optimisers lead at a small shared learning rate. Tuned rates narrow the gap."""
    json, png = tmp_path / "seven.json", tmp_path / "seven.png"
    words = ["--set", f"optimizer={','.join(SEVEN)}", "--set", "lr=1e-3,tuned", "--steps", 80]
    done = compare("digits", *words, "--json", json, "--plot", png)
    assert done.code == 0, done.err
    variants = msgspec.json.decode(json.read_bytes())["variants"]
    assert [(one["label"], one["panel"]) for one in variants] == [
        (name, panel) for panel in ("lr=1e-3", "lr=tuned") for name in SEVEN
    ]
    assert len({one["runs"][0]["curve"][0]["test_loss"] for one in variants}) == 1, "same initial weights"
    same, tuned = (
        {one["label"]: one for one in variants if one["panel"] == panel} for panel in ("lr=1e-3", "lr=tuned")
    )
    assert {one["lr"] for one in same.values()} == {1e-3}
    assert [tuned[name]["lr"] for name in SEVEN] == [0.05, 0.1, 0.01, 0.01, 1e-3, 1e-3, 1e-3]
    best_slow = max(same[name]["test_accuracy"] for name in SLOW)
    assert min(same[name]["test_accuracy"] for name in ADAPTIVE) > best_slow + 0.05
    assert same["sgd"]["test_accuracy"] < 0.3
    assert tuned["sgd"]["test_accuracy"] > same["sgd"]["test_accuracy"] + 0.2
    for one in variants:
        assert f"{100 * one['held_out_accuracy']:.2f} %" in done.out
        assert one["runs"][0]["curve"][-1]["step"] == 80
    assert str(png) in done.err
    assert_shows_lines(png, len(SEVEN))


def assert_shows_lines(png: Path, count: int) -> None:
    """Each colour must cover hundreds of pixels, on a mostly white background."""
    pixels = imread(png)[:, :, :3]
    drawn = pixels[(pixels < 1).any(2)]
    assert min((np.abs(drawn - to_rgb(colour)).max(1) < 0.02).sum() for colour in COLOURS[:count]) > 300
    assert drawn.size < pixels.size / 2


def test_seeds_vary_the_start_and_the_table_shows_the_spread(tmp_path: Path) -> None:
    json = tmp_path / "runs.json"
    done = compare("digits", "--set", "lr=0.1", "--steps", 40, "--seeds", 3, "--json", json)
    (variant,) = msgspec.json.decode(json.read_bytes())["variants"]
    starts = {run["curve"][0]["test_loss"] for run in variant["runs"]}
    assert len(starts) == 3
    assert sum(run["test_accuracy"] for run in variant["runs"]) / 3 == pytest.approx(variant["test_accuracy"])
    assert " ± " in done.out


def test_the_same_settings_are_trained_once(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    trained = []

    def counted(setup: Setup, epochs: int) -> solo.StudyResult:
        trained.append((setup.seed, setup.task_config))
        return train(setup, epochs)

    train = solo.train
    monkeypatch.setattr(solo, "train", counted)
    json = tmp_path / "runs.json"
    words = ["--set", "optimizer=adam,sgd", "--set", "lr=1e-3,tuned", "--steps", 5, "--seeds", 2]
    assert compare("digits", *words, "--json", json).code == 0
    assert len(trained) == 6, "Adam's tuned rate is 1e-3"
    variants = msgspec.json.decode(json.read_bytes())["variants"]
    assert variants[0]["test_loss"] == variants[2]["test_loss"]
    assert [run["settings"] for run in variants[2]["runs"]] == [{"optimizer": "adam"}] * 2


def test_epochs_count_batches() -> None:
    done = solo.train(Setup(task="digits", task_config={"batch_size": 100}, threads=1), epochs=3)
    assert (done.steps, done.samples) == (3 * 12, 3 * 12 * 100)
    assert [point.step for point in done.curve][::4] == [0, 12, 24, 36]
    assert done.train_loss < done.curve[0].test_loss
    again = solo.train(Setup(task="digits", task_config={"batch_size": 100}, threads=1), epochs=3)
    assert (again.test_loss, again.curve[3]) == (done.test_loss, done.curve[3])


def test_a_task_without_accuracy_is_compared_by_its_loss(tmp_path: Path) -> None:
    png = tmp_path / "loss.svg"
    done = compare("toys:normed", "--steps", 5, "--plot", png)
    assert "loss " in done.err
    assert "—" in done.out
    assert png.read_text().startswith("<?xml")


def test_a_diverged_variant_does_not_hide_the_others(tmp_path: Path) -> None:
    done = compare("digits", "--set", "lr=0.1,100,1e30", "--steps", 50, "--plot", tmp_path / "d.png")
    assert done.code == 0, done.err
    assert "—" in done.out
    pixels = imread(tmp_path / "d.png")[:, :, :3]
    losses = pixels[int(0.45 * len(pixels)) : int(0.75 * len(pixels))]
    falling = (np.abs(losses - to_rgb(COLOURS[0])).max(2) < 0.02).any(1).sum()
    assert falling > 20, "pixels from the highest to the lowest loss"


def test_combinations() -> None:
    assert combine(()) == ("settings", [TaskVariant("as it is", "", {})])
    assert combine(("lr=0.5",)) == ("lr", [TaskVariant("0.5", "", {"lr": 0.5})])
    name, variants = combine(("a=1", "optimizer=sgd, adam", "lr=tuned,1e-3"))
    assert name == "optimizer"
    assert variants == [
        TaskVariant("sgd", "lr=tuned", {"a": 1, "optimizer": "sgd"}),
        TaskVariant("adam", "lr=tuned", {"a": 1, "optimizer": "adam"}),
        TaskVariant("sgd", "lr=1e-3", {"a": 1, "optimizer": "sgd", "lr": 1e-3}),
        TaskVariant("adam", "lr=1e-3", {"a": 1, "optimizer": "adam", "lr": 1e-3}),
    ]


@pytest.mark.parametrize(
    ("pairs", "problem"),
    [
        (("lr",), "not name=value"),
        (("=3",), "not name=value"),
        (("lr=1,2", "lr=3"), "twice"),
        (("lr=1,1",), "twice"),
        (("a=" + ",".join(map(str, range(VARIANTS_MAX + 1))),), "limit is 100"),
    ],
)
def test_invalid_combinations_are_rejected(pairs: tuple[str, ...], problem: str) -> None:
    with pytest.raises(click.BadParameter, match=problem):
        combine(pairs)


@pytest.mark.parametrize(
    ("words", "problem", "fix"),
    [
        (["--set", "optimizer=sgd,adm"], "`adm`", "`adam`"),
        (["--set", "lr=0.1,-1"], "`lr`", "0"),
        (["--plot", "seven.bmp"], "seven.bmp", ".png"),
        (["--plot", "nowhere/seven.png"], "nowhere", "create"),
        (["--data", "nowhere"], "no folder nowhere", "--data"),
    ],
)
def test_errors_are_reported_before_training_starts(
    words: list[str], problem: str, fix: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delattr(solo, "train")
    done = compare("digits", *words)
    assert done.code == 2
    assert problem in done.err
    assert fix in done.err


def test_an_interruption_keeps_finished_variants(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def interrupted(setup: Setup, epochs: int) -> solo.StudyResult:
        if setup.task_config["lr"] == 0.3:
            raise KeyboardInterrupt
        return train(setup, epochs)

    train = solo.train
    monkeypatch.setattr(solo, "train", interrupted)
    done = compare("digits", "--set", "lr=0.1,0.3,0.5", "--steps", 5, "--plot", tmp_path / "part.png")
    assert (done.code, (tmp_path / "part.png").exists()) == (0, True)
    assert "interrupted: 1 of 3" in done.err
    assert [line.split()[0] for line in done.out.splitlines()] == ["LR", "0.1"]
    assert compare("digits", "--set", "lr=0.3", "--steps", 5).code == 130


def test_missing_matplotlib_is_reported(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    done = compare("digits", "--plot", tmp_path / "seven.png")
    assert done.code == 2
    assert "add the extra `report`: " in done.err


def test_check_returns_the_rate_unless_the_task_has_its_own_optimizer() -> None:
    assert solo.check("digits", {"optimizer": "nesterov"}) == 0.01
    assert solo.check("toys:normed", {}) is None
    assert math.isclose(solo.check("digits", {}) or 0, 0.1)
