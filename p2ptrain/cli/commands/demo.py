"""`demo`: train with several local daemons, kill and restart one, and compare with training alone.

Run as a module, this file trains baselines: it reads a list of `BaselineJob` and sends each `Baseline`.
"""

import contextlib
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise
from pathlib import Path
from statistics import mean
from typing import Any

import click
from markupsafe import Markup
from msgspec import Struct

from p2ptrain.bench.local_swarm import AccuracyPoint, LocalDaemon, sigterm_as_interrupt, start_swarm
from p2ptrain.bench.pipe import BaselinePipe
from p2ptrain.cli.common.options import (
    NATURAL,
    POSITIVE,
    any_set_option,
    home_option,
    parse_settings,
    strategy_option,
)
from p2ptrain.cli.common.output import json_option, outputs, print_result, say
from p2ptrain.cli.common.progress import waiting
from p2ptrain.control.api import Status
from p2ptrain.display import roster, run_status
from p2ptrain.display.formatting import human_bytes, percent, table
from p2ptrain.display.svg import SHARE, TIMES, XY, Chart, ChartCurve, choose_scale, draw
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import Swarms
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.node.strategies import check_known
from p2ptrain.operations.outputs import likeness
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import PeerId, peer_from_text
from p2ptrain.system.installation import shell_line
from p2ptrain.system.polling import poll
from p2ptrain.trainer.process.messages import take_pipes

STEPS = {"fashion": 3000, "digits": 20_000}
DEFAULT_STEPS = 1000
KILL_AT = 0.4
DOWNTIME_S = 3.0
POLL_INTERVAL_S = 0.5
TIMEOUT_S = 600.0
PARALLEL_BASELINES = 2
BASELINE_ARGUMENTS = ("-m", "p2ptrain.cli.commands.demo")

SETTINGS: dict[str, tuple[str, ...]] = {"restart": ("explore=0", "compare_s=2", "lr_spread=1")}
"""Strategy settings for a half-minute run. With `restart`, each peer tries its own learning rate."""

EPILOG = """\b
Examples:
  p2ptrain demo
  p2ptrain demo --peers 4 --strategy restart --json demo.json
"""


class DemoPeer(Struct, frozen=True):
    """One peer's results and validation curves, alone and in the swarm."""

    name: str
    alone_accuracy: float | None
    swarm_accuracy: float | None
    alone_loss: float
    swarm_loss: float | None
    samples: int
    bytes_sent: int
    bytes_received: int
    seconds: float
    alone_curve: tuple[AccuracyPoint, ...] = ()
    swarm_curve: tuple[AccuracyPoint, ...] = ()


class DemoResult(Struct, frozen=True):
    """The result of a demo, on test data. `killed` is empty if the run ended before the first checkpoint.

    moves: the peers' jumps to other weights, in order, and as sentences.
    outcome: whose weights became the result.
    """

    task: str
    strategy: str
    steps: int
    peers: list[DemoPeer]
    seconds: float
    killed: str
    killed_at_step: int
    returned: bool
    resumed_from_step: int
    picture: str
    moves: tuple[str, ...] = ()
    outcome: str = ""


class BaselineJob(Struct, frozen=True):
    """The peer to train alone, with the same node, steps and data as in the swarm."""

    manifest: bytes
    peer: PeerId
    slot: int


class Baseline(Struct, frozen=True):
    """The test result and validation curve of a peer trained alone."""

    loss: float
    accuracy: float | None
    curve: tuple[AccuracyPoint, ...]


