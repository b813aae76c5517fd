"""Trains a task on this computer alone: to watch it, to measure its cost, or to compare settings.

Choose settings by their validation results. Test results are unbiased only if they guided no choice.
"""

import math
import time
from collections.abc import Callable, Iterator
from itertools import chain
from math import inf, nan

import torch
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.protocol.effects import Evaluate, Split, Train
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import Evaluated, Trained
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.types import OWN, Seconds
from p2ptrain.system import machine
from p2ptrain.system.allocator import keep_freed_memory
from p2ptrain.trainer import image_recipe, result
from p2ptrain.trainer import recipe as recipes
from p2ptrain.trainer.data.loader import load_cached, split
from p2ptrain.trainer.device import describe
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.learner import parts_of_task
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.result import TrainedModel
from p2ptrain.trainer.seeds import Randomness
from p2ptrain.trainer.task import find, user_code
from p2ptrain.trainer.training.memory import free_bytes
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights.blobs import MemoryBlobs

ENOUGH_S: Seconds = 0.25
"""Quick steps are timed well enough in this time."""

SLICE_S = 0.25
"""Training time between progress reports."""

EVAL_EXAMPLES = 1000
EVAL_SHARE = 0.015
EVAL_EVERY_S = 2.0
"""Validation: the number of examples, the maximum share of the time, and the minimum interval."""

COPIES = 4
"""Training holds the weights, the gradient and up to two moments."""

F32_BYTES = 4

POINTS = 12
"""Points per learning curve, not counting its start."""

EXAMPLES = 1000
"""Examples used for the curve and the final training loss. Other results use the whole split."""


class SoloProgress(Struct, frozen=True):
    """A progress report.

    seconds: training time, excluding evaluation. loss: the mean over the last slice.
    held_out: the latest validation loss and accuracy, if any.
    """

    step: int
    samples: int
    seconds: Seconds
    samples_per_s: float
    loss: float
    held_out: tuple[float, float | None] | None = None
    is_measured: bool = False


def _with_recipe(setup: Setup) -> Setup:
    """A run on one computer is always new, so it trains as a new swarm would."""
    return replace(setup, task_config=image_recipe.for_run(setup.task, setup.task_config))


class SoloRun:
    """A training run with progress reports. `device` and `notices` are texts for the user.

    Raises:
        ManifestError, ConfigError: the task, its data or the device is unavailable.
    """

    def __init__(self, setup: Setup) -> None:
        self._setup = setup = _with_recipe(setup)
        keep_freed_memory()
        with user_code("the task cannot be trained"):
            self.parts = parts_of_task(setup)
            self.engine = Engine(setup, MemoryBlobs(), build=lambda _: self.parts)
        trainer = self.parts.trainer
        assert isinstance(trainer, Trainer)
        with user_code("training fails"):
            if trainer.decoder.layers and setup.precision == "auto":
                self.engine.tune(setup)
            elif setup.threads == 0 and self.engine.device.type == "cpu":
                self.engine.choose_threads()
        self.device = describe(self.engine.device)
        self.notices = self.engine.notices

    def train(self, seconds: Seconds, enough: Callable[[], bool]) -> Iterator[SoloProgress]:
        """Train until `setup.steps` (if set), `seconds` or `enough()`. Raises WeightsError on divergence."""
        spent, evaluating_s, last, slice_steps = 0.0, 0.0, -inf, 1
        held_out = None
        step = samples = 0
        while spent < seconds and (step < self._setup.steps or not self._setup.steps) and not enough():
            left = self._setup.steps - step if self._setup.steps else slice_steps
            trained = self._train(min(slice_steps, left))
            rate = (trained.samples - samples) / trained.seconds if trained.seconds else 0.0
            slice_s = trained.seconds / max(1, trained.step - step)
            step, samples, spent = trained.step, trained.samples, spent + trained.seconds
            slice_steps = max(1, min(2 * slice_steps, round(SLICE_S / slice_s) if slice_s else slice_steps))
            is_due = spent - last >= EVAL_EVERY_S and evaluating_s <= EVAL_SHARE * spent
            if is_due:
                held_out, took = self._measure()
                evaluating_s, last = evaluating_s + took, spent
            yield SoloProgress(step, samples, spent, rate, trained.loss, held_out, is_due)

    def result(self) -> TrainedModel:
        """Return the model with its current weights."""
        trainer, setup = self.parts.trainer, self._setup
        assert isinstance(trainer, Trainer)
        if trainer.vector.is_mostly_frozen:  # a second copy of the base may not fit
            task = find(setup.task, setup.format)
            cfg = task.configure(setup.task_config)
            return TrainedModel(
                task, cfg, setup, self.parts.device, trainer.net, trainer.vector, trainer.step
            )
        made = result.build(setup)
        made.vector.restore(trainer.vector.state(copies=False))
        made.step = trainer.step
        return made

    def _train(self, steps: int) -> Trained:
        with user_code("training fails"):
            trained = self.engine.perform(Train(steps))
        assert isinstance(trained, Trained)
        if not math.isfinite(trained.loss):
            raise WeightsError(
                f"training diverged: the loss is {trained.loss} after {trained.step} steps",
                "lower the learning rate: `--set lr=…`",
            )
        return trained

    def _measure(self) -> tuple[tuple[float, float | None], Seconds]:
        started = time.perf_counter()
        with user_code("evaluation fails"):
            loss, accuracy = _evaluate(self.engine, Split.VALIDATION, EVAL_EXAMPLES)
        return (loss, None if math.isnan(accuracy) else accuracy), time.perf_counter() - started


