"""Measures `diloco` with real daemons in network namespaces. Needs root on Linux, and idle cores.

    python -m benchmarks.daemons.rounds line
    python -m benchmarks.daemons.rounds pair --data my.txt

The result is printed as JSON.
"""

import json
import math
import re
import shutil
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import mean, median, quantiles
from typing import NamedTuple

import click
import psutil

from benchmarks.daemons.joining import laboratory, size_of
from benchmarks.store import store
from lab.net import nat_lab
from lab.net.namespaces import inside
from p2ptrain.bench.local_swarm import CONFIG, LocalDaemon
from p2ptrain.control.api import Status
from p2ptrain.home.home import Home
from p2ptrain.home.journal import events
from p2ptrain.home.swarms import Swarms
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.inputs import Trained
from p2ptrain.protocol.validation import Count
from p2ptrain.strategies import diloco

LINE = ("root", "tbf", "rate", "20mbit", "burst", "16kb", "latency", "300ms")
"""The queue is as long as a home router's, so that a full line shows in the ping."""

TASK, BATCH, FRAGMENTS = "benchmarks.daemons.drifting:task", 16, diloco.Config().fragments
POLL_S, PING_S, PATIENCE_S = 0.25, 0.05, 3600.0

SETTINGS = CONFIG.replace('listen = "127.0.0.1"', "map_port = false").replace(
    "[limits]", "[limits]\nbudget = 0"
)


class Member(LocalDaemon):
    """A daemon in a namespace of the lab."""

    def __init__(self, computer: nat_lab.Home, folder: Path) -> None:
        super().__init__(folder, SETTINGS)
        self.computer = computer

    def command(self, *args: str) -> str:
        with inside(self.computer.name):
            return super().command(*args)

    def start(self, *args: str) -> None:
        with inside(self.computer.name):
            super().start(*args)

    def invite(self) -> str:
        with inside(self.computer.name):
            return super().invite()

    def refresh(self) -> bool:
        with inside(self.computer.name):
            return super().refresh()

    @property
    def seen(self) -> Status:
        assert self.status is not None
        return self.status

    @property
    def shared(self) -> tuple[int, str]:
        """The last round and hash of the shared weights in the log."""
        found = re.findall(r"shared round=(\d+) hash=(\w+)", Home(self.home).log.read_text("utf-8"))
        return (int(found[-1][0]), found[-1][1]) if found else (0, "")

    @property
    def journal(self) -> Path:
        return Swarms(Home(self.home).swarms).find(None).journal

    @property
    def cpu_s(self) -> tuple[float, ...]:
        """Of the daemon and of its trainer; 0 for one that has exited."""
        pids = self.seen.pid, self.seen.trainer_pid
        return tuple(sum(psutil.Process(pid).cpu_times()[:2]) if pid else 0.0 for pid in pids)

    @property
    def wire_bytes(self) -> int:
        """What the computer has sent, with all headers and acknowledgements."""
        shown = json.loads(self.computer.now("ip", "-s", "-j", "link", "show", "eth0"))
        return int(shown[0]["stats64"]["tx"]["bytes"])


def wait(members: Sequence[Member], holds: Callable[[Member], object], poll_s: float = POLL_S) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not all([member.refresh() and holds(member) for member in members]):  # noqa: C419 - look at all
        if time.monotonic() > deadline:
            raise click.ClickException("\n".join(one.command("status") for one in members))
        time.sleep(poll_s)


@contextmanager
def swarm(members: Sequence[Member], logs: Path | None, *words: object) -> Iterator[None]:
    """Found a swarm whose members begin at the same moment."""
    first, *others = members
    with ExitStack() as stack:
        for member in members:
            if logs:
                logs.mkdir(parents=True, exist_ok=True)
                stack.callback(_copy_log, member, logs)
            stack.callback(member.stop)
        first.command("swarm", "create", "--seed", "1", *map(str, words))
        first.start("start", "--paused")
        for member in others:
            member.command("join", first.invite(), "--yes", "--trust", first.seen.swarm.task)
            member.start("start", "--paused")
        for member in members:
            member.command("resume")
        yield


def _copy_log(member: Member, logs: Path) -> None:
    with suppress(OSError, P2PTrainError):
        shutil.copy(Home(member.home).log, logs / f"{member.home.name}.log")
        shutil.copy(member.journal, logs / f"{member.home.name}.journal")


