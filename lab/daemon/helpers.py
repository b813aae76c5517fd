"""Real daemons: homes, commands in them, and polling instead of sleeping."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass
from functools import cache
from io import StringIO
from pathlib import Path
from threading import Event, Thread
from typing import IO, TYPE_CHECKING, Any, NamedTuple
from uuid import uuid4
from zlib import crc32

import msgspec
import psutil
from filelock import FileLock

from lab.net.namespaces import inside
from p2ptrain.bench.local_swarm import CONFIG, LocalDaemon
from p2ptrain.cli.common.output import INTERNAL_ERROR
from p2ptrain.cli.main import main
from p2ptrain.control.api import Status
from p2ptrain.control.client import Client
from p2ptrain.home.swarms import SwarmFolder, Swarms
from p2ptrain.protocol.errors import ControlError, P2PTrainError

if TYPE_CHECKING:
    from lab.daemon.startup.fork_server import ForkedDaemon

PACED = "paced:task"
"""A task that takes up to 200 steps a second, or 40 with `slow_steps`."""

UNCOMPILED = f"{CONFIG}compile = false\n"
"""Left to itself, a trainer compiles only where steps are slow, and a test there would wait for minutes."""

PATIENCE_S = 60.0
"""Ten times longer than any wait takes on an idle computer."""

POLL_FIRST_S, POLL_MAX_S = 0.02, 0.2
MARK = "P2PTRAIN_TEST_HOME"
"""An environment variable that marks every process a test starts, and their children."""

DAEMON_MODULES = "p2ptrain.cli.main", "p2ptrain.cli.commands.start", "p2ptrain.cli.common.starting.foreground"
TRAINER_MODULE = "p2ptrain.trainer.engine"

ROOT = Path(__file__).parents[2]
STARTUP = Path(__file__).with_name("startup")
RUN = os.environ.get("PYTEST_XDIST_TESTRUNUID", uuid4().hex)[:16]


_servers: list[subprocess.Popen[bytes]] = []
"""They end by themselves after the run. Until then, collecting one would raise a warning."""


def until[T](condition: Callable[[], T], what: str, patience_s: float = PATIENCE_S) -> T:
    """Poll until the result is truthy, and return it."""
    deadline, pause_s = time.monotonic() + patience_s, POLL_FIRST_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {patience_s:.0f} s: {what}"
        Event().wait(pause_s := min(1.3 * pause_s, POLL_MAX_S))
    return result


class Outcome(NamedTuple):
    """A command's exit code and output."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.out)


class TerminalInput(StringIO):
    """Input typed at a terminal."""

    def isatty(self) -> bool:
        return True


def p2ptrain(*args: object, stdin: str = "") -> Outcome:
    """Run a command in this process. With `stdin`, it behaves as if run from a terminal."""
    argv, keyboard = sys.argv, sys.stdin
    sys.argv, sys.stdin = ["p2ptrain", *map(str, args)], TerminalInput(stdin) if stdin else StringIO()
    out, err = StringIO(), StringIO()
    try:
        with redirect_stdout(out), redirect_stderr(err):
            main()
    except SystemExit as end:
        assert INTERNAL_ERROR not in err.getvalue(), err.getvalue()
        return Outcome(int(end.code or 0), out.getvalue(), err.getvalue())
    finally:
        sys.argv, sys.stdin = argv, keyboard
    raise AssertionError("main() returned")


def processes(mark: object) -> list[psutil.Process]:
    """Return the running processes with this mark."""
    found = []
    # Windows also shows a mark that this process has set for its children.
    for process in (one for one in psutil.process_iter() if one.pid != os.getpid()):
        with contextlib.suppress(psutil.Error, OSError):
            if process.environ().get(MARK) != str(mark) or process.status() == psutil.STATUS_ZOMBIE:
                continue
            # Wine starts its desktop as a child of the first program that has a window. `name` fails there.
            if "explorer.exe" not in str(process.cmdline()):
                found.append(process)
    return found


def end_all(mark: object) -> None:
    """Kill all processes with this mark, and wait until they have exited."""

    def kill() -> bool:
        left = processes(mark)
        for process in left:
            with contextlib.suppress(psutil.Error):
                process.kill()
        return not left

    until(kill, "killed processes are still running")


