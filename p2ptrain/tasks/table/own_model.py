"""Decides whether a member gets the common model of a table, or a model of its own.

The personal model is nearly always a little better on the member's rows, if only for its further steps. But
it knows less of the friends' rows, and nothing here can measure that. So it is taken only where joining would
otherwise be a loss, and only if it still knows every class.
"""

import copy
import math
from typing import TYPE_CHECKING

import torch
from msgspec.structs import replace
from torch import Tensor, nn

from p2ptrain.trainer import at_home, scoring
from p2ptrain.trainer.data import loader
from p2ptrain.trainer.data.loader import Splits
from p2ptrain.trainer.seeds import Randomness
from p2ptrain.trainer.task import Predicted
from p2ptrain.trainer.weights.evaluate import evaluating

if TYPE_CHECKING:
    from p2ptrain.trainer.result import TrainedModel

CLEAR_ERRORS, CLEAR_SHARE = 2.0, 0.05
"""A loss is clearly lower if it is so by this many standard errors, and by this share."""
RARE_SHARE = 0.5
"""A member's rows do not keep a class in the model if it has under this part of an even share of them."""
PROBES, SURE, KEPT_SHARE = 8192, 0.8, 0.5
"""Of the made-up rows for which the common model is so sure of a rare class, this share must keep it."""


def instead_of_common(model: TrainedModel, splits: Splits) -> at_home.HomeTraining | None:
    """Return the personal model if the member is to get it."""
    task, cfg = model.task, model.cfg
    inputs, targets = splits.training.take(slice(None))
    counts = targets.bincount(minlength=len(cfg.predicted.classes)) if cfg.predicted.classes else None
    if task.alone is None or (counts is not None and not counts.all()):
        return None
    common = _costs(model, model.net, splits)
    outcome = at_home.personal(task, cfg, model.setup, splits, model.vector.flat)
    if not _is_lower(_costs(model, outcome.trainer.net, splits), common, errors=CLEAR_ERRORS / 2):
        return None
    if counts is not None and _has_forgotten(outcome.trainer.net, model.net, inputs, counts):
        return None
    alone = copy.copy(model)
    alone.task, alone.cfg, predicted = task.alone(task, cfg)
    with Randomness(model.device).borrowed():
        own = loader.split(alone.task, alone.cfg, model.device, model.setup)
    as_long = replace(model.setup, steps=model.setup.steps or model.step or 0)  # a run may stop at a plateau
    net = at_home.alone(alone.task, alone.cfg, as_long, own, model.device).trainer.net
    return outcome if _is_lower(_costs(alone, net, own, predicted), common, errors=CLEAR_ERRORS) else None


def _costs(model: TrainedModel, net: nn.Module, splits: Splits, predicted: Predicted | None = None) -> Tensor:
    """A small table's validation rows are too few to tell, so its test rows count too."""
    held = splits.validation, splits.test
    return torch.cat([scoring.answers_of(net, model.task, model.cfg, one, predicted).costs for one in held])


def _is_lower(costs: Tensor, others: Tensor, *, errors: float) -> bool:
    gains = others - costs
    error = float(gains.std()) / math.sqrt(len(gains))
    return float(gains.mean()) > max(errors * error, CLEAR_SHARE * float(others.mean()))


def _has_forgotten(net: nn.Module, common: nn.Module, inputs: Tensor, counts: Tensor) -> bool:
    """The friends' rows are not here. Made-up rows that the common model is sure of stand in for them."""
    generator = torch.Generator().manual_seed(0)
    rows = inputs[torch.randint(len(inputs), (PROBES,), generator=generator).to(inputs.device)]
    probes = rows + 2 * inputs.std(0) * torch.randn(rows.shape, generator=generator).to(inputs.device)
    with evaluating(net), evaluating(common):
        chances, answers = common(probes).softmax(1), net(probes).argmax(1)
    rare = (counts < RARE_SHARE * counts.float().mean()).nonzero()[:, 0].tolist()
    kept = ((answers[chances[:, one] > SURE] == one).float().mean() for one in rare)
    return not all(one >= KEPT_SHARE for one in kept)  # without any such rows, the mean is NaN
