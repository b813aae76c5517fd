"""What strangers do to a public run that was planned for four, with a model that learns.

    python -m benchmarks.days.crowd linux.txt --members 4,8,20 --seeds 1,2
    python -m benchmarks.days.crowd linux.txt --liars 5 --lie minus

It is the scale model of `learning.py`, with spot checks, and with its evenings in one piece. All but the
founder are visitors. A liar claims a member's whole work, and sends its update reversed (`minus`), or
`noise` in its place.
"""

from pathlib import Path
from random import Random

import click
import torch
from msgspec.structs import replace

from benchmarks.store import store
from lab.days import schedules
from lab.days.learning import TASK, Learner, LearningRun
from p2ptrain.cli.common.context import use_data
from p2ptrain.protocol.manifest import Dates, Manifest
from p2ptrain.sim.faults import Poison
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.trainer.task import find

PLANNED = 4
HOURS = 4.0


class CheckingLearner(Learner):
    """Only its updates are poisoned, or it would find its own best weights spoilt, and stop."""

    can_check = True
    poison: Poison | None = None


class CrowdRun(LearningRun):
    """The last `liars` of its members lie."""

    planned = PLANNED
    learner = CheckingLearner

    def __init__(
        self, task: dict, members: int, steps: int, seed: int, liars: int = 0, lie: str = "minus"
    ) -> None:
        super().__init__(task, members + liars, steps, seed)
        for host in self.members[members:]:
            host.lies = True
            host.learner.poison, host.learner.lies_as = Poison(lie), "contributor"
        self.world.faults = replace(self.world.faults, role="contributor")  # or they would also send junk

    def make_visits(self) -> list[schedules.Visit]:
        return schedules.parse(
            Random(self.settings.seed), f"0:0-{2 * HOURS},1..{self.settings.members - 1}:0.02-{2 * HOURS}"
        )

    def make_manifest(self) -> Manifest:
        manifest = super().make_manifest()
        dates = Dates(0, round(HOURS * schedules.HOUR), manifest.tokens, 100 * manifest.tokens)
        return replace(manifest, plan=replace(manifest.plan, hours=HOURS, dates=dates))

    def figures(self) -> dict[str, object]:
        """`time` is a share of the planned one, and `failing` counts the members that have failed."""
        figures = super().figures()
        standings = engine_of(self.server).member.standings
        failing = sum(standings.has_failed(host.peer) for host in self.members)
        time = round(self.ended_at / (HOURS * schedules.HOUR), 3)
        return {key: figures[key] for key in ("loss", "tokens", "rollbacks")} | {
            "time": time,
            "failing": failing,
        }


@click.command(help=__doc__)
@click.argument("text", type=click.Path(exists=True, path_type=Path))
@click.option("--members", default="4")
@click.option("--liars", default=0)
@click.option("--lie", default="minus", type=click.Choice(["minus", "noise"]))
@click.option("--steps", default=500, help="Of each planned member.")
@click.option("--seeds", default="1,2")
def main(text: Path, members: str, liars: int, lie: str, steps: int, seeds: str) -> None:
    torch.set_flush_denormal(True)
    use_data(str(text))
    task = find("text").completed(TASK)
    for seed in map(int, seeds.split(",")):
        for count in map(int, members.split(",")):
            run = {
                "text": text.name,
                "members": count,
                "liars": liars and f"{liars} {lie}",
                "steps": steps,
                "seed": seed,
            }
            store(run | CrowdRun(task, count, steps, seed, liars, lie).finish().figures())


if __name__ == "__main__":
    main()
