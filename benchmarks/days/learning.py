"""The loss after a fortnight of evenings: the product's protocol and trainer, with a model that learns.

    python -m benchmarks.days.learning linux.txt --seeds 1,2 --steps 1500

It is a scale model of twelve RTX 4060s that train `350m`. Steps take as long, and the run has as many visits
and cycles. Evenings, nights and transfers are all a fourteenth as long, so each member takes 2,000 steps in
place of 28,000. Fixed waits are not shortened. With other --steps, the GPUs are faster or slower.
"""

import time
from pathlib import Path
from statistics import fmean

import click
import torch
from msgspec.structs import replace

from benchmarks.days import schedules
from benchmarks.days.computers import Internet
from benchmarks.days.run import Run, Settings, world_of
from benchmarks.store import store
from p2ptrain.cli.common.context import use_data
from p2ptrain.cli.common.options import parse_settings
from p2ptrain.data.config import EDITION
from p2ptrain.planning.costs import TOGETHER_OVERHEAD, UPLINK
from p2ptrain.planning.group import CYCLES, with_cycles
from p2ptrain.planning.rounds import sending_s
from p2ptrain.protocol.effects import Effect, Evaluate
from p2ptrain.protocol.inputs import Input, TrainerReady
from p2ptrain.protocol.manifest import Manifest, Plan
from p2ptrain.sim.torch_learner import SCORE, TorchLearner
from p2ptrain.trainer.task import find

SHORTER = 14
PARAMETERS = 350 * 10**6 // SHORTER

TASK = {"data": "shared", "size": "140k", "batch_size": 4, "edition": EDITION}


class Learner(TorchLearner):
    """It makes no spot checks, and a member's own evaluations are short, to save a third of the time."""

    visit: schedules.Visit
    can_check = False

    def ready(self) -> TrainerReady:
        return replace(super().ready(), can_check=self.can_check)

    def perform(self, effect: Effect) -> Input | None:
        if isinstance(effect, Evaluate) and effect.tag != SCORE:
            effect = replace(effect, examples_max=16)
        return super().perform(effect)


class LearningRun(Run):
    """`task` has the completed settings of `text`, and `steps` are each member's.

    planned: the people that the plan counts on; 0 for all members.
    """

    planned = 0
    learner = Learner

    def __init__(self, task: dict, members: int, steps: int, seed: int, days: int = 14) -> None:
        self._task = task
        self._steps = steps
        step_s = days * Settings.hours * schedules.HOUR / SHORTER / steps / TOGETHER_OVERHEAD
        super().__init__(
            Settings(
                members=members,
                days=days,
                zones=1,
                plan="group",
                fragments=4,
                step_s=(step_s,),
                seed=seed,
                budget=(1e6,),
            )
        )

    def make_visits(self) -> list[schedules.Visit]:
        visits = super().make_visits()
        return [schedules.Visit(one.member, one.begin / SHORTER, one.end / SHORTER) for one in visits]

    def make_manifest(self) -> Manifest:
        settings = self.settings
        people = self.planned or settings.members
        tokens = people * self._steps * self._task["batch_size"] * self._task["context"]
        plan = Plan(
            parameters=PARAMETERS,
            device="card",
            step_s=settings.step_s[0],
            exchange_s=sending_s(PARAMETERS, UPLINK),
            people=people,
            hours=settings.hours / SHORTER,
        )
        manifest = Manifest(
            name="days",
            task="text",
            task_config=self._task,
            strategy="diloco",
            strategy_config={"fragments": settings.fragments, "interval": 1},
            spread_config={"period_s": 10.0},
            seed=settings.seed,
            tokens=tokens,
            plan=plan,
        )
        return with_cycles(manifest, CYCLES * settings.days // 14)

    def make_world(self, members: int) -> Internet:
        world = world_of(
            self.settings, self.manifest, members, lambda number: self.learner(self.manifest, number)
        )
        world.like = PARAMETERS
        return world

    @property
    def tokens(self) -> float:
        steps = self.server.node.view(self.world.now, with_peers=False).swarm_step
        return self.manifest.step_tokens * (steps + self.server.node.context.shared_state.surplus_steps)

    def finish(self) -> LearningRun:
        self.world.run_until(lambda: self.ended_at is not None, max(one.end for one in self.visits))
        return self

    def figures(self) -> dict[str, object]:
        """Traffic is as it would be at full size. `trained` includes what was lost."""
        finished = next((one for one in self.members if one.note_counts.get("finished")), None)
        if finished is None:
            raise click.ClickException(f"the run did not end; it has {self.tokens:,} tokens")
        return {
            "loss": round(finished.learner.score()[0], 4),
            "tokens": self.tokens,
            "trained": sum(one.learner.step for one in self.members) * self.manifest.step_tokens,
            "days": round(SHORTER * self.ended_at / schedules.HOUR / 24, 1),
            "sent_gb": round(SHORTER * fmean(one.bytes_sent for one in self.members) / 1e9, 1),
            "probations": sum(one.note_counts.get("probation_began", 0) for one in self.members),
            "setbacks": sum(one.note_counts.get("diverged", 0) for one in self.members),
            "rollbacks": self.server.note_counts.get("rolled_back", 0),
        }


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