@click.command(epilog=EPILOG)
@click.option("--peers", type=click.IntRange(2, 16), default=3, show_default=True, help="Number of daemons.")
@strategy_option
@click.option("--task", default="fashion", show_default=True, help="What to train.")
@click.option("--steps", type=POSITIVE, help="Optimiser steps per peer.  [default: about 30 s worth]")
@click.option("--seed", type=NATURAL, default=0, show_default=True, help="Seed for the weights and the data.")
@any_set_option
@click.option("--pool", type=NATURAL, default=0, help="Size of a shared validation set, for smoother curves.")
@click.option("--picture", default="p2ptrain-demo.svg", show_default=True, help="File for the chart.")
@click.option("--keep", is_flag=True, help="Keep the daemons' home folders and logs.")
@json_option
@home_option
def demo(picture: str, keep: bool, json_file: str | None, **options: Any) -> None:
    """Train with several local daemons, kill and restart one, and compare with training alone."""
    started = time.monotonic()
    parse_settings(options["task_set"])
    check_known(options["strategy"])
    outputs().check(Path(picture), likeness.demo_chart)
    with sigterm_as_interrupt(), _homes(keep) as folder, contextlib.ExitStack() as stack:
        members = _start_swarm(folder, stack, options)
        killed = members[-1]
        say(f"to look closer: {shell_line(['p2ptrain', '--home', str(members[0].home), 'top'])}")
        moves = _Moves()
        killed_at, resumed_from = _watch(members, killed, moves)
        manifest, alone = _train_alone(members)
        rows = [_row(member, item) for member, item in zip(members, alone, strict=True)]
    result = DemoResult(
        task=manifest.task,
        strategy=manifest.strategy,
        steps=manifest.steps,
        peers=rows,
        seconds=time.monotonic() - started,
        killed=killed.name if killed_at else "",
        killed_at_step=killed_at,
        returned=bool(killed_at) and killed.finished,
        resumed_from_step=resumed_from,
        picture=picture,
        moves=tuple(moves.told),
        outcome=members[0].status.node.reason.removeprefix("all steps done; ") if members[0].status else "",
    )
    with outputs().writing(Path(picture)):
        Path(picture).write_text(comparison_chart(result, standalone=True)[0], encoding="utf-8")
    print_result(result, format_result(result), json_file, is_costly=True)


# -- the swarm -------------------------------------------------------------------------------------


@contextlib.contextmanager
def _homes(keep: bool) -> Iterator[Path]:
    folder = Path(tempfile.mkdtemp(prefix="p2ptrain-demo-"))
    try:
        yield folder
    finally:
        if keep:
            say(f"kept {folder}")
        else:
            shutil.rmtree(folder, ignore_errors=True)


def _start_swarm(folder: Path, stack: contextlib.ExitStack, options: dict[str, Any]) -> list[LocalDaemon]:
    task, strategy = options["task"], options["strategy"]
    members = [LocalDaemon(folder / f"peer{number}") for number in range(options["peers"])]
    args = ["--name", "demo", "--seed", str(options["seed"]), "--pool", str(options["pool"])]
    args += [
        "--steps",
        str(options["steps"] or STEPS.get(task, DEFAULT_STEPS)),
        "--spread-set",
        "period_s=0.5",
    ]
    args += [f"--set={pair}" for pair in options["task_set"]]
    args += [f"--strategy-set={pair}" for pair in SETTINGS.get(strategy, ())]
    with waiting("starting the daemons"):
        start_swarm(stack, members, task, strategy, args, say)
    return members


class _Moves:
    """Tells of each jump to other weights once. Only members of a search make any."""

    def __init__(self) -> None:
        self.told: list[str] = []

    def follow(self, status: Status) -> None:
        move = run_status.move(status.node, status.swarm.strategy, roster.names(status))
        if move and (sentence := f"{status.name} {move}") not in self.told:
            self.told.append(sentence)
            say(sentence)


def _watch(members: list[LocalDaemon], killed: LocalDaemon, moves: _Moves) -> tuple[int, int]:
    """Show progress until all finish. Kill and restart one daemon, and return its steps at both points."""
    steps = members[0].status.node.steps if members[0].status else 0
    killed_at = resumed_from = 0
    returns_at: float | None = None
    deadline = time.monotonic() + TIMEOUT_S
    with waiting("training") as activity:
        while not all(member.finished for member in members):
            now = time.monotonic()
            if now > deadline:
                raise P2PTrainError("the demo did not finish in time", "rerun with --keep and read the logs")
            for member in members:
                if member.refresh() and member.status is not None:
                    moves.follow(member.status)
            activity.what = _progress(members, steps)
            saved = killed.status.node.saved_step if killed.status else 0
            if not killed_at and killed.step >= KILL_AT * steps and saved:
                killed_at = killed.kill()
                returns_at = now + DOWNTIME_S
                say(f"killed {killed.name} after step {killed_at}; the others keep training")
            if returns_at is not None and now >= returns_at:
                returns_at = None
                with waiting(f"resuming {killed.name} from its checkpoint"):
                    killed.start()
                    resumed_from = _resumed_step(killed)
                say(f"{killed.name} is back and resumes from step {resumed_from}")
            time.sleep(POLL_INTERVAL_S)
    say(_progress(members, steps))
    return killed_at, resumed_from


