"""Synchronous, asynchronous and model-parallel training of one network on four computers.

The document describes the three, and reports no experiment. In its synchronous and asynchronous training, a
gradient is exchanged after every step. p2ptrain's default is to exchange the sum of many steps.
"""

from collections.abc import Iterator
from functools import partial

from matplotlib.figure import Figure

from benchmarks.methods import one_computer
from benchmarks.methods.common import Form, Row, Run, seeds_of, select, values_of
from benchmarks.methods.plots import accuracy_by_time
from benchmarks.methods.swarms import LAN, TASKS, result, swarm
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

SMALL: tuple[str, Settings, int] = (f"{TASKS}:deep_mnist", {"layers": 6, "lr": 0.05}, 250)
LARGE: tuple[str, Settings, int] = ("cifar10", {"model": "resnet20", "augment": True, "lr": 0.05}, 20_000)
"""The task, its settings, and each member's steps."""


def runs(form: Form, device: str) -> Iterator[Run]:
    task, settings, steps = LARGE if form is Form.FULL else SMALL
    lengths = [steps // 2, steps, 2 * steps, 4 * steps]
    yield from one_computer.runs({}, task, settings, lengths, seeds_of(form), device)
    for seed in seeds_of(form):
        for computers, speeds in COMPUTERS.items():
            for method in METHODS:
                measure = partial(_train, task, settings, steps, method, speeds, seed, device)
                yield Run({"computers": computers, "method": method, "seed": seed}, measure)


def _train(
    task: str, settings: Settings, steps: int, method: str, speeds: tuple[float, ...], seed: int, device: str
) -> Row:
    strategy, strategy_settings = METHODS[method]
    world = swarm(
        PEERS,
        LAN,
        device,
        speeds,
        task=task,
        task_config=settings,
        strategy=strategy,
        strategy_config=strategy_settings,
        steps=2 * steps if strategy == "pipeline" else steps,  # all its members work on one batch
        pool=one_computer.POOL,
        seed=seed,
    )
    return result(world)


def draw(rows: list[Row], figure: Figure) -> None:
    alone, kinds = select(rows, method=one_computer.METHOD), values_of(rows, "computers") or ["equal"]
    panels = figure.subplots(1, len(kinds), squeeze=False, sharex=True, sharey=True)[0]
    for axes, computers in zip(panels, kinds, strict=True):
        accuracy_by_time(axes, alone + select(rows, computers=computers), f"four computers, {computers}")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside right center", frameon=False)
