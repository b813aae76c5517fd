"""`task check` reports each fault of a task exactly once, in one line."""

import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, make_dataclass, replace
from importlib.metadata import EntryPoint
from types import ModuleType
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, dropout
from torch.utils.data import Dataset, TensorDataset

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.check import report as checks
from p2ptrain.trainer.check import training
from p2ptrain.trainer.check.report import CheckReport, check
from p2ptrain.trainer.task import Task, package_of
from tests.trainer.conftest import Config, data, plain


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(training, "SPEED_S", 0.001)
    monkeypatch.setattr(training, "OVERFIT_STEPS", 150)


@pytest.fixture(autouse=True)
def module() -> Iterator[ModuleType]:
    made = ModuleType("broken")
    sys.modules["broken"] = made
    yield made
    del sys.modules["broken"]


def loss(net: nn.Module, batch: Any) -> tuple[Tensor, dict[str, Tensor]]:
    inputs, classes = batch
    scores = net(inputs)
    return cross_entropy(scores, classes, reduction="none"), {"accuracy": scores.argmax(1) == classes}


def sgd(net: nn.Module, cfg: Any) -> torch.optim.Optimizer:
    return torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)


VALID = Task(
    "sound",
    version="1",
    model=plain,
    data=data,
    loss=loss,
    config=Config,
    optimizer=sgd,
    sample=lambda *_: "",
)


def run_check(module: ModuleType, task: Any, **settings: Any) -> CheckReport:
    module.task = task  # type: ignore[attr-defined]
    return check("broken:task", settings, "cpu")


def findings(checked: CheckReport, state: str = "broken") -> list[tuple[str, str]]:
    return [(one.name, one.said) for one in checked.findings if one.state == state]


def test_a_valid_task_passes_and_is_profiled(module: ModuleType) -> None:
    checked = run_check(module, VALID, batch_size=8)
    assert findings(checked) == findings(checked, "skipped") == findings(checked, "note") == []
    assert not checked.broken
    assert [one.name for one in checked.findings] == [part.name for part in checks.CHECKS]
    figures = checked.figures
    assert figures.parameters == 4 * 8 + 8 + 8 * 3 + 3
    assert figures.megabytes["f32"] > figures.megabytes["bf16"] > 0
    assert figures.samples_per_s > 0
    assert figures.memory_bytes > 0
    assert (figures.train_examples, figures.test_examples) == (200, 50)
    assert figures.train_digest != figures.test_digest
    assert len(figures.package_sha256) == 64
    assert run_check(module, VALID).figures.train_digest == figures.train_digest


@pytest.mark.parametrize("name", ["digits", "fashion"])
def test_built_in_tasks_pass(name: str) -> None:
    assert findings(check(name, {}, "cpu")) == []


# -- broken ones -----------------------------------------------------------------------------------


@dataclass
class Mutable:
    lr: float = 0.1


@dataclass(frozen=True)
class NoDefault:
    width: int


@dataclass(frozen=True)
class TupleSetting:
    sizes: tuple[int, int] = (1, 2)


@dataclass(frozen=True)
class WrongType:
    lr: float = "high"  # type: ignore[assignment]


class Layer(nn.Module):
    """A model with a custom activation."""

    def __init__(self, act: Callable[[Tensor, Layer], Tensor], **tensors: Tensor) -> None:
        super().__init__()
        self.first, self.last, self.act = nn.Linear(4, 8), nn.Linear(8, 3), act
        self.calls = 0
        for name, tensor in tensors.items():
            setattr(self, name, tensor)

    def forward(self, inputs: Tensor) -> Tensor:
        scores: Tensor = self.last(self.act(self.first(inputs).tanh(), self))
        return scores


def with_activation(act: Callable[[Tensor, Layer], Tensor], **tensors: Tensor) -> Task:
    return replace(VALID, model=lambda _: Layer(act, **tensors))


sizes = iter(range(8, 10_000))


def growing(_: Config) -> nn.Module:
    width = next(sizes)
    return nn.Sequential(nn.Linear(4, width), nn.Linear(width, 3))


def by_another_generator(cfg: Config) -> nn.Module:
    net = plain(cfg)
    with torch.no_grad():
        net[0].weight.copy_(torch.from_numpy(np.random.default_rng().normal(size=(8, 4))))
    return net


def misfit(_: Config) -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.Linear(9, 3))


def half(_: Config) -> nn.Module:
    return nn.Linear(4, 3).half()


def frozen(_: Config) -> nn.Module:
    return nn.Linear(4, 3).requires_grad_(False)


