"""Follows the README as a founder and as strangers would, in network namespaces. Needs root on Linux.

    python -m benchmarks.daemons.joining public --task text --data my.txt [--hub]
    python -m benchmarks.daemons.joining corpus-size --data my.txt
    python -m benchmarks.daemons.joining plan --data my.txt --tokens 3M

Homes are behind routers that open no port, on lines of 20 Mbit/s each way. `p2ptrain` is taken from PATH.
The result is printed as JSON.
"""

import asyncio
import os
import pty
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import click
import psutil
import pyarrow
from pyarrow import parquet

from benchmarks.store import store
from lab.net.lines import Line
from lab.net.namespaces import inside
from lab.net.nat_lab import Lab
from p2ptrain.control.api import Status
from p2ptrain.control.client import Client
from p2ptrain.home.swarms import Swarms
from p2ptrain.planning.costs import Costs
from p2ptrain.protocol.errors import ControlError
from p2ptrain.protocol.manifest import Manifest

LINE = ("root", "tbf", "rate", "20mbit", "burst", "64kb", "latency", "50ms")
HUB_PORT = 8000
FILES = 37
PATIENCE_S = 300.0


class User:
    """Someone with an empty home folder on a computer of the lab. `hub` is the hub's address, if it is up."""

    poll_s = 0.25

    def __init__(
        self, lab: Lab, folder: Path, name: str, kind: str, hub: str = "", line: Line | None = None
    ) -> None:
        self.computer, self.folder, self.name = lab.home(name, kind, line=line), folder / name, name
        self.folder.mkdir()
        if (router := self.computer.router) and line is None:
            for device in ("wan", "lan"):
                router.now("tc", "qdisc", "add", "dev", device, *LINE)
        kept = {name: os.environ[name] for name in ("PATH", "LANG") if name in os.environ}
        endpoint = hub or f"http://127.0.0.1:{HUB_PORT}"  # nothing listens there
        self.environment = kept | {"HOME": str(self.folder), "OMP_NUM_THREADS": "1", "HF_ENDPOINT": endpoint}
        self.program: tuple[str, ...] = ("p2ptrain",)
        self.home = self.folder / ".local" / "share" / "p2ptrain"

    def run(self, *words: object, answers: str = "") -> str:
        """Run a command in a terminal and return what it printed."""
        keyboard, terminal = pty.openpty()
        os.write(keyboard, answers.encode())
        command = ["ip", "netns", "exec", self.computer.name, *self.program, *map(str, words)]
        done = subprocess.run(
            command,
            stdin=terminal,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=self.environment,
            cwd=self.folder,
            timeout=3 * PATIENCE_S,
            check=False,
        )
        for handle in (keyboard, terminal):
            os.close(handle)
        click.echo(f"{self.name}$ p2ptrain {' '.join(map(str, words))[:150]}\n{done.stdout}", err=True)
        if done.returncode:
            raise click.ClickException(f"{self.name}'s command failed")
        return done.stdout

    def until(self, condition: Callable[[Status], object], patience_s: float = PATIENCE_S) -> Status:
        deadline = time.monotonic() + patience_s
        while time.monotonic() < deadline:
            with suppress(ControlError), inside(self.computer.name):
                if condition(status := Client(self.home / "control.json").status()):
                    return status
            time.sleep(self.poll_s)
        self.run("logs", "-n", "40")
        self.run("status")
        raise click.ClickException(f"{self.name} waited in vain")

    @property
    def manifest(self) -> Manifest:
        return Swarms(self.home / "swarms").find(None).manifest()

    def first_step(self, *words: object, answers: str) -> dict[str, float]:
        """Run a command that starts training, and measure what it took to get to the first step."""
        began = time.monotonic()
        self.printed = self.run(*words, answers=answers)
        status = self.until(lambda status: status.node.samples)
        seconds, daemon = time.monotonic() - began, psutil.Process(status.pid)
        fetched = size_of(Swarms(self.home / "swarms").find(None).files)
        return {
            "seconds": round(seconds, 1),
            "share_of_data": round(fetched / int(self.manifest.task_config["data_bytes"] or 1), 4),
            "data_mb": round(fetched / 1e6, 1),
            "disk_mb": round(size_of(self.folder) / 1e6, 1),
            "memory_mb": round(sum(one.memory_info().rss for one in (daemon, *daemon.children())) / 1e6),
        }


