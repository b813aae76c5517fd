"""`export` gives a finished model until the lengthened run has beaten it."""

import sys

import pytest
from msgspec.structs import replace
from safetensors.torch import load_file

from p2ptrain.home import result
from tests.cli.friends import said
from tests.cli.short_runs import finishes

TASK = '''
import torch
from p2ptrain.api import Recipe, Task

def loss(net, batch):
    """Training raises the bias for ever, and with it the loss by up to 3 %."""
    held = net.bias.detach()
    return (10 + 0.3 * held.tanh() + held - net.bias).expand(len(batch[0]))

def model(cfg):
    net = torch.nn.Linear(1, 1)
    torch.nn.init.zeros_(net.bias)
    return net

def data(cfg, split):
    return torch.utils.data.TensorDataset(torch.arange(200.0)[:, None])

task = Task("rising", version="1", model=model, data=data, loss=loss, config=Recipe)
'''


@pytest.fixture
def rising(tmp_path, monkeypatch):
    (tmp_path / "rising.py").write_text(TASK)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield "rising:task"
    sys.modules.pop("rising", None)


def exported(home, *options):
    said(home, "export", *options)
    return load_file("model.safetensors")["bias"].item()


def test_a_lone_members_finished_model_survives_a_worse_longer_run(home, rising):
    home.found("--steps=5", task=rising)
    home.start()
    finishes(home)
    finished = exported(home)
    assert finished == exported(home, "--last") > 0
    said(home, "swarm", "set", "steps=400")
    home.until(
        lambda status: status.node.step == 400 and status.node.test_loss is not None, "it does not end"
    )
    home.stop()
    assert exported(home, "--last") > 2 * finished
    assert exported(home) == finished

    file = result.ResultFile(home.folder)  # as if the checkpoint were newer than the last evaluation
    file.update(replace(file.stored.result, is_final=False, settled=None, may_be_outdated=True))
    assert exported(home) == finished