def unused(cfg: Config) -> nn.Module:
    net = plain(cfg)
    net.spare = nn.Linear(4, 4)
    net.forward = lambda inputs: net[3](net[2](net[1](net[0](inputs))))  # type: ignore[method-assign]
    return net


def with_data(train: Any, test: Any = None) -> Task:
    made = {"train": train, "test": test if test is not None else data(Config(), "test")}
    return replace(VALID, data=lambda _, split: made[split]() if callable(made[split]) else made[split])


def shuffled() -> TensorDataset:
    inputs = torch.arange(400.0).view(100, 4) / 400
    order = list(range(100))
    np.random.shuffle(order)
    return TensorDataset(inputs[order], torch.arange(100) % 3)


lengths = iter(range(100, 10_000))


def longer() -> TensorDataset:
    return TensorDataset(torch.zeros(count := next(lengths), 4), torch.zeros(count, dtype=torch.int64))


def gaps() -> TensorDataset:
    return TensorDataset(torch.full((100, 4), torch.nan), torch.zeros(100, dtype=torch.int64))


class Unreadable(Dataset[Any]):
    def __len__(self) -> int:
        return 100

    def __getitem__(self, index: int) -> Any:
        raise OSError("the disk is gone")


class Endless(torch.utils.data.IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return iter([])


def with_loss(change: Callable[[Tensor], Any]) -> Task:
    return replace(VALID, loss=lambda net, batch: change(loss(net, batch)[0]))


def with_metric(metric: Any) -> Task:
    return replace(VALID, loss=lambda net, batch: (loss(net, batch)[0], {"accuracy": metric}))


class NanGradient(torch.autograd.Function):
    """The identity, with a broken gradient."""

    @staticmethod
    def forward(ctx: Any, value: Tensor) -> Tensor:
        return value.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return gradient * torch.nan


class ZeroGradient(NanGradient):
    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return gradient * 0


class FlippedGradient(NanGradient):
    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return -gradient


class ListState(torch.optim.SGD):
    def step(self, closure: Any = None) -> None:
        super().step()
        for group in self.param_groups:
            for parameter in group["params"]:
                self.state[parameter]["history"] = [1.0, 2.0]


class NoStep(torch.optim.SGD):
    def step(self, closure: Any = None) -> None:
        pass


def with_optimizer(kind: Any, **settings: Any) -> Task:
    return replace(VALID, optimizer=lambda net, cfg: kind(net.parameters(), **settings))


def changing_weights(net: nn.Module, batch: Any) -> Any:
    for parameter in net.parameters():
        parameter.data += 0.01
    return loss(net, batch)


def in_training_mode(net: nn.Module, batch: Any) -> Any:
    return loss(net.train(), batch)


def normed(_: Config) -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))


def noisy(net: nn.Module, batch: Any) -> Any:
    return loss(net, batch)[0] + np.random.normal()


def noisy_training(net: nn.Module, batch: Any) -> Any:
    factor = np.random.uniform(0.5, 1.5) if net.training else 1.0
    return loss(net, batch)[0] * factor


def counting(inner: Tensor, net: Layer) -> Tensor:
    net.calls += net.training
    return inner * (1 + 0.1 * net.calls if net.training else 1)


def remembering(inner: Tensor, net: Layer) -> Tensor:
    if net.training:
        net.mean = 0.5 * net.mean + inner.detach().mean(0)  # type: ignore[assignment]
    return inner - net.mean


def failing_sample(net: nn.Module, cfg: Any, prompt: str) -> str:
    return prompt[5]


def raising(*_: Any) -> Any:
    raise KeyError("no such thing")


