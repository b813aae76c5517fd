"""State and helpers shared by the task checks."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Literal

import torch
from msgspec import Struct
from torch import Tensor, nn

from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.trainer.data.loader import Splits
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import Randomness, derive_seed
from p2ptrain.trainer.task import Task, user_code

BATCH_SIZE = 32
"""Used if the config has no batch size."""


class TaskFinding(Struct, frozen=True):
    """The outcome of one check.

    state: `note` means that it works but could be better, `skipped` that a prerequisite is broken.
    said: the message. fix: a hint.
    """

    name: str
    state: Literal["ok", "broken", "note", "skipped"]
    said: str
    fix: str = ""


class TaskError(P2PTrainError):
    """A task failed a check."""


@dataclass
class CheckContext:
    """What the earlier checks have built. `notes` holds the current check's (message, hint) pairs."""

    reference: str
    settings: Settings
    device: torch.device
    notes: list[tuple[str, str]] = field(default_factory=list)
    task: Task = field(init=False)
    cfg: Any = None
    net: nn.Module = field(init=False)
    splits: Splits = field(init=False)
    figures: dict[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.randomness = Randomness(self.device)

    @property
    def batch_size(self) -> int:
        size: int = getattr(self.cfg, "batch_size", BATCH_SIZE)
        return min(size, len(self.splits.training))

    @property
    def setup(self) -> Setup:
        return Setup(task=self.reference, task_config=self.settings, device=str(self.device), costs=False)

    def build(self, seed: int) -> nn.Module:
        """Build the model, initialised from `seed`."""
        self.randomness.reseed(seed)
        with checked_code("the model cannot be built"):
            return self.task.model(self.cfg)

    def fresh_model(self) -> nn.Module:
        """Return a new model on the device, in training mode."""
        return self.build(derive_seed("start", 0)).to(self.device).train()

    def batch(self, number: int = 0, training: bool = True) -> Any:
        """Return a prepared batch of training data."""
        begin = number * self.batch_size % max(1, len(self.splits.training) - self.batch_size + 1)
        self.randomness.reseed(number)
        with checked_code("a batch of the train data cannot be built"):
            raw = self.splits.training.take(slice(begin, begin + self.batch_size))
        with checked_code("`prepare` fails"):
            return self.task.prepared(self.cfg, raw, training)

    def mean_loss(self, net: nn.Module, batch: Any) -> Tensor:
        result = self.task.loss(net, batch)
        loss = result[0] if isinstance(result, tuple) else result
        return loss.mean()


@contextmanager
def checked_code(what: str | Callable[[], str], fix: str = "") -> Iterator[None]:
    """Run the task's code, turning any exception into a one-line `TaskError`."""
    try:
        with user_code(what, fix):
            yield
    except P2PTrainError as error:
        raise TaskError(error.message, error.hint or fix) from error


@contextmanager
def track_layers(net: nn.Module) -> Iterator[Callable[[], str]]:
    """Yield a function that names the running layer, if any. It still works after an exception."""
    inside: list[nn.Module] = []
    names = {module: name for name, module in net.named_modules()}
    hooks = []
    for module in names:
        hooks.append(module.register_forward_pre_hook(lambda layer, _: inside.append(layer)))
        hooks.append(module.register_forward_hook(lambda layer, *_: inside.remove(layer)))

    def where() -> str:
        if not inside:
            return ""
        kind, name = type(inside[-1]).__name__, names[inside[-1]]
        return f"the layer `{name}` ({kind})" if name else f"the model ({kind})"

    try:
        yield where
    finally:
        for hook in hooks:
            hook.remove()


def shapes(batch: Any) -> str:
    if isinstance(batch, Tensor):
        return "x".join(map(str, batch.shape)) or "a scalar"
    if isinstance(batch, Mapping):
        return ", ".join(f"{name}: {shapes(item)}" for name, item in batch.items())
    if isinstance(batch, tuple | list):
        return " and ".join(shapes(item) for item in batch)
    return type(batch).__name__
