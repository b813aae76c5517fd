"""Compares the speed and memory of language model training with those of a plain PyTorch loop.

The plain loop is compared with the loop of `task run`, and then with daemons. All their overhead counts.
A CPU's speed drifts by more than they differ, so there they take turns of half a second. On a GPU they run
one after the other, since each tunes itself to all of its memory.
"""

import contextlib
import platform
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from threading import Event

import psutil
import torch
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.bench.expected import Expected, expected_of
from p2ptrain.bench.local_swarm import CONFIG, LocalDaemon, folder_of, sigterm_as_interrupt
from p2ptrain.bench.pipe import BaselinePipe
from p2ptrain.bench.text_loops import GO_ON, TextProfile, TextTurn
from p2ptrain.bench.time_slices import alternating
from p2ptrain.display.formatting import human_bytes, percent, table
from p2ptrain.home.home import Home
from p2ptrain.home.journal import events
from p2ptrain.protocol import inputs
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.types import Seconds
from p2ptrain.sim.scenario import OnProgress, silent
from p2ptrain.system import machine
from p2ptrain.system.polling import poll
from p2ptrain.trainer.device import choose
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.training.trials import TUNED

STEPS = 48
"""Three exchanges, at the least."""

TIMEOUT_S: Seconds = 3600.0
STEP_MAX_S: Seconds = 600.0
POLL_S: Seconds = 3.0

TEXT_WORDS, VOCABULARY = 1_000_000, 60_000
"""Random text that is enough for the largest tokeniser."""

LOSS_ERROR_MAX, COSINE_MIN = 0.02, 0.7
"""Rounding in 16 bits stays well within these, and a wrong kernel does not (guess)."""


