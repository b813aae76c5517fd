"""Tables of the scale model."""

from statistics import median

from benchmarks.scale import runs_of
from benchmarks.tables.rows import Rows, table

TROUBLES = {
    "eight": "eight equal members",
    "batch": "their batches are four times as large, and the single computer's too",
    "speeds": "their speeds differ fourfold",
    "churn": "each crashes once a minute, and is away a fifth of the time",
    "flip-contributor": "two of them send reversed updates",
    "noise-contributor": "two send noise",
    "scale-contributor": "two send scaled updates",
    "scale-aggregator": "two return scaled means",
    "flip-aggregator": "two return reversed means",
    "noise-aggregator": "two return noise as the mean",
    "six": "the six honest ones alone",
    "64": "64 members: slower than eight in so short a run",
    "budget": "eight members capped at 5 GB a day, with a burst of 1.25 GB",
    "350M": "350 million parameters with steps of 1.9 s, as planned for an RTX 4090",
    "350M-50Mbit": "the same with steps of 1 s, at 50 Mbit/s",
    "350M-10Mbit": "the same at 10 Mbit/s: slower than one computer in so short a run",
}


def middle(case: str, figure: str = "speedup") -> float:
    return median(one[figure] for one in runs_of(case) if figure in one)


@table
def diloco_or_gossip() -> Rows:
    yield "case", "speedup", "bits sent per parameter and step"
    for case in ("diloco-10M", "gossip-10M"):
        yield f"`{case}`", f"{middle(case):.2f}", f"{middle(case, 'bits'):.2f}"


@table
def troubles() -> Rows:
    yield "swarm", "speedup", "seeds", "case"
    for case, title in TROUBLES.items():
        yield title, f"{middle(case):.1f}", len(runs_of(case)), f"`{case}`"
