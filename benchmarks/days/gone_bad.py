"""Three of five members with standing go bad late in a run. What is the test loss, beside their just leaving?

    python -m benchmarks.days.gone_bad linux.txt --seeds 1,2

It is the scale model of `crowd.py`, planned for all five. `minus` reverses the three's updates, and `noise`
replaces them.
"""

from pathlib import Path

import click
import torch
from msgspec.structs import replace

from benchmarks.days.crowd import HOURS, CrowdRun
from benchmarks.store import store
from lab.days.learning import TASK
from lab.days.schedules import HOUR, Visit
from p2ptrain.cli.common.context import use_data
from p2ptrain.sim.faults import Poison
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.trainer.task import find

MEMBERS, BAD = 5, 3
LATE = 0.64
"""The share of the run's tokens after which they go bad."""


class GoneBad(CrowdRun):
    planned = MEMBERS

    def make_visits(self) -> list[Visit]:
        return [Visit(one.member, one.begin, 4 * HOURS * HOUR) for one in super().make_visits()]

    def finish_with(self, lie: str) -> dict[str, object]:
        self.world.run_until(lambda: self.tokens >= LATE * self.manifest.tokens, 2 * HOURS * HOUR)
        honest, bad = self.members[:-BAD], self.members[-BAD:]
        standings = engine_of(self.server).member.standings
        had_standing = sum(standings.has(host.peer) for host in bad)
        self.world.faults = replace(self.world.faults, role="contributor")  # or they would also send junk
        for host in bad:
            if lie == "leave":
                host.leave(host.learner.visit)
            else:
                host.lies = True
                host.learner.poison, host.learner.lies_as = Poison(lie), "contributor"
        self.finish().world.run_until(lambda: honest[0].note_counts.get("finished"), self.world.now + HOUR)
        return self.figures() | {
            "had_standing": had_standing,
            "has_standing": sum(standings.has(host.peer) for host in bad),
            "honest_probations": sum(host.note_counts.get("probation_began", 0) for host in honest),
        }


@click.command(help=__doc__)
@click.argument("text", type=click.Path(exists=True, path_type=Path))
@click.option("--lies", default="leave,minus")
@click.option("--steps", default=500, help="Of each member.")
@click.option("--seeds", default="1,2")
def main(text: Path, lies: str, steps: int, seeds: str) -> None:
    torch.set_flush_denormal(True)
    use_data(str(text))
    task = find("text").completed(TASK)
    for seed in map(int, seeds.split(",")):
        for lie in lies.split(","):
            figures = GoneBad(task, MEMBERS, steps, seed).finish_with(lie)
            store({"text": text.name, "lie": lie, "steps": steps, "seed": seed} | figures)


if __name__ == "__main__":
    main()
