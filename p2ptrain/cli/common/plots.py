"""Plots for `task compare`, `bench together` and `report`. They need matplotlib."""

from collections.abc import Mapping, Sequence
from math import isfinite
from pathlib import Path
from statistics import median_low
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from p2ptrain.cli.common.output import outputs
from p2ptrain.display.svg import Chart, bounds, runs
from p2ptrain.operations.outputs import likeness
from p2ptrain.protocol.errors import ConfigError, writing
from p2ptrain.system.installation import extra_hint

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

FORMATS = (".png", ".svg", ".pdf")
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
"""Okabe and Ito's palette, which is safe for colour blindness."""
DASHES = ("solid", "dashed", "dotted", "dashdot")
"""Used when there are more lines than colours."""
REPORT_COLOURS = {"a": COLOURS[0], "b": COLOURS[1], "d": "#9aa3af"}

LEGEND_COLUMNS_PER_PANEL = 4

LOSS_RANGE_MAX = 2.0
"""A loss axis spans at most this multiple of the median curve's height (guess)."""

MARGIN = 0.05
"""The share of the height that is left free above and below the curves."""

PANEL_INCHES = 5.6
CHART_INCHES, ROW_INCHES = 3.1, 0.24
DOTS_PER_INCH = 110


class VariantCurves(Struct, frozen=True):
    """A variant's table row and, for each chart, its (step, minimum, mean, maximum) over the seeds."""

    label: str
    charts: list[list[tuple[int, float, float, float]]]
    row: list[str]


class PlotPanel(Struct, frozen=True):
    """Variants that are plotted together. `head` is the header of their table."""

    title: str
    head: list[str]
    lines: list[VariantCurves]


def check(path: Path) -> None:
    """Raise ConfigError if no plot can be written to the path, before hours are spent on training."""
    try:
        import matplotlib  # noqa: F401
    except ImportError:
        raise ConfigError("plots need matplotlib", extra_hint("report")) from None
    if path.suffix.lower() not in FORMATS:
        raise ConfigError(f"{path} has an unsupported format", f"use one of {', '.join(FORMATS)}")
    if not path.parent.is_dir():
        raise ConfigError(f"{path.parent} is not a folder", "create it, or choose another path for the plot")


def claim(path: Path) -> None:
    """Like `check`, for the output of a command."""
    check(path)
    outputs().check(path, likeness.plot)


def draw_variants(path: Path, title: str, names: dict[str, bool], panels: list[PlotPanel]) -> None:
    """Draw the panels side by side, with a table below. `names` maps each chart to whether it is a loss."""
    from matplotlib.figure import Figure

    rows = max(len(panel.lines) for panel in panels) + 1
    heights = [CHART_INCHES] * len(names) + [ROW_INCHES * rows]
    figure = Figure(figsize=(PANEL_INCHES * len(panels), sum(heights) + 1), layout="constrained")
    axes = figure.subplots(len(heights), len(panels), squeeze=False, gridspec_kw={"height_ratios": heights})
    for column, panel in enumerate(panels):
        for index, name in enumerate(names):
            _chart(axes[index][column], index, name, panel)
        axes[0][column].set_title(panel.title)
        _table(axes[-1][column], panel)
    for index, name in enumerate(names):
        for chart_axes in axes[index]:
            chart_axes.set_ylim(_bounds(index, panels, is_loss=names[name]))
    handles, labels = axes[0][0].get_legend_handles_labels()  # the same lines in every panel
    columns = LEGEND_COLUMNS_PER_PANEL * len(panels)
    figure.legend(handles, labels, loc="outside upper center", ncols=columns, title=title, frameon=False)
    _save(figure, path)


