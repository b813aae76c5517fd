"""Sound members that really learn, and a watch on what they take for a fault."""

from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from lab.days.computers import Internet
from lab.days.friend import Friend
from lab.days.learning import PARAMETERS, TASK, LearningRun
from lab.days.run import Run, Settings, world_of
from lab.days.schedules import HOUR
from p2ptrain.cli.common.context import use_data
from p2ptrain.models import start
from p2ptrain.planning.group import with_cycles
from p2ptrain.protocol.effects import Effect, Evaluate, Train
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.trainer.task import find

ALARMS = "diverged", "gpu_stopped", "trial_failed", "found_spoilt", "rolled_back"

STEP_S = 6.0
CYCLE_STEPS = 25


@dataclass
class Story:
    """visits: the members, such as `1..3`, and when they come and go. Time is counted in steps.

    planned: the steps of all members together.
    files: by member, in turn.
    """

    task: dict
    files: list[Path]
    visits: list[tuple[str, int, int]]
    planned: int


class Watched(Friend):
    """rise: the most by which its validation loss has been above its lowest so far, as a share."""

    lowest = float("inf")
    rise = 0.0

    def perform(self, effect: Effect) -> Input | None:
        reply = super().perform(effect)
        if isinstance(effect, Evaluate) and effect.tag == "own":
            self.lowest = min(self.lowest, reply.losses[0])
            self.rise = max(self.rise, reply.losses[0] / self.lowest - 1)
        return reply


class SoundRun(LearningRun):
    def __init__(self, story: Story, seed: int, server: float = 100.0) -> None:
        self._story = story
        self._task = story.task
        self._steps = story.planned
        step_h = STEP_S / HOUR
        visits = ",".join(f"{who}:{begin * step_h}-{end * step_h}" for who, begin, end in story.visits)
        settings = Settings(visits, 1, hours=56, plan="group", step_s=(STEP_S,), budget=(1e6,))
        Run.__init__(self, replace(settings, seed=seed, server=server))

    make_visits = Run.make_visits
    finish = Run.finish

    def make_manifest(self) -> Manifest:
        return with_cycles(super().make_manifest(), self._story.planned // CYCLE_STEPS)

    def make_world(self, members: int) -> Internet:
        files = self._story.files

        def learner(number: int) -> Watched:
            return Watched(self.manifest, number, files[number % len(files)])

        world = world_of(self.settings, self.manifest, members, learner)
        world.like = PARAMETERS
        return world

    def count(self, *events: str) -> int:
        return sum(host.note_counts.get(event, 0) for host in self.world.hosts.values() for event in events)

    def figures(self) -> dict[str, object]:
        """`kept` is the share of the members' steps that is in the model."""
        return {
            "rise": round(max(host.learner.rise for host in self.members), 3),
            "probations": self.count("probation_began"),
            "alarms": self.count(*ALARMS),
            "kept": round(max(host.shown for host in self.members) / self._trained, 3),
        }

    @property
    def _trained(self) -> int:
        return sum(host.learner.step for host in self.members)


def task_for(text: Path, **settings: object) -> dict:
    use_data(str(text))
    return find("text").completed(TASK | {"context": 64} | settings)


@cache
def first_stage(text: Path, size: str, steps: int = 2000) -> str:
    """Train a model to the end of its schedule, and return the setting `start` for the next stage."""
    task = task_for(text, size=size)
    learner = Friend(Manifest(name="first", task="text", task_config=task, steps=steps), 0, text)
    learner.perform(Train(steps))
    return start.save(learner._engine._trainer.net, task["schema"])
