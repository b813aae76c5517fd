"""Processes that `demo` and `bench` compare: real daemons on loopback sockets, and their baselines."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
from msgspec import Struct

from p2ptrain.bench.interrupts import deferred_interrupts
from p2ptrain.control.api import InviteCommand, Status
from p2ptrain.control.client import Client
from p2ptrain.daemon.processes import is_started_by
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder, Swarms
from p2ptrain.protocol.errors import ControlError, P2PTrainError
from p2ptrain.system import portable
from p2ptrain.system.polling import poll

COMMAND_S = 120.0
START_S = 120.0
"""Both normally take a second, but half a minute on a computer overloaded tenfold (measured)."""

STOP_S = 15.0

CONFIG = """\
[network]
listen = "127.0.0.1"
lan = false
[limits]
threads = 1
in_use.duty = 1.0
[when]
on_battery = true
on_metered = true
gpu_shared = true
[training]
device = "cpu"
"""
"""The user is waiting for these daemons, so they train whatever else the computer is doing."""


class AccuracyPoint(Struct, frozen=True):
    """A validation accuracy. `cpu_s` is the node's own CPU time in training, as nodes share a computer."""

    step: int
    cpu_s: float
    accuracy: float


class LocalDaemon:
    """A daemon and its home folder. `config` is the text of its config.toml."""

    def __init__(self, home: Path, config: str = CONFIG) -> None:
        self.home = home
        self.name = home.name
        self.status: Status | None = None
        self.started = time.monotonic()
        self.seconds: float | None = None
        self.curve: list[AccuracyPoint] = []
        self.lost_bytes = (0, 0)
        self._cpu_s: dict[int, float] = {}
        self._cpu_before: float | None = None
        self._process: subprocess.Popen[bytes] | None = None
        home.mkdir()
        (home / "config.toml").write_text(config, encoding="utf-8")

    def command(self, *args: str, timeout_s: float = COMMAND_S, is_whole: bool = False) -> str:
        """Run a command in this home and return its stdout, or its whole output. May raise P2PTrainError."""
        argv = [sys.executable, "-m", "p2ptrain", "--home", str(self.home), *args]
        done = subprocess.run(argv, capture_output=True, encoding="utf-8", timeout=timeout_s, check=False)
        if done.returncode:
            raise P2PTrainError(f"`p2ptrain {' '.join(args)[:60]}` failed: {done.stderr.strip()}")
        return done.stderr * is_whole + done.stdout

    def start(self, *args: str) -> None:
        """Start the daemon with the given command (default: `start`), and wait until it replies."""
        with (self.home / "start.log").open("ab") as log, deferred_interrupts():
            self._process = process = subprocess.Popen(
                [sys.executable, "-m", "p2ptrain", "--home", str(self.home), *(args or ("start",))],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                creationflags=portable.OWN_GROUP,
            )

        def replies() -> bool:
            return self.refresh() and self.status is not None and is_started_by(self.status.pid, process.pid)

        if not poll(lambda: process.poll() is not None or replies(), START_S) or process.poll() is not None:
            output = (self.home / "start.log").read_text(encoding="utf-8", errors="replace").strip()
            raise P2PTrainError(f"the daemon in {self.home} did not start: {output[-500:]}")
        assert self.status is not None
        self.name = self.status.name

    @property
    def client(self) -> Client:
        return Client(self.home / "control.json")

    def invite(self) -> str:
        return self.client.invite(InviteCommand()).invite

    def kill(self) -> int:
        """Kill the daemon with SIGKILL, and return its last known step."""
        assert self._process is not None
        self.refresh()
        step = self.step
        if self.status is not None:
            self.lost_bytes = self.bytes
        self._process.kill()
        self._process.wait()
        self.status = None
        return step

    def stop(self) -> None:
        """Stop the daemon and its child processes, by force if necessary."""
        process = self._process
        if process is None or process.poll() is not None:
            return
        if sys.platform == "win32":  # where `terminate` kills
            with contextlib.suppress(ControlError):
                self.client.stop()
        else:
            process.terminate()
        try:
            process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL) if os.name == "posix" else process.kill()
            process.wait()

    def refresh(self) -> bool:
        """Refresh `status` and the curve. Return whether the daemon replied."""
        try:
            self.status = self.client.status()
        except ControlError:
            return False
        node = self.status.node
        for pid in filter(None, (self.status.pid, self.status.trainer_pid)):
            with contextlib.suppress(psutil.Error):
                self._cpu_s[pid] = sum(psutil.Process(pid).cpu_times()[:2])
        spent = sum(self._cpu_s.values())
        if self._cpu_before is None and node.parameters:
            self._cpu_before = spent
        if node.accuracy is not None and (not self.curve or node.step > self.curve[-1].step):
            self.curve.append(AccuracyPoint(node.step, spent - (self._cpu_before or 0.0), node.accuracy))
        if self.finished and self.seconds is None:
            self.seconds = time.monotonic() - self.started
        return True

    @property
    def step(self) -> int:
        """The steps taken so far. A checkpoint may be ahead of the last report."""
        return max(self.status.node.step, self.status.node.saved_step) if self.status else 0

    @property
    def finished(self) -> bool:
        """Whether training has finished and the result has been evaluated."""
        node = self.status.node if self.status else None
        return node is not None and node.state == "finished" and node.test_loss is not None

    @property
    def bytes(self) -> tuple[int, int]:
        """The bytes sent and received, across restarts."""
        status = self.status
        sent, received = (status.bytes_sent, status.bytes_received) if status else (0, 0)
        return self.lost_bytes[0] + sent, self.lost_bytes[1] + received


def start_swarm(
    stack: contextlib.ExitStack,
    members: list[LocalDaemon],
    task: str,
    strategy: str,
    options: list[str],
    say: Callable[[str], None] = lambda _: None,
) -> None:
    """Create a swarm with one part per member, and have the others join by invite. `stack` stops them."""
    first, *others = members
    for member in members:
        stack.callback(member.stop)
    what = "--task", task, "--strategy", strategy, "--parts", str(len(members))
    first.command("swarm", "create", *what, *options)
    first.start()
    invite = first.invite()
    say(f"{first.name} created a swarm that trains `{task}` with {strategy}")
    for member in others:
        member.command("join", invite, "--yes", "--trust", task, "--trust", strategy)
        member.start()
        say(f"{member.name} joined by invite {invite[:24]}…")


def folder_of(member: LocalDaemon) -> SwarmFolder:
    return Swarms(Home(member.home).swarms).find(None)


@contextlib.contextmanager
def sigterm_as_interrupt() -> Iterator[None]:
    """Raise KeyboardInterrupt on SIGTERM, so that clean-up code runs."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    previous = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)
