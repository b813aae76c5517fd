"""Reads the figures that the benchmarks have stored, with which tests compare the product's promises."""

import json
from math import exp, log
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

RESULTS = Path(__file__).parents[1] / "benchmarks" / "results"


def stored(program: str) -> list[dict[str, Any]]:
    """Return a program's figures, oldest first."""
    return list(map(json.loads, (RESULTS / f"{program}.jsonl").read_text("utf-8").splitlines()))


def latest(program: str, command: str = "", by: str = "arguments") -> list[dict[str, Any]]:
    """Return the newest row for each value of `by`, of the runs whose arguments start with `command`."""
    return list({one[by]: one for one in stored(program) if one["arguments"].startswith(command)}.values())


STEP_TOKENS = 256
STEPS = {2: 2000, 4: 2000, 12: 1500}
"""Of each member in the headline's runs, by the number of members."""


def fortnights(members: int, steps: int) -> list[dict[str, Any]]:
    """Return the newest run of each seed, with the default settings."""
    wanted = members, steps, ""
    runs = (one for one in stored("days.learning") if (one["members"], one["steps"], one["set"]) == wanted)
    return list({one["seed"]: one for one in runs}.values())


def speedup(run: dict[str, Any]) -> float:
    """Return the tuned computer's steps for a run's loss, over the steps that each member took."""
    points = latest("days.alone", by="text")
    (curve,) = (one["points"][::-1] for one in points if one["text"] == run["text"])
    losses, steps = [one["loss"] for one in curve], [log(one["steps"]) for one in curve]
    alone = exp(np.interp(run["loss"], losses, steps, np.nan, np.nan))
    return alone / (run["trained"] / STEP_TOKENS / run["members"])


def speedups() -> dict[int, float]:
    """Return the mean speedup of the default recipe, by the number of members."""
    return {members: fmean(map(speedup, fortnights(members, steps))) for members, steps in STEPS.items()}


TUNED_ON = "scale.txt"
"""The scale model's runs are stored under the name of their text."""


def runs_of(case: str, text: str = TUNED_ON) -> list[dict[str, Any]]:
    """Return the scale model's newest run of each seed."""
    by_seed = {run["seed"]: run for run in stored("scale") if (run["case"], run["text"]) == (case, text)}
    return [by_seed[seed] for seed in sorted(by_seed)]
