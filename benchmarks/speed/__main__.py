"""Measures each interface of p2ptrain beside what a person would use instead. It needs Linux.

    python -m benchmarks.speed [ROW...]

A ROW is a name such as `start.table`, or a part such as `start` or `table`. Most rows take under a minute
of one core, and those of chats and photos several. They and `timm` download a model, of 270 or 47 MB.
"""

from functools import reduce
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from benchmarks.speed import results, training, watching
from benchmarks.speed.figures import Measured, Pair
from benchmarks.speed.inputs import Inputs
from benchmarks.speed.meter import NotMeasuredError, ending_descendants
from benchmarks.speed.rows import Bench, Row
from benchmarks.store import store
from p2ptrain.bench.local_swarm import sigterm_as_interrupt
from p2ptrain.protocol.errors import ControlError

ROWS = [*training.rows(), *results.rows(), *watching.rows()]
EXISTING = click.Path(exists=True, resolve_path=True, path_type=Path)


def chosen(names: tuple[str, ...]) -> list[Row]:
    words = {row.name: {row.name, *row.name.split(".")} for row in ROWS}
    if unknown := set(names).difference(*words.values()):
        raise click.BadParameter(f"{', '.join(sorted(unknown))}; the rows are {', '.join(words)}")
    return [row for row in ROWS if not names or words[row.name] & set(names)]


def measure(row: Row, benches: list[Bench]) -> Measured:
    """Each bench is one run, with homes and caches of its own."""

    def once(bench: Bench, size: int) -> Pair:
        with ending_descendants():
            return row.measure(bench, size)

    size = max(1, round(row.small * benches[0].scale))
    pairs = [reduce(Pair.best, [once(one, factor * size) for one in benches]) for factor in (1, 10)]
    return Measured(row.name, size, row.unit, row.instead, *pairs)


def _worded(pair: Pair) -> str:
    return "CPU {} s, wall {} s, {} MB".format(*pair.worded())


@click.command(help=__doc__)
@click.argument("names", nargs=-1, metavar="[ROW]...")
@click.option("--check", is_flag=True, help="Exit with 1 if a row misses a limit.")
@click.option("--store", "stores", is_flag=True, help="Add the figures to benchmarks/results/.")
@click.option("--text", type=EXISTING, help="Lines for texts and chats. By default, all data is made up.")
@click.option("--table", type=EXISTING, help="A CSV file to draw rows from.")
@click.option("--pictures", type=EXISTING, help="A folder of JPEG files.")
@click.option("--inputs", type=click.Path(resolve_path=True, path_type=Path), help="Keep the inputs here.")
@click.option("--scale", type=click.FloatRange(0, 1, min_open=True), default=1.0, help="Shrink the inputs.")
@click.option("--runs", type=click.IntRange(1), default=1, help="Take the quickest of so many, on each side.")
def main(
    names: tuple[str, ...],
    check: bool,
    stores: bool,
    text: Path | None,
    table: Path | None,
    pictures: Path | None,
    inputs: Path | None,
    scale: float,
    runs: int,
) -> None:
    failed, missed = [], []
    with sigterm_as_interrupt(), TemporaryDirectory() as folder:
        given = Inputs(inputs or Path(folder), text, table, pictures)
        benches = [Bench(given, Path(folder), scale) for _ in range(runs)]
        for row in chosen(names):
            try:
                measured = measure(row, benches)
            except (NotMeasuredError, ControlError) as error:
                click.echo(f"{row.name}: not measured: {error}", err=True)
                failed.append(row.name)
                continue
            misses = "; ".join(measured.misses())
            click.echo(
                f"{row.name}: {_worded(measured.small)}; then {_worded(measured.large)}: {misses or 'ok'}"
            )
            missed += [row.name] * bool(misses)
            if stores:
                store(measured)
    if failed or (check and missed):
        raise click.ClickException(f"not within the limits: {', '.join(failed + missed)}")


if __name__ == "__main__":
    main()
