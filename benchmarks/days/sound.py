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
from pathlib import Path
from random import Random

import click
import torch

from benchmarks.days.__main__ import print_notes
from benchmarks.store import store
from lab.days.friend import Friend
from lab.days.sound import SoundRun, Story, first_stage, task_for
from p2ptrain.protocol.manifest import Manifest

MODEL = "HuggingFaceTB/SmolLM2-135M"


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
