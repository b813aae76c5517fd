"""Finds the fastest way to train a model by timing trial steps. Language models have `tuner.py` instead."""

import time
from collections.abc import Callable
from math import inf

import torch

from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.device import GAIN, TRIAL_S, best_step_time, set_fastest_threads, time_step
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import first_line
from p2ptrain.trainer.training.micro_batches import fit_to_memory
from p2ptrain.trainer.training.precision import cpu_has_bf16, has_conv2d
from p2ptrain.trainer.training.trainer import Trainer

TURNS = 4
TRIAL_MAX_S = 1.0
"""Repeats per comparison, and their time limit (guess). With one trial on a busy PC, one of two peers chose
the slower layout for ResNet-20 and lost a fifth of its speed (measured)."""


def tune(trainer: Trainer, setup: Setup) -> list[str]:
    """Choose threads, memory layout, precision and micro-batches, and return notices for the user.

    This takes training steps, which the caller must undo. Raises ConfigError if the memory limit is too low.
    """
    mode = trainer.compute_mode
    if mode.device.type == "cpu":
        if setup.memory:
            fit_to_memory(trainer.accumulation, trainer.take_step, setup.memory)
        if trainer.is_large and not (setup.compile is True or cpu_has_bf16()):  # trials would take a minute
            mode.channels_last = has_conv2d(trainer.net)
            return []
        if setup.threads == 0 and not trainer.is_large:
            set_fastest_threads(trainer.take_step, torch.get_num_threads())
        if has_conv2d(trainer.net):
            mode.channels_last = _is_faster(trainer, "channels_last", 1.0, trainer.try_gradient)
        if setup.precision == "auto" and cpu_has_bf16():
            mode.bf16 = _is_faster(trainer, "bf16", GAIN, trainer.take_step)
    if setup.compile is True:
        return _compile(trainer)
    if mode.device.type == "cuda" and trainer.accumulation.count == 1:
        return _capture(trainer)
    return []


def _is_faster(trainer: Trainer, name: str, gain: float, step: Callable[[], object]) -> bool:
    """Return whether an option cuts the step time to `gain` times. Trials alternate to even out load."""
    seconds = {False: inf, True: inf}
    started, turns = time.perf_counter(), -1  # the first turn only warms up
    while turns < 1 or _needs_more_trials(turns, time.perf_counter() - started):
        for enabled in seconds:
            setattr(trainer.compute_mode, name, enabled)
            step_s = time_step(step)
            if getattr(trainer.compute_mode, name) != enabled:  # the model does not support it
                return False
            seconds[enabled] = min(seconds[enabled], step_s) if turns >= 0 else inf
        turns += 1
    return seconds[True] < gain * seconds[False]


def _needs_more_trials(turns: int, took: Seconds) -> bool:
    return took < TRIAL_S or (turns < TURNS and took < TRIAL_MAX_S)


def _compile(trainer: Trainer) -> list[str]:
    """Compile the model. Return a notice if that fails."""
    trainer.net.compile()
    reason = _failure(trainer.take_step)
    if not reason:
        return []
    trainer.net._compiled_call_impl = None
    return [f"the model is not compiled: {reason}"]


def _capture(trainer: Trainer) -> list[str]:
    """Use a CUDA graph if it is faster. Return a notice if capture fails."""
    without = best_step_time(trainer.take_step)
    if trainer.accumulation.count > 1:  # a whole batch turned out not to fit
        return []
    reason = _failure(trainer.capture)
    if reason or best_step_time(trainer.take_step) > GAIN * without:
        trainer.drop_graph()
        torch.cuda.empty_cache()
    return [f"kernels are launched one by one: {reason}"] if reason else []


def _failure(step: Callable[[], object]) -> str:
    """Take a step and return the first line of its error, if any."""
    try:
        step()
    except RuntimeError as error:  # includes all compiler errors
        return first_line(error)
    return ""