BROKEN: dict[str, tuple[Any, str, str]] = {
    # name: (task, failing check, key term of the message)
    "not a task": (object(), "task", "not a task"),
    "no function": (replace(VALID, loss=0.5), "task", "`loss` of the task is a float"),  # type: ignore[arg-type]
    "no version": (replace(VALID, version=1), "task", "strings"),  # type: ignore[arg-type]
    "config is mutable": (replace(VALID, config=Mutable), "config", "mutable"),
    "config is not a dataclass": (replace(VALID, config=dict), "config", "`dict`"),
    "setting without default": (replace(VALID, config=NoDefault), "config", "`width` has no default"),
    "setting is a tuple": (replace(VALID, config=TupleSetting), "config", "`sizes` is a tuple"),
    "setting of another type": (replace(VALID, config=WrongType), "config", "`lr`"),
    "empty batches": (
        replace(
            VALID,
            config=make_dataclass("Empty", [("batch_size", int, field(default=0))], frozen=True),
        ),
        "config",
        "batch size",
    ),
    "model raises": (replace(VALID, model=raising), "model", "cannot be built: KeyError: 'no such thing'"),
    "model is none": (replace(VALID, model=lambda _: [1]), "model", "a list"),  # type: ignore[arg-type]
    "model grows": (replace(VALID, model=growing), "model", "built differently each time: `0.weight` is"),
    "model by another generator": (
        replace(VALID, model=by_another_generator),
        "model",
        "seed: `0.weight`",
    ),
    "model in float16": (replace(VALID, model=half), "model", "is torch.float16"),
    "model without parameters": (replace(VALID, model=lambda _: nn.ReLU()), "model", "no parameters"),
    "model frozen": (replace(VALID, model=frozen), "model", "no parameters to train"),
    "data raises": (with_data(raising), "train data", "cannot be loaded: KeyError"),
    "data is empty": (with_data(TensorDataset(torch.zeros(0, 4))), "train data", "has no train data"),
    "data cannot be indexed": (with_data(Endless()), "train data", "cannot be indexed"),
    "data is unreadable": (with_data(Unreadable()), "train data", "example 0 "),
    "data is shuffled": (with_data(shuffled), "train data", "not the same twice"),
    "data grows": (with_data(longer), "train data", "examples, then"),
    "data has gaps": (with_data(gaps), "train data", "NaN"),
    "too little data": (
        with_data(TensorDataset(torch.zeros(1, 4), torch.zeros(1, dtype=torch.int64))),
        "division",
        "too few",
    ),
    "test data is missing": (with_data(data(Config(), "train"), raising), "test data", "cannot be loaded"),
    "test data is empty": (
        with_data(data(Config(), "train"), TensorDataset(torch.zeros(0, 4))),
        "test data",
        "has no test data",
    ),
    "layers do not fit": (replace(VALID, model=misfit), "loss", "`1` (Linear)"),
    "data does not fit the net": (
        with_data(
            TensorDataset(torch.zeros(100, 5), torch.zeros(100, dtype=torch.int64)),
            TensorDataset(torch.zeros(100, 5), torch.zeros(100, dtype=torch.int64)),
        ),
        "loss",
        "16x5 and 16",
    ),
    "loss raises": (replace(VALID, loss=raising), "loss", "`loss` cannot take a batch"),
    "collate raises": (replace(VALID, collate=raising), "loss", "KeyError"),
    "prepare raises": (replace(VALID, prepare=raising), "loss", "`prepare` fails"),
    "loss is a number": (with_loss(lambda value: 0.5), "loss", "a float"),
    "loss is an integer": (with_loss(lambda value: torch.ones(16, dtype=torch.int64)), "loss", "torch.int64"),
    "loss of another length": (with_loss(lambda value: value[:5]), "loss", "5 values"),
    "accuracy is a word": (with_metric("half"), "loss", "`accuracy`"),
    "accuracy of another length": (with_metric(torch.ones(3)), "loss", "is 3"),
    "loss is NaN": (with_loss(lambda value: value * torch.nan), "loss", "is nan"),
    "loss is infinite": (with_loss(lambda value: value / 0), "loss", "is inf"),
    "loss is detached": (with_loss(lambda value: value.detach()), "loss", "has no gradient"),
    "a layer is unused": (replace(VALID, model=unused), "gradient", "never get a gradient: `spare.weight`"),
    "a layer is detached": (
        with_activation(lambda inner, _: inner.detach()),
        "gradient",
        "never get a gradient: `first.weight`, `first.bias`",
    ),
    "gradient is NaN": (
        with_activation(lambda inner, _: NanGradient.apply(inner)),
        "gradient",
        "its gradient is not: `first.",
    ),
    "gradient is zero": (with_loss(ZeroGradient.apply), "gradient", "zero everywhere"),
    "optimizer raises": (replace(VALID, optimizer=raising), "optimizer", "the optimiser cannot be built"),
    "optimizer is none": (replace(VALID, optimizer=lambda *_: 1), "optimizer", "torch.optim.Optimizer"),  # type: ignore[arg-type]
    "optimizer wants a closure": (with_optimizer(torch.optim.LBFGS), "optimizer", "cannot take a step"),
    "optimizer does nothing": (with_optimizer(NoStep, lr=0.1), "optimizer", "changes nothing"),
    "optimizer keeps a list": (with_optimizer(ListState, lr=0.1), "optimizer", "keeps a list"),
    "learning rate too small": (with_optimizer(torch.optim.SGD, lr=1e-5), "learning", "but Adam"),
    "learning rate too large": (with_optimizer(torch.optim.SGD, lr=1e30), "learning", "training diverges"),
    "gradient points up": (with_loss(FlippedGradient.apply), "learning", "overfit"),
    "evaluate raises": (replace(VALID, evaluate=raising), "evaluation", "`evaluate` cannot take a batch"),
    "evaluate trains": (replace(VALID, evaluate=changing_weights), "evaluation", "`0.weight`"),
    "evaluate in training mode": (
        replace(VALID, model=normed, evaluate=in_training_mode),
        "evaluation",
        "`1.running_mean`",
    ),
    "evaluate by another generator": (replace(VALID, evaluate=noisy), "evaluation", "two evaluations"),
    "dropout is always on": (
        with_activation(lambda inner, _: dropout(inner, 0.5)),
        "evaluation",
        "another seed",
    ),
    "training by another generator": (replace(VALID, loss=noisy_training), "seed", "same seed"),
    "model counts its calls": (with_activation(counting), "resume", "checkpoint"),
    "sample raises": (replace(VALID, sample=failing_sample), "sample", "`sample` fails: IndexError"),
}


