"""A server and four homes of a release are stopped halfway through a run, and updated. Needs root on Linux.

python -m benchmarks.daemons.update --data my.txt

They begin by the README's three lines. One home updates later than the others.
"""

import hashlib
import json
import re
import sys
from pathlib import Path

import click
from safetensors import safe_open
from safetensors.numpy import load_file

from benchmarks.daemons.homes import Home, each
from benchmarks.daemons.joining import found_in_public, laboratory
from benchmarks.store import store
from lab.released import source
from p2ptrain.control.api import Status

PATIENCE_S = 1500.0
ROUTERS = {"ann": "port-preserving", "bob": "port-preserving", "cem": "symmetric", "dee": "port-preserving"}


def require(holds: object, what: str) -> None:
    if not holds:
        raise click.ClickException(what)


def share_done(status: Status) -> float:
    return status.progress.steps / status.progress.goal if status.progress else 0.0


def stored_step(home: Home) -> int:
    (file,) = home.home.glob("swarms/*/checkpoint/checkpoint.safetensors")
    with safe_open(file, "np") as checkpoint:
        return json.loads(checkpoint.metadata()["facts"])["step"]


def update(home: Home) -> None:
    home.environment["PYTHONPATH"] = str(source.ROOT)
    if home.name == "server":
        home.run("bootstrap", "-d")
        return
    step = stored_step(home)
    home.run("start", "-d")
    home.until(lambda it: it.notes.get("trainer_ready"))
    began = re.findall(r"trainer_ready step=(\d+)", home.run("logs", "-n", "200"))[-1]
    require(int(began) == step > 0, f"{home.name} began at step {began}, not {step}")


def exported_hash(home: Home) -> str:
    """Hash the tensors. The file's header also has the member's own step."""
    home.run("export", "-o", "model.safetensors")
    tensors = load_file(home.folder / "model.safetensors")
    return hashlib.sha256(b"".join(tensors[name].tobytes() for name in sorted(tensors))).hexdigest()[:16]


@click.command(help=__doc__)
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--release", default="e70bf9e1")
@click.option("--tokens", default="12M")
def main(data: Path, release: str, tokens: str) -> None:
    words = ["--task=text", "--data", data, "--share-data", "--people=4", "--set=size=140k"]
    with laboratory() as (lab, folder):
        released = source.unpack(release, folder / "release")
        server = Home(lab, folder, "server", "open").set_up(released)
        homes = [Home(lab, folder, *one).set_up(released) for one in ROUTERS.items()]
        for one in (server, *homes):
            one.program = sys.executable, "-m", "p2ptrain"
            one.run("config", "set", "name", one.name)
        _, link = found_in_public(homes[0], server, *words, f"--tokens={tokens}")
        each(homes[1:], lambda one: one.run("join", link, "-d", answers="y\n"))
        each(homes, lambda one: one.until(lambda it: it.node.samples and share_done(it) >= 0.5, PATIENCE_S))
        before = homes[0].status
        each([*homes, server], lambda one: one.run("stop"))

        *updated, late = homes
        update(server)
        late.run("start", "-d")
        each(updated, update)
        for one in (server, *updated):
            one.until(lambda it: [other.name for other in it.other_versions] == [late.name])
            require(f"{late.name} must update" in one.run("status"), f"{one.name} names nobody")
        meanwhile = homes[0].until(lambda it: share_done(it) >= share_done(before) + 0.1, PATIENCE_S)
        late.run("stop")
        update(late)

        ended = each(homes, lambda one: one.until(lambda it: it.node.state == "finished", PATIENCE_S))
        require(not any(one.other_versions for one in ended), "a member is still named")
        hashes = each(homes, exported_hash)
        require(len(set(hashes)) == 1, f"they export different weights: {hashes}")
    seen = {"stopped": before, "without_one": meanwhile, "ended": ended[0]}
    stages = {
        name: {"done": round(share_done(one), 2), "loss": round(one.node.loss, 3)}
        for name, one in seen.items()
    }
    store({"release": release, "strategy": before.swarm.strategy, **stages, "hash": hashes[0]})


if __name__ == "__main__":
    main()
