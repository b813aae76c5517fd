"""Named optimisers, recipe settings and gradient accumulation."""

import sys
from collections.abc import Callable
from dataclasses import dataclass, replace

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import nn, optim

from lab.trainer.helpers import InspectedEngine, plain_loop, step_optimizer, weights
from p2ptrain.protocol.effects import Checkpoint, Train
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.trainer import recipe as recipes
from p2ptrain.trainer.losses import classification
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.recipe import RATES, Recipe
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.training import optimizer as optimizers
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints
from tests.trainer.conftest import data, normed


@dataclass(frozen=True, kw_only=True)
class Config(Recipe):
    lr: float = 0.05
    batch_size: int = 16
    dropout: float = 0.0


def net(cfg: Config) -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))


recipe_task = Task("recipe_task", version="1", model=net, data=data, loss=classification, config=Config)

IN_TORCH: dict[str, Callable[..., optim.Optimizer]] = {
    "sgd": lambda trained: optim.SGD(trained, lr=0.05),
    "momentum": lambda trained: optim.SGD(trained, lr=0.01, momentum=0.9),
    "nesterov": lambda trained: optim.SGD(trained, lr=0.01, momentum=0.9, nesterov=True),
    "rmsprop": lambda trained: optim.RMSprop(trained, lr=1e-3),
    "adam": lambda trained: optim.Adam(trained, lr=1e-3),
    "adagrad": lambda trained: optim.Adagrad(trained, lr=0.01),
    "nadam": lambda trained: optim.NAdam(trained, lr=1e-3),
    "adamw": lambda trained: optim.AdamW(trained, lr=1e-3),
}
every_optimizer = pytest.mark.parametrize("name", IN_TORCH)


@pytest.fixture(autouse=True)
def tasks(toys: None) -> None:
    sys.modules["toys"].recipe_task = recipe_task


def make(checkpoints: FolderCheckpoints | None = None, steps: int = 0, **settings: object) -> InspectedEngine:
    return InspectedEngine(
        Setup(task="toys:recipe_task", task_config=settings, steps=steps), MemoryBlobs(), checkpoints
    )


@every_optimizer
def test_a_named_optimiser_matches_torch_at_its_default_rate(name, monkeypatch):
    one = make(optimizer=name, lr=0)
    one.perform(Train(12))
    own = replace(recipe_task, optimizer=lambda net, cfg: IN_TORCH[name](net.parameters()))
    monkeypatch.setattr(sys.modules["toys"], "own", own, raising=False)
    expected = plain_loop("toys:own", 12).state_dict()
    for entry, view in one.trainer.vector.views(weights(one)):
        torch.testing.assert_close(view, expected[entry.name], rtol=1e-5, atol=1e-6)
    slices = step_optimizer(one).param_groups[0]["params"]
    assert [part.numel() for part in slices] == [one.trainer.vector.spec.trainable]


@every_optimizer
def test_each_optimiser_resumes_exactly(name, tmp_path):
    whole = make(FolderCheckpoints(tmp_path), 20, optimizer=name)
    whole.perform(Train(7))
    whole.perform(Checkpoint(b""))
    whole.perform(Train(13))  # crosses into the second epoch
    second = make(FolderCheckpoints(tmp_path), 20, optimizer=name)
    second.perform(Train(13))
    assert torch.equal(weights(second), weights(whole))


@pytest.mark.parametrize("capturable", [False, True])
def test_restored_scalars_are_on_the_right_device(capturable):
    """A scalar that is read in every step must stay on the CPU, or it would synchronise."""
    there = nn.Parameter(torch.empty(3, device="meta"))
    one = optim.NAdam([there], capturable=capturable)
    moments = {"0/exp_avg": torch.zeros(3), "0/exp_avg_sq": torch.zeros(3)}
    counts = {"0/step": torch.tensor(4.0), "0/mu_product": torch.tensor(0.5)}
    optimizers.restore(one, moments | counts, {})
    devices = {name: value.device.type for name, value in one.state[there].items()}
    count = "meta" if capturable else "cpu"
    assert devices == {"exp_avg": "meta", "exp_avg_sq": "meta", "step": count, "mu_product": count}


def test_all_names_are_covered():
    assert [*IN_TORCH, "muon"] == list(RATES)  # Muon is tested in test_learning_rate.py


