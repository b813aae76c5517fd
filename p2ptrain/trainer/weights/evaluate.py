"""Evaluates a model's current weights: loss and accuracy with their standard errors."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from math import inf, isfinite, nan, sqrt
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.data.loader import Selection
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.training.memory import is_out_of_memory
from p2ptrain.trainer.training.precision import ComputeMode

BATCH_LARGE = 256
"""The batch size for per-example losses. Larger batches gain little (measured on a CPU)."""

BATCH_SMALL = 32
"""The batch size for scalar losses, whose error is estimated from the spread between batches."""

WEIGHT = "example_weight"
"""A metric with each example's weight in the mean, around 1, for examples that differ in length."""

ANSWERS = "answers"
"""A metric with the share of each chat's answers that are right word for word."""

_Weighted = tuple[Tensor, Tensor]
"""Values and the number of examples behind each: float64, both of shape (n,)."""


METRICS_MAX = 16
_METRIC = re.compile(r"\w[\w .@/+-]{0,39}")
"""A name that is safe in a terminal and in a spreadsheet's heading."""


class Score(NamedTuple):
    """The result of an evaluation.

    loss, error: the mean loss and its standard error, which is infinite for a single value.
    accuracy, accuracy_error: the same for accuracy; NaN if the task has none.
    losses, weights: the terms of the mean, shape (n,): one per example, group or batch.
    answers: the mean of the metric `ANSWERS`; NaN if the task has none.
    metrics: the means of the task's own metrics.
    """

    loss: float
    error: float
    accuracy: float
    losses: Tensor
    weights: Tensor
    accuracy_error: float = nan
    answers: float = nan
    metrics: Mapping[str, float] = {}

    @property
    def noise(self) -> float:
        """A finite error. For a single value, assumes a standard deviation equal to the loss (guess).

        Comparisons need this: with an infinite error, no weights would ever count as worse.
        """
        return self.error if len(self.losses) > 1 else abs(self.loss) / sqrt(float(self.weights))


class Evaluator:
    """Evaluates a model on fixed batches, so that equal weights get equal scores.

    Args:
        task: provides `evaluate`, or else `loss`.
        cfg: the task's config. Its `evaluated_at_once`, if any, sets the batch size.
        probe: a small batch, used to detect a per-example loss.
    """

    def __init__(
        self,
        net: nn.Module,
        task: Task,
        cfg: Any,
        probe: Any,
        mode: ComputeMode | None = None,
        batch_max: int = 0,
    ) -> None:
        self._net, self._task, self._cfg = net, task, cfg
        self._mode = mode or ComputeMode(torch.device("cpu"))
        self._loss_fn = task.evaluate or task.loss
        with evaluating(net):
            loss, _ = self._results(probe)
        self._batch_size = getattr(cfg, "evaluated_at_once", 0) or (BATCH_LARGE if loss.ndim else BATCH_SMALL)
        self._batch_size = min(self._batch_size, batch_max or self._batch_size)

    def score(self, examples: Selection) -> Score:
        """Evaluate on at least one example. Halves the batch size for good if memory runs out."""
        while True:
            try:
                return self._score(examples)
            except (RuntimeError, MemoryError) as error:
                if not is_out_of_memory(error) or self._batch_size == 1:
                    raise
            self._batch_size //= 2

    def _score(self, examples: Selection) -> Score:
        losses, accuracies = list[_Weighted](), list[_Weighted]()
        right_answers = 0.0
        own = dict[str, list[_Weighted]]()
        with evaluating(self._net), doing("evaluating", len(examples)) as activity:
            for begin in range(0, len(examples), self._batch_size):
                activity.done = begin
                end = min(begin + self._batch_size, len(examples))
                loss, metrics = self._results(examples.take(slice(begin, end)))
                count, weights = end - begin, metrics.get(WEIGHT)
                losses.append(_weighted(loss, count, weights))
                accuracies.append(_weighted(torch.as_tensor(metrics.get("accuracy", nan)), count, weights))
                right_answers += count * float(torch.as_tensor(metrics.get(ANSWERS, nan)).float().mean())
                for name, values in _own_metrics(metrics, count):
                    own.setdefault(name, []).append(_weighted(values, count, weights))
        groups = examples.groups
        loss, weights = _concatenate(losses, groups)
        are_groups = len(loss) < sum(len(one) for one, _ in losses)
        accuracy, accuracy_error = mean_and_error(*_concatenate(accuracies, groups), are_groups=are_groups)
        mean, error = mean_and_error(loss, weights, are_groups=are_groups)
        means = {name: mean_and_error(*_concatenate(found, None))[0] for name, found in own.items()}
        finite = {name: one for name, one in means.items() if isfinite(one)}
        return Score(
            mean, error, accuracy, loss, weights, accuracy_error, right_answers / len(examples), finite
        )

    def token_bytes(self, examples: Selection) -> float:
        """See `Task.token_bytes`; 0 for a task without."""
        batches = (examples.take(slice(at, at + BATCH_SMALL)) for at in range(0, len(examples), BATCH_SMALL))
        return self._task.token_bytes(self._cfg, batches) if self._task.token_bytes else 0.0

    def _results(self, batch: Any) -> tuple[Tensor, dict[str, Any]]:
        batch = self._task.prepared(self._cfg, batch, False)
        result = self._mode.apply(self._loss_fn, self._net, batch)
        return result if isinstance(result, tuple) else (result, {})


