"""`demo`: its results, and that it always cleans up."""

import ctypes
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from xml.etree import ElementTree

import msgspec
import pytest

from lab.daemon.helpers import MARK, PACED, PATIENCE_S, end_all, processes, until
from p2ptrain.bench.pipe import BaselinePipe
from p2ptrain.cli.commands.demo import DemoPeer, DemoResult, format_result
from p2ptrain.protocol.errors import P2PTrainError
from tests.daemon.forked_attach import LAUNCHER
from tests.systems import windows_lacks

pytestmark = pytest.mark.usefixtures("forked_trainers")

STEPS = 200
"""5 s with `slow_steps`. The demo kills a peer after the first checkpoint, at 2 s with `short_timers`."""

PROGRAM = f"""
import os
from p2ptrain.cli import main
from p2ptrain.cli.commands import demo
if server := os.environ.get("TEST_FORK_SERVER"):
    demo.BASELINE_ARGUMENTS = "-c", {LAUNCHER!r}, server, *demo.BASELINE_ARGUMENTS
main.main()
"""
"""`p2ptrain`, with baselines that start like `forked_trainers`."""


class Demo:
    """A demo in its own session and folder."""

    def __init__(self, folder: Path, *words: str) -> None:
        self.folder = folder
        self.temporary = folder / "temporary"
        self.temporary.mkdir()
        with (folder / "stdout").open("wb") as out, (folder / "stderr").open("wb") as err:
            self.process = subprocess.Popen(
                [sys.executable, "-c", PROGRAM, "demo", "--peers", "2", *words],
                cwd=folder,
                env={**os.environ, MARK: str(folder), "TMPDIR": str(self.temporary)},
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                start_new_session=True,
            )

    @property
    def stderr(self) -> str:
        return (self.folder / "stderr").read_text()

    @property
    def stdout(self) -> str:
        return (self.folder / "stdout").read_text()

    def wait_for(self, words: str) -> None:
        until(
            lambda: words in self.stderr or self.process.poll() is not None,
            f"`{words}` in {self.stderr}",
            2 * PATIENCE_S,  # several daemons start one after the other
        )
        assert words in self.stderr

    @property
    def leftovers(self) -> list[object]:
        """The remaining processes and temporary files, apart from torch's cache."""
        return [*processes(self.folder), *self.temporary.glob("p2ptrain-*")]

    def end(self) -> None:
        self.process.kill()
        self.process.wait()
        end_all(self.folder)


@pytest.fixture
def demo(tmp_path: Path) -> Iterator[Callable[..., Demo]]:
    if sys.platform == "win32":
        # Wine starts its desktop on first use. As a daemon's child, it would keep that daemon's log open.
        ctypes.windll.user32.GetDesktopWindow()
    started: list[Demo] = []

    def start(*words: str) -> Demo:
        started.append(Demo(tmp_path, *words))
        return started[-1]

    yield start
    for one in started:
        one.end()


@pytest.mark.usefixtures("short_timers", "slow_steps")
def test_a_killed_peer_returns_and_all_are_compared_with_training_alone(
    demo: Callable[..., Demo], tmp_path: Path
) -> None:
    run = demo("--task", PACED, "--steps", str(STEPS), "--seed", "1", "--json", "demo.json")
    assert run.process.wait(2.5 * PATIENCE_S) == 0, run.stderr
    assert run.leftovers == []
    reply = msgspec.json.decode((tmp_path / "demo.json").read_bytes())
    assert set(reply) == {"schema", *(field.name for field in msgspec.structs.fields(DemoResult))}
    assert all(
        set(row) == {field.name for field in msgspec.structs.fields(DemoPeer)} for row in reply["peers"]
    )
    result = msgspec.convert(reply, DemoResult)
    assert len(result.peers) == 2
    assert result.returned
    assert result.killed in {row.name for row in result.peers}
    assert 0 < result.resumed_from_step <= result.killed_at_step < STEPS
    for row in result.peers:
        assert row.swarm_accuracy is not None
        assert row.alone_accuracy is not None
        assert row.swarm_accuracy > 0.7
        assert row.samples == 16 * STEPS
        assert row.bytes_sent > 0
        assert row.bytes_received > 0
        assert row.name in run.stdout
    assert f"{result.killed} was killed after step {result.killed_at_step}" in run.stdout
    assert f"killed {result.killed} after step" in run.stderr
    chart = ElementTree.parse(tmp_path / "p2ptrain-demo.svg").getroot()
    assert chart.tag.endswith("svg")
    drawn = {line.get("class") for line in chart.iter() if line.tag.endswith("polyline")}
    assert {"b", "b thin"} <= drawn <= {"a", "a thin", "b", "b thin"}, (
        "swarm curves may be missing under load"
    )