@contextmanager
def pinging(computer: nat_lab.Home, internet: nat_lab.Internet) -> Iterator[list[float]]:
    """Collect round trips through a line in milliseconds. A lost packet counts as a second."""
    times, is_over = list[float](), threading.Event()

    def ping(near: socket.socket, far: socket.socket) -> None:
        while not is_over.wait(PING_S):
            began = time.monotonic()
            with suppress(TimeoutError):
                near.sendto(b"ping", far.getsockname())
                far.sendto(*far.recvfrom(16))
                near.recv(16)
            times.append(1000 * (time.monotonic() - began))

    with (
        computer.socket(type_=socket.SOCK_DGRAM) as near,
        internet.socket(address=internet.GATEWAY, type_=socket.SOCK_DGRAM) as far,
    ):
        near.settimeout(1.0)
        far.settimeout(1.0)
        (thread := threading.Thread(target=ping, args=(near, far))).start()
        try:
            yield times
        finally:
            is_over.set()
            thread.join()


class Mark(NamedTuple):
    """A member's counters."""

    at: float
    round: int
    sent: int
    wire: int


def mark(member: Member) -> Mark:
    return Mark(time.monotonic(), member.shared[0], member.bytes[0], member.wire_bytes)


def marks_after(members: Sequence[Member], cycles: int) -> list[Mark]:
    """Wait for the ends of some more cycles, so that only whole ones are compared."""
    wanted = members[0].shared[0] + (cycles - 1) * FRAGMENTS
    wait(members, lambda one: one.shared[0] > wanted or one.finished, 2 * POLL_S)
    return [mark(one) for one in members]


def traffic(before: Sequence[Mark], after: Sequence[Mark], parameters: int) -> dict[str, object]:
    pairs = list(zip(before, after, strict=True))
    cycles, seconds = (after[0].round - before[0].round) / FRAGMENTS, after[0].at - before[0].at
    sent = [(new.sent - old.sent) / parameters / cycles for old, new in pairs]
    return {
        "cycles": cycles,
        "cycle_s": round(seconds / cycles, 1),
        "bytes_per_parameter_and_cycle": round(mean(sent), 3),
        "by_member": [round(one, 3) for one in sent],
        "mbit_on_the_wire": [round(8e-6 * (new.wire - old.wire) / seconds, 1) for old, new in pairs],
    }


def shares_of_time(member: Member, step_s: float) -> tuple[float, float]:
    """Return the shares of a stopped member's last run in steps, and in their wait for the imagined GPU."""
    found = [(at, one) for at, one in events(member.journal) if isinstance(one, Trained)]
    (began, first), (ended, last) = found[0], found[-1]
    in_steps_s = sum(one.seconds for _, one in found[1:])
    waited_s = (last.samples - first.samples) / BATCH * step_s
    return round(in_steps_s / (ended - began), 3), round(waited_s / (ended - began), 3)


def kill_and_return(members: Sequence[Member]) -> float:
    """Keep the last member away for a cycle, and return the seconds from its start until it trains along."""
    *others, victim = members
    victim.kill()
    marks_after(others, 1)
    began = time.monotonic()
    victim.start()
    wait([victim], lambda one: one.seen.node.activity.startswith("round") or one.finished)
    return time.monotonic() - began


@click.group()
def main() -> None:
    pass


logs_option = click.option("--logs", type=click.Path(path_type=Path), help="Keep logs and journals here.")


@main.command()
@click.option("--millions", default=40, help="Parameters.")
@click.option("--step-time", "step_s", default=0.5)
@click.option("--steps", default=600)
@click.option("--cycles", default=6, help="Cycles to measure after the return.")
@click.option("--kill-after", default=1, help="Cycles before a member is killed.")
@click.option("--nat", nargs=2, default=("port-preserving", "symmetric"), help="Two routers' kinds.")
@logs_option
def line(
    millions: int,
    step_s: float,
    steps: int,
    cycles: int,
    kill_after: int,
    nat: tuple[str, str],
    logs: Path | None,
) -> None:
    """Four members on lines of 20 Mbit/s, two of them behind NAT. One is killed and returns."""
    with laboratory() as (lab, folder):
        kinds = dict(zip(("ann", "bob", "cem", "dee"), ("open", "open", *nat), strict=True))
        members = [Member(lab.home(name, kind), folder / name) for name, kind in kinds.items()]
        for number, member in enumerate(members, 2):
            uplink = member.computer.router or member.computer
            uplink.now("tc", "qdisc", "add", "dev", "wan" if member.computer.router else "eth0", *LINE)
            lab.internet.now("tc", "qdisc", "add", "dev", f"port{number}", *LINE)
        settings = f"--set=millions={millions}", f"--set=step_s={step_s}"
        with swarm(members, logs, "--task", TASK, "--strategy", "diloco", "--steps", steps, *settings):
            wait(members, lambda one: one.shared[0])
            first = marks_after(members, kill_after)
            back_s = kill_and_return(members)
            settled, cpu_before = marks_after(members, 2), members[0].cpu_s
            with pinging(members[2].computer, lab.internet) as pings:
                steady = marks_after(members, cycles)
            cpu_s = [new - old for old, new in zip(cpu_before, members[0].cpu_s, strict=True)]
            click.echo(members[2].command("status") + members[2].command("peers"), err=True)
            wait(members, lambda one: one.finished)
            last, parameters = [mark(one) for one in members], members[0].seen.node.parameters
            disk = [round(size_of(one.home) / 1e6) for one in members]
        shares = [shares_of_time(one, step_s) for one in members]
        result = {
            "parameters": parameters,
            "share_in_steps": [in_steps for in_steps, _ in shares],
            "share_waiting_for_the_gpu": [waiting for _, waiting in shares],
            "steady": traffic(settled, steady, parameters),
            "with_the_return": traffic(first, last, parameters),
            "ping_ms": {"median": round(median(pings), 1), "p95": round(quantiles(pings, n=20)[-1], 1)},
            "cores_of_daemon_and_trainer": [round(one / (steady[0].at - settled[0].at), 3) for one in cpu_s],
            "back_in_rounds_s": round(back_s),
            "disk_mb": disk,
            "ends": [
                f"round {one.shared[0]}: {one.shared[1][:8]}, {one.seen.node.reason}" for one in members
            ],
            "same_hash": len({(one.shared[1], one.seen.node.reason) for one in members}) == 1,
        }
    store(result)


