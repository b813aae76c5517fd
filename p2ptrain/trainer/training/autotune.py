"""Finds the fastest way to train a model by timing trial steps. Language models have `tuner.py` instead."""

from collections.abc import Callable, Generator
from math import inf

import torch
from torch import Tensor

from p2ptrain.trainer.device import GAIN, TRIAL_S, best_step_time, set_fastest_threads, time_step
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import first_line
from p2ptrain.trainer.training.micro_batches import fit_to_memory
from p2ptrain.trainer.training.precision import cpu_has_bf16, has_conv2d
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.training.tuner import TUNED

TURNS = 4
TRIAL_MAX_S = 5.0
"""Repeats per comparison, and their time limit (guess). With one trial on a busy PC, one of two peers chose
the slower layout for ResNet-20 and lost a fifth of its speed (measured)."""


class ModeTrials:
    """Takes a trainer's steps, and lets the first ones choose a CPU's memory layout and precision."""

    def __init__(self, trainer: Trainer, setup: Setup) -> None:
        self._trainer, self._step_s = trainer, 0.0
        self._search = self._choose(setup)
        self._is_running = next(self._search, False)

    def take_step(self) -> Tensor:
        if not self._is_running:
            return self._trainer.take_step()
        losses = list[Tensor]()
        self._step_s = time_step(lambda: losses.append(self._trainer.take_step()))
        self._is_running = next(self._search, False)
        return losses[0]

    def finish(self) -> None:
        while self._is_running:
            self.take_step()

    def _choose(self, setup: Setup) -> Generator[bool]:
        """Yield for each step that is needed."""
        mode = self._trainer.compute_mode
        if mode.device.type != "cpu":
            return
        if has_conv2d(self._trainer.net):
            yield from self._keep_if_faster("channels_last", 1.0)
        if setup.precision == "auto" and cpu_has_bf16():
            yield from self._keep_if_faster("bf16", GAIN)
            if mode.bf16:
                self._trainer.notify(f"{TUNED}in bf16")

    def _keep_if_faster(self, name: str, gain: float) -> Generator[bool]:
        """Keep an option if it cuts the step time to `gain` times. Trials alternate to even out load."""
        mode, seconds = self._trainer.compute_mode, {False: inf, True: inf}
        took, turns = 0.0, -1  # the first turn only warms up
        while turns < 1 or took < TRIAL_S or (turns < TURNS and took < TRIAL_MAX_S):
            for enabled in seconds:
                setattr(mode, name, enabled)
                yield True
                if getattr(mode, name) != enabled:  # the model does not support it
                    return
                took += self._step_s
                seconds[enabled] = min(seconds[enabled], self._step_s) if turns >= 0 else inf
            turns += 1
        setattr(mode, name, seconds[True] < gain * seconds[False])


def tune(trainer: Trainer, setup: Setup) -> ModeTrials:
    """Choose threads and micro-batches, and return the trials that are left for the run's own steps.

    This takes training steps, which the caller must undo. Raises ConfigError if the memory limit is too low.
    """
    device = trainer.compute_mode.device
    if device.type == "cpu" and setup.memory:
        fit_to_memory(trainer.accumulation, trainer.take_step, setup.memory)
    if device.type == "cpu" and setup.threads == 0 and not trainer.is_large:
        set_fastest_threads(trainer.take_step, torch.get_num_threads())
    trials = ModeTrials(trainer, setup)
    # A small dense network is rarely faster in bf16. With its trials undone, its run repeats bit by bit.
    is_small_and_dense = not (has_conv2d(trainer.net) or trainer.is_large)
    if is_small_and_dense or setup.compile is True or setup.is_stage:
        trials.finish()
    if setup.compile is True:
        _compile(trainer)
    elif device.type == "cuda" and trainer.accumulation.count == 1:
        _capture(trainer)
    return trials


def _compile(trainer: Trainer) -> None:
    trainer.net.compile()
    if reason := _failure(trainer.take_step):
        trainer.net._compiled_call_impl = None
        trainer.notify(f"the model is not compiled: {reason}")


def _capture(trainer: Trainer) -> None:
    """Use a CUDA graph if it is faster."""
    without = best_step_time(trainer.take_step)
    if trainer.accumulation.count > 1:  # a whole batch turned out not to fit
        return
    reason = _failure(trainer.capture)
    if reason or best_step_time(trainer.take_step) > GAIN * without:
        trainer.drop_graph()
        torch.cuda.empty_cache()
    if reason:
        trainer.notify(f"kernels are launched one by one: {reason}")


def _failure(step: Callable[[], object]) -> str:
    """Take a step and return the first line of its error, if any."""
    try:
        step()
    except RuntimeError as error:  # includes all compiler errors
        return first_line(error)
    return ""