def test_a_baseline_may_print_and_its_exit_is_reported() -> None:
    program = (
        "from p2ptrain.cli.commands.demo import BaselinePipe, take_pipes; "
        "pipe = BaselinePipe(*take_pipes()); "
        "print('a task that prints', flush=True); pipe.send(2 * pipe.receive(int))"
    )
    with ExitStack() as stack:
        pipe = BaselinePipe.start(stack, ["-c", program])
        pipe.send(21)
        assert pipe.receive(int) == 42
        with pytest.raises(P2PTrainError, match="nothing to compare with"):
            pipe.receive(int)


def test_a_demo_too_short_for_a_kill_does_not_claim_one() -> None:
    short = DemoResult(
        "digits", "gossip", 50, [], 1.0, "", 0, returned=False, resumed_from_step=0, picture="p.svg"
    )
    assert "No peer was killed" in format_result(short)
    assert "resumed" not in format_result(short)


def test_a_task_without_accuracy_is_compared_by_its_loss() -> None:
    """The fields are name, accuracy and loss alone and together, samples, bytes and seconds."""
    rows = [
        DemoPeer("ann", None, None, 2.0, 1.0, 1, 1, 1, 1.0),
        DemoPeer("bob", None, None, 1.0, 2.0, 1, 1, 1, 1.0),
    ]
    done = DemoResult(
        "text", "gossip", 50, rows, 1.0, "", 0, returned=False, resumed_from_step=0, picture="p"
    )
    assert "1 of 2 peers" in format_result(done)


@pytest.mark.parametrize(
    ("number", "steps", "words"),
    [
        pytest.param(signal.SIGTERM, "1000000", "joined by invite", id="SIGTERM in training"),
        pytest.param(signal.SIGINT, "100", "alone", id="Ctrl+C in the baseline", marks=pytest.mark.thorough),
    ],
)
@windows_lacks("signals that a process can catch")
def test_an_interrupted_demo_cleans_up(
    number: signal.Signals, steps: str, words: str, demo: Callable[..., Demo]
) -> None:
    run = demo("--task", "digits", "--steps", steps)
    run.wait_for(words)
    if number == signal.SIGINT:
        os.killpg(run.process.pid, number)  # a terminal signals the whole foreground group
    else:
        run.process.send_signal(number)
    assert run.process.wait(PATIENCE_S) == 130
    assert run.leftovers == []
    assert run.stderr.endswith("interrupted\n")
    assert "Traceback" not in run.stderr


@pytest.mark.thorough
@pytest.mark.usefixtures("short_timers", "slow_steps")
def test_restart_selection_names_the_restarts_and_the_winner(
    demo: Callable[..., Demo], tmp_path: Path
) -> None:
    run = demo("--strategy", "restart", "--task", PACED, "--steps", str(3 * STEPS), "--json", "demo.json")
    assert run.process.wait(4 * PATIENCE_S) == 0, run.stderr
    result = msgspec.json.decode((tmp_path / "demo.json").read_bytes(), type=DemoResult)
    name = "|".join(row.name for row in result.peers)
    assert re.search(rf"Who won: .* of ({name})", run.stdout)
    for move in result.moves:  # two peers may stay too close for any
        assert re.match(rf"({name}).* restarted from ({name}) \(\w{{8}}\)", move)
        assert move in run.stderr
