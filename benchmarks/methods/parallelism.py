"""Synchronous, asynchronous and model-parallel training of one network on four computers.

The document describes the three, and reports no experiment. In its synchronous and asynchronous training, a
gradient is exchanged after every step. p2ptrain's default is to exchange the sum of many steps.
"""

from collections.abc import Iterator
from functools import partial

from matplotlib.figure import Figure

from benchmarks.methods import one_computer
from benchmarks.methods.common import Form, Row, Run, seeds_of, select, values_of
from benchmarks.methods.one_computer import OneComputer
from benchmarks.methods.plots import accuracy_by_time
from benchmarks.methods.swarms import TASKS
from p2ptrain.protocol.manifest import Settings

PEERS = 4

METHODS: dict[str, tuple[str, Settings]] = {
    "synchronous, every step": ("allreduce", {"round_steps": 1}),
    "asynchronous, every step": ("parameter_server", {"mode": "async", "shards": 1, "round_steps": 1}),
    "synchronous": ("allreduce", {}),
    "asynchronous": ("parameter_server", {"mode": "async"}),
    "model-parallel": ("pipeline", {"stages": PEERS}),
}

COMPUTERS = {"equal": (), "one at a third of the speed": (1.0, 1.0, 1.0, 1 / 3)}

SMALL: tuple[str, Settings, int] = (f"{TASKS}:deep_mnist", {"layers": 6}, 250)
LARGE: tuple[str, Settings, int] = ("cifar10", {"model": "resnet20", "augment": True}, 20_000)
"""The task, its settings, and each member's steps."""


def runs(form: Form, device: str) -> Iterator[Run]:
    task, settings, planned = LARGE if form.is_large else SMALL
    steps = form.steps(planned)
    alone = OneComputer(task, settings, 2 * steps, device)
    yield from alone.runs({}, [steps // 2, steps, 2 * steps, 4 * steps], seeds_of(form))
    for seed in seeds_of(form):
        for computers, speeds in COMPUTERS.items():
            for method, (strategy, strategy_settings) in METHODS.items():
                own_steps = 2 * steps if strategy == "pipeline" else steps  # its members share one batch
                measure = partial(alone.together, PEERS, strategy, strategy_settings, own_steps, seed, speeds)
                yield Run({"computers": computers, "method": method, "seed": seed}, measure)


def draw(rows: list[Row], figure: Figure) -> None:
    alone, kinds = select(rows, method=one_computer.METHOD), values_of(rows, "computers") or ["equal"]
    panels = figure.subplots(1, len(kinds), squeeze=False, sharex=True, sharey=True)[0]
    for axes, computers in zip(panels, kinds, strict=True):
        accuracy_by_time(axes, alone + select(rows, computers=computers), f"four computers, {computers}")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside right center", frameon=False)
