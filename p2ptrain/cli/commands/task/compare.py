"""`task compare`: trains a task alone with several settings."""

from itertools import product
from math import isnan
from pathlib import Path
from statistics import mean
from typing import TYPE_CHECKING, Any

import click
from msgspec import Struct

from p2ptrain.cli.common import plots
from p2ptrain.cli.common.context import use_data
from p2ptrain.cli.common.options import NATURAL, POSITIVE, data_option, device_option, parse_settings
from p2ptrain.cli.common.output import json_option, outputs, print_result, say
from p2ptrain.cli.common.plots import PlotPanel, VariantCurves
from p2ptrain.display.formatting import number, percent, table
from p2ptrain.operations.tasks.comparing import TaskVariant, VariantResult, score_text, train_variants
from p2ptrain.operations.tasks.loading import allow_local_import, load_torch

if TYPE_CHECKING:
    from p2ptrain.trainer.solo import StudyResult

VARIANTS_MAX = 100
"""More do not fit in one plot (guess)."""

TUNED = "tuned"
"""As a value of `lr`: the task's rate, or one that suits the optimiser if that is not the task's own."""

OPTIMIZERS = "sgd,momentum,nesterov,adagrad,rmsprop,adam,nadam"

COMPARE_EPILOG = f"""\b
Examples:
  p2ptrain task compare digits --set optimizer=sgd,adam --steps 200
  p2ptrain task compare fashion --set optimizer={OPTIMIZERS} --set lr=1e-3,tuned --plot seven.png
"""

COLUMNS = ["RATE", "HELD OUT", "TRAINING", "LOSS", "TRAINING LOSS", "SAMPLES/S"]
"""HELD OUT and TRAINING are accuracies."""


class Comparison(Struct, frozen=True):
    """The result of `task compare`. The variants' labels are values of the setting `name`."""

    task: str
    name: str
    variants: list[VariantResult]


@click.command(epilog=COMPARE_EPILOG)
@click.argument("task")
@click.option("--set", "pairs", multiple=True, metavar="NAME=V,V", help="A setting and values to compare.")
@click.option("--steps", type=POSITIVE, help="Number of optimiser steps, instead of --epochs.")
@click.option("--epochs", type=POSITIVE, default=5, show_default=True, help="Passes over the data.")
@click.option("--seeds", type=POSITIVE, default=1, show_default=True, help="Runs per combination.")
@data_option
@device_option
@click.option("--threads", type=NATURAL, default=0, help="CPU threads.  [default: the fastest number]")
@click.option(
    "--plot", type=click.Path(path_type=Path), metavar="FILE", help="Plot the curves and the table."
)
@json_option
def compare(
    task: str,
    pairs: tuple[str, ...],
    data: str | None,
    plot: Path | None,
    json_file: str | None,
    **options: Any,
) -> None:
    """Train TASK with each combination of settings, and compare the results.

    All runs with the same seed share their initial weights and data. `lr=tuned` picks a learning rate that
    suits each optimiser, since any single one would favour one of them.

    Choose by the results shown, which are on held-out training data. Test results are only in the --json
    output: look at them after you have chosen.
    """
    load_torch()
    allow_local_import(task)
    use_data(data)
    name, variants = combine(pairs)
    if plot is not None:
        plots.claim(plot)
    results = Comparison(task, name, train_variants(task, variants, **options))
    print_result(results, _table(results), json_file, is_costly=True)
    if plot is not None:
        with outputs().writing(plot):
            plots.draw_variants(plot, _title(results), *_panels(results))
        say(f"wrote {plot}")


