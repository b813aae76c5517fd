"""Writes the stored figures into the docs, and draws their plots: `python -m benchmarks.pages`.

A page marks a table with `<!-- generated: NAME -->` and `<!-- end -->`. With names, this prints those.
"""

import re
import sys
from pathlib import Path

from benchmarks.methods import experiments
from benchmarks.tables import TABLES
from lab.results import speedups
from p2ptrain.cli.commands.bench.command import SPEEDUP_AXIS
from p2ptrain.cli.common.plots import draw_scaling

DOCS = Path(__file__).parents[1] / "docs"
PAGES = (
    DOCS.parent / "README.md",
    DOCS / "RESULTS.md",
    DOCS / "reference" / "MEASUREMENTS.md",
    DOCS / "reference" / "METHODS.md",
)


def filled(page: str) -> str:
    def table(found: re.Match[str]) -> str:
        head, *rows = (f"| {' | '.join(map(str, row))} |" for row in TABLES[found[2]]())
        return "\n".join([found[1], "", head, "|---" * (head.count("|") - 1) + "|", *rows, "", ""])

    return re.sub(r"(<!-- generated: (\w+) -->).*?(?=<!-- end -->)", table, page, flags=re.DOTALL)


def draw(out: Path) -> None:
    measured = {1: 1.0} | speedups()
    peers = list(measured)
    title = "a fortnight of evenings, with a scale model of 140,000 parameters"
    draw_scaling(out, title, SPEEDUP_AXIS, peers, {"ideal": peers, "diloco": list(measured.values())})


if __name__ == "__main__" and sys.argv[1:]:
    sys.stdout.write(filled("".join(f"<!-- generated: {name} --><!-- end -->\n" for name in sys.argv[1:])))
elif __name__ == "__main__":
    for file in PAGES:
        file.write_text(filled(file.read_text("utf-8")), "utf-8")
    draw(DOCS / "pictures" / "joining-pays.svg")
    for name in experiments.EXPERIMENTS:
        experiments.draw(name, experiments.reported(name), DOCS / "pictures" / f"{name}.png")
