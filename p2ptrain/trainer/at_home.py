"""A short training on a member's own files, beside the swarm's. Its weights are never sent.

It gives a member a model of its own, and the model with which the common one is compared.
"""

import math
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch import Tensor

from p2ptrain.protocol.effects import Train
from p2ptrain.trainer import interruption
from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.data.loader import Splits
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import Randomness, derive_seed
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.weights.evaluate import Evaluator

CHECKS = 12
"""Evaluations on the validation data. They are closer together at first, where small files overfit."""

PERSONAL_RATE = 0.5
"""The common model goes on at this share of the learning rate (measured on texts)."""

PERSONAL_SHARE, PERSONAL_STEPS = 0.25, 100
"""It takes this share of the task's usual steps, or so many if it names none."""

ALONE_STEPS = 2000
"""For a swarm whose settings name no usual steps."""


class HomeTraining(NamedTuple):
    """A trainer that has its best weights, which are of `step`; and the validation losses before and then."""

    trainer: Trainer
    step: int
    first_loss: float
    loss: float


def personal(
    task: Task, cfg: Any, setup: Setup, splits: Splits, common: Tensor, effort: float = 1.0
) -> HomeTraining:
    """Train on from the common weights. The outcome has those if no step has improved on them."""
    steps = round(effort * PERSONAL_SHARE * getattr(cfg, "usual_steps", 0)) or PERSONAL_STEPS
    trainer = _trainer(task, cfg, replace(setup, steps=steps), splits, common.device)
    trainer.vector.load(common)
    trainer.lr_scale = effort * PERSONAL_RATE
    trainer.request = Train(0, freezes_statistics=True)
    return _train(trainer, task, cfg, splits, steps, "training on your own files")


def alone(task: Task, cfg: Any, setup: Setup, splits: Splits, device: torch.device) -> HomeTraining:
    """Train a network from its first weights, as if nobody else had joined."""
    steps = min(filter(None, (setup.steps, getattr(cfg, "usual_steps", 0) or ALONE_STEPS)))
    trainer = _trainer(task, cfg, replace(setup, steps=steps), splits, device)
    return _train(trainer, task, cfg, splits, steps, "training on your files alone, to compare")


def _trainer(task: Task, cfg: Any, setup: Setup, splits: Splits, device: torch.device) -> Trainer:
    randomness = Randomness(device)
    with randomness.borrowed():
        return Trainer(task, cfg, replace(setup, split=0), device, randomness, splits.training)


def _train(trainer: Trainer, task: Task, cfg: Any, splits: Splits, steps: int, what: str) -> HomeTraining:
    with trainer.randomness.borrowed(), doing(what, steps) as activity:
        evaluator = Evaluator(trainer.net, task, cfg, splits.validation.take(slice(2)), trainer.compute_mode)

        def measured() -> tuple[float, int, Tensor]:
            trainer.randomness.reseed(derive_seed("evaluate", 0))
            loss = evaluator.score(splits.validation).loss
            return loss if math.isfinite(loss) else math.inf, trainer.step, trainer.vector.flat.clone()

        first = best = measured()
        for due in sorted({math.ceil(steps * (at / CHECKS) ** 2) for at in range(1, CHECKS + 1)}):
            while trainer.step < due:
                if interruption.is_wanted():
                    raise interruption.Interrupted
                trainer.take_step()
                activity.done = trainer.step
            best = min(best, measured(), key=lambda one: one[0])
    trainer.vector.load(best[2])
    return HomeTraining(trainer, best[1], first[0], best[0])