@pytest.mark.parametrize("name", BROKEN)
def test_a_fault_is_reported_once(name: str, module: ModuleType) -> None:
    task, part, words = BROKEN[name]
    checked = run_check(module, task)
    found = findings(checked)
    assert len(found) == 1, found
    assert found[0][0] == part
    assert words in found[0][1]
    assert "\n" not in found[0][1]
    assert checked.broken


def test_unshared_state_is_detected(module: ModuleType) -> None:
    """Checkpoints miss the same state, so two checks fail."""
    checked = run_check(module, with_activation(remembering, mean=torch.zeros(8)))
    assert [name for name, _ in findings(checked)] == ["resume", "weights"]
    assert "on a peer that received them" in findings(checked)[1][1]


@pytest.mark.parametrize(
    ("limit", "words"),
    [
        ("BLOB_BYTES_MAX", "67 values"),
        ("BLOB_HEADER_BYTES_MAX", "names and shapes"),
    ],
)
def test_a_model_can_be_too_large_to_send(
    limit: str, words: str, module: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, limit, 200)
    ((part, message),) = findings(run_check(module, VALID))
    assert part == "size"
    assert words in message


def test_several_faults_are_all_reported(module: ModuleType) -> None:
    task = replace(
        VALID, evaluate=noisy, sample=failing_sample, optimizer=with_optimizer(NoStep, lr=0.1).optimizer
    )
    assert [name for name, _ in findings(run_check(module, task))] == ["optimizer", "evaluation", "sample"]


def test_a_scalar_loss_gets_a_note(module: ModuleType) -> None:
    checked = run_check(module, with_loss(lambda value: value.mean()))
    assert not checked.broken
    ((part, message),) = findings(checked, "note")
    assert part == "loss"
    assert "per batch" in message


def test_an_import_error_names_its_line(tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "half_written.py").write_text("import torch\n\ntask = Task(\n")
    (tmp_path / "mistyped.py").write_text("import torch\n\ntask = Task()\n")
    for name, words in (("half_written", "SyntaxError"), ("mistyped", "NameError: name 'Task'")):
        ((part, message),) = findings(check(f"{name}:task", {}, "cpu"))
        assert part == "task"
        assert words in message
        assert f"({name}.py, line 3)" in message


def test_unknown_tasks_and_settings_are_reported(module: ModuleType) -> None:
    ((_, message),) = findings(check("fashon", {}, "cpu"))
    assert "no task `fashon`" in message
    ((part, message),) = findings(run_check(module, VALID, with_of_layer=3))
    assert part == "config"
    assert "no setting `with_of_layer`" in message


def test_an_installed_task_does_not_replace_the_package_of_a_built_in_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    installed = [EntryPoint(name, "broken:task", "p2ptrain.tasks") for name in ("digits", "text")]
    monkeypatch.setattr(
        "p2ptrain.trainer.file_tasks._installed", lambda _: {one.name: one for one in installed}
    )
    assert [package_of(one.name).name for one in installed] == ["p2ptrain", "broken"]


def test_a_missing_device_is_not_a_task_fault() -> None:
    with pytest.raises(ConfigError, match="cuda:7"):
        check("digits", {}, "cuda:7")
