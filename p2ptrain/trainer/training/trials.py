"""Times a trainer's steps, so that a search can try one choice at a time and keep the faster.

A search is a generator that yields for each step that it needs. Those steps count as training.
"""

from collections.abc import Callable, Generator
from math import inf

import torch
from torch import Tensor

from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.device import synchronise
from p2ptrain.trainer.training.trainer import Trainer

TRIAL_STEPS, TRIAL_S = 3, 10.0
"""A trial takes the best of this many steps, or of those that fit into this time."""

TUNED = "tuned: "
"""Begins the notice at the end of a search."""

Search = Generator[None, None, Seconds]
"""Yields for each step that it needs, and returns the seconds per example of the choices that it leaves."""


class Trials:
    """Takes a trainer's steps. A subclass calls `_begin` with its search, which never ends."""

    def __init__(self, trainer: Trainer, clock: Callable[[], Seconds]) -> None:
        self._trainer, self._now, self._device = trainer, clock, trainer.compute_mode.device
        self._is_timing = True
        self._example_s = self._step_s = self._trained_s = 0.0
        self._search: Generator[None, None, object]

    def _begin(self, search: Generator[None, None, object]) -> None:
        self._search = search
        next(search)

    @property
    def is_settled(self) -> bool:
        """Whether no trial is running."""
        return not self._is_timing

    def take_step(self) -> Tensor:
        trainer, began = self._trainer, self._now()
        samples, loss = trainer.samples, self._step()
        if self._is_timing:
            synchronise(self._device)
            self._step_s = self._now() - began
            self._example_s = self._step_s / (trainer.samples - samples)
        self._trained_s += self._step_s
        next(self._search)
        return loss

    def _step(self) -> Tensor:
        return self._trainer.take_step()

    def _measure(self, best_s: Seconds = inf) -> Search:
        self._is_timing, began = True, self._trained_s
        for _ in range(TRIAL_STEPS if best_s == inf else 0):
            yield
            best_s = min(best_s, self._example_s)
            if self._trained_s - began > TRIAL_S:
                break
        return best_s

    def _try(
        self, best_s: Seconds, owner: object, name: str, value: object, gain: float = 1.0, turns: int = 1
    ) -> Search:
        """Keep a value if it cuts the time to `gain` times.

        Further `turns` time the old value and the new one again, which evens out a busy PC's load.
        """
        before, failures = getattr(owner, name), self._trainer.accumulation.failures
        if before == value:
            return best_s
        seconds, began = inf, self._trained_s
        for turn in range(turns):
            if turn:
                setattr(owner, name, before)
                best_s = min(best_s, (yield from self._measure()))
            setattr(owner, name, value)
            seconds = min(seconds, (yield from self._measure()))
            has_retried = self._trainer.accumulation.failures > failures
            if has_retried or getattr(owner, name) != value:  # the step has chosen what fits, or what works
                return best_s
            if self._trained_s - began > TRIAL_S:
                break
        if seconds >= gain * best_s:
            setattr(owner, name, before)
            if self._device.type == "cuda":  # or torch would keep what the trial needed
                torch.cuda.empty_cache()
            return best_s
        return seconds
