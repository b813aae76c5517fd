"""The loss after a fortnight of evenings: the product's protocol and trainer, with a model that learns.

    python -m benchmarks.days.learning linux.txt --seeds 1,2 --steps 1500

It is a scale model of twelve RTX 4060s that train `350m`. Steps take as long, and the run has as many visits
and cycles. Evenings, nights and transfers are all a fourteenth as long, so each member takes 2,000 steps in
place of 28,000. Fixed waits are not shortened. With other --steps, the GPUs are faster or slower.
"""

import time
from pathlib import Path

import click
import torch

from benchmarks.store import store
from lab.days.learning import TASK, LearningRun
from p2ptrain.cli.common.context import use_data
from p2ptrain.cli.common.options import parse_settings
from p2ptrain.trainer.task import find


@click.command(help=__doc__)
@click.argument("text", type=click.Path(exists=True, path_type=Path))
@click.option("--members", default=12)
@click.option("--steps", default=2000, help="Of each member.")
@click.option("--seeds", default="1")
@click.option("--set", "changes", multiple=True, metavar="NAME=VALUE", help="A setting of the task.")
def main(text: Path, members: int, steps: int, seeds: str, changes: tuple[str, ...]) -> None:
    torch.set_flush_denormal(True)
    use_data(str(text))
    task = find("text").completed(TASK | parse_settings(changes))
    for seed in map(int, seeds.split(",")):
        began = time.process_time()
        figures = LearningRun(task, members, steps, seed).finish().figures()
        run = {"text": text.name, "members": members, "steps": steps, "seed": seed, "set": " ".join(changes)}
        store(run | figures | {"cpu_s": round(time.process_time() - began)})


if __name__ == "__main__":
    main()
