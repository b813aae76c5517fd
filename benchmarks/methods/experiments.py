"""The experiments by name. Each is a module with `runs`, which lists its measurements, and `draw`."""

import json
from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.methods import federated, layerwise, optimisers, parallelism, restarts
from benchmarks.methods.common import Form, Row
from lab.results import stored

EXPERIMENTS = {
    "restarts": restarts,
    "layerwise": layerwise,
    "optimisers": optimisers,
    "parallelism": parallelism,
    "federated": federated,
}


def reported(name: str) -> list[Row]:
    """Return the rows that the manual reports: the newest of each run in the form `cpu`."""
    rows = [one for one in stored("methods") if (one["experiment"], one["form"]) == (name, Form.CPU)]
    return list({json.dumps(one["run"]): one["run"] | one["result"] for one in rows}.values())


def draw(name: str, rows: list[Row], path: Path) -> None:
    figure = Figure(figsize=(12, 4.2), layout="constrained")
    EXPERIMENTS[name].draw(rows, figure)
    for axes in figure.axes:
        axes.grid(alpha=0.3)
    figure.savefig(path, dpi=90)
