"""Runs real daemons on loopback, by the commands that a user types."""

import csv
import hashlib
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psutil

from benchmarks.pictures.folders import CLASSES, FRIENDS, percent_right
from p2ptrain.bench.local_swarm import CONFIG, LocalDaemon, folder_of
from p2ptrain.system.polling import poll

PATIENCE_S = 3600.0
SETTINGS = CONFIG.replace("lan = false", "lan = false\nmap_port = false") + "compile = false\n"


@contextmanager
def daemons(folder: Path, *names: str) -> Iterator[list[LocalDaemon]]:
    with ExitStack() as stack:
        made = [LocalDaemon(folder / f"home-{name}", SETTINGS) for name in names]
        for one in made:
            stack.callback(one.stop)
        yield made


def create(founder: LocalDaemon, data: Path, settings: list[str], *options: str) -> None:
    founder.command(
        "swarm",
        "create",
        "--task=pictures",
        f"--data={data}",
        *options,
        *(f"--set={one}" for one in settings),
    )


def finish(*members: LocalDaemon) -> None:
    def has_finished() -> bool:
        time.sleep(0.5)
        return all(one.refresh() and one.finished for one in members)

    if not poll(has_finished, PATIENCE_S):
        raise TimeoutError([one.status and one.status.node.reason for one in members])


def cpu_s(member: LocalDaemon) -> float:
    """Return the time of the daemon and its trainers, with their start."""
    daemon = psutil.Process(member.client.endpoint.pid)
    return sum(sum(one.cpu_times()[:4]) for one in (daemon, *daemon.children()))


def judged(folder: Path, members: list[LocalDaemon]) -> dict[str, Any]:
    """Have each member predict the unseen pictures. `predictions` has a digest for each different outcome."""
    digests = set()
    for member in members:
        member.command("try", str(folder / "unseen"), "-o", str(file := member.home / "guesses.csv"))
        rows = list(csv.DictReader(file.read_text("utf-8-sig").splitlines()))
        pairs = [(row["file"].partition("/")[0], row["predicted class"]) for row in rows]
        digests.add(hashlib.sha256(repr(pairs).encode()).hexdigest()[:8])
    return percent_right(pairs) | {"predictions": sorted(digests)}


def together(folder: Path, settings: list[str], steps: int, judges: int) -> dict[str, Any]:
    """All three are online, and begin at the same moment."""
    with daemons(folder, *FRIENDS) as members:
        founder, *friends = members
        create(
            founder,
            folder / "ann",
            [*settings, f"classes={','.join(CLASSES)}"],
            f"--steps={steps}",
            "--seed=1",
        )
        founder.start("start", "--paused")
        for name, friend in zip(list(FRIENDS)[1:], friends, strict=True):
            friend.command("join", founder.invite(), "--yes", "--no-start", f"--data={folder / name}")
            friend.start("start", "--paused")
        poll(
            lambda: all(
                one.refresh() and sum(peer.connected for peer in one.status.node.peers) == 2
                for one in members
            ),
            60,
        )
        began = time.monotonic()
        for one in members:
            one.client.resume()
        finish(*members)
        figures = {
            "seconds": round(time.monotonic() - began),
            "cpu_s": round(sum(map(cpu_s, members))),
            "bytes": [one.bytes[0] for one in members],
            "outcome": founder.status.node.reason,
        }
        for one in members:
            one.stop()
        return judged(folder, members[-judges:]) | figures


def in_turns(folder: Path, settings: list[str]) -> dict[str, Any]:
    """Each leaves as soon as it has finished, and the first two come once more. Only a server stays.

    The bytes leave out the base, which the founder sends to the server.
    """
    with daemons(folder, *FRIENDS, "server") as (*members, server):
        ann, bob, cem = members
        with serving(server) as code:
            create(ann, folder / "ann", [*settings, f"classes={','.join(CLASSES)}"], "--seed=1")
            sent = dict.fromkeys(members, 0)
            sent[ann] -= folder_of(ann).manifest().task_config["base_bytes"]
            spent, began, link = 0.0, time.monotonic(), ""
            for member in (ann, cem, bob, ann, cem):
                if link and not (member.home / "swarms").exists():
                    data = folder / member.home.name.removeprefix("home-")
                    member.command("join", link, "--yes", "--no-start", f"--data={data}")
                member.start()
                if not link:
                    member.command("publish", f"--server={code}@127.0.0.1", "--yes")
                    link = folder_of(member).swarm_state().profile.invite
                finish(member)
                sent[member] += member.bytes[0]
                spent += cpu_s(member)
                member.stop()
            seconds = round(time.monotonic() - began)
        return judged(folder, members) | {
            "seconds": seconds,
            "cpu_s": round(spent),
            "bytes": [*sent.values()],
        }


@contextmanager
def serving(server: LocalDaemon) -> Iterator[str]:
    """Run a server on which torch cannot be imported, and yield its code for pairing."""
    blocker = server.home / "blocked" / "torch.py"
    blocker.parent.mkdir()
    blocker.write_text("raise ImportError('a server has no torch')\n", "utf-8")
    command = [sys.executable, "-m", "p2ptrain", "--home", str(server.home)]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(blocker.parent), *sys.path])}
    said = subprocess.run(
        [*command, "bootstrap", "--pair", "-d"], env=environment, capture_output=True, text=True, check=True
    )
    try:
        yield re.search(r'--server "?([^@ ]+)@', said.stdout + said.stderr)[1]
    finally:
        server.command("stop")


def alone(folder: Path, data: Path, settings: list[str]) -> dict[str, Any]:
    """One person solves a head. Follow the trainer's memory, and the progress that `status` shows."""
    with daemons(folder, "ann") as (member,):
        began = time.monotonic()
        create(member, data, settings)
        member.start()
        memory: dict[int, int] = {}
        most = 0
        while not (member.refresh() and member.finished):
            status = member.status
            if status.trainer_pid:
                used = psutil.Process(status.trainer_pid).memory_info().rss
                most = max(most, used)
                if shown := re.search(r"summarising your pictures, (\d+) %", status.node.activity):
                    memory[int(shown[1])] = used
            time.sleep(0.5)
        return {
            "seconds": round(time.monotonic() - began),
            "percentages_shown": len(memory),
            "memory_first": next(iter(memory.values())),
            "memory_last": memory[max(memory)],
            "memory_most": most,
            "summary_bytes": max(one.stat().st_size for one in (folder_of(member).path / "head").iterdir()),
            "right": round(100 * member.status.node.test_accuracy, 1),
        }
