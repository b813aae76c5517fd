"""The main job with real daemons in network namespaces. Needs root on Linux, and idle cores.

python -m benchmarks.daemons.long_run relay --data my.txt --size 15m --tokens 1.5M
python -m benchmarks.daemons.long_run latecomer --server
python -m benchmarks.daemons.long_run night --millions 350
"""

import hashlib
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import click

from benchmarks.daemons.joining import User, found_in_public, laboratory, size_of
from benchmarks.daemons.rounds import FRAGMENTS, LINE, TASK, Member, _copy_log, logs_option, wait
from benchmarks.store import store
from p2ptrain.control.api import Status

PATIENCE_S = 3600.0


@click.group()
def main() -> None:
    pass


def has_finished(status: Status) -> bool:
    return status.node.state == "finished" and status.node.test_loss is not None


@main.command()
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--size", default="15m", help="From 15m on, the plan chooses diloco.")
@click.option("--tokens", default="1.5M")
def relay(data: Path, size: str, tokens: str) -> None:
    """The founder leaves, a stranger goes on, the founder returns, and a visitor comes after the end."""

    def reach(user: User, share: float) -> Status:
        status = user.until(lambda it: it.progress.steps >= share * it.progress.goal, PATIENCE_S)
        user.run("status")
        return status

    with laboratory() as (lab, folder):
        kinds = {"server": "open", "ann": "port-preserving", "bob": "port-preserving", "cem": "symmetric"}
        server, founder, stranger, visitor = (User(lab, folder, *one) for one in kinds.items())
        words = "--task", "text", "--data", data, "--share-data", "--tokens", tokens
        began = time.monotonic()
        _, link = found_in_public(founder, server, *words, "--set", f"size={size}")
        reach(founder, 0.2)
        stopping = time.monotonic()
        founder.run("stop")
        stop_s = time.monotonic() - stopping
        server.run("status")
        first = stranger.first_step("join", link, answers="y\n")
        reach(stranger, 0.45)
        founder.run("start", "-d")
        reach(founder, 0.8)
        ends = [user.until(has_finished, PATIENCE_S) for user in (founder, stranger)]
        minutes = (time.monotonic() - began) / 60
        for user in (founder, stranger):
            user.run("stop")
        server.run("status")
        visitor.run("join", link, answers="y\n")
        ends.append(visitor.until(has_finished))
        visitor.run("status")
        visitor.run("try", "The")
        exports = []
        for user in (founder, stranger, visitor):
            user.run("export", "-o", "model.safetensors")
            exports.append(_tensors_hash(user.folder / "model.safetensors"))
        example_tokens = founder.manifest.example_tokens
    store(
        {
            "parameters": ends[0].node.parameters,
            "minutes": round(minutes, 1),
            "stop_s": round(stop_s),
            "strangers_first_step_s": first["seconds"],
            "tokens_trained": [one.node.samples * example_tokens for one in ends],
            "tokens_shown": [one.progress.steps * one.progress.step_tokens for one in ends],
            "test_loss": [round(one.node.test_loss, 4) for one in ends],
            "exports": exports,
        }
    )


def _tensors_hash(file: Path) -> str:
    """The order of the metadata in the head of a file differs from one process to the next."""
    data = file.read_bytes()
    return hashlib.sha256(data[8 + int.from_bytes(data[:8], "little") :]).hexdigest()[:12]


