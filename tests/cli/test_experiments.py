"""A researcher edits their own task between runs, and reads its own metrics."""

import csv
import json
import sys

import pytest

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

task = Task("sums", version="1", model=model, data=data, loss=loss, config=Config)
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
    home.until(lambda status: "has version 2 here" in status.node.reason, "it trains another version")
    assert not list(home.folder.checkpoint.glob("*refused*"))
