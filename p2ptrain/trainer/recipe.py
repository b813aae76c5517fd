"""The training settings that every built-in task shares."""

from collections.abc import Collection
from dataclasses import dataclass, fields
from typing import Any

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.manifest import read_settings
from p2ptrain.trainer.task import Task, suggest

RATES = {
    "sgd": 0.05,
    "momentum": 0.01,
    "nesterov": 0.01,
    "rmsprop": 1e-3,
    "adam": 1e-3,
    "adagrad": 0.01,
    "nadam": 1e-3,
    "adamw": 1e-3,
    "muon": 4e-3,
}
"""Each optimiser's default learning rate (measured; `adamw` uses that of `adam`)."""

SCHEDULES = ("constant", "linear", "cosine", "step")

OWN_OPTIMIZERS = ("optimizer", "lr", "momentum", "weight_decay")
"""Settings left to the task if it builds its own optimiser."""


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """Training settings. A task's config inherits them and may change their defaults.

    optimizer: `sgd`, `momentum`, `nesterov`, `rmsprop`, `adam`, `adagrad`, `nadam`, `adamw`, or `muon` (Muon
        for hidden matrices, AdamW for the rest).
    lr: learning rate; 0 uses the optimiser's default.
    momentum: momentum factor for `momentum` and `nesterov`.
    weight_decay: L2 penalty. For `adamw` and `muon` it is decoupled, and 0 means their usual 0.01.
    batch_size: examples per optimiser step.
    accumulate: micro-batches per batch, whose gradients are summed.
    clip: maximum L2 norm of the gradient; 0 for no limit.
    schedule: learning rate decay: `constant`, `linear`, `cosine`, `step`; needs a planned number of steps.
    warmup: steps over which the learning rate rises from zero.
    lr_final: final learning rate, as a fraction of `lr`.
    label_smoothing: probability mass spread evenly over all classes in training.
    augment: apply random image augmentation in training.

    Raises:
        ManifestError: a name is unknown or a value is out of range.
    """

    optimizer: str = "momentum"
    lr: float = 0.0
    momentum: float = 0.9
    weight_decay: float = 0.0
    batch_size: int = 32
    accumulate: int = 1
    clip: float = 0.0
    schedule: str = "linear"
    warmup: int = 0
    lr_final: float = 0.1
    label_smoothing: float = 0.0
    augment: bool = False

    def __post_init__(self) -> None:
        _check_choice("optimizer", self.optimizer, RATES)
        _check_choice("schedule", self.schedule, SCHEDULES)
        if self.batch_size < 1:
            raise ManifestError(f"the batch size is {self.batch_size}", "set `batch_size` to 1 or more")
        for name in ("lr", "weight_decay", "clip", "warmup"):
            value = getattr(self, name)
            _check(name, value, 0 <= value < float("inf"), "0 or more")
        _check("accumulate", self.accumulate, 1 <= self.accumulate <= self.batch_size, "1 to `batch_size`")
        _check("momentum", self.momentum, 0 <= self.momentum < 1, "0 or more, and less than 1")
        _check("label_smoothing", self.label_smoothing, 0 <= self.label_smoothing < 1, "0 to less than 1")
        _check("lr_final", self.lr_final, 0 <= self.lr_final <= 1, "from 0 to 1")
        if self.optimizer == "nesterov":
            _check("momentum", self.momentum, self.momentum > 0, "more than 0 for `nesterov`")
        if self.schedule == "step":
            _check("lr_final", self.lr_final, self.lr_final > 0, "more than 0 for the schedule `step`")

    @property
    def rate(self) -> float:
        """The learning rate before schedule and scale."""
        return self.lr or RATES[self.optimizer]


def of(task: Task, cfg: Any) -> Recipe:
    """Extract the recipe from a config, with defaults for the rest. Raises ManifestError if invalid."""
    theirs = OWN_OPTIMIZERS if task.optimizer is not None else ()
    names = [field.name for field in fields(Recipe) if field.name not in theirs]
    settings = {name: getattr(cfg, name) for name in names if hasattr(cfg, name)}
    recipe: Recipe = read_settings(Recipe, settings, f"the task {task.name}")
    return recipe


def _check_choice(name: str, value: str, known: Collection[str]) -> None:
    if value not in known:
        raise ManifestError(f"there is no {name} `{value}`", suggest(value, known))


def _check(name: str, value: float, holds: bool, range_: str) -> None:
    if not holds:
        raise ManifestError(f"the setting `{name}` is {value}", f"it must be {range_}")