def _own_metrics(metrics: Mapping[str, Any], count: int) -> list[tuple[str, Tensor]]:
    """Return those that are numbers: one for the batch, or some for each of its `count` examples."""
    named = (
        name for name in metrics if name not in ("accuracy", ANSWERS, WEIGHT) and _METRIC.fullmatch(str(name))
    )
    found = (
        (name, torch.as_tensor(metrics[name]))
        for name in named
        if isinstance(metrics[name], Tensor | int | float)
    )
    return [(str(name), one) for name, one in found if not one.ndim or len(one) == count][:METRICS_MAX]


def _weighted(result: Tensor, count: int, weights: Tensor | None = None) -> _Weighted:
    """Reduce a batch's result to one value per example, or one for the batch."""
    values = result.reshape(count, -1).float().mean(1) if result.ndim else result.reshape(1)
    values = values.float().cpu().double()
    if weights is not None and len(weights) == len(values):
        return values, weights.cpu().double()
    return values, torch.full_like(values, count / len(values))


def _concatenate(batches: list[_Weighted], groups: Tensor | None) -> _Weighted:
    values, weights = map(torch.cat, zip(*batches, strict=True))
    return by_groups(values, weights, groups)


def by_groups(values: Tensor, weights: Tensor, groups: Tensor | None) -> _Weighted:
    """Examples in a group are correlated, so each group counts as one value."""
    if groups is None or len(values) < len(groups) or bool((groups == groups[0]).all()):
        return values, weights
    members = torch.unique(groups, return_inverse=True)[1]
    sizes = members.bincount().double()
    return members.bincount(values) / sizes, sizes


def difference_error(one: Score, other: Score) -> float:
    """Return the standard error of a paired difference, or NaN if it is unknown.

    It is smaller than either error, since both models tend to find the same examples hard.
    """
    if len(one.losses) != len(other.losses) or len(one.losses) == 1:
        return nan
    return mean_and_error(other.losses - one.losses, one.weights)[1]


def mean_and_error(losses: Tensor, weights: Tensor, *, are_groups: bool = False) -> tuple[float, float]:
    """Return the weighted mean and its standard error.

    A mean of k examples has 1/k of the variance. That of a group need not, and so with `are_groups` the error
    is the jackknife's: it comes from the means that leave out one group each.
    """
    total = weights.sum()
    mean = (losses * weights).sum() / total
    if len(losses) == 1:
        return float(mean), inf
    if are_groups:
        shifts = weights * (losses - mean) / (total - weights)
        return float(mean), float(((len(losses) - 1) * shifts.square().mean()).sqrt())
    variance = (weights * (losses - mean) ** 2).sum() / (len(losses) - 1)
    return float(mean), float((variance / total).sqrt())


@contextmanager
def evaluating(net: nn.Module) -> Iterator[None]:
    """Use evaluation mode without gradients, then restore each module's own mode."""
    modes = [(module, module.training) for module in net.modules()]
    net.eval()
    try:
        with torch.no_grad():
            yield
    finally:
        for module, training in modes:
            module.training = training
