"""The yardstick of `learning.py`: one computer, with its batch, learning rate and schedule tuned.

    python -m benchmarks.days.alone linux.txt

It is tuned for each length, on the very test data. Steps are counted in a member's batches.
"""

from pathlib import Path

import click
import torch

from benchmarks.store import store
from lab.days.learning import TASK
from p2ptrain.cli.common.context import use_data
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.solo_curve import SoloCurve
from p2ptrain.trainer.task import find


@click.command(help=__doc__)
@click.argument("text", type=click.Path(exists=True, path_type=Path))
@click.option("--doublings", default=4, help="From 750 steps to the longest run.")
def main(text: Path, doublings: int) -> None:
    torch.set_flush_denormal(True)
    use_data(str(text))
    curve = SoloCurve(Manifest(name="alone", task="text", task_config=find("text").completed(TASK)))
    curve.point(doublings)
    store({"text": text.name, "points": curve.points})


if __name__ == "__main__":
    main()