class TaskCost(Struct, frozen=True, kw_only=True):
    """The measured cost of a task on a device.

    weights_bytes: the encoded size of one set of weights.
    layers: roughly the FLOPs of each. A single entry means that the model cannot be split.
    activation_bytes: the largest hidden layer output for one batch; 0 if unknown.
    memory_bytes: weights, gradient and optimiser state, without activations.
    fits: whether the device has that much memory.
    """

    device: str
    step_s: Seconds
    parameters: int
    weights_bytes: int
    layers: tuple[float, ...]
    activation_bytes: int
    memory_bytes: int
    fits: bool


def measure(setup: Setup, seconds: Seconds) -> TaskCost:
    """Train for at most `seconds` and time the second half. Raises the same errors as `SoloRun`."""
    run, reports = SoloRun(setup), list[SoloProgress]()
    for last in run.train(seconds, lambda: len(reports) > 1 and reports[-1].seconds >= ENOUGH_S):
        reports.append(last)
    warm = next(report for report in reports if report.seconds >= last.seconds / 2)
    if warm.step == last.step:
        step_s = last.seconds / last.step
    else:
        step_s = (last.seconds - warm.seconds) / (last.step - warm.step)
    parts = run.parts
    assert isinstance(parts.trainer, Trainer)
    chain, spec = parts.trainer.chain, parts.trainer.vector.spec
    with parts.randomness.borrowed(), user_code("training fails"):
        costs, shapes = chain.sketch()
    batch_size = last.samples // last.step
    widest = max((math.prod(shape[1:]) for shape in shapes[:-1]), default=0)
    memory = COPIES * F32_BYTES * spec.count + sum(one.nbytes for one in parts.trainer.vector.frozen.values())
    available = free_bytes(parts.device) if parts.device.type == "cuda" else machine.memory().total
    return TaskCost(
        device=run.device,
        step_s=step_s,
        parameters=spec.trainable,
        weights_bytes=packing.blob_bytes(spec, setup.codec),
        layers=tuple(costs),
        activation_bytes=F32_BYTES * batch_size * widest,
        memory_bytes=memory,
        fits=memory < available,
    )


class StudyPoint(Struct, frozen=True):
    """A point on a learning curve. Accuracies are NaN if the task has none.

    loss: the mean training loss since the previous point, with dropout and augmentation; NaN at first.
    """

    step: int
    loss: float
    held_out_loss: float
    held_out_accuracy: float
    test_loss: float
    test_accuracy: float


class StudyResult(Struct, frozen=True, kw_only=True):
    """The result of training with given settings. Accuracies are NaN if the task has none.

    lr: the base learning rate; None if the task builds its own optimiser.
    seconds: training time, excluding evaluation.
    """

    settings: Settings
    seed: int
    lr: float | None
    steps: int
    samples: int
    seconds: Seconds
    held_out_loss: float
    held_out_accuracy: float
    test_loss: float
    test_accuracy: float
    train_loss: float
    train_accuracy: float
    curve: list[StudyPoint]

    @property
    def samples_per_s(self) -> float:
        return self.samples / self.seconds if self.seconds else nan


def check(task: str, settings: Settings) -> float | None:
    """Return the learning rate, or None if the task sets it. Raises ManifestError for bad settings."""
    found = find(task)
    recipe = recipes.of(found, found.configure(image_recipe.for_run(task, settings)))
    return recipe.rate if found.optimizer is None else None


def train(setup: Setup, epochs: int) -> StudyResult:
    """Train for `setup.steps`, or for `epochs` if that is 0. See `Engine` for the errors."""
    if setup.steps == 0:
        setup = replace(setup, steps=epochs * steps_per_epoch(_with_recipe(setup)))
    engine = SoloRun(setup).engine
    curve = [_point(engine, 0, nan)]
    seconds, samples = 0.0, 0
    for number in range(POINTS):
        steps = setup.steps * (number + 1) // POINTS - setup.steps * number // POINTS
        if steps:
            trained = engine.perform(Train(steps))
            assert isinstance(trained, Trained)
            seconds, samples = seconds + trained.seconds, trained.samples
            curve.append(_point(engine, trained.step, trained.loss))
    held_out, on_test = _evaluate(engine, Split.VALIDATION, 0), _evaluate(engine, Split.TEST, 0)
    on_training = _evaluate(engine, Split.TRAINING, EXAMPLES)
    load_cached.cache_clear()  # the next settings load their own data
    return StudyResult(
        settings=setup.task_config,
        seed=setup.seed,
        lr=check(setup.task, setup.task_config),
        steps=setup.steps,
        samples=samples,
        seconds=seconds,
        held_out_loss=held_out[0],
        held_out_accuracy=held_out[1],
        test_loss=on_test[0],
        test_accuracy=on_test[1],
        train_loss=on_training[0],
        train_accuracy=on_training[1],
        curve=curve,
    )


def steps_per_epoch(setup: Setup) -> int:
    """Return the steps per epoch on a peer's part of the data. See `Engine` for the errors."""
    task = find(setup.task)
    cfg = task.configure(setup.task_config)
    cpu = torch.device("cpu")
    with Randomness(cpu).borrowed():
        count = len(split(task, cfg, cpu, setup).training)
    return count // min(count, recipes.of(task, cfg).batch_size)


def _point(engine: Engine, step: int, loss: float) -> StudyPoint:
    measured = (_evaluate(engine, split, EXAMPLES) for split in (Split.VALIDATION, Split.TEST))
    return StudyPoint(step, loss, *chain.from_iterable(measured))


def _evaluate(engine: Engine, split: Split, examples: int) -> tuple[float, float]:
    """Return the current loss and accuracy."""
    reply = engine.perform(Evaluate("study", (OWN,), split, examples))
    if not isinstance(reply, Evaluated):
        raise WeightsError(f"the weights cannot be evaluated: {getattr(reply, 'reason', reply)}")
    return reply.losses[0], reply.accuracies[0]
