"""Lets a model that is put to use learn the newest rows, which were held out to score it."""

import math
from typing import TYPE_CHECKING, Any

import torch
from msgspec.structs import replace
from torch import Tensor
from torch.utils.data import TensorDataset

from p2ptrain.protocol.manifest import SHARED
from p2ptrain.tasks.table.own_model import CLEAR_ERRORS, CLEAR_SHARE
from p2ptrain.trainer import scoring
from p2ptrain.trainer.at_home import HomeTraining, personal
from p2ptrain.trainer.data.loader import BatchLoader, Selection, Splits
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import Task

if TYPE_CHECKING:
    from p2ptrain.trainer.result import TrainedModel

NEWEST_JUDGES = 5
"""Of the newest rows, one in so many is held out."""

NEWEST_TIMES, SMOOTH_TIMES, SMOOTH_EFFORT = 2, 5, 2.0
"""The others count so many times. A network without waves is too smooth to follow them: it takes the second
figure, and its steps and its rate are multiplied by the third (measured)."""


def learn(model: TrainedModel, splits: Splits) -> str:
    if not splits.test.source.is_by_time:
        return ""
    outcome = with_newest(model.task, model.cfg, model.setup, splits, model.vector.flat)
    model.vector.load(outcome.trainer.vector.flat)
    return "which has learnt the newest rows after they were scored" if outcome.step else ""


def learn_after_drift(model: TrainedModel, splits: Splits) -> str:
    return learn(model, splits) if has_drifted(model, splits) else ""


def has_drifted(model: TrainedModel, splits: Splits) -> bool:
    """Return whether the model is clearly worse on the newest rows than on held-out older ones."""
    old, new = (
        scoring.answers_of(model.net, model.task, model.cfg, one).costs
        for one in (splits.validation, splits.test)
    )
    error = math.sqrt(sum(float(one.var()) / len(one) for one in (old, new)))
    return float(new.mean() - old.mean()) > max(CLEAR_ERRORS * error, CLEAR_SHARE * float(new.mean()))


def with_newest(task: Task, cfg: Any, setup: Setup, splits: Splits, weights: Tensor) -> HomeTraining:
    """Train on from these weights, on its test rows too. Some of those choose the step."""

    def selection(*parts: Any) -> Selection:
        rows = TensorDataset(*map(torch.cat, zip(*parts, strict=True)))
        return Selection(BatchLoader(rows, weights.device), torch.arange(len(rows)))

    is_judge = torch.arange(len(splits.test)) % NEWEST_JUDGES == 0
    judges, newest = (splits.test.take(one.nonzero()[:, 0]) for one in (is_judge, ~is_judge))
    validation = splits.validation.take(slice(None))
    times, effort = (NEWEST_TIMES, 1.0) if cfg.waves else (SMOOTH_TIMES, SMOOTH_EFFORT)
    if cfg.data == SHARED:  # every member has the held-out rows, and few have all others
        mixed = selection(validation, newest), selection(judges)
    else:
        mixed = (
            selection(splits.training.take(slice(None)), *[newest] * times),
            selection(validation, judges),
        )
    alike = replace(setup, peer_seed=0, slot=0)  # members with the same rows get the same weights
    return personal(
        task, cfg, alike, splits._replace(training=mixed[0], validation=mixed[1]), weights, effort
    )