def size_of(folder: Path) -> int:
    total = 0
    for file in folder.rglob("*"):
        with suppress(OSError):
            total += file.stat().st_size * file.is_file()
    return total


@contextmanager
def laboratory() -> Iterator[tuple[Lab, Path]]:
    with TemporaryDirectory() as folder, asyncio.Runner() as runner:
        lab = runner.run(Lab().__aenter__())
        try:
            yield lab, Path(folder)
        finally:
            runner.run(lab.__aexit__(None, None, None))


def start_hub(lab: Lab, folder: Path, text: Path, sizes: dict[str, float]) -> str:
    """Serve a text as Parquet data sets of these sizes in bytes, made of links to a few files."""
    lines = text.read_text("utf-8").splitlines()
    documents = ["\n".join(lines[at : at + 40]) for at in range(0, len(lines), 40)]
    files = [folder / f"{number}.parquet" for number in range(FILES)]
    for number, file in enumerate(files):  # members store equal bytes only once, so the files must differ
        rotated = pyarrow.table({"text": documents[number:] + documents[:number]})
        parquet.write_table(rotated, file, row_group_size=1000)
    for name, size in sizes.items():
        (folder / name / "data").mkdir(parents=True)
        for number in range(max(1, round(size / files[0].stat().st_size))):
            (folder / name / "data" / f"train-{number:05}.parquet").symlink_to(files[number % FILES])
    host = lab.home("hub")
    served = [f"{name}={folder / name}" for name in sizes]
    serve = [sys.executable, "-m", "lab.stand_in_hub", host.address, str(HUB_PORT), *served]
    subprocess.Popen(["ip", "netns", "exec", host.name, *serve])  # it ends with its namespace
    while f":{HUB_PORT}" not in host.now("ss", "-ltn"):
        time.sleep(0.1)
    return f"http://{host.address}:{HUB_PORT}"


def link_in(printed: str) -> str:
    page, invite = (re.findall(one, printed)[-1] for one in (r"http://\S+/j/\w+", r"p2pt1\w+"))
    return f"{page}#{invite}"  # a message names a page without HTTPS apart from the invite


def found_in_public(founder: User, server: User, *words: object) -> tuple[dict[str, float], str]:
    """Run the two commands, and return the founder's first step and the link."""
    code = re.findall(r"publish --server (\S+)", server.run("bootstrap", "--pair", "-d"))[-1]
    measured = founder.first_step("start", "-d", *words, "--server", code, answers="y\ny\n")
    return measured, link_in(founder.printed)


@click.group()
def main() -> None:
    pass