class Run(NamedTuple):
    """`speedup` is the median of what `status` said."""

    tokens: int
    seconds: float
    test_loss: float
    speedup: float | None


def train(count: int, tokens: int, logs: Path | None, words: Sequence[object]) -> Run:
    """Time a swarm on one computer from its first step to its tested result."""
    said: list[float] = []

    def has_finished(member: Member) -> bool:
        if member.seen.node.state == "training" and member.seen.node.together.computers == count > 1:
            said.extend(filter(None, [member.seen.node.together.speedup]))
        return member.finished

    with laboratory() as (lab, folder):
        computer = lab.home("host")
        members = [Member(computer, folder / f"{count}-{tokens}-{at}") for at in range(count)]
        with swarm(members, logs, "--task", "text", "--share-data", "--yes", "--tokens", tokens, *words):
            wait(members[:1], lambda one: one.seen.node.state == "training")
            began = time.monotonic()
            wait(members, has_finished, 2.0)  # asking takes time from the trainers
            seconds, loss = time.monotonic() - began, members[0].seen.node.test_loss
            click.echo(members[0].command("status"), err=True)
    assert loss is not None
    run = Run(tokens, round(seconds, 1), round(loss, 4), round(median(said), 2) if said else None)
    store({"daemons": count, **run._asdict()})
    return run


@main.command()
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--daemons", default=2)
@click.option("--tokens", default="1M")
@logs_option
def once(data: Path, daemons: int, tokens: str, logs: Path | None) -> None:
    """One of the runs of `pair`, with default settings."""
    train(daemons, int(Count.read(tokens)), logs, ["--data", data])


@main.command()
@click.option("--data", type=click.Path(exists=True, path_type=Path, resolve_path=True), required=True)
@click.option("--tokens", default="1M", help="For the daemon that is alone.")
@click.option("--factors", nargs=2, default=(1.1, 1.4), help="Multiples of --tokens for the pair's runs.")
@click.option("--strategy", help="By default the plan chooses.")
@click.option("--set", "settings", multiple=True, default=("size=1m",))
@logs_option
def pair(
    data: Path,
    tokens: str,
    factors: tuple[float, float],
    strategy: str | None,
    settings: tuple[str, ...],
    logs: Path | None,
) -> None:
    """Two daemons of one thread each against one.

    The rate decays towards the end of a run, so the time to a loss is read off between two whole runs.
    """
    words = ["--data", data, *(f"--set={one}" for one in settings)]
    words += ["--strategy", strategy] if strategy else []
    alone = train(1, int(Count.read(tokens)), logs, words)
    short, long = (train(2, round(factor * alone.tokens), logs, words) for factor in factors)
    between = (short.test_loss - alone.test_loss) / (short.test_loss - long.test_loss or math.nan)
    share = short.seconds * (long.seconds / short.seconds) ** between / alone.seconds
    result = {
        "alone": alone._asdict(),
        "pairs": [short._asdict(), long._asdict()],
        "is_extrapolated": not 0 <= between <= 1,
        "multiple_of_tokens": round(factors[0] * (factors[1] / factors[0]) ** between, 2),
        "share_of_time": round(share, 3),
        "speedup": round(1 / share, 2),
        "status_over_measured": long.speedup and round(long.speedup * share, 2),
    }
    store(result)


if __name__ == "__main__":
    main()
