"""What an engine drives: a net in training, and how its weights are measured."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

import torch
from torch import Tensor

from p2ptrain.protocol.inputs import Layer
from p2ptrain.trainer import device
from p2ptrain.trainer.data.splits import Selection, Splits, load, split, summary
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.samples import sample, show_nothing
from p2ptrain.trainer.seeds import Randomness
from p2ptrain.trainer.task import find
from p2ptrain.trainer.training.data_parallel import Helpers
from p2ptrain.trainer.training.micro_batches import bound
from p2ptrain.trainer.training.optimizer import Number
from p2ptrain.trainer.training.step_rules import Guidance
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.vertical import Columns
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights.checkpoint import fingerprint
from p2ptrain.trainer.weights.evaluate import Evaluator, Score
from p2ptrain.trainer.weights.vector import Vector


class Steps(Protocol):
    """Who takes the steps: see `Trainer`, and `OwnLoop` for steps that are taken elsewhere."""

    vector: Vector
    step: int
    lr_scale: float

    @property
    def samples(self) -> int: ...

    @property
    def epoch_steps(self) -> int: ...

    @property
    def layers(self) -> tuple[Layer, ...]: ...

    def guide(self, guidance: Guidance | None) -> None: ...

    def take_step(self) -> Tensor: ...

    def restart(self, seed: int) -> None: ...

    def draw(self, seed: int) -> Tensor: ...

    def forget_momentum(self) -> None: ...

    def state(self) -> tuple[dict[str, Tensor], dict[str, Number]]: ...

    def restore(self, tensors: dict[str, Tensor], numbers: dict[str, Number]) -> None: ...


class Measures(Protocol):
    """Who tells the loss of the weights that are in the net now: see `Evaluator`."""

    def score(self, examples: Selection) -> Score: ...


@dataclass(frozen=True)
class Parts:
    """What an engine drives.

    device: where the net lives.
    fingerprint: only a checkpoint of the same one is gone on from.
    notices: what the owner should read; more may come while it works.
    show: returns how many steps the net has behind it, and what it makes of a prompt, for people.
    columns: where peers hold different columns.
    home: where named weights are kept; None: on a GPU if there is room.
    data: returns the line that members compare, see `summary`; empty: they are meant to differ.
    """

    device: torch.device
    randomness: Randomness
    splits: Splits
    trainer: Steps
    evaluator: Measures
    fingerprint: str
    notices: list[str] = field(default_factory=list)
    show: Callable[[str], tuple[int, str]] = show_nothing
    columns: Columns | None = None
    home: torch.device | None = None
    data: Callable[[], str] = str


def parts_of_task(setup: Setup) -> Parts:
    """Build the net of the task that a setup names, and load its data.

    Raises:
        ManifestError: the task is not here, or cannot be trained like this.
        ConfigError: the device is not here.
    """
    task = find(setup.task, setup.format)
    cfg = task.configure(setup.task_config)
    places = device.choose_all(setup.device)
    place = places[0]
    if place.type == "cuda":
        torch.cuda.set_device(place)  # what names no device, as a stream or a graph, is for this one
    if setup.threads:
        torch.set_num_threads(setup.threads)
    bound(place, setup.gpu_memory)
    randomness, notices = Randomness(place), list[str]()
    notices += filter(None, [device.unused_gpu(setup.device, place)])
    helpers = Helpers(setup, places, notices.append) if len(places) > 1 else None
    with randomness.borrowed():
        columns = Columns(task, cfg, place, setup) if setup.columns else None
        task = task if columns is None else columns.task
        splits = split(task, cfg, place, setup) if columns is None else columns.splits
        trainer = Trainer(task, cfg, setup, place, randomness, splits.training, notices.append)
        evaluator = Evaluator(trainer.net, task, cfg, splits.validation.take(slice(2)), trainer.manner)
        if columns is not None:
            columns.train(trainer.net)
    if splits.training.balance is not None:
        notices.append(f"balance of classes in the own part: {splits.training.balance:.2f}; 1: as in all")
    if helpers is not None:
        trainer.group = helpers.meet()
    same = fingerprint(task, cfg, setup.seed, trainer.vector.spec)

    def show(prompt: str) -> tuple[int, str]:
        with randomness.borrowed():
            return trainer.step, sample(task, cfg, trainer.net, prompt)

    def data() -> str:
        if setup.columns or task.inspect is not None:  # such a task compares by itself
            return ""
        fixed = trainer.vector.frozen.values()
        with randomness.borrowed():
            return summary(load(task, cfg, "train"), packing.reference(fixed)[5:13] if fixed else "")

    return Parts(place, randomness, splits, trainer, evaluator, same, notices, show, columns, data=data)
