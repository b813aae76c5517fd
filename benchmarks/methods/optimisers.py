"""Seven optimisers on CIFAR-10, and a parameter server against a ring.

The document gives all optimisers the same settings, and does not say which. Here each runs twice: with one
common learning rate, and with the one that p2ptrain gives it by default.
"""

from collections.abc import Iterator
from functools import partial

import msgspec
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.methods.common import Form, Row, Run, seeds_of, select, values_of
from benchmarks.methods.plots import mean_curve
from lab.net import ring
from lab.results import stored
from p2ptrain.bench.throughput import SYNTHETIC, images_per_s
from p2ptrain.cli.common.plots import COLOURS
from p2ptrain.protocol.manifest import Settings
from p2ptrain.sim.faults import Faults
from p2ptrain.trainer import solo
from p2ptrain.trainer.process.messages import Setup

OPTIMISERS = ("sgd", "momentum", "nesterov", "adagrad", "rmsprop", "adam", "nadam")
RATES = ("one rate for all", "each its own rate")

SHORTEST: tuple[Settings, int, float] = ({"width": 8, "examples": 5000}, 3, 1e-3)
SHORT: tuple[Settings, int, float] = ({"width": 16, "examples": 10_000}, 5, 1e-3)
PUBLISHED: tuple[Settings, int, float] = ({"schedule": "constant"}, 150, 1e-4)
"""The task's settings, the epochs and the common learning rate."""

MODELS = {"vgg16": 224, "vgg19": 224, "resnet50": 224, "resnet152": 224, "inceptionv4": 299}
"""Each with the side of its images."""

PEERS = (1, 2, 4, 8, 16)
GIGABIT = Faults(latency_s=0.001, upload=1e9 / 8)
CLUSTER = Faults(latency_s=0.0001, upload=25e9 / 8)
"""The document's network."""


def runs(form: Form, device: str) -> Iterator[Run]:
    for seed in seeds_of(form):
        for rates in RATES:
            for optimiser in OPTIMISERS:
                names = {"optimiser": optimiser, "rates": rates, "seed": seed}
                yield Run(names, partial(_train, form, optimiser, rates, seed, device))
    for model in MODELS:
        measure = partial(_timed_scaling, model, device) if form.is_large else partial(_scaling, model)
        yield Run({"model": model}, measure)
    yield Run({"exchange": "over sockets"}, _exchange)


def _train(form: Form, optimiser: str, rates: str, seed: int, device: str) -> Row:
    settings, epochs, common = {Form.QUICK: SHORTEST, Form.CPU: SHORT}.get(form, PUBLISHED)
    settings = settings | {"optimizer": optimiser, "lr": common if rates == RATES[0] else 0.0}
    found = solo.train(
        Setup(task="cifar10", task_config=settings, steps=form.steps(0), seed=seed, device=device, threads=1),
        epochs,
    )
    curve = [round(point.test_accuracy, 3) for point in found.curve]
    return {
        "lr": found.lr,
        "epochs": epochs if form is not Form.START else 0,
        "accuracy": round(found.test_accuracy, 4),
        "curve": curve,
    }


def _scaling(model: str) -> Row:
    """Use the stored time of a step, because one step of these models takes a core up to 15 seconds."""
    timed = {one["result"]["model"]: one["result"] for one in stored("commands") if one["table"] == "ring"}[
        model
    ]
    return _modelled(timed["step_s"], timed["weights_bytes"], timed["batch_size"], GIGABIT)


def _timed_scaling(model: str, device: str) -> Row:
    batch = 32
    settings: Settings = {"model": model, "size": MODELS[model], "batch_size": batch}
    cost = solo.measure(Setup(task=SYNTHETIC, task_config=settings, device=device), 20.0)
    return _modelled(cost.step_s, cost.weights_bytes, batch, CLUSTER)


def _modelled(step_s: float, weights_bytes: int, batch: int, network: Faults) -> Row:
    rates = images_per_s(step_s, weights_bytes, batch, list(PEERS), network)
    speedups = {name: [round(rate * step_s / batch, 2) for rate in rates[name]] for name in rates}
    return {"step_s": round(step_s, 3), "speedups": speedups}


def _exchange() -> Row:
    """Average 4 MB among four peers on links of 100 Mbit/s, three times with each method."""
    row: Row = msgspec.to_builtins(ring.measure(4, 4_000_000, 100.0, 3))
    return row


def draw(rows: list[Row], figure: Figure) -> None:
    kinds, models = values_of(rows, "rates"), values_of(rows, "model")
    panels = list(figure.subplots(1, max(1, len(kinds) + bool(models)), squeeze=False)[0])
    for axes, rates in zip(panels, kinds, strict=False):
        _draw_optimisers(axes, select(rows, rates=rates), rates)
        axes.sharey(panels[0])
    if kinds:
        panels[len(kinds) - 1].legend(frameon=False, loc="lower right")
    if models:
        _draw_scaling(panels[-1], [select(rows, model=model)[0] for model in models])


def _draw_optimisers(axes: Axes, rows: list[Row], title: str) -> None:
    for optimiser in values_of(rows, "optimiser"):
        some = select(rows, optimiser=optimiser)
        curve = mean_curve([row["curve"] for row in some])
        epochs = [some[0]["epochs"] * at / (len(curve) - 1) for at in range(len(curve))]
        axes.plot(epochs, curve, color=COLOURS[OPTIMISERS.index(optimiser)], label=optimiser)
    axes.set(title=title, xlabel="epochs", ylabel="test accuracy, %")


def _draw_scaling(axes: Axes, rows: list[Row]) -> None:
    methods = [method for method in rows[0]["speedups"] if method != "ideal"]
    for number, method in enumerate(methods):
        places = [at + 0.27 * (number - 1) for at in range(len(rows))]
        axes.bar(
            places, [row["speedups"][method][-1] for row in rows], 0.27, color=COLOURS[number], label=method
        )
    axes.set_xticks(range(len(rows)), [row["model"] for row in rows], rotation=20)
    axes.set(title="16 computers, modelled links", ylabel="times the images per second of one", ylim=(0, 21))
    axes.legend(frameon=False, loc="upper left")
