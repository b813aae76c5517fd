"""What is tried to speed up a model's step (see `trials.py`). A language model has `tuner.py` instead."""

from collections.abc import Callable, Generator
from math import inf
from time import perf_counter

import torch

from p2ptrain.trainer.device import GAIN, best_step_time, set_fastest_threads
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import first_line
from p2ptrain.trainer.training.micro_batches import fit_to_memory
from p2ptrain.trainer.training.precision import cpu_has_bf16, has_conv2d
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.training.trials import TUNED, Trials

TURNS = 3
"""Of each comparison (guess). With one on a busy PC, one of two peers chose the slower layout for ResNet-20
and lost a fifth of its speed (measured)."""


class ModeTrials(Trials):
    """Lets a trainer's first steps choose a CPU's memory layout and precision."""

    def __init__(self, trainer: Trainer, setup: Setup) -> None:
        super().__init__(trainer, perf_counter)  # Windows counts a thread's time too coarsely for short steps
        self._begin(self._choose(setup))

    def finish(self) -> None:
        while not self.is_settled:
            self.take_step()

    def _choose(self, setup: Setup) -> Generator[None]:
        mode = self._trainer.compute_mode
        has_layouts = mode.device.type == "cpu" and has_conv2d(self._trainer.net)
        has_bf16 = mode.device.type == "cpu" and setup.precision == "auto" and cpu_has_bf16()
        best_s = (yield from self._measure()) if has_layouts or has_bf16 else inf
        if has_layouts:
            best_s = yield from self._try(best_s, mode, "channels_last", True, turns=TURNS)
        if has_bf16:
            yield from self._try(best_s, mode, "bf16", True, GAIN, TURNS)
            if mode.bf16:
                self._trainer.notify(f"{TUNED}in bf16")
        self._is_timing = False
        while True:
            yield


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
