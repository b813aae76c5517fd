"""What the spot check says about true and false updates of a real model.

    python -m benchmarks.simulated.spot_check linux.txt --set size=1m --set batch_size=8 --before 300

After `--before` steps, each kind of update is made from the same weights. The judge then trains as long, and
compares a twelfth of the values. `passes` is the share of `--judges` that give the update standing.
"""

from pathlib import Path
from statistics import fmean

import click
import numpy as np
import torch

from benchmarks.store import store
from p2ptrain.cli.common.context import use_data
from p2ptrain.cli.common.options import parse_settings
from p2ptrain.data.config import EDITION
from p2ptrain.membership.credit.passing import EXAMPLES, EXPECTED
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.shared_effects import WHOLE, Encode, OpenShared, ReadShared
from p2ptrain.protocol.spot_check import Claim, SpotCheck
from p2ptrain.protocol.types import OWN
from p2ptrain.trainer.diloco import rule
from p2ptrain.trainer.diloco.fragments import Fragments
from p2ptrain.trainer.diloco.pieces import MemoryPieces
from p2ptrain.trainer.diloco.weights import SharedWeights
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import find
from p2ptrain.trainer.weights.blobs import MemoryBlobs

FRAGMENTS = 12
PORTION = 16
SETTLING_STEPS = 16
"""The optimiser's momentum must forget the examples of the last update."""


class Member:
    """One trainer plays every part, each on other examples."""

    def __init__(self, task: dict, seed: int, before: int, steps: int) -> None:
        self.pieces = MemoryPieces({})
        setup = Setup(
            task="text", task_config=task, seed=seed, costs=False, threads=1, steps=20 * steps + before
        )
        self.engine = Engine(setup, MemoryBlobs(), share=lambda local, _: SharedWeights(local, self.pieces))
        self.batch = task["batch_size"]
        self.samples = self.engine.perform(Train(before)).samples if before else 0
        self.engine.perform(OpenShared("", FRAGMENTS))
        self.size = Fragments(self.engine.ready().parameters, FRAGMENTS).size(0)

    def train(self, steps: int, batch: int = 0) -> tuple[int, int, rule.Values]:
        """Return the first example, their number, and the update of one fragment."""
        first = self.engine.perform(Train(min(steps, SETTLING_STEPS))).samples
        self.engine.perform(ReadShared("", OWN))
        last = self.engine.perform(Train(steps, batch=batch)).samples
        (piece,) = self.engine.perform(Encode("", 0, ((0, WHOLE),))).pieces
        return first, last - first, rule.decode(self.pieces.read(piece.blob), self.size)

    def claim(self, first: int, count: int, update: rule.Values) -> Claim:
        return Claim(b"", first, count, (self.pieces.put([rule.encode(update)]).blob,), 0)


def claims(member: Member, steps: int, seed: int, *, is_quick: bool) -> dict[str, Claim]:
    _, count, honest = theirs = member.train(steps)
    unread = member.samples + 64 * count
    noise = np.random.default_rng(seed).standard_normal(len(honest), np.float32)
    made = {"honest": theirs, "noise": (unread, count, noise), "copied": (unread + count, count, honest)}
    if not is_quick:
        made["honest, four times the examples"] = member.train(steps, 4 * member.batch)
        begin, _, some = member.train(steps // 8)
        made["an eighth trained"] = begin, count, some
        member.engine.perform(Train(steps))  # past the examples that it has claimed
    made["the judge's own"] = member.train(steps)
    return {name: member.claim(*one) for name, one in made.items()}


@click.command(help=__doc__)
@click.argument("text", type=click.Path(exists=True, path_type=Path))
@click.option("--before", default=300, help="Steps before the check.")
@click.option("--steps", default=32, help="Of an update.")
@click.option("--judges", default=4)
@click.option("--seeds", default="1")
@click.option("--quick", is_flag=True, help="Leave out the updates that need more training.")
@click.option("--set", "changes", multiple=True, metavar="NAME=VALUE", help="A setting of the task.")
def main(
    text: Path, before: int, steps: int, judges: int, seeds: str, quick: bool, changes: tuple[str, ...]
) -> None:
    torch.set_flush_denormal(True)
    use_data(str(text))
    task = find("text").completed({"data": "shared", "edition": EDITION} | parse_settings(changes))
    for seed in map(int, seeds.split(",")):
        member = Member(task, seed, before, steps)
        made = claims(member, steps, seed, is_quick=quick)
        portions = EXAMPLES // PORTION
        scores = []
        for at in range(judges * portions):
            check = SpotCheck("", at, FRAGMENTS, ((0, (0, WHOLE)),), tuple(made.values()), PORTION, PORTION)
            scores.append(member.engine.perform(check).scores)
            member.engine.perform(Train(-(-PORTION // member.batch)))  # to other controls
        for name, found in zip(made, np.array(scores).T, strict=True):
            means = found.reshape(judges, portions).mean(1)
            run = {"set": " ".join(changes), "before": before, "steps": steps, "seed": seed, "update": name}
            store(run | {"score": round(fmean(found), 2), "passes": float((means >= EXPECTED).mean())})


if __name__ == "__main__":
    main()
