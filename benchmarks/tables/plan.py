"""The table behind the plan's cycles: what fewer of them cost."""

from math import exp, log

import numpy as np

from benchmarks.tables.rows import Rows, table
from lab.results import stored

CURVES = {
    "scale.txt": ("members=4 steps=6000 lr=0.005", 6000),
    "linux.txt": ("members=8 steps=4000 lr=0.006", 4000),
}


def losses(text: str) -> dict[str, float]:
    return {one["run"]: one["loss"] for one in stored("prototype") if one["text"] == text}


def steps_for(loss: float, alone: list[tuple[int, float]]) -> float:
    """Read one computer's steps off its best loss at each length, on a logarithmic scale."""
    best = dict(sorted(alone, reverse=True))
    return exp(np.interp(loss, list(best.values()), list(map(log, best)), np.nan, np.nan))


@table
def cycles() -> Rows:
    counts = 62, 125, 250, 500
    yield "text", "settings", *(f"speedup with {count} cycles" for count in counts)
    for text, (run, steps) in CURVES.items():
        found = losses(text)
        lone = {one: loss for one, loss in found.items() if one.startswith("members=1 ")}
        alone = [(int(one.split()[1].removeprefix("steps=")), loss) for one, loss in lone.items()]
        reached = (found[f"{run} cycles={count}"] for count in counts)
        yield f"`{text}`", f"`{run}`", *(f"{steps_for(one, alone) / steps:.2f}" for one in reached)
