"""A member's whole life, with two real daemons and a server in network namespaces. Needs root on Linux.

\b
    python -m benchmarks.daemons.life --data my.txt --size 1m
    python -m tests.hollow --python -m benchmarks.daemons.life --data my.txt --size 350m --context 1024

They start, join by snapshot, exchange, evaluate, roll back, answer `try`, export, and go on to a next stage.
"""

import json
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import click

from benchmarks.daemons.joining import User, found_in_public, laboratory
from benchmarks.store import store
from lab.hollow import card
from lab.net.nat_lab import Lab
from p2ptrain.control.api import Status

PATIENCE_S = 1800.0

OF_THE_CARD = "LD_PRELOAD", "TRITON_LIBCUDA_PATH", "TRITON_HOME", "TORCHINDUCTOR_CACHE_DIR", "CXX"

SETBACKS = "trainer_lost", "trainer_stopped", "learn_failed", "peer_charged"


def user_of(lab: Lab, folder: Path, name: str) -> User:
    """Return somebody on a fast line, whose GPU is this process's, and can be made faulty."""
    user = User(lab, folder, name, "open")
    user.program = sys.executable, "-m", "p2ptrain"
    user.environment |= {one: os.environ[one] for one in OF_THE_CARD if one in os.environ}
    user.environment["PYTHONPATH"] = str(Path(__file__).with_name("faulty"))
    return user


def shared_round(status: Status) -> int:
    """Return the round in which the member trains with another; 0 if there is none."""
    words = status.node.activity.replace(",", "").split()
    is_together = words[:1] == ["round"] and status.node.together.is_mixing
    return int(words[1]) if is_together else 0


def peak_bytes(status: Status) -> int:
    """Of the daemon and its trainer, in RAM."""
    total = 0
    for pid in filter(None, (status.pid, status.trainer_pid)):
        with suppress(OSError):
            total += 1024 * int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0])
    return total


class Life:
    """Runs the steps in order, and collects their figures."""

    def __init__(self, server: User, founder: User, member: User) -> None:
        self.server = server
        self.founder = founder
        self.member = member
        self.figures: dict[str, object] = {}

    def until(self, user: User, condition: Callable[[Status], object]) -> Status:
        status = user.until(lambda it: condition(it) or any(map(it.notes.get, SETBACKS)), PATIENCE_S)
        if any(map(status.notes.get, SETBACKS)):
            user.run("logs", "-n", "40")
            raise click.ClickException(f"{user.name} has had a setback: {status.notes}")
        return status

    def exchange(self, rounds: int) -> None:
        """Wait for so many more rounds in which both train."""
        wanted = shared_round(self.until(self.member, shared_round)) + rounds
        for user in (self.founder, self.member):
            self.until(user, lambda it: shared_round(it) >= wanted)

    def start(self, *words: object) -> str:
        _, link = found_in_public(self.founder, self.server, *words)
        first = self.until(self.founder, lambda it: it.node.loss is not None)
        self.figures |= {"parameters": first.node.parameters, "first_loss": round(first.node.loss, 3)}
        self.until(self.server, lambda it: it.notes.get("caught_up"))
        return link

    def join(self, link: str) -> None:
        self.member.run("join", link, answers="y\n")
        # A member that comes within the first rounds replays them, and logs no `caught_up`.
        self.until(self.member, lambda it: it.notes.get("shared") and it.node.step)

    def roll_back(self) -> None:
        """A hollow card has no values that could go bad, so the founder orders it."""
        self.until(self.server, lambda it: it.notes.get("kept_snapshot"))
        self.founder.run("swarm", "snapshots", "--json", "snapshots.json")
        kept = json.loads((self.founder.folder / "snapshots.json").read_text())["snapshots"]
        caught_up = self.until(self.member, bool).notes.get("caught_up", 0)
        self.founder.run("swarm", "restore", kept[-1]["id"], "--yes")
        self.until(self.member, lambda it: it.node.rollbacks and it.notes.get("caught_up", 0) > caught_up)

    def use_the_model(self, text: Path) -> None:
        member = self.member
        saves = self.until(member, bool).notes.get("saved", 0)
        began = time.monotonic()
        member.run("try", "The")
        self.figures["try_s"] = round(time.monotonic() - began)
        self.figures["checkpoints_for_try"] = self.until(member, bool).notes.get("saved", 0) - saves
        (member.folder / "unseen.txt").write_bytes(text.read_bytes()[-2000:])
        member.run("evaluate", "--data", "unseen.txt")
        member.run("export", "--last", "--as", "gguf", "-o", "model")
        self.figures["gguf_mb"] = round((member.folder / "model" / "model.gguf").stat().st_size / 1e6)

    def note(self, name: str) -> None:
        seen = [self.until(user, lambda it: it.node.loss is not None) for user in (self.founder, self.member)]
        logs = [user.run("logs", "-n", "1000") for user in (self.founder, self.member)]
        self.member.run("status")
        self.figures[name] = {
            "loss": [round(one.node.loss, 3) for one in seen],
            "round": shared_round(seen[1]),
            "tuned": [log.rpartition("tuned: ")[2].partition("\n")[0] for log in logs],
            "recomputed": any("computed twice to save" in log for log in logs),
            "warnings": sorted({warning for one in seen for warning in one.warnings}),
            "ram_gb": [round(peak_bytes(one) / 1e9, 1) for one in seen],
        }

    def go_on_to_the_next_stage(self, tokens: str) -> None:
        self.founder.run("swarm", "next", "--tokens", tokens, "--yes")
        self.until(self.member, lambda it: it.progress and it.progress.stage == 2)
        self.member.run("resume", "--yes")  # in case the new plan takes longer
        for user in (self.founder, self.member):
            self.until(user, lambda it: it.progress and it.progress.stage == 2 and it.node.step)


@click.command(help=__doc__)
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--size", default="1m")
@click.option("--context", default=128)
@click.option("--tokens", default="20M", help="Of each stage, which is not trained to its end.")
@click.option("--rounds", default=8, help="To wait for, each time.")
@click.option("--set", "settings", multiple=True)
def main(data: Path, size: str, context: int, tokens: str, rounds: int, settings: tuple[str, ...]) -> None:
    began = time.monotonic()
    words = ["--task=text", "--data", data, "--share-data", "--strategy=diloco", "--tokens", tokens]
    words += [f"--set={one}" for one in (f"size={size}", f"context={context}", *settings)]
    if card.IS_PLUGGED_IN:
        words.append("--gpu=RTX 4060")
    with laboratory() as (lab, folder):
        life = Life(*(user_of(lab, folder, name) for name in ("server", "ann", "bob")))
        life.join(life.start(*words))
        life.exchange(rounds)
        life.roll_back()
        life.exchange(rounds)
        life.use_the_model(data)
        life.exchange(rounds)
        life.note("first_stage")
        life.go_on_to_the_next_stage(tokens)
        life.exchange(rounds)
        life.note("second_stage")
    minutes = round((time.monotonic() - began) / 60, 1)
    store({"device": "hollow" if card.IS_PLUGGED_IN else "cpu", "minutes": minutes, **life.figures})


if __name__ == "__main__":
    main()