@contextmanager
def large_swarm(millions: int, step_s: float, has_server: bool, logs: Path | None) -> Iterator[list[Member]]:
    """Yield the founder, two yet to join, and the server. Homes have 20 Mbit/s up and 100 down."""
    fast = [word.replace("20mbit", "100mbit").replace("16kb", "64kb") for word in LINE]
    with laboratory() as (lab, folder), ExitStack() as stack:
        members = [Member(lab.home(name, "open"), folder / name) for name in ("ann", "bob", "cem", "server")]
        founder, *_, server = members
        for number, member in enumerate(members, 2):
            member.computer.now("tc", "qdisc", "add", "dev", "eth0", *(fast if member is server else LINE))
            lab.internet.now("tc", "qdisc", "add", "dev", f"port{number}", *fast)
            if logs:
                logs.mkdir(parents=True, exist_ok=True)
                stack.callback(_copy_log, member, logs)
            stack.callback(member.stop)
        settings = f"--set=millions={millions}", f"--set=step_s={step_s}"
        founder.command("swarm", "create", "--task", TASK, "--strategy=diloco", "--steps=100000", *settings)
        founder.start()
        if has_server:
            server.start("bootstrap", founder.command("invite", "--role", "issuer").strip(), "--trust", TASK)
        yield members


def arrive(member: Member, invite: str) -> dict[str, int]:
    """Measure from the start of a newcomer's daemon to its first step in the rounds."""
    member.command("join", invite, "--yes", "--trust", TASK)
    began = time.monotonic()
    member.start()
    wait([member], lambda one: one.seen.node.step or (one.seen.node.download and one.bytes[1] > 5e7), 1.0)
    click.echo(member.command("status"), err=True)
    wait([member], lambda one: one.seen.node.activity.startswith("round") and one.seen.node.step, 1.0)
    return {
        "in_rounds_s": round(time.monotonic() - began),
        "received_mb": round(member.bytes[1] / 1e6),
        "snapshots": member.seen.notes.get("caught_up", 0),
    }


def server_figures(server: Member) -> dict[str, object]:
    server.refresh()
    process = Path(f"/proc/{server.seen.pid}")
    return {
        "server_peak_mb": round(
            int(re.findall(r"VmHWM:\s*(\d+)", (process / "status").read_text())[0]) * 1.024e-3
        ),
        "server_has_torch": "libtorch" in (process / "maps").read_text(),
        "server_cores": round(server.cpu_s[0] / server.seen.uptime_s, 2),
        "server_disk_mb": round(size_of(server.home) / 1e6),
    }


@main.command()
@click.option("--millions", default=125, help="Parameters.")
@click.option("--cycles", default=35, help="Before the latecomer.")
@click.option("--server", "has_server", is_flag=True)
@logs_option
def latecomer(millions: int, cycles: int, has_server: bool, logs: Path | None) -> None:
    """A third member joins two that have been in rounds for long. Steps are imitated."""
    with large_swarm(millions, 1.8, has_server, logs) as (founder, second, late, server):
        arrive(second, founder.invite())
        wait([founder], lambda one: one.shared[0] >= cycles * FRAGMENTS, 2.0)
        result = arrive(late, founder.invite())
        wanted = founder.shared[0] + 2 * FRAGMENTS
        wait(
            [founder, late], lambda one: one.shared[0] >= wanted and late.shared[0] == founder.shared[0], 1.0
        )
        result |= {"same_hash": late.shared == founder.shared, "lost_steps": founder.seen.node.lost_steps}
        store(result | (server_figures(server) if has_server else {}))


@main.command()
@click.option("--millions", default=350, help="Parameters.")
@logs_option
def night(millions: int, logs: Path | None) -> None:
    """The founder trains alone and stops, and a newcomer gets its weights from the server."""
    with large_swarm(millions, 1.8 * millions / 125, True, logs) as (founder, second, _, server):
        wait([founder], lambda one: one.shared[0] >= FRAGMENTS, 2.0)
        invite = founder.invite()
        began = time.monotonic()
        founder._process.terminate()
        founder._process.wait()
        result = {"stop_s": round(time.monotonic() - began), **arrive(second, invite)}
        wanted = founder.shared[0] + FRAGMENTS
        wait([second], lambda one: one.shared[0] >= wanted, 2.0)
        store(result | {"left_history": second.seen.notes.get("left_history", 0)} | server_figures(server))


if __name__ == "__main__":
    main()
