"""`task run`: trains a task on this computer alone."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING

import click
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.cli.common.context import use_data
from p2ptrain.cli.common.options import (
    DURATION,
    NATURAL,
    POSITIVE,
    data_option,
    device_option,
    parse_settings,
    set_option,
)
from p2ptrain.cli.common.output import json_option, outputs, print_result, say, warn
from p2ptrain.cli.common.progress import waiting
from p2ptrain.display.formatting import human_seconds, lasting, number, percent
from p2ptrain.display.scores import own_metrics
from p2ptrain.operations.outputs.guard import check_writable
from p2ptrain.operations.outputs.origin import Origin
from p2ptrain.operations.results.exporting import check_weights, save_with_card
from p2ptrain.operations.tasks.loading import allow_local_import, load_torch
from p2ptrain.protocol.errors import P2PTrainError, WeightsError
from p2ptrain.trainer.process.messages import Setup

if TYPE_CHECKING:
    from p2ptrain.trainer.evaluation import Evaluation
    from p2ptrain.trainer.solo import SoloProgress, SoloRun

DEFAULT_SECONDS = 60.0

CurvePoint = tuple[int, float, float | None]
"""The step, and the loss and accuracy on validation data."""


class RunResult(Struct, frozen=True, kw_only=True):
    """The result of `task run`."""

    task: str
    settings: dict[str, bool | int | float | str | None]
    seed: int
    device: str
    parameters: int
    steps: int
    samples: int
    seconds: float
    samples_per_s: float
    interrupted: bool
    train_loss: float | None
    test: Evaluation
    curve: list[CurvePoint]
    file: str


@click.command(
    "run",
    epilog="\b\nExamples:\n  p2ptrain task run fashion --for 30s\n"
    "  p2ptrain task run digits --set optimizer=adam --steps 2000 --save digits.safetensors",
)
@click.argument("name", metavar="TASK")
@set_option
@click.option("--steps", type=POSITIVE, help="Number of optimiser steps.")
@click.option("--for", "seconds", type=DURATION, help="How long to train.  [default: 1m without --steps]")
@data_option
@click.option("--seed", type=NATURAL, default=0, show_default=True, help="Random seed.")
@device_option
@click.option("--save", metavar="FILE", help="Save the weights as safetensors, with a model card.")
@json_option
def run(
    name: str,
    task_set: tuple[str, ...],
    steps: int | None,
    seconds: float | None,
    data: str | None,
    seed: int,
    device: str,
    save: str | None,
    json_file: str | None,
) -> None:
    """Train TASK on this computer alone. Ctrl+C stops early and shows the result so far."""
    if save is not None:
        check_writable(Path(save))
        check_weights(outputs(Origin.of_task(name)), Path(save))
    load_torch()
    from p2ptrain.trainer.solo import SoloRun

    allow_local_import(name)
    use_data(data)
    settings = parse_settings(task_set)
    setup = Setup(task=name, task_config=settings, seed=seed, peer_seed=seed, steps=steps or 0, device=device)
    if name == "text":  # other tasks stay exact, so that a seed always gives the same result
        setup = replace(setup, precision="auto", compile="auto")
    with waiting("loading the task"):
        trainer = SoloRun(setup)
    if steps is None and seconds is None:
        seconds = DEFAULT_SECONDS
    with _saved_on_failure(trainer, save):
        with _catch_interrupt() as interrupted:
            last, curve = _train_with_progress(trainer, name, steps, seconds, interrupted)
        result = trainer.result()
        with waiting("evaluating on the test data"):
            test = result.measure()
    outcome = RunResult(
        task=name,
        settings=settings,
        seed=seed,
        device=trainer.device,
        parameters=result.parameters,
        steps=last.step if last else 0,
        samples=last.samples if last else 0,
        seconds=last.seconds if last else 0.0,
        samples_per_s=last.samples / last.seconds if last and last.seconds else 0.0,
        interrupted=bool(interrupted),
        train_loss=last.loss if last else None,
        test=test,
        curve=curve,
        file=save or "",
    )
    if save is not None:
        say(save_with_card(outputs(), result, Path(save), outcome.test, samples=outcome.samples))
    print_result(outcome, _format_run(outcome), json_file)


@contextmanager
def _saved_on_failure(trainer: SoloRun, save: str | None) -> Iterator[None]:
    """Save the weights if an example cannot be read or the evaluation is interrupted."""
    try:
        yield
    except (P2PTrainError, KeyboardInterrupt) as error:
        if save is not None and not isinstance(error, WeightsError) and (result := trainer.result()).step:
            reason = getattr(error, "message", "interrupted")
            saved = save_with_card(outputs(), result, Path(save), None, unmeasured=reason)
            warn(f"kept step {result.step:,}: {saved}")
        raise


def _train_with_progress(
    trainer: SoloRun, name: str, steps: int | None, seconds: float | None, interrupted: list[int]
) -> tuple[SoloProgress | None, list[CurvePoint]]:
    """Train up to the step or time limit. Return the last progress report and the validation curve."""
    last: SoloProgress | None = None
    curve: list[CurvePoint] = []
    until = f"{steps:,} steps" if steps else human_seconds(seconds or 0)
    with waiting("training") as activity:
        say(f"training {name} on {trainer.device} for {until}; press Ctrl+C to stop early")
        for last in trainer.train(
            seconds if seconds is not None else float("inf"), lambda: bool(interrupted)
        ):
            while trainer.notices:
                say(trainer.notices.pop(0))
            activity.what = _format_progress(last, steps)
            if last.is_measured and last.held_out is not None:
                curve.append((last.step, *last.held_out))
    return last, curve


def _format_run(outcome: RunResult) -> str:
    return (
        f"{outcome.task}: {outcome.steps:,} steps, {outcome.samples:,} samples in {lasting(outcome.seconds)} "
        f"({outcome.samples_per_s:,.0f} samples/s), {outcome.parameters:,} parameters\n"
        f"  training  loss {number(outcome.train_loss)}\n"
        f"  test      loss {number(outcome.test.loss)} ± {outcome.test.error:.2g}, accuracy "
        f"{percent(outcome.test.accuracy)}, {outcome.test.examples:,} examples"
    ) + "".join(
        f"\n  {one}" for one in filter(None, (own_metrics(outcome.test.metrics), *outcome.test.caveats))
    )


def _format_progress(state: SoloProgress, steps: int | None) -> str:
    of = f" of {steps:,}" if steps else ""
    loss, accuracy = state.held_out or (None, None)
    held_out = f"   held out: loss {number(loss)}, accuracy {percent(accuracy)}" if state.held_out else ""
    speed = f"{state.samples_per_s:,.0f} samples/s"
    return f"step {state.step:,}{of}   loss {number(state.loss)}{held_out}   {speed}"


@contextmanager
def _catch_interrupt() -> Iterator[list[int]]:
    """Record the first Ctrl+C in the yielded list. A second one interrupts as usual."""
    caught: list[int] = []

    def handle(number: int, frame: FrameType | None) -> None:
        caught.append(number)
        signal.signal(signal.SIGINT, previous)

    previous = signal.signal(signal.SIGINT, handle)
    try:
        yield caught
    finally:
        signal.signal(signal.SIGINT, previous)