def _resumed_step(member: LocalDaemon) -> int:
    """Wait for the trainer to restart, and return the step that it resumes from."""
    is_back = poll(lambda: member.refresh() and member.status and member.status.node.parameters, TIMEOUT_S)
    if not is_back or member.status is None:
        raise P2PTrainError(f"{member.name} did not come back")
    return member.status.node.saved_step


def _progress(members: list[LocalDaemon], steps: int) -> str:
    return "   ".join(_member_progress(member, steps) for member in members)


def _member_progress(member: LocalDaemon, steps: int) -> str:
    if member.status is None:
        return f"{member.name}: off"
    node = member.status.node
    accuracy = "" if node.accuracy is None else f", {100 * node.accuracy:.0f} % correct"
    return f"{member.name}: {100 * node.step // max(steps, 1)} % done{accuracy}"


# -- the comparison --------------------------------------------------------------------------------


def _train_alone(members: list[LocalDaemon]) -> tuple[Manifest, list[Baseline]]:
    statuses = [member.status for member in members if member.status is not None]
    with waiting("stopping the daemons"):
        for member in members:
            member.stop()
    say("now training each peer alone: same steps, same data, no exchange")
    manifest = Swarms(Home(members[0].home).swarms).find(None).manifest()
    jobs = [BaselineJob(manifest.encode(), peer_from_text(s.peer), s.swarm.slot) for s in statuses]
    with waiting("training alone"):
        return manifest, _run_baselines(jobs)


def _run_baselines(jobs: list[BaselineJob]) -> list[Baseline]:
    """Share the jobs among a few subprocesses, which load torch once and never outlive this call."""
    with contextlib.ExitStack() as stack:
        pipes = [BaselinePipe.start(stack, BASELINE_ARGUMENTS) for _ in range(PARALLEL_BASELINES)]
        for first, pipe in enumerate(pipes):
            pipe.send(jobs[first :: len(pipes)])
        return [pipes[number % len(pipes)].receive(Baseline) for number in range(len(jobs))]


def _train_baseline(job: BaselineJob) -> Baseline:
    from p2ptrain.coordination.contract import tested_on
    from p2ptrain.node.strategies import node_setup
    from p2ptrain.sim.host import Host
    from p2ptrain.sim.scenario import run_alone
    from p2ptrain.sim.torch_learner import TorchLearner

    manifest = read_manifest(job.manifest).alone()
    curve: list[AccuracyPoint] = []

    def watch(host: Host, _: float) -> None:
        view = host.node.view(0.0)
        if view.accuracy is not None and (not curve or view.step > curve[-1].step):
            curve.append(AccuracyPoint(view.step, time.process_time() - started, view.accuracy))

    setup = node_setup(manifest, job.peer)
    learner = TorchLearner(manifest, job.slot)
    started = time.process_time()
    run_alone(setup, learner, manifest.steps, watch)
    return Baseline(*learner.score(tested_on(setup.settings)), tuple(curve))


def _row(member: LocalDaemon, alone: Baseline) -> DemoPeer:
    assert member.status is not None
    node = member.status.node
    sent, received = member.bytes
    return DemoPeer(
        name=member.name,
        alone_accuracy=alone.accuracy,
        swarm_accuracy=node.test_accuracy,
        alone_loss=alone.loss,
        swarm_loss=node.test_loss,
        samples=node.samples,
        bytes_sent=sent,
        bytes_received=received,
        seconds=member.seconds or 0.0,
        alone_curve=alone.curve,
        swarm_curve=tuple(member.curve),
    )