def combine(pairs: tuple[str, ...]) -> tuple[str, list[TaskVariant]]:
    """Expand `name=value,value` pairs. Return the name of the first varied setting, and all combinations.

    Raises:
        BadParameter: a pair has no `=`, a name or value is repeated, or there are too many combinations.
    """
    values = _parse_values(pairs)
    varied = [name for name, texts in values.items() if len(texts) > 1]
    first = (varied or list(values) or [""])[0]
    panels = varied[1:]
    names = [*panels, *(name for name in values if name not in panels)]
    variants = []
    for texts in product(*(values[name] for name in names)):
        chosen = dict(zip(names, texts, strict=True))
        panel = ", ".join(f"{name}={chosen[name]}" for name in panels)
        variants.append(TaskVariant(chosen.get(first, "as it is"), panel, _settings(chosen)))
    if len(variants) > VARIANTS_MAX:
        raise click.BadParameter(f"{len(variants)} combinations are too many; the limit is {VARIANTS_MAX}")
    return first or "settings", variants


def _parse_values(pairs: tuple[str, ...]) -> dict[str, list[str]]:
    values: dict[str, list[str]] = {}
    for pair in pairs:
        name, equals, text = (part.strip() for part in pair.partition("="))
        if not equals or not name:
            raise click.BadParameter(f"`{pair}` is not name=value or name=value,value")
        if name in values:
            raise click.BadParameter(f"`{name}` is given twice; write {name}=value,value")
        values[name] = [value.strip() for value in text.split(",")]
        if len(set(values[name])) < len(values[name]):
            raise click.BadParameter(f"`{pair}` lists a value twice")
    return values


def _settings(chosen: dict[str, str]) -> dict[str, Any]:
    pairs = [f"{name}={value}" for name, value in chosen.items() if (name, value) != ("lr", TUNED)]
    return parse_settings(tuple(pairs))


def _row(summary: VariantResult) -> list[str]:
    return [
        number(summary.lr),
        score_text(summary),
        percent(summary.train_accuracy),
        number(summary.held_out_loss),
        number(summary.train_loss),
        f"{summary.samples_per_s:.0f}",
    ]


def _table(results: Comparison) -> str:
    rows = [[summary.label, summary.panel, *_row(summary)] for summary in results.variants]
    head = [results.name.upper(), "WITH", *COLUMNS]
    if not any(summary.panel for summary in results.variants):
        head, rows = [head[0], *head[2:]], [[row[0], *row[2:]] for row in rows]
    return table([head, *rows], right=" " * (len(head) - len(COLUMNS)) + "r" * len(COLUMNS))


def _title(results: Comparison) -> str:
    runs = results.variants[0].runs
    others = (run.settings.items() for summary in results.variants for run in summary.runs)
    common = [f"{name}={value}" for name, value in set(runs[0].settings.items()).intersection(*others)]
    seeds = f", mean and range of {len(runs)} seeds" if len(runs) > 1 else ""
    return f"{' '.join([results.task, *sorted(common)])}: {results.name}, {runs[0].steps} steps{seeds}"


def _panels(results: Comparison) -> tuple[dict[str, bool], list[PlotPanel]]:
    """Return the charts to draw, and a panel for each combination of the other settings."""
    has_accuracy = not all(isnan(summary.held_out_accuracy) for summary in results.variants)
    first = "accuracy" if has_accuracy else "loss"
    charts = {f"{first} on held-out data": f"held_out_{first}", "training loss": "loss"}
    head = [results.name, *(word.lower() for word in COLUMNS)]
    titles = dict.fromkeys(summary.panel for summary in results.variants)
    is_loss = {name: field.endswith("loss") for name, field in charts.items()}
    return is_loss, [
        PlotPanel(title, head, _lines(results, title, list(charts.values()))) for title in titles
    ]


def _lines(results: Comparison, title: str, fields: list[str]) -> list[VariantCurves]:
    return [
        VariantCurves(summary.label, [_points(summary.runs, field) for field in fields], _row(summary))
        for summary in results.variants
        if summary.panel == title
    ]


def _points(runs: list[StudyResult], field: str) -> list[tuple[int, float, float, float]]:
    """Return (step, minimum, mean, maximum) over the seeds, for each point of the curve."""
    points = []
    for at_step in zip(*(run.curve for run in runs), strict=True):
        values = [getattr(point, field) for point in at_step]
        points.append((at_step[0].step, min(values), mean(values), max(values)))
    return points
