"""The loss of the weights that are in a net now, on given examples, and how sure it is."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from math import inf, nan, sqrt
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from p2ptrain.trainer.data.splits import Selection
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.training.micro_batches import is_exhausted
from p2ptrain.trainer.training.precision import Manner

BATCH_LARGE = 256
"""Examples at once if the loss is one number an example: more gains little (measured on a CPU)."""

BATCH_SMALL = 32
"""Examples at once if the loss is one number a batch: its error shows in how the batches differ."""


class Score(NamedTuple):
    """A measurement.

    loss: mean over the examples, in the unit of the task's loss.
    error: standard error of that mean; infinite if there was only one number to judge by.
    accuracy: share of right answers, NaN where the task has none.
    losses, weights: the numbers that the mean is of, shape (n,): one an example, or one a group of those that
        belong together, or one a batch.
    accuracy_error: standard error of the accuracy.
    """

    loss: float
    error: float
    accuracy: float
    losses: Tensor
    weights: Tensor
    accuracy_error: float = nan

    @property
    def noise(self) -> float:
        """The error; where there was only one number, as if examples differed by as much as it (guess).

        Whoever compares weights needs one: by an infinite error nothing is worse, and no lie is too large.
        """
        return self.error if len(self.losses) > 1 else abs(self.loss) / sqrt(float(self.weights))


class Evaluator:
    """Measures one net, always on the same batches, so that equal weights have equal scores.

    Args:
        net: its modes are as before after each use.
        task: its `evaluate`, else its `loss`, is what counts.
        cfg: the task's config; its `evaluated_at_once`, if any, is the size of a batch.
        probe: a small batch: it shows whether the loss is one number an example.
        manner: how the net computes; by default as it is.
    """

    def __init__(
        self, net: nn.Module, task: Task, cfg: Any, probe: Any, manner: Manner | None = None
    ) -> None:
        self._net, self._task, self._cfg = net, task, cfg
        self._manner = manner or Manner(torch.device("cpu"))
        self._measure = task.evaluate or task.loss
        with evaluating(net):
            loss, _ = self._results(probe)
        self._batch_size = getattr(cfg, "evaluated_at_once", 0) or (BATCH_LARGE if loss.ndim else BATCH_SMALL)

    def score(self, examples: Selection) -> Score:
        """Measure on these examples, at least one; in smaller batches from now on if memory is full."""
        while True:
            try:
                return self._score(examples)
            except (RuntimeError, MemoryError) as error:
                if not is_exhausted(error) or self._batch_size == 1:
                    raise
            self._batch_size //= 2

    def _score(self, examples: Selection) -> Score:
        losses, rights = list[_Numbers](), list[_Numbers]()
        with evaluating(self._net):
            for begin in range(0, len(examples), self._batch_size):
                end = min(begin + self._batch_size, len(examples))
                loss, metrics = self._results(examples.take(slice(begin, end)))
                losses.append(_numbers(loss, end - begin))
                rights.append(_numbers(torch.as_tensor(metrics.get("accuracy", nan)), end - begin))
        loss, weights = _joined(losses, examples.groups)
        accuracy, accuracy_error = mean_and_error(*_joined(rights, examples.groups))
        return Score(*mean_and_error(loss, weights), accuracy, loss, weights, accuracy_error)

    def _results(self, batch: Any) -> tuple[Tensor, dict[str, Any]]:
        """Return loss and metrics as the task gives them."""
        batch = self._task.prepared(self._cfg, batch, False)
        result = self._manner.apply(self._measure, self._net, batch)
        return result if isinstance(result, tuple) else (result, {})


_Numbers = tuple[Tensor, Tensor]
"""Numbers, and for how many examples each stands: float64, both of shape (n,)."""


def _numbers(result: Tensor, count: int) -> _Numbers:
    """Return a result for so many examples as one number for each, or for all."""
    numbers = result.reshape(count, -1).float().mean(1) if result.ndim else result.reshape(1)
    numbers = numbers.float().cpu().double()
    return numbers, torch.full_like(numbers, count / len(numbers))


def _joined(batches: list[_Numbers], groups: Tensor | None) -> _Numbers:
    """Put batches together. Examples that belong together are alike: their mean counts as one number."""
    numbers, weights = map(torch.cat, zip(*batches, strict=True))
    if groups is None or len(numbers) < len(groups) or bool((groups == groups[0]).all()):
        return numbers, weights
    members = torch.unique(groups, return_inverse=True)[1]
    sizes = members.bincount().double()
    return members.bincount(numbers) / sizes, sizes


def accuracy_of(metrics: Mapping[str, Any]) -> float:
    """Return the share of right answers, however it is given; NaN where it is not."""
    return float(torch.as_tensor(metrics.get("accuracy", nan)).detach().cpu().double().mean())


def score_of(losses: Tensor, weights: Tensor, accuracy: float) -> Score:
    """Sum up the losses of examples or batches."""
    return Score(*mean_and_error(losses, weights), accuracy, losses, weights)


def difference_error(one: Score, other: Score) -> float:
    """Return the standard error of the difference of two means over the same examples; NaN if unknown.

    It is smaller than the errors of both: what is hard for one is mostly hard for the other.
    """
    if len(one.losses) != len(other.losses) or len(one.losses) == 1:
        return nan
    return mean_and_error(other.losses - one.losses, one.weights)[1]


def mean_and_error(losses: Tensor, weights: Tensor) -> tuple[float, float]:
    """Weigh the losses; the mean of k examples varies k times less than one example does."""
    total = weights.sum()
    mean = (losses * weights).sum() / total
    if len(losses) == 1:
        return float(mean), inf
    variance = (weights * (losses - mean) ** 2).sum() / (len(losses) - 1)
    return float(mean), float((variance / total).sqrt())


@contextmanager
def evaluating(net: nn.Module) -> Iterator[None]:
    """No gradients and evaluation mode; a task may have modules that are never in training mode."""
    modes = [(module, module.training) for module in net.modules()]
    net.eval()
    try:
        with torch.no_grad():
            yield
    finally:
        for module, training in modes:
            module.training = training
