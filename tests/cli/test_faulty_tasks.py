"""An error in the user's own code is named with its line, and is never called p2ptrain's."""

import sys

import pytest

TASK = """
from dataclasses import dataclass
import torch
from p2ptrain.api import Recipe, Task

def reach(place):
    if place == {place!r}:
        raise {error}("my mistake")

reach("import")

@dataclass(frozen=True, kw_only=True)
class Config(Recipe):
    def __post_init__(self):
        reach("config")

class Rows(torch.utils.data.Dataset):
    def __len__(self):
        reach("length")
        return 200

    def __getitem__(self, at):
        reach("example")
        return torch.ones(4), torch.tensor(1.0)

def data(cfg, split):
    reach("data")
    return Rows()

def model(cfg):
    reach("model")
    return torch.nn.Linear(4, 1)

def loss(net, batch):
    reach("loss")
    return (net(batch[0])[:, 0] - batch[1]) ** 2

task = Task("faulty", version="1", model=model, data=data, loss=loss, config=Config, sample=lambda *_: "")
"""

COMMANDS = [
    "swarm create --task faulty:task --epochs 1",
    "task show faulty:task",
    "task run faulty:task --steps 1",
    "task compare faulty:task --steps 1",
    "evaluate --task faulty:task",
    "try --task faulty:task",
    "advise faulty:task",
    "simulate faulty:task --peers 2 --steps 2",
]


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield lambda text: (tmp_path / "faulty.py").write_text(text)
    sys.modules.pop("faulty", None)


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("place", ["import", "config", "data", "length", "example", "model", "loss"])
def test_a_mistake_anywhere_in_a_task(home, write, place, command):
    """`call` fails on an internal error. A command may succeed if it does not run that code."""
    write(TASK.format(place=place, error="KeyError"))
    outcome = home.call(*command.split())
    if outcome.code or place == "import":
        assert "faulty.py, line 8" in outcome.err


@pytest.mark.parametrize("error", ["TypeError", "ValueError", "AttributeError", "FileNotFoundError"])
def test_a_module_that_fails_is_not_called_missing(home, write, error):
    write(TASK.format(place="import", error=error))
    outcome = home.call("task", "show", "faulty:task")
    assert (outcome.code, "faulty.py, line 8" in outcome.err, "install" in outcome.err) == (2, True, False)


@pytest.mark.parametrize("source", ["def broken(:", "1 / 0"])
@pytest.mark.parametrize("command", ["task show faulty:task", "strategy show faulty:Strategy"])
def test_a_module_that_cannot_run(home, write, command, source):
    write(source)
    assert "faulty.py, line 1" in home.call(*command.split()).err


def test_a_name_that_is_missing_is_still_called_so(home, write):
    write("")
    assert "install its package" in home.call("task", "show", "faulty:task").err
