"""`task compare`: what settings of a task lead to, trained alone from one start on the same data.

Settings with several values: every combination of them is a variant.
"""

from itertools import product
from pathlib import Path
from statistics import mean, stdev
from typing import TYPE_CHECKING, Any

import click
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.cli.context import data_option, device_option, load_torch, look_here, use_data
from p2ptrain.cli.options import NATURAL, POSITIVE, parse_settings
from p2ptrain.cli.output import json_option, number, percent, say, table, write_json
from p2ptrain.cli.progress import waiting

if TYPE_CHECKING:
    from p2ptrain.cli.plots import Line, Panel
    from p2ptrain.protocol.manifest import Settings
    from p2ptrain.trainer.solo import StudyResult

VARIANTS_MAX = 100
"""More do not fit into a picture. Guess."""

TUNED = "tuned"
"""As the value of `lr`: the task's own, or with another optimizer than the task's, what suits that one."""


class Variant(Struct, frozen=True):
    """One combination.

    label: the value of the first setting that has several. panel: those of the others.
    """

    label: str
    panel: str
    settings: "Settings"


def combine(pairs: tuple[str, ...]) -> tuple[str, list[Variant]]:
    """Read `name=value` and `name=value,value`; return the name of the labels, and every combination.

    Raises:
        BadParameter: a pair without `=`, a value or a name twice, or too many combinations.
    """
    values = _read(pairs)
    several = [name for name, texts in values.items() if len(texts) > 1]
    first = (several or list(values) or [""])[0]
    panels = several[1:]
    names = [*panels, *(name for name in values if name not in panels)]
    variants = []
    for texts in product(*(values[name] for name in names)):
        chosen = dict(zip(names, texts, strict=True))
        panel = ", ".join(f"{name}={chosen[name]}" for name in panels)
        variants.append(Variant(chosen.get(first, "as it is"), panel, _settings(chosen)))
    if len(variants) > VARIANTS_MAX:
        raise click.BadParameter(f"{len(variants)} combinations are more than {VARIANTS_MAX}")
    return first or "settings", variants


def _read(pairs: tuple[str, ...]) -> dict[str, list[str]]:
    values: dict[str, list[str]] = {}
    for pair in pairs:
        name, equals, text = (part.strip() for part in pair.partition("="))
        if not equals or not name:
            raise click.BadParameter(f"`{pair}` is not name=value or name=value,value")
        if name in values:
            raise click.BadParameter(f"`{name}` stands there twice; write {name}=value,value")
        values[name] = [value.strip() for value in text.split(",")]
        if len(set(values[name])) < len(values[name]):
            raise click.BadParameter(f"`{pair}` has a value twice")
    return values


def _settings(chosen: dict[str, str]) -> dict[str, Any]:
    pairs = [f"{name}={value}" for name, value in chosen.items() if (name, value) != ("lr", TUNED)]
    return parse_settings(tuple(pairs))


SEVEN = "sgd,momentum,nesterov,adagrad,rmsprop,adam,nadam"

EPILOG = f"""\b
Examples:
  p2ptrain task compare digits --set optimizer=sgd,adam --steps 200
  p2ptrain task compare fashion --set optimizer={SEVEN} --set lr=1e-3,tuned --plot seven.png
"""


class Summary(Struct, frozen=True, kw_only=True):
    """One variant over its seeds: means, and the runs they are of."""

    label: str
    panel: str
    lr: float | None
    held_out_accuracy: float
    held_out_loss: float
    test_accuracy: float
    train_accuracy: float
    test_loss: float
    train_loss: float
    samples_per_s: float
    runs: "list[StudyResult]"


class Comparison(Struct, frozen=True):
    """The answer for programs. name: the setting that the labels are values of."""

    task: str
    name: str
    variants: list[Summary]


@click.command(epilog=EPILOG)
@click.argument("task")
@click.option("--set", "pairs", multiple=True, metavar="NAME=V,V", help="A setting and its values; repeat.")
@click.option("--steps", type=POSITIVE, help="Of the optimizer, in place of epochs.")
@click.option("--epochs", type=POSITIVE, default=5, show_default=True, help="Times through the data.")
@click.option("--seeds", type=POSITIVE, default=1, show_default=True, help="Starts and orders of the data.")
@data_option
@device_option
@click.option("--threads", type=NATURAL, default=0, help="CPU threads.  [default: what is fastest]")
@click.option("--plot", type=click.Path(path_type=Path), metavar="FILE", help="Draw curves and table.")
@json_option
def compare(
    task: str, pairs: tuple[str, ...], data: str | None, plot: Path | None, json_file: str | None, **how: Any
) -> None:
    """Train TASK with each combination of settings, alone, and show what each reaches.

    `lr=tuned` means the rate that suits each optimizer: with one rate for all, the one that it suits wins.

    They are measured on examples held out of the training data, and can be chosen by that. What the test says
    of each is in the answer of --json: look at that of the one that you chose.
    """
    from p2ptrain.cli import plots

    load_torch()
    look_here(task)
    use_data(data)
    name, variants = combine(pairs)
    if plot is not None:
        plots.check(plot)
    done = Comparison(task, name, _train(task, variants, **how))
    if json_file is not None:
        write_json(done, json_file)
    if plot is not None:
        plots.charts_draw(plot, _title(done), *_pictured(done))
        say(f"{plot} shows it")
    if json_file != "-":
        click.echo(_table(done))


