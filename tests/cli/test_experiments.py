"""A researcher runs a series of experiments of their own task, and edits it in between."""

import csv
import json
import sys

import pytest
from safetensors.torch import load_file
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from p2ptrain.home.stages import has_entered
from tests.cli.friends import said

TASK = """
import multiprocessing
from dataclasses import dataclass
import torch
from torch import nn
from torch.utils.data import TensorDataset
from p2ptrain.api import Recipe, Task

@dataclass(frozen=True, kw_only=True)
class Config(Recipe):
    width: int = 8
    limit: float = float("inf")

def data(cfg, split):
    if "fork" in multiprocessing.get_all_start_methods():
        with multiprocessing.get_context("fork").Pool(3) as pool:
            pool.map(abs, range(9))
    inputs = torch.randn(300, 4)
    return TensorDataset(inputs, inputs.sum(1))

def model(cfg):
    return nn.Sequential(nn.Linear(4, cfg.width), nn.Linear(cfg.width, 1))

def loss(net, batch):
    miss = net(batch[0])[:, 0] - batch[1]
    return miss**2, {"miss": miss.abs(), "=1+1": miss, "note": "no number"}

task = Task("sums", version="1", model=model, data=data, loss=loss, config=Config, best_by="-miss")
"""


@pytest.fixture
def edit(tmp_path, monkeypatch):
    """Write the task, and return a function that replaces words in it."""
    file = tmp_path / "sums.py"
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def edit(old, new):
        file.write_text(file.read_text("utf-8").replace(old, new), "utf-8")
        sys.modules.pop("sums", None)

    file.write_text(TASK, "utf-8")
    yield edit
    sys.modules.pop("sums", None)


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_run_keeps_its_metrics_its_settings_and_its_version(home, edit, tmp_path):
    home.found("--steps=40", task="sums:task")
    home.start()
    status = home.until(lambda status: status.node.test_loss is not None, "it does not finish", 240)
    assert list(status.node.metrics) == ["miss"]
    assert 0 < status.node.metrics["miss"] <= status.node.loss**0.5
    assert "miss " in said(home, "status")
    home.stop()
    last = list(csv.DictReader(home.call("history", "--csv").out.splitlines()))[-1]
    assert float(last["miss"]) == status.node.metrics["miss"]

    edit("width: int = 8", "width: int = 16")
    edit('version="1"', 'version="2"')
    said(home, "export", "-o", tmp_path / "first.safetensors")
    card = json.loads((tmp_path / "first.json").read_text("utf-8"))
    assert (card["task_version"], card["settings"]["width"], list(card["metrics"])) == ("1", 8, ["miss"])

    said(home, "swarm", "set", "steps=80")
    home.start()
    home.until(lambda status: "other code here" in status.node.reason, "it trains other code")
    assert not list(home.folder.checkpoint.glob("*refused*"))


def finishes(home, stage):
    def holds(status):
        return status.progress.stage == stage and status.node.test_loss is not None

    return home.until(holds, f"it does not finish stage {stage}", 240)