@main.command()
@click.option("--task", default="text")
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--set", "settings", multiple=True)
@click.option("--prompt", default="The")
@click.option("--hub", "uses_hub", is_flag=True, help="Put the text on a hub that one stranger cannot reach.")
def public(task: str, data: Path, settings: tuple[str, ...], prompt: str, uses_hub: bool) -> None:
    """Two strangers join a founder, and a third after the founder has left."""
    with laboratory() as (lab, folder):
        hub = start_hub(lab, folder, data, {"us/text": 10**8}) if uses_hub else ""
        source = ["hf://datasets/us/text"] if uses_hub else [data, "--share-data"]
        server, founder = User(lab, folder, "server", "open", hub), User(lab, folder, "ann", "symmetric", hub)
        kinds = {"bob": ("port-preserving", hub), "cem": ("symmetric", ""), "dee": ("resets", hub)}
        strangers = [User(lab, folder, name, *kind) for name, kind in kinds.items()]
        words = "--task", task, "--data", *source, *(f"--set={one}" for one in settings)
        result, link = found_in_public(founder, server, *words)
        results = {"ann": result}
        for user in strangers:
            if user is strangers[-1]:
                founder.run("status")
                founder.run("stop")
            results[user.name] = user.first_step("join", link, answers="y\n")
            results[user.name]["questions"] = user.printed.count("[Y/n]")
            user.until(lambda status: status.notes.get("averaged") or status.node.state == "finished")
        for user in strangers:
            user.until(lambda status: status.node.saved_step)
            user.run("status")
        for user in strangers:
            user.run("stop")
        for user in (founder, *strangers):
            user.run("try", prompt)
            user.run("export", "-o", "model.safetensors")
    store({"results": results})


@main.command("corpus-size")
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
def corpus_size(data: Path) -> None:
    """A founder and a stranger start on 1 GB and on 10 GB from the hub, with the same model."""
    results, sizes = {}, {"us/small": 1e9, "us/large": 1e10}
    with laboratory() as (lab, folder):
        hub = start_hub(lab, folder, data, sizes)
        for number, (name, size) in enumerate(sizes.items()):
            server, founder, stranger = (
                User(lab, folder, f"{who}{number}", kind, hub)
                for who, kind in (("server", "open"), ("ann", "symmetric"), ("bob", "port-preserving"))
            )
            words = "--task", "text", "--data", f"hf://datasets/{name}", "--set", "size=1m"
            first, link = found_in_public(founder, server, *words)
            joined = stranger.first_step("join", link, answers="y\n")
            results[f"{size / 1e9:.0f} GB"] = {"founder": first, "stranger": joined}
            for user in (stranger, founder, server):
                user.run("stop")
    store({"results": results})


@main.command()
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--tokens", default="3M")
@click.option("--set", "settings", multiple=True)
@click.option("--computers", type=click.IntRange(1, 2), default=2)
@click.option("--strategy", help="By default the plan chooses.")
def plan(data: Path, tokens: str, settings: tuple[str, ...], computers: int, strategy: str | None) -> None:
    """Compare a plan's time, traffic and disk space with a whole run."""
    with laboratory() as (lab, folder):
        users = [User(lab, folder, *one) for one in (("ann", "mapper"), ("bob", "symmetric"))[:computers]]
        words = "--data", data, "--share-data", "--tokens", tokens, *(f"--set={one}" for one in settings)
        chosen = ("--strategy", strategy) if strategy else ()
        users[0].run("start", "-d", "--task", "text", *words, *chosen, answers="y\n")
        began, costs = time.monotonic(), Costs(users[0].manifest)
        for user in users[1:]:
            users[0].until(lambda status: "5.5.5" in str(status.addresses))
            user.run("join", users[0].run("invite").strip(), answers="y\n")
        ends = [user.until(lambda status: status.node.state == "finished", 86_400) for user in users]
        result = {
            "strategy": users[0].manifest.strategy,
            "planned_s": round(costs.seconds(computers) or 0),
            "took_s": round(time.monotonic() - began),
            "planned_mb_each_way": round((costs.sent(computers) or 0) / 1e6, 1),
            "planned_data_mb": round(costs.downloaded_data(computers) / 1e6, 1),
            "sent_mb": [round(one.bytes_sent / 1e6, 1) for one in ends],
            "received_mb": [round(one.bytes_received / 1e6, 1) for one in ends],
            "planned_disk_mb": round(costs.disk(0) / 1e6),
            "disk_mb": [round(size_of(user.home) / 1e6) for user in users],
            "steps": [one.node.step for one in ends],
            "loss": [one.node.loss for one in ends],
        }
        for user in users:
            user.run("status")
    store(result)


if __name__ == "__main__":
    main()