def test_settings_reach_the_optimizer():
    def group(**settings: object) -> dict[str, object]:
        return step_optimizer(make(**settings)).param_groups[0]

    nesterov = group(optimizer="nesterov", lr=0.2, momentum=0.5, weight_decay=0.1)
    assert (nesterov["lr"], nesterov["momentum"], nesterov["weight_decay"]) == (0.2, 0.5, 0.1)
    assert nesterov["nesterov"]
    assert group(momentum=0)["momentum"] == 0
    assert [group(optimizer="adamw", weight_decay=decay)["weight_decay"] for decay in (0, 0.2)] == [0.01, 0.2]
    assert group(optimizer="adam")["weight_decay"] == 0


def test_a_tasks_rate_is_for_the_tasks_optimizer():
    assert recipe_task.configure({}).lr == recipe_task.configure({"optimizer": "momentum"}).lr == 0.05
    assert recipes.of(recipe_task, recipe_task.configure({"optimizer": "adam"})).rate == 1e-3
    assert recipes.of(recipe_task, recipe_task.configure({"optimizer": "adam", "lr": 0.05})).rate == 0.05
    assert recipes.of(recipe_task, recipe_task.configure({"lr": 0})).rate == 0.01


@pytest.mark.parametrize(
    ("setting", "value", "term", "fix"),
    [
        ("optimizer", "adm", "no optimizer `adm`", "did you mean `adam`?"),
        ("optimizer", "quux", "no optimizer `quux`", "sgd, momentum"),
        ("schedule", "cosin", "no schedule `cosin`", "did you mean `cosine`?"),
        ("lr", -0.1, "`lr` is -0.1", "0 or more"),
        ("momentum", 1.0, "`momentum` is 1.0", "less than 1"),
        ("weight_decay", -1, "`weight_decay` is -1", "0 or more"),
        ("batch_size", 0, "batch size", "1 or more"),
        ("accumulate", 0, "`accumulate` is 0", "1 to `batch_size`"),
        ("accumulate", 17, "`accumulate` is 17", "1 to `batch_size`"),
        ("clip", -1, "`clip` is -1", "0 or more"),
        ("warmup", -1, "`warmup` is -1", "0 or more"),
        ("lr_final", 1.5, "`lr_final` is 1.5", "from 0 to 1"),
        ("label_smoothing", 1, "`label_smoothing` is 1", "less than 1"),
    ],
)
def test_an_invalid_setting_is_explained(setting, value, term, fix):
    with pytest.raises(ManifestError, match=term) as caught:
        recipe_task.configure({setting: value})
    assert fix in caught.value.hint


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("momentum", {"optimizer": "nesterov", "momentum": 0}),
        ("lr_final", {"schedule": "step", "lr_final": 0}),
    ],
)
def test_conflicting_settings_are_refused(name, settings):
    with pytest.raises(ManifestError, match=f"`{name}` is 0") as caught:
        recipe_task.configure(settings)
    assert "more than 0 for" in caught.value.hint


def test_a_config_that_inherits_nothing_is_checked_too(engine):
    with pytest.raises(ManifestError, match="`lr` is -1"):
        engine(task_config={"lr": -1.0})


def test_a_custom_optimiser_may_reuse_setting_names(monkeypatch):
    @dataclass(frozen=True)
    class Own:
        optimizer: str = "lion"
        lr: str = "high"

    own = replace(recipe_task, config=Own, optimizer=lambda net, cfg: optim.SGD(net.parameters(), lr=0.1))
    monkeypatch.setattr(sys.modules["toys"], "own", own, raising=False)
    one = InspectedEngine(Setup(task="toys:own", task_config={"optimizer": "tiger"}), MemoryBlobs())
    assert one.perform(Train(1)).step == 1


@settings(max_examples=10)
@given(batch_size=st.integers(1, 40), pieces=st.integers(1, 12), name=st.sampled_from(["sgd", "adam"]))
@example(batch_size=7, pieces=3, name="adam")
def test_accumulation_matches_the_whole_batch(batch_size, pieces, name):
    pieces = min(pieces, batch_size)
    options = {"optimizer": name, "lr": 0.01, "batch_size": batch_size, "clip": 0.5}
    at_once, in_pieces = make(**options), make(**options, accumulate=pieces)
    losses = [one.perform(Train(5)).loss for one in (at_once, in_pieces)]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)
    torch.testing.assert_close(weights(at_once), weights(in_pieces), rtol=1e-4, atol=1e-5)


def test_batch_norm_sees_each_micro_batch(monkeypatch):
    monkeypatch.setattr(sys.modules["toys"], "recipe_task", replace(recipe_task, model=normed))
    at_once, in_pieces = make(), make(accumulate=4)
    counters = []
    for one in (at_once, in_pieces):
        one.perform(Train(1))
        counters += [int(counter) for counter in one.trainer.vector.extras.changed().values()]
    assert counters == [1, 4]
