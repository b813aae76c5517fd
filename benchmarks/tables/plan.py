"""Tables behind the plan: what fewer cycles cost, the ideas that were tried, and the larger model."""

from math import exp, log

import numpy as np

from benchmarks.tables.rows import Rows, table
from lab.results import stored

TEXTS = "scale.txt", "linux.txt"

CURVES = {
    "scale.txt": ("members=4 steps=6000 lr=0.005", 6000),
    "linux.txt": ("members=8 steps=4000 lr=0.006", 4000),
}

SHORT, LONG = "members=4 steps=1500 cycles=62", "members=4 steps=3000 cycles=125"

IDEAS = {
    "members=8": "eight members, 750 steps and 31 cycles",
    "members=8 lr=0.012": "at a higher rate",
    "members=8 batch=2 steps=1500": "half the batch",
    "members=8 growth=1.4": "short cycles early, long ones late",
    "members=8 averaged=0.05": "averaged weights",
    "members=8 rates=0:1,0.7:1,1:0.28": "a constant rate, then decay",
    "members=8 batch=16 lr=0.012": "four times the batch",
    "members=8 batch=8 steps=1500": "half of that batch",
    "members=16": "sixteen members",
    "members=16 batch=2 steps=1500": "half their batch",
    "members=64": "64 members with as many cycles",
    SHORT: "four members, planned for 1,500 steps",
    f"{SHORT} rates=0:1,0.8:0.8,1:0.2": "planned for 4,800, and told to finish after 1,200",
    LONG: "planned for 3,000",
    f"{LONG} rates=0:1,0.5:0.2,0.55:0.56,1:0.2": "finished after 1,500, and lengthened to 3,000",
    "members=4 steps=2700 cycles=112 rates=0:1,0.78:1,1:0.2": "the same, dropping 300 steps of decay",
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


@table
def ideas() -> Rows:
    yield "test loss", *TEXTS, "run"
    for run, title in IDEAS.items():
        found = (losses(text).get(run) for text in TEXTS)
        yield title, *(f"{one:.3f}" if one else "" for one in found), f"`{run}`"


@table
def larger_model() -> Rows:
    runs = stored("simulated.larger_model")
    alone = [(one["steps"], one["loss"]) for one in runs if one["how"] == "alone"]
    yield "speedup", "cosine of two updates in each third: median (5 to 95 %)", "updates dropped"
    for one in (it for it in runs if it["how"] == "together"):
        yield (
            f"{steps_for(one['loss'], alone) / one['seconds']:.1f}",
            "; ".join(f"{middle:.2f} ({low:.2f} to {high:.2f})" for low, middle, high in one["cosines"]),
            f"{one['dropped']} of {one['updates']:,}",
        )