class TextWorkload(Struct, frozen=True, kw_only=True):
    """What the benchmark of a language model runs.

    members: the copies of everything that run at once. seconds, rounds: of the loops' turns.
    gpu_memory: each one's limit; 0 for none.
    """

    settings: tuple[str, ...]
    data: str | None
    strategy: str | None
    device: str
    precision: str
    members: int
    seconds: Seconds
    rounds: int
    steps: int
    no_compile: bool
    gpu_memory: int = 0

    @property
    def threads(self) -> int:
        cores = machine.cores()
        return max(1, min(psutil.cpu_count(logical=False) or cores, cores) // self.members)

    @property
    def is_sliced(self) -> bool:
        return choose(self.device).type == "cpu"


Loops = dict[int, BaselinePipe]
"""By process id."""


class TextSpeed(Struct, frozen=True, kw_only=True):
    """One member's figures.

    over_plain_loop: the ratio of tokens a second.
    utilisation: the model's operations as a share of the device's peak in a matrix product.
    memory_bytes: the peak in the device's memory; for daemons always in the computer's, for the trainer.
    """

    tokens_per_s: float
    over_plain_loop: float | None
    utilisation: float
    memory_bytes: int
    choices: str


class TextBenchmark(Struct, frozen=True, kw_only=True):
    """The result of that benchmark.

    plain, daemon: None if it was left out. home_bytes: a daemon's folder at its largest. See `TextProfile`.

    planned: what the plan expected here; then, for a GPU that it knows, what it computes from the name.
    """

    about: str
    system: str
    plain: TextSpeed | None
    alone: TextSpeed
    daemon: TextSpeed | None
    home_bytes: int
    peak_flops: float
    loss_error: float
    cosine: float
    agrees_with_cpu: bool
    planned: tuple[Expected, ...] = ()


def measure(folder: Path, workload: TextWorkload, progress: OnProgress = silent) -> TextBenchmark:
    """Time a plain loop, our trainer and a daemon on one workload. Raises P2PTrainError if training fails."""
    with sigterm_as_interrupt(), contextlib.ExitStack() as stack:
        progress("preparing the text")
        members, setup, about = create_swarm(folder, workload)
        plain: Loops = {}
        if workload.is_sliced:
            with contextlib.ExitStack() as loops:
                ours, our_profile = _tuned(loops, "ours", setup, workload, progress)
                plain, profile = _tuned(stack, "plain", setup, workload, progress)
                turns = [_turns(plain, ours, workload) for _ in range(workload.rounds)]
        else:
            our_turns, our_profile = _timed_alone("ours", setup, workload, progress)
            plain_turns, profile = _timed_alone("plain", setup, workload, progress)
            turns = [list(pair) for pair in zip(plain_turns, our_turns, strict=True)]
        ratio = median(_rate(own) / _rate(theirs) for theirs, own in turns)
        daemon_turns = train_daemons(members, plain, workload, setup, progress) if workload.steps else None
    progress("checking the results against the CPU's")
    is_compiled = "compiled" in our_profile.choices.partition(";")[0]
    small = setup.task_config | {"batch_size": 2}
    checked = check(replace(setup, compile=is_compiled, task_config=small))
    plain_turns, our_turns = [one for one, _ in turns], [one for _, one in turns]
    peak_tokens_per_s = checked.peak / profile.flops
    daemon, home_bytes = None, 0
    if daemon_turns is not None:
        own, beside, choices, home_bytes = daemon_turns
        daemon = speed_of([own], _rate(own) / _rate(beside or _mean(plain_turns)), peak_tokens_per_s, choices)
    return TextBenchmark(
        about=about,
        system=describe_system(workload.members, profile.device),
        plain=speed_of(plain_turns, 1.0, peak_tokens_per_s, profile.choices),
        alone=speed_of(our_turns, ratio, peak_tokens_per_s, our_profile.choices),
        daemon=daemon,
        home_bytes=home_bytes,
        peak_flops=checked.peak,
        loss_error=checked.loss_error,
        cosine=checked.cosine,
        agrees_with_cpu=agrees(checked),
        planned=expected_of(folder_of(members[0]).manifest()) if workload.members == 1 else (),
    )


def describe_system(members: int, device: str) -> str:
    return f"{members} on {device}; torch {torch.__version__}, {platform.platform()}"


def check(setup: Setup, limit_s: Seconds | None = None) -> TextProfile:
    with contextlib.ExitStack() as stack:
        return start_loop(stack, "check", setup, limit_s).receive(TextProfile)


def agrees(checked: TextProfile) -> bool:
    return checked.loss_error <= LOSS_ERROR_MAX and checked.cosine >= COSINE_MIN


def describe_agreement(loss_error: float, cosine: float, *, is_sound: bool) -> str:
    verdict = "agree" if is_sound else "DO NOT AGREE; please report this"
    differences = f"losses differ by {loss_error:.1e}, cosine of the steps {cosine:.4f}"
    return f"against float32 on the CPU: {differences}; they {verdict}"


def _tuned(
    stack: contextlib.ExitStack, kind: str, setup: Setup, workload: TextWorkload, progress: OnProgress
) -> tuple[Loops, TextProfile]:
    name = "the plain loop" if kind == "plain" else "p2ptrain's loop"
    progress(f"tuning {name}, which can take some minutes")
    started = start_loops(stack, kind, setup, workload.members)
    progress(f"timing {name}")
    return started


def _timed_alone(
    kind: str, setup: Setup, workload: TextWorkload, progress: OnProgress
) -> tuple[list[TextTurn], TextProfile]:
    with contextlib.ExitStack() as stack:
        loops, profile = _tuned(stack, kind, setup, workload, progress)
        return [take_turn(loops, workload.seconds) for _ in range(workload.rounds)], profile


def _config(workload: TextWorkload) -> str:
    limits = f"threads = {workload.threads}\nbudget = 0\ngpu_memory = {workload.gpu_memory}"
    others = CONFIG.partition("[training]")[0].replace("threads = 1", limits)
    training = f'device = "{choose(workload.device)}"\nprecision = "{workload.precision}"\n'
    if workload.no_compile:
        training += "compile = false\n"
    return f"{others}[training]\n{training}"


def create_swarm(folder: Path, workload: TextWorkload, *options: str) -> tuple[list[LocalDaemon], Setup, str]:
    """Return the members, the setup that the loops share with their trainers, and its description."""
    members = [LocalDaemon(folder / f"peer{slot}", _config(workload)) for slot in range(workload.members)]
    founder = members[0]
    data = workload.data or str(_write_text(folder / "random.txt"))
    words = ["--task", "text", "--data", data, "--share-data", "--yes", "--seed", "1", "--tokens", "1000G"]
    words += [f"--set={one}" for one in workload.settings]
    words += ["--strategy", workload.strategy] if workload.strategy else []
    founder.command("swarm", "create", *words, *options, timeout_s=TIMEOUT_S)
    manifest = (swarm := folder_of(founder)).manifest()
    local = {"device": workload.device, "precision": workload.precision, "threads": workload.threads}
    local["compile"] = False if workload.no_compile else "auto"
    setup = Setup.of(
        manifest, **local, gpu_memory=workload.gpu_memory, file_folder=str(swarm.files), costs=False
    )
    settings = manifest.task_config
    return members, setup, f"{settings['about']}; {manifest.step_tokens:,} tokens a step; {manifest.strategy}"


def _write_text(file: Path) -> Path:
    rng = random.Random(0)
    words = ["".join(rng.choices("etaoinshrdlucmfwyp", k=rng.randint(2, 8))) for _ in range(VOCABULARY)]
    drawn = rng.choices(words, [1 / (rank + 100) for rank in range(VOCABULARY)], k=TEXT_WORDS)
    file.write_text("\n".join(" ".join(drawn[at : at + 12]) for at in range(0, TEXT_WORDS, 12)), "utf-8")
    return file


def start_loop(
    stack: contextlib.ExitStack, kind: str, setup: Setup, limit_s: Seconds | None = None
) -> BaselinePipe:
    loop = BaselinePipe.start(stack, ("-m", "p2ptrain.bench.text_loops", kind), limit_s)
    loop.send(setup)
    return loop


def start_loops(
    stack: contextlib.ExitStack, kind: str, setup: Setup, count: int
) -> tuple[Loops, TextProfile]:
    """Return loops that have tuned their last way."""
    loops = [start_loop(stack, kind, setup) for _ in range(count)]
    while not (profiles := [loop.receive(TextProfile) for loop in loops])[0].is_last:
        for loop in loops:
            loop.send(GO_ON)
    return {one.pid: loop for one, loop in zip(profiles, loops, strict=True)}, profiles[0]


def take_turn(loops: Loops, seconds: Seconds) -> TextTurn:
    for loop in loops.values():
        loop.send(seconds)
    return _mean([loop.receive(TextTurn) for loop in loops.values()])


def _turns(plain: Loops, ours: Loops, workload: TextWorkload) -> list[TextTurn]:
    with ThreadPoolExecutor(2) as threads, alternating(list(plain), list(ours)):
        return [_halved(one) for one in threads.map(take_turn, (plain, ours), [2 * workload.seconds] * 2)]


def _halved(turn: TextTurn) -> TextTurn:
    return replace(turn, seconds=turn.seconds / 2)


def _mean(turns: list[TextTurn]) -> TextTurn:
    tokens, seconds = sum(one.tokens for one in turns), sum(one.seconds for one in turns)
    return TextTurn(tokens, seconds, max(one.memory_bytes for one in turns))


def _rate(turn: TextTurn) -> float:
    return turn.tokens / turn.seconds


def speed_of(turns: list[TextTurn], ratio: float | None, peak_tokens_per_s: float, choices: str) -> TextSpeed:
    rate = median(map(_rate, turns))
    return TextSpeed(
        tokens_per_s=rate,
        over_plain_loop=ratio,
        utilisation=rate / peak_tokens_per_s,
        memory_bytes=max(one.memory_bytes for one in turns),
        choices=choices,
    )


def train_daemons(
    members: list[LocalDaemon], plain: Loops, workload: TextWorkload, setup: Setup, progress: OnProgress
) -> tuple[TextTurn, TextTurn | None, str, int]:
    """Time tuned daemons, and on a CPU the plain loop. Also return the daemons' choices and disk space."""
    steps, theirs = workload.steps, list[TextTurn]()
    memory_bytes = home_bytes = 0

    def watch(first: int) -> bool:
        nonlocal memory_bytes, home_bytes
        time.sleep(POLL_S)
        for member in filter(LocalDaemon.refresh, members):
            assert member.status is not None
            node = member.status.node
            if node.gpu_fault or node.state == "recovering":  # waiting would take an hour
                raise P2PTrainError(f"the daemon does not train: {node.gpu_fault or node.reason}")
            with contextlib.suppress(psutil.Error, OSError):
                memory_bytes = max(
                    memory_bytes, resident_peak(member.status.trainer_pid or member.status.pid)
                )
                home_bytes = max(home_bytes, sum(one.stat().st_size for one in member.home.rglob("*")))
        return all(tuned_choices(one) and one.step >= first for one in members)

    reported = {member: set[int]() for member in members}

    def can_be_timed(last: int) -> bool:
        """Return whether every daemon has reported often enough to be timed.

        Timing needs two new reports, each of which may cover many steps. The first one seen may be old.
        """
        has_arrived = watch(last)
        for member, seen in reported.items():
            seen.add(member.status.node.step if member.status else 0)
        return has_arrived and all(len(seen) > 2 for seen in reported.values())

    progress("training with daemons")
    with contextlib.ExitStack() as stack:
        for member in members:
            stack.callback(member.stop)
            if member is not members[0]:
                member.command("join", members[0].invite(), "--yes", "--trust", "text")
            member.start()
        is_tuned = poll(lambda: watch(0), TIMEOUT_S)
        progress(f"timing {steps} steps of the daemons")
        with (
            _beside(plain, members, workload.seconds, theirs)
            if workload.is_sliced
            else contextlib.nullcontext()
        ):
            first, since = max(member.step for member in members), time.monotonic()
            if not (is_tuned and poll(lambda: can_be_timed(first + steps), TIMEOUT_S + steps * STEP_MAX_S)):
                raise P2PTrainError("the daemons did not train in time")
            until = time.monotonic()
    turns, in_steps_s = [], 0.0
    for member in members:
        timed = [one for one in steps_of(member) if since <= one[0] <= until]
        if len(timed) < 2:
            raise P2PTrainError("the daemons took too few steps to be timed", "give more --steps")
        (began, start), (ended, end) = timed[0], timed[-1]
        in_steps_s += sum(one.seconds for _, one in timed[1:])
        tokens = (end.samples - start.samples) * int(setup.task_config["context"] or 0)
        turns.append(TextTurn(tokens, ended - began, memory_bytes))
    turn = _mean(turns)
    choices = f"{tuned_choices(members[0])}; {in_steps_s / turn.seconds:.1%} of the time in steps"
    if workload.is_sliced:
        return _halved(turn), _halved(_mean(theirs)), choices, home_bytes
    return turn, None, choices, home_bytes


@contextlib.contextmanager
def _beside(
    plain: Loops, members: list[LocalDaemon], seconds: Seconds, turns: list[TextTurn]
) -> Iterator[None]:
    """Let the plain loops alternate with the daemons, and collect their turns."""
    known = [one.status for one in members if one.status]
    # Trainers resume first, since a daemon would delay that by answering this process.
    pids = [*(one.trainer_pid for one in known if one.trainer_pid), *(one.pid for one in known)]
    is_over = Event()

    def train(pid: int) -> None:
        while not is_over.is_set():
            turns.append(take_turn({pid: plain[pid]}, seconds))

    with alternating(list(plain), pids), ThreadPoolExecutor(len(plain)) as threads:
        running = threads.map(train, plain)
        try:
            yield
        finally:
            is_over.set()
        list(running)


def resident_peak(pid: int) -> int:
    """Return the most RAM that a process has used, in bytes.

    Only Linux and Windows record the peak. Elsewhere, a short one may be missed.
    """
    with contextlib.suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024
    info = psutil.Process(pid).memory_info()
    return int(getattr(info, "peak_wset", info.rss))


def tuned_choices(member: LocalDaemon) -> str:
    log = Home(member.home).log.read_text("utf-8", "replace")
    return log.rpartition(TUNED)[2].partition("\n")[0] if TUNED in log else ""


def steps_of(member: LocalDaemon) -> list[tuple[Seconds, inputs.Trained]]:
    found = events(folder_of(member).journal)
    return [(now, one) for now, one in found if isinstance(one, inputs.Trained)]


def format_result(result: TextBenchmark) -> str:
    speeds = {"plain loop": result.plain, "task run": result.alone, "daemon": result.daemon}
    rows = [
        [
            name,
            f"{one.tokens_per_s:,.0f}",
            f"{one.over_plain_loop:.3f}",
            percent(one.utilisation),
            human_bytes(one.memory_bytes),
            one.choices,
        ]
        for name, one in speeds.items()
        if one is not None
    ]
    lines = [
        result.about,
        table([["", "TOKENS/S", "RATIO", "OF PEAK", "MEMORY", "CHOICES"], *rows], right=" rrrr "),
        f"peak: {result.peak_flops / 1e9:,.0f} GFLOP/s in a matrix product"
        + (f"; a daemon's folder: {human_bytes(result.home_bytes)}" if result.daemon else ""),
        *(one.beside(result.alone.tokens_per_s, result.alone.memory_bytes) for one in result.planned),
        describe_agreement(result.loss_error, result.cosine, is_sound=result.agrees_with_cpu),
        result.system,
    ]
    return "\n".join(lines)
