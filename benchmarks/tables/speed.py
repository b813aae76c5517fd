"""The tables of each interface beside its alternative."""

import msgspec

from benchmarks.speed.figures import Measured
from benchmarks.tables.rows import Rows, table
from lab.results import latest


def _rows() -> list[Measured]:
    return sorted(msgspec.convert(latest("speed", by="row"), list[Measured]), key=lambda one: one.row)


@table
def speed() -> Rows:
    names = "small time", "large time", "large memory", "growth"
    yield "row", "small input", "instead", *names
    for one in _rows():
        ratios = one.ratios().items()
        cells = {
            name: f"**{ratio:.2f}**" if ratio > most else f"{ratio:.2f}" for name, (ratio, most) in ratios
        }
        given = f"`{one.row}`", f"{one.size:,} {one.unit}", one.instead or "none"
        yield *given, *(cells.get(name, "") for name in names)


@table
def speed_costs() -> Rows:
    figures = [f"{size}: {name}" for size in ("small", "large") for name in ("CPU s", "wall s", "MB")]
    yield "row", *figures
    for one in _rows():
        yield f"`{one.row}`", *one.small.worded(), *one.large.worded()
