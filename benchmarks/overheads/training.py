"""Compares the training speed of real daemons with that of plain PyTorch loops.

Two daemons and two loops take turns on the same cores or GPU. All overhead counts against the daemons:
exchanges, evaluations, checkpoints, and the time from `resume` to the trainer's last reply after `pause`.
"""

import contextlib
import time
from pathlib import Path
from statistics import median
from typing import Literal

import psutil
from msgspec import Struct
from msgspec.structs import replace

from benchmarks.overheads.plain_loop import LoopProfile, LoopTurn
from p2ptrain.bench.local_swarm import CONFIG, LocalDaemon, folder_of, sigterm_as_interrupt, start_swarm
from p2ptrain.bench.pipe import BaselinePipe
from p2ptrain.home.journal import events
from p2ptrain.home.swarms import Swarms
from p2ptrain.protocol import inputs
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.types import Seconds
from p2ptrain.system import machine
from p2ptrain.system.polling import poll
from p2ptrain.trainer.device import choose
from p2ptrain.trainer.process.messages import Setup

MEMBERS = 2
TIMEOUT_S: Seconds = 900.0
ROUNDS_MIN = 3
"""A turn lasts at least this many training rounds, so that per-round overhead counts in full."""

TURN_MAX_S: Seconds = 90.0
SETTLE_S: Seconds = 1.0
"""The time for checkpoints and messages to complete after a pause, before the loops start."""

STEPS = 50
"""Steps between exchanges, typical for gossip."""

TASK = "imagenet_synthetic"
MODELS = {
    "cnn": ("model=cnn3", "size=32", "classes=10", "examples=10000"),
    "resnet20": ("model=resnet20", "size=32", "classes=10", "examples=10000"),
    "resnet50": ("model=resnet50", "size=224", "examples=4096"),
}
"""Task settings for random images of CIFAR and ImageNet size."""

DEFAULT_MODELS = {False: ("cnn", "resnet20"), True: ("resnet50",)}
BATCHES = {False: 128, True: 256}
"""Keyed by whether a GPU is used: the batch size of CIFAR papers on a CPU, and one that fills a GPU."""

Precision = Literal["f32", "bf16"]


class Workload(Struct, frozen=True, kw_only=True):
    """What to train. `settings` are the task's, and `steps` is the number between exchanges."""

    name: str
    settings: tuple[str, ...]
    steps: int
    device: str
    precision: Precision
    seconds: Seconds
    rounds: int


class TrainingSpeed(Struct, frozen=True, kw_only=True):
    """Medians over turns, for both members together.

    over_plain_loop: the trainers' throughput relative to the loops'; the median of the per-turn `ratios`.
    cpu_over_plain_loop: the same per CPU second, daemons included. Other programs do not affect it.
    training_share, measuring_share: the share of the turns spent on steps and on evaluation.
    daemon_cpu: a daemon's CPU seconds per second of its turns.
    exchanges: the total number of weight exchanges, in `rounds_trained` rounds.
    utilisation, plain_utilisation: the model's operations as a share of `peak_flops`, which is the speed of
        matrix multiplication in the loops' processes.
    """

    over_plain_loop: float
    ratios: list[float]
    cpu_over_plain_loop: float
    samples_per_s: float
    plain_samples_per_s: float
    device: str
    precision: str
    layout: str
    threads: int
    parameters: int
    training_share: float
    measuring_share: float
    daemon_cpu: float
    turns: int
    turn_s: Seconds
    rounds_trained: float
    exchanges: int
    bytes_sent: int
    bytes_received: int
    flops_per_sample: float
    peak_flops: float
    utilisation: float
    plain_utilisation: float


class DaemonTurn(Struct):
    """What one member did between `resume` and the end of the following `pause`."""

    began: Seconds
    samples: int = 0
    steps: int = 0
    seconds: Seconds = 0.0
    training: Seconds = 0.0
    measuring: Seconds = 0.0


