"""Four PCs run five experiments of examples/unet.py, as OWN.md says. Needs root on Linux.

python -m benchmarks.daemons.series

The third changes the code, which reaches one PC late. The fourth finds a PC switched off. After its `join`,
a member gets only that code, and the start with which a service would bring it back.
"""

import hashlib
import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import click
import psutil
from safetensors.numpy import load_file
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from benchmarks.daemons.homes import ROOT, Home, each
from benchmarks.daemons.joining import laboratory
from benchmarks.daemons.update import require
from benchmarks.store import store
from p2ptrain.home import history, stages
from p2ptrain.home.swarms import Swarms

NAMES = ("ann", "bob", "cem", "dee")


def code_of(pc: Home) -> Path:
    return pc.folder / "unet.py"


def trains_in(pc: Home, stage: int) -> None:
    pc.until(lambda it: it.progress.stage == stage and it.node.step)


def switch_off(pc: Home) -> None:
    daemon = psutil.Process(pc.status.pid)
    for one in (*daemon.children(recursive=True), daemon):
        one.kill()


def switch_on(pc: Home) -> None:
    """A service starts in a folder that lacks the task."""
    folder, pc.folder = pc.folder, Path("/")
    pc.run("start", "-d", "--started-by", "systemd")
    pc.folder = folder


def exported_hash(pc: Home, stage: int) -> str:
    pc.run("export", "--stage", stage, "-o", "model.safetensors")
    tensors = load_file(pc.folder / "model.safetensors")
    return hashlib.sha256(b"".join(tensors[name].tobytes() for name in sorted(tensors))).hexdigest()[:16]


def gaps_s(pc: Home) -> list[float]:
    """Return the time from the end of each experiment to the first step of the next, as recorded."""
    folder = Swarms(pc.home / "swarms").find(None)
    runs = [history.read(stages.run_folder(folder, stage)) for stage in stages.manifests(folder)]
    return [
        round(
            next(one.time for one in after if one.step)
            - next(one.time for one in before if one.state == "finished"),
            1,
        )
        for before, after in pairwise(runs)
    ]


@click.command(help=__doc__)
@click.option("--steps", default=300)
def main(steps: int) -> None:
    with laboratory() as (lab, folder), ThreadPoolExecutor(1) as shell:
        ann, bob, cem, dee = pcs = [Home(lab, folder, name, "open").set_up(ROOT) for name in NAMES]
        for pc in pcs:
            pc.run("config", "set", "name", pc.name)
            shutil.copy(ROOT / "examples" / "unet.py", code_of(pc))
        began = time.monotonic()
        ann.run("start", "-d", "--task", "unet:task", "--name", "lab", "--steps", steps)
        invite = json.loads(ann.run("invite", "--uses", 3, "--json", "-q"))["invite"]
        each(pcs[1:], lambda pc: pc.run("join", invite, "--trust", "unet:task", "--follow", "--yes", "-d"))

        def queue(name: str, *words: str) -> None:
            ann.run("swarm", "next", "--name", name, "--wait", *words)

        queue("fast", "--fresh", "--set", "lr=0.01")

        changed = code_of(ann).read_text("utf-8").replace("losses + 1 - dice", "2 * losses + 1 - dice")
        for pc in (ann, bob, cem):
            code_of(pc).write_text(changed, "utf-8")
        third = shell.submit(queue, "weighted", "--fresh", "--set", "lr=0.01")
        ann.until(lambda it: any(one.state == "other_code" for one in it.account.members))
        require("other code" in ann.run("peers"), "the roster does not say what differs")
        code_of(dee).write_text(changed, "utf-8")
        trains_in(dee, 3)
        third.result()

        switch_off(cem)
        queue("narrow", "--fresh", "--set", "lr=0.01", "--set", "width=4")
        switch_on(cem)
        queue("narrow-longer")
        queue("fast", "--fresh", "--set", "lr=0.01")  # the loop is run again
        each(pcs, lambda pc: pc.until(lambda it: it.progress.stage == 5 and it.node.state == "finished"))
        minutes = (time.monotonic() - began) / 60

        ann.run("swarm", "compare", "--tensorboard", "runs")
        comparison = json.loads(ann.run("swarm", "compare", "--json"))
        dice = [run["validation"]["dice"] for run in comparison["runs"]]
        require(len(dice) == 5 and dice[comparison["best"] - 1] == max(dice), "the best is not named")
        for run in sorted((ann.folder / "runs").iterdir()):
            require(EventAccumulator(str(run)).Reload().Scalars("validation/dice")[1:], f"{run} has no curve")
        for pc in pcs:
            code_of(pc).unlink()
        hashes = [exported_hash(ann, stage) for stage in range(1, 6)]
        require(len(set(hashes)) == 5, "two experiments have one model")
        require([exported_hash(bob, stage) for stage in range(2, 6)] == hashes[1:], "bob has other models")
        require(exported_hash(cem, 5) == hashes[-1], "the PC that was off has another model")
        figures = {"dice": [round(one, 3) for one in dice], "best": comparison["best"], "gaps_s": gaps_s(ann)}
    store({"steps": steps, "minutes": round(minutes, 1), **figures})


if __name__ == "__main__":
    main()
