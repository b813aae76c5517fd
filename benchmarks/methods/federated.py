"""Federated training on a grid of PCs: VGG-16, MobileNetV3, and the four ways to form local data.

The document trains for five local epochs in each of 60 to 150 rounds, which is 300 to 750 passes over the
data. The form `cpu` has narrow models, a tenth of the passes, and the short rounds that a new swarm gets.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean, median
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from msgspec import structs

from benchmarks.methods.common import Form, Row, Run, seeds_of, select, values_of
from benchmarks.methods.plots import mean_curve
from benchmarks.methods.rounds import Rounds
from benchmarks.methods.swarms import LAN, TASKS, Client, federation, finish, result
from benchmarks.methods.unfinished import Unfinished
from p2ptrain.cli.common.plots import COLOURS, DASHES
from p2ptrain.protocol.manifest import AUTO, Manifest, Settings
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.trainer.image_recipe import FEDERATED, WEIGHT_DECAY, for_swarm

POOL = 500
"""The validation examples, which are the same for all members."""

ENDING_S = 120.0

FORMATIONS = ("stochastic", "static", "dynamic", "hybrid")


@dataclass(frozen=True)
class Setting:
    """One run of the experiment.

    balance: see the manifest; None for the document's "independent".
    steps: of each node.
    is_new: it gets the defaults of a new swarm, and this CPU's fastest kernels.
    """

    task: str
    nodes: int
    recipe: Settings
    rounds: Settings
    balance: float | None = None
    formation: str = "stochastic"
    steps: int = 0
    is_new: bool = False


def _published(model: str, nodes: int, rounds: int, balance: float | None) -> Setting:
    """The document names no optimiser, so this is the tasks' usual SGD with momentum."""
    task, lr, batch = ("cifar10", 0.01, 10) if model == "vgg16" else ("tiny_imagenet", 0.001, 32)
    recipe: Settings = {"model": model, "lr": lr, "batch_size": batch}
    return Setting(task, nodes, recipe, {"rounds": rounds, "epochs": 5, "examples": 32}, balance)


PUBLISHED = {
    "VGG-16, independent": _published("vgg16", 50, 90, None),
    "VGG-16, balanced": _published("vgg16", 50, 150, 0.8),
    "MobileNetV3, independent": _published("mobilenetv3", 10, 80, None),
    "MobileNetV3, balanced": _published("mobilenetv3", 5, 60, 0.9),
}

_VGG = Setting("cifar10", 50, {"model": "vgg16_narrow"}, {}, formation="static", steps=560, is_new=True)
_MOBILE = replace(
    _VGG,
    task=f"{TASKS}:small_mobilenet",
    nodes=10,
    recipe=FEDERATED | WEIGHT_DECAY,
    rounds={"edition": 2},
    steps=300,
)
"""A new swarm chooses no recipe for a task that is not built in, so this names the one of VGG-16."""

NARROWED = {
    "VGG-16, independent": _VGG,
    "VGG-16, balanced": replace(_VGG, balance=0.8),
    "VGG-16, in one place": replace(_VGG, nodes=1, steps=14_000),
    "MobileNetV3, independent": _MOBILE,
    "MobileNetV3, balanced": replace(_MOBILE, nodes=5, balance=0.9, steps=600),
}
"""The settings of a model take equally many examples: 36 passes over CIFAR-10, and 20 over 10,000 images."""

SEEDS = {"VGG-16, independent": (1, 2)}

_SMALL = Setting("cifar10", 10, {"width": 16, "examples": 5500, "lr": 0.03}, {"epochs": 1}, steps=225)
"""For comparing the formations: a CNN, 500 images a node, and 15 rounds of plain FedAvg."""


def runs(form: Form, device: str) -> Iterator[Run]:
    settings = PUBLISHED if form.is_large else NARROWED if form is Form.CPU else {}
    for name, setting in settings.items():
        cut = replace(setting, steps=form.steps(setting.steps))
        for seed in SEEDS.get(name, (1,)) if form is Form.CPU else (1,):
            measure = partial(train, cut, seed, device, is_start=form is Form.START)
            yield Run({"setting": name, "seed": seed}, measure)
    for seed in () if form.is_large else seeds_of(form):
        for classes, balance in (("independent", None), ("balanced", 0.8)):
            for formation in FORMATIONS:
                steps = _SMALL.steps // 5 if form is Form.QUICK else _SMALL.steps
                setting = replace(_SMALL, balance=balance, formation=formation, steps=steps)
                names = {"formation": formation, "classes": classes, "seed": seed}
                yield Run(names, partial(train, setting, seed, device))