def workloads(seconds: Seconds, rounds: int) -> list[Workload]:
    """Return the workloads that suit this computer's device."""
    chosen = choose("auto")
    on_gpu = chosen.type == "cuda"
    return [
        Workload(
            name=name,
            settings=(*MODELS[name], f"batch_size={BATCHES[on_gpu]}"),
            steps=STEPS,
            device=str(chosen),
            precision="bf16" if on_gpu else "f32",
            seconds=seconds,
            rounds=rounds,
        )
        for name in DEFAULT_MODELS[on_gpu]
    ]


def measure(folder: Path, workload: Workload) -> TrainingSpeed:
    """Train the daemons and the loops in turns. Raise P2PTrainError if either fails."""
    threads = max(1, machine.cores() // MEMBERS)
    with sigterm_as_interrupt(), contextlib.ExitStack() as stack:
        members = [LocalDaemon(folder / f"peer{slot}", _config(workload, threads)) for slot in range(MEMBERS)]
        _start_swarm(stack, members, workload)
        _pause(members)
        settings = folder_of(members[0]).manifest().task_config
        loops = [_start_loop(stack, workload, settings, threads, part) for part in range(MEMBERS)]
        profiles = [loop.receive(LoopProfile) for loop in loops]
        rounds_s = ROUNDS_MIN * workload.steps * max(item.step_s for item in profiles)
        turn_s = max(workload.seconds, min(TURN_MAX_S, rounds_s))
        before, plain, cpu = _counts(members), [], []
        for turn in range(workload.rounds):
            if turn % 2:  # alternate, so that neither side always goes first
                cpu.append(_train(members, turn_s))
            plain.append(_loops(loops, turn_s))
            if turn % 2 == 0:
                cpu.append(_train(members, turn_s))
        after = _counts(members)
        for member in members:
            member.stop()
    turns = [read_turns(member) for member in members]
    workload = replace(workload, seconds=turn_s)
    counts = [a - b for a, b in zip(after, before, strict=True)]
    return summarise(workload, threads, profiles, plain, list(zip(*turns, strict=True)), cpu, counts)


def _config(workload: Workload, threads: int) -> str:
    others = CONFIG.partition("[training]")[0].replace("threads = 1", f"threads = {threads}")
    return f'{others}[training]\ndevice = "{workload.device}"\nprecision = "{workload.precision}"\n'


def _start_swarm(stack: contextlib.ExitStack, members: list[LocalDaemon], workload: Workload) -> None:
    """Create a swarm, and wait until every member has exchanged weights."""
    args = [f"--set={pair}" for pair in workload.settings]
    args += ["--strategy-set", f"exchange_steps={workload.steps}", "--name", "bench", "--seed", "1"]
    args += ["--steps", str(2**40), "--codec", "f32"]  # or the flat loss would end training
    start_swarm(stack, members, TASK, "gossip", args)
    if not poll(lambda: all(member.refresh() and _exchanges(member) for member in members), TIMEOUT_S):
        raise P2PTrainError("the daemons did not exchange weights in time")


def _exchanges(member: LocalDaemon) -> int:
    return member.status.notes.get("averaged", 0) if member.status else 0


def _counts(members: list[LocalDaemon]) -> tuple[int, int, int]:
    """Return the total exchanges, bytes sent and bytes received."""
    for member in members:
        member.refresh()
    sent, received = zip(*(member.bytes for member in members), strict=True)
    return sum(map(_exchanges, members)), sum(sent), sum(received)


def _train(members: list[LocalDaemon], seconds: Seconds) -> tuple[Seconds, Seconds]:
    """Let the members train. Return the CPU time of the daemons and of the trainers."""
    before = _cpu(members)
    for member in members:
        member.client.resume()
    time.sleep(seconds)
    _pause(members)
    after = _cpu(members)
    return after[0] - before[0], after[1] - before[1]


def _cpu(members: list[LocalDaemon]) -> tuple[Seconds, Seconds]:
    """Return the CPU time that the daemons and the trainers have used so far."""
    used = [0.0, 0.0]
    for member in members:
        assert member.status is not None
        for kind, pid in enumerate((member.status.pid, member.status.trainer_pid)):
            times = psutil.Process(pid).cpu_times()
            used[kind] += times.user + times.system
    return used[0], used[1]


def _pause(members: list[LocalDaemon]) -> None:
    for member in members:
        member.client.pause("a plain loop is being measured", stays_loaded=True)
    time.sleep(SETTLE_S)


def read_turns(member: LocalDaemon) -> list[DaemonTurn]:
    """Read a stopped member's turns from its journal."""
    journal = Swarms(member.home / "swarms").find(None).journal
    turns: list[DaemonTurn] = []
    position, current, stopping = (0, 0), None, False
    for now, event in events(journal):
        match event:
            case inputs.Resumed():
                current, stopping = DaemonTurn(now), False
            case inputs.Paused():
                stopping = True
            case inputs.TrainerLost():
                raise P2PTrainError(f"a trainer was lost: {event.reason}")
            case inputs.Evaluated() if current is not None:
                current.measuring += event.seconds
            case inputs.TrainerReady() | inputs.Trained():
                before, position = position, (event.step, event.samples)
                if current is None or isinstance(event, inputs.TrainerReady):
                    continue
                current.steps += position[0] - before[0]
                current.samples += position[1] - before[1]
                current.training += event.seconds
                if stopping:
                    current.seconds = now - current.began
                    turns.append(current)
                    current = None
    return turns


def _start_loop(
    stack: contextlib.ExitStack, workload: Workload, settings: Settings, threads: int, part: int
) -> BaselinePipe:
    setup = Setup(
        task=TASK,
        task_config=settings,
        device=workload.device,
        precision=workload.precision,
        threads=threads,
        slot=part,
        parts=MEMBERS,
    )
    loop = BaselinePipe.start(stack, ("-m", "benchmarks.overheads.plain_loop"))
    loop.send(setup)
    return loop


def _loops(loops: list[BaselinePipe], seconds: Seconds) -> list[LoopTurn]:
    """Run the loops in parallel for one turn."""
    for loop in loops:
        loop.send(seconds)
    return [loop.receive(LoopTurn) for loop in loops]


def summarise(
    workload: Workload,
    threads: int,
    profiles: list[LoopProfile],
    plain: list[list[LoopTurn]],
    turns: list[tuple[DaemonTurn, ...]],
    cpu: list[tuple[Seconds, Seconds]],
    counts: list[int],
) -> TrainingSpeed:
    if len(turns) != len(plain):
        raise P2PTrainError("the daemons did not train in every turn", "increase --seconds")
    trained = [sum(item.samples / item.seconds for item in turn) for turn in turns]
    looped = [sum(item.samples / item.seconds for item in turn) for turn in plain]
    ratios = [ours / theirs for ours, theirs in zip(trained, looped, strict=True)]
    daemon_turns = [item for turn in turns for item in turn]
    ours_s = sum(item.seconds for item in daemon_turns)
    ours_cpu = sum(item.samples for item in daemon_turns) / sum(map(sum, cpu))
    loop_turns = [item for turn in plain for item in turn]
    loops_cpu = sum(item.samples for item in loop_turns) / sum(item.cpu for item in loop_turns)
    peaks = [profile.peak for profile in profiles]
    peak = sum(peaks) if workload.device == "cpu" else max(peaks)  # a GPU is shared
    flops = profiles[0].flops
    return TrainingSpeed(
        over_plain_loop=median(ratios),
        ratios=ratios,
        cpu_over_plain_loop=ours_cpu / loops_cpu,
        samples_per_s=median(trained),
        plain_samples_per_s=median(looped),
        device=profiles[0].device,
        precision=workload.precision,
        layout=profiles[0].layout,
        threads=threads,
        parameters=profiles[0].parameters,
        turns=len(turns),
        turn_s=workload.seconds,
        training_share=sum(item.training for item in daemon_turns) / ours_s,
        measuring_share=sum(item.measuring for item in daemon_turns) / ours_s,
        daemon_cpu=sum(daemons for daemons, _ in cpu) / ours_s,
        rounds_trained=sum(item.steps for item in daemon_turns) / workload.steps,
        exchanges=counts[0],
        bytes_sent=counts[1],
        bytes_received=counts[2],
        flops_per_sample=flops,
        peak_flops=peak,
        utilisation=median(trained) * flops / peak,
        plain_utilisation=median(looped) * flops / peak,
    )
