"""Charts that several experiments draw."""

from matplotlib.axes import Axes

from benchmarks.methods import one_computer
from benchmarks.methods.common import Row, mean_of, select, values_of
from p2ptrain.cli.common.plots import COLOURS


def accuracy_by_time(axes: Axes, rows: list[Row], title: str) -> None:
    """Draw one computer's curve, and a point for each swarm. A swarm to the left of the curve is faster."""
    points = one_computer.curve(rows)
    seconds, accuracies = [at for at, _ in points], [100 * accuracy for _, accuracy in points]
    axes.plot(seconds, accuracies, ".-", color="grey", label=one_computer.METHOD)
    swarms = [method for method in values_of(rows, "method") if method != one_computer.METHOD]
    for method, colour in zip(swarms, COLOURS, strict=False):
        some = select(rows, method=method)
        axes.plot(mean_of(some, "seconds"), 100 * mean_of(some, "accuracy"), "o", color=colour, label=method)
        seeds = [row["seconds"] for row in some], [100 * row["accuracy"] for row in some]
        axes.plot(*seeds, ".", color=colour, alpha=0.4)
    axes.set_xscale("log", base=2)
    axes.xaxis.set_major_formatter("{x:g}")
    axes.set(title=title, xlabel="seconds", ylabel="test accuracy, %")


def mean_curve(curves: list[list[float]]) -> list[float]:
    """Return the mean of several seeds' accuracies at each point, in percent."""
    return [100 * sum(values) / len(values) for values in zip(*curves, strict=False)]
