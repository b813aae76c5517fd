"""Measures what rehearsing costs a large file of chats: the loss on its held-out ones, with it and without.

python -m benchmarks.chats.large gsm8k-train.jsonl
"""

from math import inf
from pathlib import Path

import click
import torch

from benchmarks.chats.judging import BASE
from benchmarks.store import store
from p2ptrain.tasks import text
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.solo import SoloRun

TESTED = 96


def loss_after(data: Path, steps: int, *, rehearse: bool) -> float:
    settings = text.task.completed({"model": BASE, "lora": 8, "memorise": rehearse, "rehearse": rehearse})
    setup = Setup(task="text", task_config=settings, steps=steps, device="cpu", threads=1, precision="auto")
    run = SoloRun(setup)
    list(run.train(inf, lambda: False))
    return round(run.parts.evaluator.score(run.parts.splits.test.first(TESTED)).loss, 4)


@click.command(help=__doc__)
@click.argument("data", type=click.Path(exists=True, path_type=Path))
@click.option("--steps", default=60)
def main(data: Path, steps: int) -> None:
    torch.set_num_threads(1)
    folders.set_user_data(str(data))
    store(
        {"with": loss_after(data, steps, rehearse=True), "without": loss_after(data, steps, rehearse=False)}
    )


if __name__ == "__main__":
    main()
