"""Layer-wise training against backpropagation: the time to the same accuracy, by depth.

As in the document, there is a computer for each layer. The document gives no figures and no settings. It says
that accuracy is comparable, and that the speedup grows with the depth.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from matplotlib.figure import Figure

from benchmarks.methods import one_computer
from benchmarks.methods.common import Form, Row, Run, seeds_of, select, values_of
from benchmarks.methods.plots import accuracy_by_time
from benchmarks.methods.swarms import LAN, TASKS, result, swarm
from p2ptrain.protocol.manifest import Settings

LR = 0.05
"""The swarms' learning rate, which was the best for one computer on Fashion-MNIST."""

METHODS: dict[str, tuple[str, Settings, float]] = {
    "layerwise": ("layerwise", {}, 1.0),
    "layerwise, one layer each": ("layerwise", {"group": 1}, 1.0),
    "gossip": ("gossip", {}, 0.5),
}
"""The strategy, its settings, and its share of the steps. `gossip` gets about the same time as the others."""


@dataclass(frozen=True)
class Net:
    data: str
    layers: int
    steps: int
    width: int = 16


NETS = {
    Form.QUICK: [Net("mnist", layers, 300) for layers in (4, 9, 16)],
    Form.CPU: [*(Net("mnist", layers, 1000) for layers in (4, 9, 16)), Net("cifar10", 9, 1000)],
    Form.FULL: [Net(data, layers, 20_000, 128) for data in ("mnist", "cifar10") for layers in (4, 9, 16)],
}


def runs(form: Form, device: str) -> Iterator[Run]:
    for net in NETS[form]:
        names = {"data": net.data, "layers": net.layers}
        task = f"{TASKS}:deep_{net.data}"
        settings: Settings = {"layers": net.layers, "width": net.width}
        lengths = [
            net.steps // 4,
            net.steps // 2,
            net.steps,
            *([] if form is Form.QUICK else [2 * net.steps]),
        ]
        yield from one_computer.runs(names, task, settings, lengths, seeds_of(form), device)
        for seed in seeds_of(form):
            for method in ["layerwise"] if form is Form.QUICK else METHODS:
                measure = partial(_train, net, task, settings, method, seed, device)
                yield Run(names | {"method": method, "seed": seed}, measure)


def _train(net: Net, task: str, settings: Settings, method: str, seed: int, device: str) -> Row:
    strategy, strategy_settings, share = METHODS[method]
    steps = round(share * net.steps)
    world = swarm(
        net.layers,
        LAN,
        device,
        task=task,
        task_config=settings | {"lr": LR},
        strategy=strategy,
        strategy_config=strategy_settings,
        steps=steps,
        pool=one_computer.POOL,
        seed=seed,
    )
    return {"steps": steps, **result(world)}


def nets_of(rows: list[Row]) -> Iterator[tuple[str, int, list[Row]]]:
    """Yield the data, the depth and the rows of each network."""
    for data in values_of(rows, "data"):
        for layers in values_of(select(rows, data=data), "layers"):
            yield data, layers, select(rows, data=data, layers=layers)


def draw(rows: list[Row], figure: Figure) -> None:
    nets = list(nets_of(rows))
    for axes, (data, layers, some) in zip(figure.subplots(1, len(nets), squeeze=False)[0], nets, strict=True):
        accuracy_by_time(axes, some, f"{data}, {layers} layers")
    figure.legend(
        *figure.axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False
    )