@cache
def fork_server(*modules: str) -> str:
    """Return the address of a fork server that has imported the modules. All test workers share it."""
    folder = Path(tempfile.gettempdir(), f"p2ptrain-{RUN}-{crc32(str(modules).encode())}")
    folder.mkdir(mode=0o700, exist_ok=True)
    address, owner = folder / "socket", os.getppid() if "PYTEST_XDIST_WORKER" in os.environ else os.getpid()
    with FileLock(folder / "lock"), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        if not address.exists():
            listener.bind(str(address))
            listener.listen()
            command = [sys.executable, "-m", "lab.daemon.startup.fork_server", str(owner), *modules]
            unmarked = os.environ | {MARK: ""}
            _servers.append(subprocess.Popen(command, stdin=listener, cwd=ROOT, env=unmarked))
    return str(address)


def fork(home: Path, *args: object, out: IO[Any], err: IO[Any], namespace: str = "") -> ForkedDaemon:
    """Start a command from the fork server, optionally in a network namespace. Linux only."""
    from lab.daemon.startup.fork_server import ForkedDaemon

    address = fork_server(*DAEMON_MODULES)
    argv = [sys.executable, "-m", "p2ptrain", "--home", str(home), *map(str, args)]
    with inside(namespace) if namespace else contextlib.nullcontext():
        return ForkedDaemon(address, argv, out, err)


def wait_for_link(namespace: str, interface: str = "eth0") -> None:
    """The kernel takes up to a second to report a new link as running, and until then daemons ignore it."""
    show = ["ip", "-n", namespace, "link", "show", interface]
    until(lambda: b"state UP" in subprocess.check_output(show), f"{interface} does not come up")


def run_inside(namespace: str, home: Path, *args: object) -> Outcome:
    """Run a command to its end in a network namespace."""
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
        code = fork(home, *args, out=out, err=err, namespace=namespace).wait(PATIENCE_S)
        out.seek(0), err.seek(0)
        return Outcome(code, out.read(), err.read())


class Home(LocalDaemon):
    """A local daemon, as in the demo, with extra methods for testing."""

    is_forked = False
    """See `forked_daemons`. Clear it on a home whose daemon's memory or interpreter matters."""

    namespace = ""
    """The network namespace of a forked daemon."""

    def __init__(self, home: Path, config: str = UNCOMPILED) -> None:
        super().__init__(home, config)
        self.control = home / "control.json"

    # -- commands ----------------------------------------------------------------------------------

    def call(self, *args: object, stdin: str = "") -> Outcome:
        """Run a command for this home in the test process."""
        return p2ptrain("--home", self.home, *args, stdin=stdin)

    def command(self, *args: str) -> str:
        """Run a command for this home in a child process. It must succeed."""
        with self._marked():
            return super().command(*args)

    def found(self, *args: str, task: str = PACED, seed: int = 1) -> None:
        """Create a swarm with fast report gossip."""
        create = ["swarm", "create", "--name", "test", "--task", task, "--seed", str(seed)]
        made = self.call(*create, "--spread-set", "period_s=0.5", *args)
        assert made.code == 0, made.err

    def invite(self, *args: str) -> str:
        return str(self.call("invite", "--json", *args).json["invite"])

    def join(self, invite: str) -> Outcome:
        """Join a swarm that `found` created."""
        return self.call("join", invite, "--yes", "--trust", PACED)

    # -- lifecycle ---------------------------------------------------------------------------------

    def start(self, *args: str) -> None:
        """Start the daemon with the given command, by default `start`, and wait until it responds."""
        if self.is_forked:
            return self._fork(*args or ["start"])
        with self._marked():
            super().start(*args)

    def _fork(self, *args: str) -> None:
        output = self.home / "start.log"
        with self._marked(), output.open("ab") as log:
            self._process = daemon = fork(self.home, *args, out=log, err=log, namespace=self.namespace)

        def responds() -> bool:
            if daemon.poll() is not None:
                raise P2PTrainError(f"the daemon in {self.home} did not start: {output.read_text()[-500:]}")
            return self.refresh() and self._status.pid == daemon.pid

        until(responds, f"the daemon in {self.home} does not respond")
        self.name = self._status.name

    def start_paused(self) -> None:
        """Start the daemon without a trainer, which saves importing torch."""
        self.start("start", "--paused")

    def trains(self) -> None:
        """Start the daemon and wait until it trains."""
        self.start()
        self.until(lambda status: status.node.state == "training", "it does not train")

    def until(
        self, condition: Callable[[Status], object], what: str, patience_s: float = PATIENCE_S
    ) -> Status:
        """Return the first status that meets the condition."""
        until(lambda: self.refresh() and condition(self._status), f"{self.name}: {what}", patience_s)
        return self._status

    def kill_trainer(self) -> None:
        pid = self.now().trainer_pid
        assert pid is not None
        psutil.Process(pid).kill()

    def terminate(self) -> int:
        """Send SIGTERM and return the exit code."""
        self.signal(signal.SIGTERM)
        return self.wait()

    def signal(self, number: signal.Signals) -> None:
        assert self._process is not None
        if sys.platform == "win32":  # it has no signals, but this also asks a program to stop
            subprocess.run(
                ["taskkill", "/pid", str(self.client.endpoint.pid)], check=True, capture_output=True
            )
        else:
            self._process.send_signal(number)

    def wait(self) -> int:
        """Wait for the daemon to exit, and return its exit code."""
        assert self._process is not None
        return self._process.wait(PATIENCE_S)

    def end(self) -> None:
        """Kill all processes of this home."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        end_all(self.home)

    # -- inspection --------------------------------------------------------------------------------

    def now(self) -> Status:
        """Return the current status; the daemon must respond."""
        self.status = Client(self.control).status()
        return self.status

    @property
    def processes(self) -> list[psutil.Process]:
        """The daemon and all its descendants."""
        found = processes(self.home)
        if self.is_forked and self._process is not None and self._process.poll() is None:
            with contextlib.suppress(psutil.Error):  # /proc shows the server's environment, without the mark
                if (daemon := psutil.Process(self._process.pid)).status() != psutil.STATUS_ZOMBIE:
                    found.insert(0, daemon)
        return found

    @property
    def log(self) -> str:
        return (self.home / "daemon.log").read_text("utf-8")

    @property
    def folder(self) -> SwarmFolder:
        return Swarms(self.home / "swarms").find(None)

    @property
    def _status(self) -> Status:
        assert self.status is not None
        return self.status

    @contextlib.contextmanager
    def _marked(self) -> Iterator[None]:
        outer = os.environ.get(MARK, "")  # set by a test in which the product itself starts a daemon
        os.environ[MARK] = str(self.home)
        try:
            yield
        finally:
            os.environ[MARK] = outer


def end_in_order(homes: Iterable[Home]) -> None:
    """Stop several daemons gracefully, in parallel."""
    for home in homes:
        home.signal(signal.SIGTERM)
    assert [home.wait() for home in homes] == [0 for _ in homes]


# -- progress --------------------------------------------------------------------------------------

SAMPLE_EVERY_S = 0.1


@dataclass
class Progress:
    """One daemon's progress. `cpu_wait_s` is the time it spent waiting for a CPU."""

    step: int = -1
    since: float = 0.0
    cpu_wait_s: float = 0.0
    waits: dict[int, float] | None = None
    longest_s: float = 0.0
    longest_wall_s: float = 0.0


