"""Sound members, real learning, and reasons for the loss to rise: is anybody stopped, or work rolled back?

    python -m benchmarks.days.sound plays.txt other.txt --seeds 1,2 --store

\b
stage       four members go on from a finished model, and two of them come late
chats       a finished model learns answers that are nearly all alike
passes      three passes over a short text
pretrained  an open model is continued, through its warm-up
twelve      a member goes on from a finished model alone, eleven join and leave, and a newcomer follows
files       members have different files
"""

import json
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from random import Random

import click
import torch

from benchmarks.days.__main__ import print_notes
from benchmarks.days.computers import Internet
from benchmarks.days.learning import PARAMETERS, TASK, LearningRun
from benchmarks.days.own_texts import Friend
from benchmarks.days.run import Run, Settings, world_of
from benchmarks.days.schedules import HOUR
from benchmarks.store import store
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

MODEL = "HuggingFaceTB/SmolLM2-135M"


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


def stage(texts: list[Path], size: str, folder: Path) -> Story:
    task = task_for(texts[0], size=size, start=first_stage(texts[0], size))
    return Story(task, texts[:1], [("0..1", 0, 400), ("2", 0, 20), ("2..3", 200, 400)], planned=4000)


def chats(texts: list[Path], size: str, folder: Path) -> Story:
    rng = Random(1)
    file = folder / "chats.jsonl"
    with file.open("w") as lines:
        for number in range(6000):
            answer = f"It is {rng.choice(['open', 'shut'])}, my lord, and the watch is set for the night."
            turns = [{"role": "user", "content": f"Gate {number}?"}, {"role": "assistant", "content": answer}]
            print(json.dumps({"messages": turns}), file=lines)
    task = task_for(file, size=size, start=first_stage(texts[0], size))
    return Story(task, [file], [("0..1", 0, 350), ("2", 250, 350)], planned=1500)


def passes(texts: list[Path], size: str, folder: Path) -> Story:
    file = folder / "short.txt"
    file.write_text(texts[0].read_text("utf-8")[:150_000], "utf-8")
    task = task_for(file, size=size)
    learner = Friend(Manifest(name="short", task="text", task_config=task), 0, file)
    steps = 3 * len(learner._engine._trainer._examples) // task["batch_size"]
    return Story(task, [file], [("0..1", 0, steps)], planned=steps)


def pretrained(texts: list[Path], size: str, folder: Path) -> Story:
    settings = {"model": MODEL, "lora": 8, "recipe": "continue", "context": 32, "batch_size": 2}
    task = task_for(texts[0], size="", edition=0, **settings)
    return Story(task, texts[:1], [("0..1", 0, 100)], planned=1000)


def twelve(texts: list[Path], size: str, folder: Path) -> Story:
    task = task_for(texts[0], size=size, start=first_stage(texts[0], size))
    return Story(task, texts[:1], [("0", 0, 1600), ("1..11", 1000, 1250), ("12", 1500, 1600)], planned=8000)


def files(texts: list[Path], size: str, folder: Path) -> Story:
    task = task_for(texts[0], size=size, data="own")
    return Story(task, texts, [("0", 0, 400), ("1", 200, 700), ("0", 600, 700)], planned=4000)


STORIES: dict[str, Callable[[list[Path], str, Path], Story]] = {
    one.__name__: one for one in (stage, chats, passes, pretrained, twelve, files)
}


@click.command(help=__doc__)
@click.argument("texts", nargs=2, type=click.Path(exists=True, path_type=Path))
@click.option("--story", "stories", multiple=True, type=click.Choice(list(STORIES)), default=list(STORIES))
@click.option("--size", default="140k")
@click.option("--seeds", default="1,2")
@click.option("--events", is_flag=True, help="Also print what each member has logged.")
@click.option("--store", "stores", is_flag=True, help="Add the figures to benchmarks/results.")
def main(
    texts: tuple[Path, ...], stories: tuple[str, ...], size: str, seeds: str, events: bool, stores: bool
) -> None:
    torch.set_flush_denormal(True)
    with tempfile.TemporaryDirectory() as folder:
        for name in stories:
            story = STORIES[name](list(texts), size, Path(folder))
            for seed in map(int, seeds.split(",")):
                began = time.process_time()
                run = SoundRun(story, seed).finish()
                if events:
                    print_notes(run)
                about = {"story": name, "model": story.task.get("model") or size, "seed": seed}
                cpu_s = round(time.process_time() - began)
                (store if stores else click.echo)(about | run.figures() | {"cpu_s": cpu_s})


if __name__ == "__main__":
    main()