def _train(
    task: str, variants: list[Variant], steps: int | None, epochs: int, seeds: int, **where: Any
) -> list[Summary]:
    """Train every variant with every seed, after all have been checked; what is the same, only once."""
    from p2ptrain.trainer import solo
    from p2ptrain.trainer.process.messages import Setup

    known: dict[Any, StudyResult] = {}

    def run(variant: Variant, seed: int) -> "StudyResult":
        rate = solo.check(task, variant.settings)
        same = variant.settings if rate is None else variant.settings | {"lr": rate}
        key = (seed, *sorted(same.items()))
        if key not in known:
            setup = Setup(task=task, task_config=variant.settings, seed=seed, steps=steps or 0, **where)
            known[key] = solo.train(setup, epochs)
        return replace(known[key], settings=variant.settings)

    for variant in variants:
        solo.check(task, variant.settings)
    done: list[Summary] = []
    for count, variant in enumerate(variants, 1):
        what = " ".join(part for part in (variant.label, variant.panel) if part)
        try:
            with waiting(f"training {count} of {len(variants)}: {what}"):
                done.append(_summary(variant, [run(variant, seed) for seed in range(seeds)]))
        except KeyboardInterrupt:
            if not done:
                raise
            say(f"interrupted: {len(done)} of {len(variants)} were trained")
            break
        say(f"{count} of {len(variants)}: {what}: {_reached(done[-1])}")
    return done


def _summary(variant: Variant, runs: "list[StudyResult]") -> Summary:
    return Summary(
        label=variant.label,
        panel=variant.panel,
        lr=runs[0].lr,
        held_out_accuracy=mean(run.held_out_accuracy for run in runs),
        held_out_loss=mean(run.held_out_loss for run in runs),
        test_accuracy=mean(run.test_accuracy for run in runs),
        train_accuracy=mean(run.train_accuracy for run in runs),
        test_loss=mean(run.test_loss for run in runs),
        train_loss=mean(run.train_loss for run in runs),
        samples_per_s=mean(run.samples_per_s for run in runs),
        runs=runs,
    )


def _reached(summary: Summary) -> str:
    """Write the result on held-out data: the accuracy where there is one, and how far seeds differ."""
    accuracies = [run.held_out_accuracy for run in summary.runs]
    if summary.held_out_accuracy != summary.held_out_accuracy:
        return f"loss {number(summary.held_out_loss)}"
    spread = f" ± {100 * stdev(accuracies):.1f}" if len(accuracies) > 1 else ""
    return f"{percent(summary.held_out_accuracy)}{spread}"


HEAD = ["RATE", "HELD OUT", "TRAINING", "LOSS", "LOSS TRAINING", "SAMPLES/S"]
"""Accuracies on held-out and on training examples, and the losses on them."""


def _row(summary: Summary) -> list[str]:
    return [
        number(summary.lr),
        _reached(summary),
        percent(summary.train_accuracy),
        number(summary.held_out_loss),
        number(summary.train_loss),
        f"{summary.samples_per_s:.0f}",
    ]


def _table(done: Comparison) -> str:
    rows = [[summary.label, summary.panel, *_row(summary)] for summary in done.variants]
    head = [done.name.upper(), "WITH", *HEAD]
    if not any(summary.panel for summary in done.variants):
        head, rows = [head[0], *head[2:]], [[row[0], *row[2:]] for row in rows]
    return table([head, *rows], right=" " * (len(head) - len(HEAD)) + "r" * len(HEAD))


def _title(done: Comparison) -> str:
    runs = done.variants[0].runs
    others = (run.settings.items() for summary in done.variants for run in summary.runs)
    common = [f"{name}={value}" for name, value in set(runs[0].settings.items()).intersection(*others)]
    seeds = f", mean and range of {len(runs)} seeds" if len(runs) > 1 else ""
    return f"{' '.join([done.task, *sorted(common)])}: {done.name}, {runs[0].steps} steps{seeds}"


def _pictured(done: Comparison) -> "tuple[list[str], list[Panel]]":
    """Return the names of the charts, and a panel for each combination of the other settings."""
    from p2ptrain.cli.plots import Panel

    has_accuracy = any(summary.held_out_accuracy == summary.held_out_accuracy for summary in done.variants)
    first = "accuracy" if has_accuracy else "loss"
    charts = {f"{first} on held-out data": f"held_out_{first}", "loss in training": "loss"}
    head = [done.name, *(word.lower() for word in HEAD)]
    titles = dict.fromkeys(summary.panel for summary in done.variants)
    return list(charts), [Panel(title, head, _lines(done, title, list(charts.values()))) for title in titles]


def _lines(done: Comparison, title: str, fields: list[str]) -> "list[Line]":
    from p2ptrain.cli.plots import Line

    return [
        Line(summary.label, [_points(summary.runs, field) for field in fields], _row(summary))
        for summary in done.variants
        if summary.panel == title
    ]


def _points(runs: "list[StudyResult]", field: str) -> list[tuple[int, float, float, float]]:
    """Return step, lowest, mean and highest over the seeds."""
    points = []
    for places in zip(*(run.curve for run in runs), strict=True):
        values = [getattr(place, field) for place in places]
        points.append((places[0].step, min(values), mean(values), max(values)))
    return points
