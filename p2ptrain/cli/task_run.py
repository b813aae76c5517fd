"""`task run`: train a task on this computer alone, and watch."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING

import click
from msgspec import Struct

from p2ptrain.cli.context import data_option, device_option, load_torch, look_here, set_option, use_data
from p2ptrain.cli.export import save_with_card
from p2ptrain.cli.options import DURATION, NATURAL, POSITIVE, parse_settings
from p2ptrain.cli.output import (
    demand_place,
    human_seconds,
    json_option,
    lasting,
    number,
    percent,
    say,
    warn,
    write_json,
)
from p2ptrain.cli.progress import waiting
from p2ptrain.protocol.errors import P2PTrainError, WeightsError

if TYPE_CHECKING:
    from p2ptrain.trainer.result import Measured
    from p2ptrain.trainer.solo import Alone, Look

SECONDS = 60.0
"""Unless something else was asked for."""


Point = tuple[int, float, float | None]
"""Steps, then loss and accuracy on held out examples."""


class Ran(Struct, frozen=True, kw_only=True):
    """What came out. test: None: it could not be measured. interrupted: by Ctrl-C."""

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
    test: "Measured | None"
    curve: list[Point]
    file: str


@click.command(
    "run",
    epilog="\b\nExamples:\n  p2ptrain task run fashion --for 30s\n"
    "  p2ptrain task run digits --set optimizer=adam --steps 2000 --save digits.safetensors",
)
@click.argument("name", metavar="TASK")
@set_option
@click.option("--steps", type=POSITIVE, help="Optimiser steps to take.")
@click.option("--for", "seconds", type=DURATION, help="Time to train.  [default: 1m without --steps]")
@data_option
@click.option("--seed", type=NATURAL, default=0, show_default=True, help="Of everything that is random.")
@device_option
@click.option("--save", metavar="FILE", help="Write the weights as safetensors, and a card beside them.")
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
    """Train TASK on this computer alone. Ctrl-C ends it with the result so far."""
    if save is not None:
        demand_place(Path(save))
    load_torch()
    from p2ptrain.trainer.process.messages import Setup
    from p2ptrain.trainer.solo import Alone

    look_here(name)
    use_data(data)
    settings = parse_settings(task_set)
    told = Setup(task=name, task_config=settings, seed=seed, peer_seed=seed, steps=steps or 0, device=device)
    with waiting("getting ready"):
        alone = Alone(told)
    if steps is None and seconds is None:
        seconds = SECONDS
    with _saved_on_failure(alone, save):
        with interrupts() as interrupted:
            last, curve = watch(alone, name, steps, seconds, interrupted)
        result = alone.result()
        with waiting("measuring on the test data"):
            test = result.measure()
    ran = Ran(
        task=name,
        settings=settings,
        seed=seed,
        device=alone.device,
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
        say(save_with_card(result, Path(save), ran.test, samples=ran.samples))
    if json_file is not None:
        write_json(ran, json_file)
    else:
        click.echo(summary(ran))


@contextmanager
def _saved_on_failure(alone: "Alone", save: str | None) -> Iterator[None]:
    """Keep what was trained when an example cannot be read, or measuring is interrupted."""
    try:
        yield
    except (P2PTrainError, KeyboardInterrupt) as error:
        if save is not None and not isinstance(error, WeightsError) and (result := alone.result()).step:
            why = getattr(error, "message", "interrupted")
            warn(f"kept step {result.step:,}: {save_with_card(result, Path(save), None, unmeasured=why)}")
        raise


def watch(
    alone: "Alone", name: str, steps: int | None, seconds: float | None, interrupted: list[int]
) -> tuple["Look | None", list[Point]]:
    """Train so many steps, or so long, and show how it goes; return the last look, and what was measured."""
    last: Look | None = None
    curve: list[Point] = []
    until = f"{steps:,} steps" if steps else human_seconds(seconds or 0)
    with waiting("training") as activity:
        say(f"training {name} on {alone.device} for {until}; Ctrl-C ends it sooner")
        for last in alone.train(seconds if seconds is not None else float("inf"), lambda: bool(interrupted)):
            while alone.notices:
                say(alone.notices.pop(0))
            activity.what = progress(last, steps)
            if last.is_measured and last.held_out is not None:
                curve.append((last.step, *last.held_out))
    return last, curve


def summary(ran: Ran) -> str:
    """Write the result for people."""
    lines = [
        f"{ran.task}: {ran.steps:,} steps, {ran.samples:,} samples in {lasting(ran.seconds)} "
        f"({ran.samples_per_s:,.0f} samples/s), {ran.parameters:,} parameters",
        f"  training  loss {number(ran.train_loss)}",
    ]
    if ran.test is not None:
        lines.append(
            f"  test      loss {number(ran.test.loss)} ± {ran.test.error:.2g}, accuracy "
            f"{percent(ran.test.accuracy)}, {ran.test.examples:,} examples"
        )
    return "\n".join(lines)


def progress(look: "Look", steps: int | None) -> str:
    """Write how far it is."""
    of = f" of {steps:,}" if steps else ""
    loss, accuracy = look.held_out or (None, None)
    held_out = f"   held out: loss {number(loss)}, accuracy {percent(accuracy)}" if look.held_out else ""
    return (
        f"step {look.step:,}{of}   loss {number(look.loss)}{held_out}   {look.samples_per_s:,.0f} samples/s"
    )


@contextmanager
def interrupts() -> Iterator[list[int]]:
    """Collect the first Ctrl-C; the second one ends the program as always."""
    caught: list[int] = []

    def note(number: int, frame: FrameType | None) -> None:
        caught.append(number)
        signal.signal(signal.SIGINT, before)

    before = signal.signal(signal.SIGINT, note)
    try:
        yield caught
    finally:
        signal.signal(signal.SIGINT, before)
