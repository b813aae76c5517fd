"""Federated training on a grid of PCs: VGG-16, MobileNetV3, and the four ways to form local data.

The document trains for five local epochs in each of 60 to 150 rounds, which is 300 to 750 passes over the
data. A CPU can afford 20. In four such rounds little is learnt, so the form `cpu` uses short rounds.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from matplotlib.figure import Figure

from benchmarks.methods.common import Form, Row, Run, seeds_of, select, values_of
from benchmarks.methods.plots import mean_curve
from benchmarks.methods.swarms import LAN, TASKS, finish, result, swarm
from p2ptrain.cli._common.plots import COLOURS, DASHES
from p2ptrain.protocol.manifest import Settings
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import recorded_rounds

POOL = 500
"""The validation examples, which are the same for all members."""

FORMATIONS = ("stochastic", "static", "dynamic", "hybrid")


@dataclass(frozen=True)
class Setting:
    """balance: see the manifest; None for the document's "independent". steps: of each node."""

    task: str
    nodes: int
    recipe: Settings
    rounds: Settings
    balance: float | None = None
    formation: str = "stochastic"
    steps: int = 0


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

SHORT_ROUNDS: Settings = {"round_steps": 20, "outer": "nesterov", "momentum": 0.8, "examples": 32}
ADAM: Settings = {"optimizer": "adam", "lr": 0.002}

_VGG = Setting(f"{TASKS}:narrow_vgg", 50, ADAM | {"batch_size": 10}, SHORT_ROUNDS, steps=1980)
_MOBILE = Setting(f"{TASKS}:small_mobilenet", 10, ADAM, SHORT_ROUNDS | {"round_steps": 10}, steps=540)

NARROWED = {
    "VGG-16, independent": _VGG,
    "VGG-16, balanced": replace(_VGG, balance=0.8),
    "VGG-16, in one place": replace(_VGG, nodes=1, recipe=ADAM, steps=30_940),
    "MobileNetV3, independent": _MOBILE,
    "MobileNetV3, balanced": replace(_MOBILE, nodes=5, balance=0.9, steps=1080),
}
"""The settings of a model take equally many examples: 20 passes over CIFAR-10, and 18 over 10,000 images."""

_SMALL = Setting("cifar10", 10, {"width": 16, "examples": 5500, "lr": 0.03}, {"epochs": 1}, steps=225)
"""For comparing the formations: a CNN, 500 images a node, and 15 rounds of plain FedAvg."""


def runs(form: Form, device: str) -> Iterator[Run]:
    settings = PUBLISHED if form.is_large else NARROWED if form is Form.CPU else {}
    for name, setting in settings.items():
        cut = replace(setting, steps=form.steps(setting.steps))
        yield Run({"setting": name, "seed": 1}, partial(train, cut, 1, device, is_start=form is Form.START))
    for seed in () if form.is_large else seeds_of(form):
        for classes, balance in (("independent", None), ("balanced", 0.8)):
            for formation in FORMATIONS:
                steps = _SMALL.steps // 5 if form is Form.QUICK else _SMALL.steps
                setting = replace(_SMALL, balance=balance, formation=formation, steps=steps)
                names = {"formation": formation, "classes": classes, "seed": seed}
                yield Run(names, partial(train, setting, seed, device))


def train(setting: Setting, seed: int, device: str, *, is_start: bool = False) -> Row:
    """Return the result on test data, and the global model's validation accuracy after each round.

    A start is not tested. Its transfers take no time, or its short round would close before they had ended.
    """
    federation: dict[str, Any] = {
        "strategy": "federated",
        "strategy_config": setting.rounds,
        "parts": setting.nodes,
        "balance": setting.balance,
        "formation": setting.formation,
    }
    world = swarm(
        setting.nodes,
        Faults() if is_start else LAN,
        device,
        task=setting.task,
        task_config=setting.recipe,
        steps=setting.steps,
        pool=POOL,
        seed=seed,
        **(federation if setting.nodes > 1 else {}),
    )
    first = finish(world)
    rounds = recorded_rounds(list(world.hosts.values()))
    found = {"last_round": rounds[-1]} if is_start else result(first)
    return {"nodes": setting.nodes, **found, "curve": [round(one["accuracy"], 3) for one in rounds]}


def draw(rows: list[Row], figure: Figure) -> None:
    panels: dict[str, dict[str, list[Row]]] = {}
    for name in values_of(rows, "setting"):
        model, _, kind = name.partition(", ")
        panels.setdefault(model, {})[kind] = select(rows, setting=name)
    for classes in values_of(rows, "classes"):
        some = select(rows, classes=classes)
        lines = {formation: select(some, formation=formation) for formation in values_of(some, "formation")}
        panels[f"formations, {classes}"] = lines
    for axes, title in zip(figure.subplots(1, len(panels), squeeze=False)[0], panels, strict=True):
        for (label, some), colour in zip(panels[title].items(), COLOURS, strict=False):
            if curve := mean_curve([row["curve"] for row in some]):
                marker = "." if len(curve) == 1 else ""
                axes.plot(range(1, len(curve) + 1), curve, color=colour, label=label, marker=marker)
            else:
                axes.axhline(100 * some[0]["accuracy"], color="grey", linestyle=DASHES[1], label=label)
        axes.set(title=title, xlabel="rounds", ylabel="accuracy of the global model, %")
        axes.legend(frameon=False, loc="lower right")
