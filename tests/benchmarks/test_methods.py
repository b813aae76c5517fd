"""The experiments of METHODS.md: their settings, their arithmetic, and that each draws its plot."""

import json
from statistics import fmean

import pytest
from click.testing import CliRunner

from benchmarks.methods import experiments, federated, one_computer, rounds, swarms, unfinished
from benchmarks.methods.__main__ import main
from benchmarks.methods.common import Form, select
from benchmarks.methods.one_computer import OneComputer
from lab.results import stored
from p2ptrain.sim import host

every_experiment = pytest.mark.parametrize("name", experiments.EXPERIMENTS)


@every_experiment
def test_every_run_that_the_manual_reports_is_stored(name):
    planned = [run.names for run in experiments.EXPERIMENTS[name].runs(Form.CPU, "cpu")]
    rows = [one for one in stored("methods") if (one["experiment"], one["form"]) == (name, Form.CPU)]
    assert [names for names in planned if names not in [one["run"] for one in rows]] == []
    for one in rows:
        if "seed" in one["run"] and one["took_s"] < 600:
            assert one["run"] | {"seed": 3} in planned, "a short run needs three seeds"


@every_experiment
def test_the_stored_results_are_drawn(name, tmp_path):
    experiments.draw(name, experiments.reported(name), tmp_path / "plot.svg")
    assert (tmp_path / "plot.svg").read_text("utf-8").count('id="line2d') > 10


def test_the_full_form_has_the_four_settings_of_the_source():
    def row(it):
        recipe = it.recipe["lr"], it.recipe["batch_size"]
        return it.recipe["model"], it.rounds["rounds"], it.nodes, it.rounds["epochs"], *recipe, it.balance

    assert [row(one) for one in federated.PUBLISHED.values()] == [
        ("vgg16", 90, 50, 5, 0.01, 10, None),
        ("vgg16", 150, 50, 5, 0.01, 10, 0.8),
        ("mobilenetv3", 80, 10, 5, 0.001, 32, None),
        ("mobilenetv3", 60, 5, 5, 0.001, 32, 0.9),
    ]


@pytest.mark.parametrize(
    ("accuracy", "bound", "seconds"), [(0.5, "under", 10), (0.9, "", 20), (0.8, "", 10), (0.99, "over", 40)]
)
def test_one_computers_time_is_read_only_between_measured_runs(accuracy, bound, seconds):
    assert one_computer.seconds_for(accuracy, [(10, 0.8), (40, 0.95)]) == (bound, pytest.approx(seconds))


def test_one_computer_is_tuned_to_a_rate_that_learns(monkeypatch):
    monkeypatch.setattr(one_computer, "TUNING_POOL", 200)
    assert OneComputer("digits", {}, 30, "cpu").tuned["lr"] > one_computer.FIRST_RATE


def test_freeing_a_clients_memory_changes_no_result(monkeypatch):
    setting = federated.Setting("digits", 3, {}, {"round_steps": 4, "outer": "nesterov"}, steps=12)
    thrifty = federated.train(setting, 1, "cpu")
    monkeypatch.setattr(swarms.Client, "perform", swarms._Learner.perform)
    assert federated.train(setting, 1, "cpu") == thrifty
    assert len(thrifty["curve"]) == 3


def test_an_interrupted_federation_goes_on(monkeypatch, tmp_path, capsys):
    setting = federated.Setting("digits", 3, {"lr": 0.1}, {"round_steps": 4, "scale_lr": False}, steps=40)
    monkeypatch.setattr(unfinished, "FOLDER", tmp_path)
    monkeypatch.setattr(rounds, "SAVE_S", 0.0)
    whole, save = federated.train(setting, 1, "cpu"), unfinished.Unfinished.save

    def save_and_stop(self, values):
        save(self, values)
        if len(values["rounds"]) == 6:
            raise KeyboardInterrupt

    monkeypatch.setattr(unfinished.Unfinished, "save", save_and_stop)
    with pytest.raises(KeyboardInterrupt):
        federated.train(setting, 1, "cpu")
    monkeypatch.setattr(unfinished.Unfinished, "save", save)
    capsys.readouterr()
    resumed = federated.train(setting, 1, "cpu")
    assert "going on after round 6\n  round 7, 70% done" in capsys.readouterr().err
    assert (resumed["rounds"], resumed["passes"]) == (whole["rounds"], whole["passes"])
    assert resumed["losses"][:6] == whole["losses"][:6]
    assert resumed["loss"] == pytest.approx(whole["loss"], rel=0.05)
    assert not list(tmp_path.iterdir())


def test_the_stored_federation_beats_the_source_within_its_costs():
    for name, published in (("VGG-16, independent", 0.8621), ("VGG-16, balanced", 0.8518)):
        rows = select(experiments.reported("federated"), setting=name)
        assert fmean(row["accuracy"] for row in rows) > published
        assert all(row["nodes"] == 50 and row["passes"] <= 45 and row["sent_bytes"] <= 5.3e9 for row in rows)


def test_the_command_runs_what_is_asked_for_and_draws_it(tmp_path):
    only = "--only", "problem=parity", "--only", "peers=4", "--only", "method=polytope"
    done = CliRunner().invoke(main, ["restarts", *only, "--plot", str(tmp_path / "a.png")])
    assert done.exit_code == 0, done.output
    assert json.loads(done.stdout)["result"]["seconds"] > 0
    assert (tmp_path / "a.png").read_bytes().startswith(b"\x89PNG")
    assert "no run has these names" in CliRunner().invoke(main, ["restarts", "--only", "peers=3"]).output


def test_a_long_simulation_frees_the_weights_of_old_rounds(monkeypatch):
    monkeypatch.setattr(host, "DROPPED_MAX", 8)
    setting = federated.Setting("digits", 3, {}, {"round_steps": 1}, steps=60)
    world = swarms.federation(federated.manifest_of(setting, 1), 3, swarms.LAN, "cpu", is_fast=False)
    swarms.finish(world)
    assert all(len(one.learner.blobs._held) <= len(one.blobs) + 8 for one in world.hosts.values())
