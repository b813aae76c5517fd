"""`swarm compare`: a swarm's experiments side by side."""

from typing import TYPE_CHECKING

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import swarm_option
from p2ptrain.cli.common.output import is_live, json_option, outputs, print_result, say
from p2ptrain.display.formatting import number, table
from p2ptrain.home.home import Home
from p2ptrain.operations.home import find_swarm
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.data.folders import parse_path

if TYPE_CHECKING:
    from p2ptrain.operations.results.comparing import Comparison, Run

METRICS_MAX = 4
CHART_WIDTH, CHART_HEIGHT = 90, 14


@click.command(
    epilog="\b\nExamples:\n  p2ptrain swarm compare\n  p2ptrain swarm compare --by dice --tensorboard runs"
)
@click.option(
    "--by", metavar="METRIC", help="Rank by this; by -METRIC if less is better.  [default: best_by, or loss]"
)
@click.option("--tensorboard", metavar="DIR", help="Also write the curves there, for TensorBoard.")
@swarm_option
@json_option
@pass_home
def compare(
    home: Home, by: str | None, tensorboard: str | None, name: str | None, json_file: str | None
) -> None:
    """Set a swarm's experiments side by side, as this computer has measured them."""
    from p2ptrain.operations.results import comparing

    comparison = comparing.compare(find_swarm(home, name), by)
    if tensorboard is not None:
        comparing.check_tensorboard(outputs(), comparison, parse_path(tensorboard))
    print_result(comparison, "\n".join(_lines(comparison)), json_file)
    if json_file is None and is_live():
        _draw(comparison)
    if tensorboard is not None:
        comparing.write_tensorboard(outputs(), comparison, parse_path(tensorboard))
        say(f"wrote the curves; see them with: tensorboard --logdir {tensorboard}")


def _lines(comparison: Comparison) -> list[str]:
    metric, runs = comparison.by.removeprefix("-"), comparison.runs
    names = list(dict.fromkeys([metric, *(name for run in runs for name in run.validation)]))[:METRICS_MAX]
    rows = [
        ["STAGE", "NAME", "STEPS", *(clean(one).upper() for one in [*names, f"test {metric}"]), "DIFFERS"]
    ]
    for run in runs:
        stage = f"{'* ' if run.stage == comparison.best else ''}{run.stage}"
        steps = f"{run.steps:,}" + ("" if run.is_finished else ", unfinished")
        figures = [*map(run.validation.get, names), run.test.get(metric)]
        differs = clean(" ".join(f"{name}={value}" for name, value in run.differs.items()), 200)
        rows.append([stage, clean(run.name), steps, *map(number, figures), differs])
    lines = [table(rows, right="r r" + "r" * (len(names) + 1))]
    if best := next((run for run in runs if run.stage == comparison.best), None):
        called = f" (`{clean(best.name)}`)" if best.name else ""
        lines.append(
            f"best by {clean(metric)} on the validation data: stage {best.stage}{called}; "
            f"`p2ptrain export --stage {best.stage}` saves it"
        )
    return lines


def _draw(comparison: Comparison) -> None:
    """Draw the best stage and the latest ones, as many as have a colour."""
    from rich.console import Console

    from p2ptrain.tui import theme
    from p2ptrain.tui.views.charts import ChartLine, chart

    def order(run: Run) -> tuple[bool, int]:
        return run.stage != comparison.best, -run.stage

    metric, console = comparison.by.removeprefix("-"), Console()
    drawn = sorted((run for run in comparison.runs if run.curves.get(metric, [])[1:]), key=order)
    colours = theme.GOOD, theme.ALONE, theme.OTHER, "green", theme.BAD, theme.DIM
    lines = [
        ChartLine(colour, [(one.step, one.value) for one in run.curves[metric]], name=str(run.stage))
        for run, colour in zip(drawn, colours, strict=False)
    ]
    if lines:
        click.echo(f"\n{clean(metric)} by step")
        console.print(chart(lines[::-1], min(CHART_WIDTH, console.width), CHART_HEIGHT, number))
