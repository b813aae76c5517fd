"""Layer-wise training against backpropagation: the time to the same accuracy, by depth.

As in the document, there is a computer for each layer. The document gives no figures and no settings. It says
that accuracy is comparable, and that the speedup grows with the depth.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

from matplotlib.figure import Figure

from benchmarks.methods.common import Form, Row, Run, seeds_of, select, values_of
from benchmarks.methods.one_computer import OneComputer
from benchmarks.methods.plots import accuracy_by_time
from benchmarks.methods.swarms import TASKS
from p2ptrain.protocol.manifest import Settings

DATA = {"mnist": "MNIST", "cifar10": "CIFAR-10"}

METHODS: dict[str, tuple[str, Settings, float]] = {
    "layerwise": ("layerwise", {}, 1.0),
    "layerwise, one layer each": ("layerwise", {"group": 1}, 1.0),
    "gossip": ("gossip", {}, 0.25),
}
"""The strategy, its settings, and its share of the steps. `gossip` needs fewer for the same accuracy."""


@dataclass(frozen=True)
class Net:
    data: str
    layers: int
    steps: int
    width: int = 16


NETS = {
    Form.QUICK: [Net("mnist", layers, 300) for layers in (4, 9, 16)],
    Form.CPU: [*(Net("mnist", layers, 800) for layers in (4, 9, 16)), Net("cifar10", 9, 800)],
    Form.FULL: [Net(data, layers, 20_000, 128) for data in ("mnist", "cifar10") for layers in (4, 9, 16)],
}


def runs(form: Form, device: str) -> Iterator[Run]:
    for planned in NETS[Form.FULL if form.is_large else form]:
        net = replace(planned, steps=form.steps(planned.steps))
        names = {"data": net.data, "layers": net.layers}
        settings: Settings = {"layers": net.layers, "width": net.width}
        alone = OneComputer(f"{TASKS}:deep_{net.data}", settings, net.steps, device)
        shares = (0.25, 0.5, 1) if form is Form.QUICK else (0.125, 0.25, 0.5, 1, 2)
        yield from alone.runs(
            names, sorted({math.ceil(share * net.steps) for share in shares}), seeds_of(form)
        )
        for seed in seeds_of(form):
            for method in ["layerwise"] if form is Form.QUICK else METHODS:
                strategy, strategy_settings, share = METHODS[method]
                steps = math.ceil(share * net.steps)
                measure = partial(alone.together, net.layers, strategy, strategy_settings, steps, seed)
                yield Run(names | {"method": method, "seed": seed}, measure)


def nets_of(rows: list[Row]) -> Iterator[tuple[str, int, list[Row]]]:
    """Yield the data, the depth and the rows of each network."""
    for data in values_of(rows, "data"):
        for layers in values_of(select(rows, data=data), "layers"):
            yield data, layers, select(rows, data=data, layers=layers)


def draw(rows: list[Row], figure: Figure) -> None:
    nets = list(nets_of(rows))
    for axes, (data, layers, some) in zip(figure.subplots(1, len(nets), squeeze=False)[0], nets, strict=True):
        accuracy_by_time(axes, some, f"{DATA[data]}, {layers} layers")
    figure.legend(
        *figure.axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False
    )
