"""A scale model that learns: the product's protocol and trainer, in a much shorter fortnight."""

from statistics import fmean

import click
from msgspec.structs import replace

from lab.days import schedules
from lab.days.computers import Internet
from lab.days.run import Run, Settings, world_of
from p2ptrain.data.config import EDITION
from p2ptrain.planning.costs import TOGETHER_OVERHEAD, UPLINK
from p2ptrain.planning.group import CYCLES, with_cycles
from p2ptrain.planning.rounds import sending_s
from p2ptrain.protocol.effects import Effect, Evaluate
from p2ptrain.protocol.inputs import Input, TrainerReady
from p2ptrain.protocol.manifest import Manifest, Plan
from p2ptrain.sim.torch_learner import SCORE, TorchLearner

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
