"""The table of each interface beside its alternative."""

import msgspec

from benchmarks.speed.figures import Measured
from benchmarks.tables.rows import Rows, table
from lab.results import latest


@table
def speed() -> Rows:
    figures = [f"{size}: {name}" for size in ("small", "large") for name in ("CPU s", "wall s", "MB")]
    yield "row", "small input", "instead", *figures, "misses"
    for one in sorted(msgspec.convert(latest("speed", by="row"), list[Measured]), key=lambda one: one.row):
        given = f"`{one.row}`", f"{one.size:,} {one.unit}", one.instead or "none"
        yield *given, *one.small.worded(), *one.large.worded(), "; ".join(one.misses())