class StallMonitor(Thread):
    """Watches daemons ten times a second for their longest pause in progress.

    Time spent waiting for a CPU is excluded, because it is caused by other tests.
    """

    def __init__(self, *members: LocalDaemon) -> None:
        super().__init__(daemon=True)
        self._progress = {member: Progress() for member in members}
        self._over = Event()

    def __enter__(self) -> StallMonitor:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self.join()

    def longest_s(self, member: LocalDaemon) -> float:
        """Return the longest time without a step, excluding waits for a CPU."""
        return self._progress[member].longest_s

    def longest_wall_s(self, member: LocalDaemon) -> float:
        """Return the longest time without a step."""
        return self._progress[member].longest_wall_s

    def run(self) -> None:
        while not self._over.wait(SAMPLE_EVERY_S):
            for member, progress in self._progress.items():
                self._sample(member, progress)

    def _sample(self, member: LocalDaemon, progress: Progress) -> None:
        try:
            status = Client(member.home / "control.json").status()
        except ControlError:
            step, waits, done = progress.step, None, False
        else:
            step, done = status.node.step, 0 < status.node.steps <= status.node.step
            waits = {pid: queued_s(pid) for pid in (status.pid, status.trainer_pid) if pid}
        now = time.monotonic()
        for pid, queued in (waits or {}).items():
            progress.cpu_wait_s += queued - (progress.waits or {}).get(pid, queued)
        progress.waits = waits or progress.waits
        if progress.step >= 0:
            progress.longest_s = max(progress.longest_s, now - progress.since - progress.cpu_wait_s)
            progress.longest_wall_s = max(progress.longest_wall_s, now - progress.since)
        if step != progress.step or done:
            progress.step, progress.since, progress.cpu_wait_s = step, now, 0.0


def queued_s(pid: int) -> float:
    """Return how long a process has waited for a CPU, or 0 if the system does not report it."""
    try:
        return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    except OSError, IndexError:
        return 0.0
