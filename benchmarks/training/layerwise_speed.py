"""Time steps on blocks of layers against whole steps: `python -m benchmarks.training.layerwise_speed`.

Each block is timed alone on one thread, and a round waits for the slowest. `speedup` is whole / slowest and
`over_sequential` is sum / slowest. Trials alternate so that other load affects all of them equally.
"""

import argparse
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

from benchmarks.store import store
from benchmarks.training import deep_nets
from p2ptrain.coordination.layer_blocks import balanced
from p2ptrain.protocol.effects import Guide, Train
from p2ptrain.protocol.inputs import Trained
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.losses import classification
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.weights.blobs import MemoryBlobs

EXAMPLES = 512
STEPS = 10
"""Steps per trial: longer than the clock's resolution, shorter than changes in load."""


@dataclass(frozen=True, kw_only=True)
class Small(Recipe):
    batch_size: int = 16


@dataclass(frozen=True, kw_only=True)
class Usual(Recipe):
    batch_size: int = 32


def on_noise(name: str, model: Callable[[Any], nn.Module], shape: tuple[int, ...], config: type) -> Task:
    """Return a task on random data, which does not affect timing."""

    def data(_: Any, __: str) -> TensorDataset:
        images = torch.randn(EXAMPLES, *shape, generator=torch.Generator().manual_seed(1))
        return TensorDataset(images, torch.arange(EXAMPLES) % 10)

    return Task(name, version="1", model=model, data=data, loss=classification, config=config)


mlp5 = on_noise("mlp5", deep_nets.mlp_net, (1, 28, 28), Usual)
cnn4 = on_noise("cnn4", deep_nets.cnn_net, (1, 28, 28), Usual)
cnn9 = on_noise("cnn9", deep_nets.vgg_net, (3, 32, 32), Small)
NETS = ("mlp5", "cnn4", "cnn9")


def step_s(engine: Engine, guide: Guide | None) -> float:
    """Return the CPU time per step."""
    started = time.thread_time()
    reply = engine.perform(Train(STEPS, 0, guide))
    assert isinstance(reply, Trained), reply
    return (time.thread_time() - started) / STEPS


def measure(net: str, group: int, turns: int, local: bool) -> dict[str, Any]:
    """Compare one step of each block with one of the whole model."""
    setup = Setup(task=f"benchmarks.training.layerwise_speed:{net}", device="cpu", threads=1)
    engine = Engine(setup, MemoryBlobs())
    costs = tuple(layer.cost for layer in engine.ready().layers)
    blocks = balanced(costs, max(1, len(costs) // group), 1 / 3 if local else 0.0)
    guides: list[Guide | None] = [None, *(Guide(layers=block, local=local) for block in blocks)]
    times: list[list[float]] = [[] for _ in guides]
    for turn in range(turns + 1):
        for found, guide in zip(times, guides, strict=True):
            taken = step_s(engine, guide)
            if turn:  # the first is for warming up
                found.append(taken)
    whole, *parts = map(median, times)
    return {
        "net": net,
        "loss": "local" if local else "global",
        "blocks": blocks,
        "whole_ms": round(1e3 * whole, 3),
        "blocks_ms": [round(1e3 * part, 3) for part in parts],
        "speedup": round(whole / max(parts), 2),
        "over_sequential": round(sum(parts) / max(parts), 2),
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nets", nargs="+", choices=NETS, default=NETS)
    parser.add_argument("--group", type=int, default=1, help="layers in a block")
    parser.add_argument("--turns", type=int, default=30)
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    for net in options.nets:
        for local in (True, False):
            store(measure(net, options.group, options.turns, local))


if __name__ == "__main__":
    main()