def format_result(result: DemoResult) -> str:
    head = ["PEER", "ALONE", "SWARM", "LOSS ALONE", "LOSS SWARM", "SAMPLES", "SENT", "RECEIVED", "TIME"]
    rows = [
        [
            row.name,
            percent(row.alone_accuracy),
            percent(row.swarm_accuracy),
            f"{row.alone_loss:.3f}",
            "—" if row.swarm_loss is None else f"{row.swarm_loss:.3f}",
            str(row.samples),
            human_bytes(row.bytes_sent),
            human_bytes(row.bytes_received),
            f"{row.seconds:.0f} s",
        ]
        for row in result.peers
    ]
    better = sum(map(_gained, result.peers))
    winner = [f"Who won: {result.outcome}."] if result.strategy in run_status.SEARCHES else []
    lines = [
        "",
        f"{result.task} with {result.strategy}, {result.steps} steps each; accuracy on unseen data:",
        table([head, *rows], right=" rrrrrrrr"),
        *winner,
        f"{better} of {len(rows)} peers did better together than alone, in the same number of steps.",
        f"{result.killed} was killed after step {result.killed_at_step} and resumed from its checkpoint at "
        f"step {result.resumed_from_step}."
        if result.killed
        else "No peer was killed: the run ended before the first checkpoint.",
        f"chart: {result.picture}   total time: {result.seconds:.0f} s",
    ]
    return "\n".join(lines)


def _gained(row: DemoPeer) -> bool:
    """Return whether a peer did better in the swarm: by accuracy if there is one, otherwise by loss."""
    if row.swarm_accuracy is not None and row.alone_accuracy is not None:
        return row.swarm_accuracy > row.alone_accuracy
    return row.swarm_loss is not None and row.swarm_loss < row.alone_loss


def comparison_chart(demo: DemoResult, *, standalone: bool = False) -> tuple[Markup, str]:
    """Plot accuracy against CPU time, alone and together. Return the chart and a one-sentence summary."""
    count = len(demo.peers)
    alone = [row.alone_accuracy for row in demo.peers if row.alone_accuracy is not None]
    together = [row.swarm_accuracy for row in demo.peers if row.swarm_accuracy is not None]
    lines = []
    for kind, style, name in (("alone", "b", "alone"), ("swarm", "a", f"{count} together")):
        curves = [_evaluations(getattr(row, f"{kind}_curve")) for row in demo.peers]
        lines += [ChartCurve(curve, f"{style} thin") for curve in curves]
        lines.append(ChartCurve(mean_curve(curves), style, name))
    highest = max((at for line in lines for at, _ in line.points), default=0.0)
    x = choose_scale(TIMES, highest, "of CPU time per computer")
    title = f"{demo.task} using {demo.strategy}: {count} computers, alone and together"
    sentence = (
        f"In a demo with {demo.steps:,} steps each on their own part of the data, {count} computers "
        f"got {_mean_percent(together)} of the test data right together, against "
        f"{_mean_percent(alone)} on average alone."
    )
    note = "Accuracy on held-out data at each evaluation. Thin lines: each computer. Thick lines: the mean."
    return draw(Chart(title, lines, x, SHARE, note), standalone=standalone), sentence


def _evaluations(curve: Sequence[AccuracyPoint]) -> list[XY]:
    """Return the points where the accuracy changed, skipping the untrained model's."""
    known = [next(same) for _, same in groupby(curve, lambda item: item.accuracy)][1:]
    return [(item.cpu_s, item.accuracy) for item in [*known, *curve[-1:]]]


def mean_curve(curves: list[list[XY]]) -> list[XY]:
    """Average curves from the latest start on, with linear interpolation.

    A curve that has ended keeps its last value, as a computer that has finished keeps its model.
    """
    curves = [curve for curve in curves if len(curve) > 1]
    if not curves:
        return []
    first = max(curve[0][0] for curve in curves)
    times = sorted({at for curve in curves for at, _ in curve if at >= first})
    return [(at, mean(_interpolate(curve, at) for curve in curves)) for at in times]


def _interpolate(curve: list[XY], at: float) -> float:
    for (before, low), (after, high) in pairwise(curve):
        if before <= at <= after:
            return low + (high - low) * (at - before) / ((after - before) or 1)
    return curve[-1][1]


def _mean_percent(accuracies: list[float]) -> str:
    return f"{100 * mean(accuracies):.1f} %" if accuracies else "an unknown share"


def main() -> None:
    """Train the baselines that the demo asks for."""
    pipe = BaselinePipe(*take_pipes())
    for jobs in pipe.each(list[BaselineJob]):
        for job in jobs:
            pipe.send(_train_baseline(job))


if __name__ == "__main__":
    main()