def draw_scaling(
    path: Path, title: str, axis: str, peers: list[int], lines: Mapping[str, Sequence[float | None]]
) -> None:
    """Plot values against the number of computers, skipping None. The first line is the ideal."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 4), layout="constrained")
    axes = figure.subplots()
    for number, (label, values) in enumerate(lines.items()):
        style: dict[str, Any] = (
            {"color": COLOURS[number - 1], "marker": "o"} if number else {"color": "grey", "linestyle": ":"}
        )
        if any(values):
            axes.loglog(peers, [value or float("nan") for value in values], label=label, base=2, **style)
    axes.set_xticks(peers, list(map(str, peers)))
    axes.yaxis.set_major_formatter("{x:g}")
    axes.set(title=title, xlabel="computers", ylabel=axis)
    axes.grid(alpha=0.3)
    axes.legend(frameon=False)
    _save(figure, path)


def _save(figure: Figure, path: Path) -> None:
    with writing(path):
        figure.savefig(path, dpi=DOTS_PER_INCH, metadata={"Creator": likeness.PLOTTER})


def _chart(axes: Axes, index: int, name: str, panel: PlotPanel) -> None:
    for number, line in enumerate(panel.lines):
        steps, low, mean, high = zip(*line.charts[index], strict=True)
        style: dict[str, Any] = {"color": COLOURS[number % len(COLOURS)]}
        dash = DASHES[number // len(COLOURS) % len(DASHES)]
        axes.plot(steps, mean, label=line.label, linestyle=dash, linewidth=1.8, **style)
        axes.fill_between(steps, low, high, alpha=0.15, linewidth=0, **style)
    axes.set_xlabel("optimiser steps")
    axes.set_ylabel(name)
    axes.grid(alpha=0.3)


def _bounds(index: int, panels: list[PlotPanel], *, is_loss: bool) -> tuple[float, float]:
    """Return a shared range for a row of charts. Diverging losses are clipped to keep the rest readable."""
    lines = [line.charts[index] for panel in panels for line in panel.lines]
    drawn = [[value for _, *values in line for value in values if isfinite(value)] for line in lines]
    drawn = [values for values in drawn if values] or [[0.0, 1.0]]
    low, high = min(map(min, drawn)), max(map(max, drawn))
    if is_loss:
        high = min(high, low + LOSS_RANGE_MAX * (median_low(map(max, drawn)) - low))
    margin = MARGIN * (high - low) or MARGIN
    return low - margin, high + margin


def _table(axes: Axes, panel: PlotPanel) -> None:
    axes.axis("off")
    cells = [[line.label, *line.row] for line in panel.lines]
    lengths = [max(len(text) + 4 for text in texts) for texts in zip(panel.head, *cells, strict=True)]
    widths = [length / sum(lengths) for length in lengths]
    table = axes.table(cells, colLabels=panel.head, colWidths=widths, loc="upper center", cellLoc="right")
    table.auto_set_font_size(False)
    table.set_fontsize(8)
    for (row, column), cell in table.get_celld().items():
        cell.set_linewidth(0.3)
        cell.set_height(1 / (len(cells) + 1))
        if column == 0 and row:
            cell.set_text_props(color=COLOURS[(row - 1) % len(COLOURS)])


def draw_report(path: Path, title: str, charts: list[Chart]) -> None:
    """Plot a report's loss and accuracy curves."""
    check(path)
    from matplotlib.figure import Figure

    figure = Figure(figsize=(13, 7), layout="constrained")
    figure.suptitle(title.replace("$", r"\$"))  # a dollar sign would start a formula
    for axes, chart in zip(figure.subplots(2, 3).flat, charts, strict=True):
        _draw(axes, chart)
    _save(figure, path)


def _draw(axes: Axes, chart: Chart) -> None:
    x, y = chart.x.by, chart.y.by
    for line in chart.lines:
        if not line.points:
            continue
        colour, (at, value) = REPORT_COLOURS[line.style], runs(line.points)[-1][-1]
        xs, ys = zip(*[(at / x, value / y) for at, value in line.points], strict=True)
        axes.plot(xs, ys, color=colour, linewidth=1.8, marker="o" if len(xs) == 1 else "")
        position = (at / x, value / y)
        axes.annotate(line.name, position, (6, 0), textcoords="offset points", color=colour, va="center")
    if any(line.points for line in chart.lines):
        _, low, high = bounds(chart)
        axes.set_ylim(low / y, high / y)
    axes.set(xlabel=chart.x.title, ylabel=chart.y.ending.strip())
    axes.set_title(chart.title, loc="left", fontsize=11)
    axes.grid(alpha=0.3)
    axes.spines[["top", "right"]].set_visible(False)
