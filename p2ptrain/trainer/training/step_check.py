"""Compares a language model's fast step with the plain one, on the member's own GPU, model and data.

Each new way to take the step is checked before its first gradient is used: the lean step, compiled layers,
and each size of micro-batch that they are compiled for. What disagrees is switched off, the compiler first.
If even two plain passes disagree, the GPU is at fault and training stops.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.activity import doing, slowed
from p2ptrain.trainer.task import first_line
from p2ptrain.trainer.training.memory import is_out_of_memory
from p2ptrain.trainer.training.self_test import faulty
from p2ptrain.trainer.training.trainer import Trainer

SAMPLED = 2048
"""Values compared of each parameter's gradient. There is no room for a second gradient."""


class Limits(NamedTuple):
    """The relative errors that the worst and the median parameter's gradient may have."""

    worst: float
    median: float


LEAN = Limits(worst=0.1, median=0.03)
"""The lean step's forward pass rounds as the plain one does, so only the backward pass can differ."""

COMPILED = Limits(worst=0.6, median=0.15)
"""Compiled layers round less often. Float32 in place of bf16 moves one norm's gradient of SmolLM2-135M by
0.28, and the median by 0.03 (measured on a CPU). A missing micro-batch moves the median by 0.5."""

FLOOR = 0.25
"""Errors are relative to at least this share of the median gradient, as some are nothing but rounding."""


class StepCheck:
    """Call it with the number of micro-batches before each step. It may raise FaultyGpuError.

    Attributes:
        seconds: all the time that it has taken, compiling included, which is no part of a step's.
    """

    def __init__(self, trainer: Trainer, clock: Callable[[], Seconds]) -> None:
        self._trainer = trainer
        self._clock = clock
        self._passed: set[object] = set()
        self.seconds: Seconds = 0.0

    def __call__(self, count: int) -> None:
        parts = self._trainer.next_micro_batches(count)
        if not self._is_new(parts):
            return
        began = self._clock()
        try:
            with doing("checking the GPU's results"):
                self._check(parts)
        finally:
            self.seconds += self._clock() - began

    def _way(self, parts: Sequence[Tensor]) -> object:
        """Return all that decides which code a step runs."""
        trainer = self._trainer
        compiled_for = (len(parts[0]), len(parts[-1])) if trainer.decoder.is_compiled else None
        return trainer.compute_mode.dtype, trainer.is_lean, trainer.lean.halves, compiled_for

    def _is_new(self, parts: Sequence[Tensor]) -> bool:
        is_fast = self._trainer.is_lean or self._trainer.decoder.is_compiled
        return is_fast and len(parts[0]) > 0 and self._way(parts) not in self._passed

    def _check(self, parts: Sequence[Tensor]) -> None:
        # Two passes show whether gradients add up. The first micro-batch is the largest.
        sampled = partial(self._sampled, self._trainer.coming_batches(len(parts[0]), len(parts[-1])))
        try:
            plain = sampled(is_plain=True)
        except RuntimeError as error:  # as when a model multiplies a halved matrix by float32 itself
            if is_out_of_memory(error) or not self._trainer.is_lean:
                raise
            self._drop_lean(first_line(error))
            plain = sampled(is_plain=True)
        if not torch.cat(plain).isfinite().all():
            return  # the weights have diverged, and a rollback will bring better ones to check with
        while self._is_new(parts):
            try:
                failure = self._difference(sampled(is_plain=False), plain, self._limits)
            except RuntimeError as error:  # includes all compiler errors
                if is_out_of_memory(error):
                    raise
                failure = first_line(error)
            if not failure:
                self._passed.add(self._way(parts))
            elif again := self._difference(sampled(is_plain=True), plain, COMPILED):  # in doubt, train on
                raise faulty(f"in a second pass over the same examples, {again}")
            else:
                self._fall_back(failure)

    @property
    def _limits(self) -> Limits:
        """The lean step adds a bias after rounding the product, which is a change like the compiler's."""
        trainer = self._trainer
        return COMPILED if trainer.decoder.is_compiled or trainer.lean.has_biases else LEAN

    def _fall_back(self, failure: str) -> None:
        if self._trainer.decoder.is_compiled:
            self._trainer.stop_compiling(failure)
        else:
            self._drop_lean(failure)

    def _drop_lean(self, failure: str) -> None:
        self._trainer.lean.is_enabled = False
        slowed["lean"] = f"this GPU takes the slower plain step, as the lean one failed: {failure}"
        self._trainer.notify(slowed["lean"])

    def _sampled(self, batches: list[Any], *, is_plain: bool) -> list[Tensor]:
        """Return the loss, and a sample of each trained parameter's gradient."""
        vector = self._trainer.vector
        samples = [self._trainer.trial_pass(batches, is_plain=is_plain).float().reshape(1)]
        for entry in vector.spec.entries:
            if entry.offset < vector.spec.trainable:
                stride = entry.count // SAMPLED | 1  # an odd stride crosses a matrix's columns
                samples.append(entry.view(vector.gradient).flatten()[::stride].clone())
        return samples

    def _difference(self, found: list[Tensor], plain: list[Tensor], limits: Limits) -> str:
        """Describe the largest difference; empty if rounding explains it."""
        errors = relative_errors(found, plain)
        if (errors <= limits.worst).all() and _median(errors) <= limits.median:
            return ""
        names = ["the loss", *(f"the gradient of {one.name}" for one in self._trainer.vector.spec.entries)]
        worst = int(errors.argmax())
        return f"{names[worst]} is {float(errors[worst]):.0%} off the plain step's"


def relative_errors(found: list[Tensor], plain: list[Tensor]) -> Tensor:
    """Return one error for each pair of samples; NaN if one is not finite."""
    distances = torch.stack([torch.dist(one, other) for one, other in zip(found, plain, strict=True)])
    lengths = torch.stack([torch.linalg.vector_norm(one) for one in plain])
    median = _median(lengths)
    return distances / torch.maximum(lengths, FLOOR * median).clamp_min(torch.finfo(torch.float32).tiny)


def _median(values: Tensor) -> Tensor:
    return values.sort().values[len(values) // 2]