def roster_says(home, words):
    """The daemon may be entering a stage, and not answer for a moment."""
    home.until(lambda _: words in home.call("peers").out, f"the roster does not say `{words}`")


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_members_follow_a_series_of_experiments(homes, edit, tmp_path, monkeypatch):
    founder, follower, other = homes("founder"), homes("follower"), homes("other")
    founder.found("--steps=30", "--set=width=6", task="sums:task")
    founder.start()
    joining = "join", founder.invite("--uses=2"), "--yes", "--trust=sums:task"
    said(other, *joining)
    other.start()
    finishes(founder, 1)

    # The follower has a copy of its own, and its daemon starts elsewhere, as a service does.
    copy = tmp_path / "copy" / "sums.py"
    copy.parent.mkdir()
    copy.write_text(TASK.replace("width: int = 8", "width: int = 3"), "utf-8")
    with monkeypatch.context() as patch:
        patch.setattr(sys, "path", [one for one in sys.path if one != str(tmp_path)])
        patch.delitem(sys.modules, "sums")
        patch.chdir(copy.parent)
        said(follower, *joining, "--follow")
        sys.path.remove(str(copy.parent))
        patch.chdir(follower.home)
        follower.start()

    fast = "swarm", "next", "--fresh", "--set=lr=0.03", "--name=fast", "--wait"
    said(founder, *fast)
    assert finishes(follower, 2).node.step == 30
    other.until(lambda status: "another experiment" in status.node.reason, "it does not ask")
    assert other.now().node.step == 0
    other.stop()

    edit("miss**2,", "miss**2 / 2,")
    edit("inputs.sum(1)", "inputs.sum(1) + 0.1")
    assert "add --fresh" in founder.call("swarm", "next", "--set=width=7", "--wait").err
    said(founder, "swarm", "next", "--name=halved", "--steps=20")
    roster_says(founder, "other code and other data")
    status = follower.until(lambda status: "ended without" in status.node.reason, "it waits in silence")
    assert (status.node.state, status.is_failing, status.node.step) == ("finished", True, 0)
    assert "`sums.py`" in status.node.reason
    copy.write_bytes((tmp_path / "sums.py").read_bytes())
    assert not finishes(follower, 3).is_failing
    finishes(founder, 3)
    assert "not begun again" in said(founder, *fast)
    assert "other settings" in founder.call(*fast, "--set=lr=0.5").err

    comparison = founder.call("swarm", "compare", "--json", "--tensorboard", tmp_path / "runs").json
    runs = comparison["runs"]
    assert [(one["name"], one["steps"], one["is_finished"]) for one in runs] == [
        ("test", 30, True),
        ("fast", 30, True),
        ("halved", 20, True),
    ]
    assert runs[2]["differs"] == {"lr": 0.03, "code": "B", "data": "B", "from": 2}
    assert runs[2]["curves"]["miss"][0][1] < runs[1]["curves"]["miss"][0][1], (
        "it goes on from the last weights"
    )
    best = min(runs, key=lambda one: one["validation"]["miss"])
    assert (comparison["by"], comparison["best"]) == ("-miss", best["stage"])
    assert f"stage {best['stage']} (`{best['name']}`)" in said(founder, "swarm", "compare")
    assert "did you mean `miss`" in founder.call("swarm", "compare", "--by=mis").err
    said(founder, "swarm", "compare", "--tensorboard", tmp_path / "runs")
    read = EventAccumulator(str(tmp_path / "runs" / "02-fast")).Reload().Scalars("validation/miss")
    assert [(one.step, pytest.approx(one.value)) for one in read] == [
        (step, value) for step, value, _ in runs[1]["curves"]["miss"]
    ]
    assert "MISS" in said(founder, "history", "--stage=2")

    edit(TASK[-80:], "")
    for run in runs:
        said(founder, "export", f"--stage={run['stage']}", "-o", tmp_path / "model.safetensors")
        assert load_file(tmp_path / "model.safetensors")["0.weight"].shape == (6, 4)
        assert json.loads((tmp_path / "model.json").read_text("utf-8"))["metrics"] == {
            "miss": run["test"]["miss"]
        }


@pytest.mark.usefixtures("forked_trainers")
def test_a_stage_is_completed_while_another_swarm_trains(home, tmp_path):
    home.found("--steps=6")
    home.start()
    finishes(home, 1)
    home.stop()
    home.found("--name=other")
    home.start_paused()
    said(home, "swarm", "next", "--swarm=test", "--fresh", "--yes")
    said(home, "export", "test", "--stage=1", "-o", tmp_path / "first.safetensors")
    assert json.loads((tmp_path / "first.json").read_bytes())["steps"] == 6


@pytest.mark.usefixtures("forked_trainers")
def test_a_repeated_command_tells_the_daemon_of_the_stage_that_it_has_signed(home, monkeypatch):
    home.found("--steps=6")
    home.start()
    finishes(home, 1)
    command = "swarm", "next", "--fresh", "--name=two", "--yes"
    with monkeypatch.context() as killed:
        killed.setattr("p2ptrain.operations.swarms.stages.enter", lambda *_: None)
        said(home, *command)
    said(home, "swarm", "show")
    assert not has_entered(home.folder), "no command moves the files of a running daemon"
    said(home, *command)
    finishes(home, 2)