def manifest_of(setting: Setting, seed: int) -> Manifest:
    fields: dict[str, Any] = {
        "strategy": "federated",
        "strategy_config": setting.rounds,
        "parts": setting.nodes,
        "balance": setting.balance,
        "formation": setting.formation,
    }
    manifest = Manifest(
        name="experiment",
        task=setting.task,
        task_config=setting.recipe,
        steps=setting.steps,
        pool=POOL,
        seed=seed,
        **(fields if setting.nodes > 1 else {}),
    )
    return for_swarm(structs.replace(manifest, codec=AUTO)) if setting.is_new else manifest


def train(setting: Setting, seed: int, device: str, *, is_start: bool = False) -> Row:
    """Return the result on test data, its costs, and each round's local loss and validation accuracy.

    `sent_bytes` is the most that any node has sent, which is the coordinator.

    A start is not tested. Its transfers take no time, or its short round would close before they had ended.
    """
    manifest, network = manifest_of(setting, seed), Faults() if is_start else LAN
    world = federation(manifest, setting.nodes, network, device, is_fast=setting.is_new)
    rounds = Rounds(world, unfinished := Unfinished(manifest, setting.nodes))
    first = finish(world)
    world.run_until(world.has_finished, world.now + ENDING_S)  # the others' last downloads count too
    found = {"last_round": rounds.done[-1]} if is_start else result(first)
    unfinished.remove()
    return {
        "nodes": setting.nodes,
        **found,
        **_costs(list(world.hosts.values())),
        "rounds": len(rounds.done),
        "refused": rounds.refused,
        "rounds_not_taken": sum(not one["taken"] for one in rounds.done),
        "losses": [round(one["train_loss"], 3) for one in rounds.done],
        "curve": [round(one["accuracy"], 3) for one in rounds.done],
    }


def _costs(hosts: list[Host]) -> Row:
    clients = [host.learner for host in hosts if isinstance(host.learner, Client)]
    seen, held = zip(*(client.examples() for client in clients), strict=True)
    return {
        "parameters": clients[0].blobs.trained,
        "passes": round(sum(seen) / sum(held), 1),
        "sent_bytes": max(host.bytes_sent for host in hosts),
        "median_sent_bytes": round(median(host.bytes_sent for host in hosts)),
    }


def draw(rows: list[Row], figure: Figure) -> None:
    """Draw the source's two plots for each model, and the accuracy for each formation."""
    panels: dict[str, dict[str, list[Row]]] = {}
    for name in values_of(rows, "setting"):
        model, _, kind = name.partition(", ")
        panels.setdefault(model, {})[kind] = select(rows, setting=name)
    models = list(panels)
    figure.set_figheight(6.5)
    grid = figure.add_gridspec(2, len(models) + bool(values_of(rows, "classes")))
    for column, model in enumerate(models):
        _draw_losses(figure.add_subplot(grid[0, column]), model, panels[model])
        _draw_accuracies(figure.add_subplot(grid[1, column]), model, panels[model])
    for line, classes in enumerate(values_of(rows, "classes")):
        some = select(rows, classes=classes)
        lines = {formation: select(some, formation=formation) for formation in values_of(some, "formation")}
        _draw_accuracies(figure.add_subplot(grid[line, -1]), f"formations, {classes}", lines)


def _draw_losses(axes: Axes, title: str, lines: dict[str, list[Row]]) -> None:
    for (label, some), colour in zip(lines.items(), COLOURS, strict=False):
        if losses := [fmean(each) for each in zip(*(row["losses"] for row in some), strict=False)]:
            _draw_curve(axes, losses, colour, label)
    axes.set(title=title, xlabel="rounds", ylabel="mean loss of the local models")


def _draw_accuracies(axes: Axes, title: str, lines: dict[str, list[Row]]) -> None:
    for (label, some), colour in zip(lines.items(), COLOURS, strict=False):
        if curve := mean_curve([row["curve"] for row in some]):
            _draw_curve(axes, curve, colour, label)
        else:
            axes.axhline(100 * some[0]["accuracy"], color="grey", linestyle=DASHES[1], label=label)
    axes.set(title=title, xlabel="rounds", ylabel="accuracy of the global model, %")
    axes.legend(frameon=False, loc="lower right")


def _draw_curve(axes: Axes, curve: list[float], colour: str, label: str) -> None:
    axes.plot(
        range(1, len(curve) + 1), curve, color=colour, label=label, marker="." if len(curve) == 1 else ""
    )
