"""Counts a step of `350m` on a hollow RTX 4060 under Windows, beside a plain compiled loop.

    python -m tests.hollow --python -m benchmarks.training.gpu_step

Memory and kernels are those of torch's CUDA build. The seconds are counted, not measured: matrix products at
the card's peak rate, and all other kernels at its memory's bandwidth.
"""

from collections.abc import Callable
from functools import partial

import click
import torch
from torch.nn.functional import cross_entropy

from benchmarks.store import store
from lab.hollow import card, models
from p2ptrain.models.gpt import SIZES
from p2ptrain.planning.hardware import named_card
from p2ptrain.trainer.device import release_gpu_memory
from p2ptrain.trainer.training.muon import Muon, muon_groups

TOKENS = 65_536
RTX_4060 = named_card("RTX 4060")


def counted(step: Callable[[], object]) -> dict[str, float]:
    torch.cuda.reset_peak_memory_stats()
    kernels = card.kernels_of(step)
    with card.counting() as costs:
        step()
    largest = {name: round(moved / 1e9, 1) for name, moved in costs.bytes.most_common(12)}
    click.echo(f"gigabytes moved by the largest kernels: {largest}", err=True)
    return {
        "peak_gb": round(torch.cuda.max_memory_allocated() / 1e9, 2),
        "kernels": kernels,
        "products_s": round(costs.flops / RTX_4060.flops, 2),
        "counted_s": round(costs.seconds(RTX_4060), 2),
    }


def ours(context: int, compiles: bool) -> dict[str, object]:
    examples = TOKENS // context
    engine = models.settled(models.engine(compiles=compiles, context=context, batch_size=examples))
    planned_s = RTX_4060.step_s(SIZES["350m"]._replace(context=context, qk_norm=True), examples)
    way = str(engine.tuner)
    engine.tuner = None  # or a later trial might be counted
    figures = counted(partial(models.step, engine))
    return {"context": context, "way": way, "planned_s": round(planned_s, 2), **figures}


def plain(context: int) -> dict[str, object]:
    """Autocast, the whole model compiled, and the same optimiser. It may take more than the card's memory."""
    card.counter("taken").value = -(10**10)
    torch.cuda.set_per_process_memory_fraction(1.0)
    net = models.model(models.Config(context=context)).cuda()
    optimizer = Muon(muon_groups(net))
    optimizer.dtype = torch.bfloat16
    tokens = torch.zeros(1, context + 1, dtype=torch.int64, device="cuda")

    @torch.compile
    def loss() -> torch.Tensor:
        with torch.autocast("cuda", torch.bfloat16):
            return cross_entropy(net(tokens[:, :-1]).flatten(0, 1).float(), tokens[0, 1:])

    def step() -> None:
        for _ in range(TOKENS // context):
            loss().backward()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()

    step()
    return {"context": context, "way": "a plain compiled loop, one example at a time", **counted(step)}


WAYS = {
    "uncompiled": partial(ours, 1024, False),
    "compiled": partial(ours, 1024, True),
    "long": partial(ours, 2048, True),
    "plain": partial(plain, 1024),
}


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(list(WAYS)))
def main(names: tuple[str, ...]) -> None:
    for name in names or WAYS:
        store({"name": name, **WAYS[name]()})
        release_gpu_memory()


if __name__ == "__main__":
    main()
