"""Times a language model's step on a GPU within five minutes, and reports each figure as soon as it has it.

Each loop is timed uncompiled and then compiled. One that is still compiling when its time is up is ended.
"""

import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from math import inf
from pathlib import Path

from msgspec.structs import replace

from p2ptrain.bench import text
from p2ptrain.bench.expected import expected_on
from p2ptrain.bench.local_swarm import folder_of, sigterm_as_interrupt
from p2ptrain.bench.text import TextBenchmark, TextSpeed, TextWorkload
from p2ptrain.bench.text_loops import GO_ON, TextProfile
from p2ptrain.display.formatting import human_bytes, percent
from p2ptrain.planning import group
from p2ptrain.planning.hardware import Hardware, named_card, this_computer
from p2ptrain.planning.text import shape_for_group, size_for_group
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.types import Seconds
from p2ptrain.sim.scenario import OnProgress
from p2ptrain.tasks.text import Config
from p2ptrain.trainer.device import release_gpu_memory
from p2ptrain.trainer.process.messages import Setup

LIMIT_S: Seconds = 245.0
"""Besides four timings, of ten seconds by default."""

OUR_SHARE = 0.65
"""Of the time that is left for both loops. Ours has more to tune and to check."""

PEOPLE = 12

CHECKED = {"size": "5m", "context": 512, "batch_size": 4}
"""A CPU takes these steps in seconds. They have enough micro-batches for all of the lean step."""

Show = Callable[[str], None]


def measure(
    folder: Path, workload: TextWorkload, began: float, show: Show, progress: OnProgress
) -> TextBenchmark:
    """The minutes count from `began`, a `time.monotonic()`. Raises P2PTrainError if training fails."""
    end = began + LIMIT_S + 4 * workload.seconds
    hardware = _hardware(workload)
    workload = replace(
        workload, settings=_settings(workload, hardware), gpu_memory=hardware.room_bytes * hardware.is_gpu
    )
    with sigterm_as_interrupt():
        progress("preparing the text")
        # For a GPU that is named, the plan takes no trial steps.
        members, setup, about = text.create_swarm(folder, workload, f"--gpu={group.CARD}")
        planned = expected_on(hardware, folder_of(members[0]).manifest())
        show(about + f"; within {human_bytes(hardware.room_bytes)}" * hardware.is_gpu)

        progress("checking the results against the CPU's")
        small = setup.task_config | ({"batch_size": 2} if setup.task_config.get("model") else CHECKED)
        checked = text.check(replace(setup, task_config=small, compile=False), end - time.monotonic())
        show(text.describe_agreement(checked.loss_error, checked.cosine, is_sound=text.agrees(checked)))
        show(f"peak: {checked.peak / 1e9:,.0f} GFLOP/s in a matrix product")

        timer = _Timer(setup, workload.seconds, checked.peak, show, progress)
        ours = timer.ways("steps", "p2ptrain", OUR_SHARE * (end - time.monotonic()))
        if not ours:
            raise P2PTrainError("no step was timed within five minutes", "add --set size=40m")
        best = max(ours, key=lambda one: one.tokens_per_s)
        for one in planned:
            show(one.beside(best.tokens_per_s, best.memory_bytes))
        plain, ratio = None, None
        try:
            if plains := timer.ways("plain", "plain loop", end - time.monotonic()):
                plain, ratio = _compared(ours, plains)
                show(f"p2ptrain is {ratio:.2f} times as fast, in the ways that both loops reached")
        except P2PTrainError as error:  # it needs more memory, and that is no fault of the GPU
            show(f"plain loop failed: {error.message}")

        daemon, home_bytes = None, 0
        if workload.steps:
            turn, _, choices, home_bytes = text.train_daemons(members, {}, workload, setup, progress)
            daemon = text.speed_of([turn], None, best.tokens_per_s / best.utilisation, choices)
            show(_row("daemon", daemon))
    return TextBenchmark(
        about=about,
        system=text.describe_system(1, checked.device),
        plain=plain,
        alone=replace(best, over_plain_loop=ratio),
        daemon=daemon,
        home_bytes=home_bytes,
        peak_flops=checked.peak,
        loss_error=checked.loss_error,
        cosine=checked.cosine,
        agrees_with_cpu=text.agrees(checked),
        planned=planned,
    )


def _hardware(workload: TextWorkload) -> Hardware:
    """Return this device as a plan sees it, with no more memory than the GPU that plans assume."""
    here = this_computer(replace(Setup(task=""), device=workload.device, precision=workload.precision))
    release_gpu_memory()
    room_bytes = min(here.room_bytes, named_card(group.CARD).room_bytes)
    with suppress(ConfigError):
        here = named_card(here.name.partition(",")[0])
    return replace(here, usable_bytes=room_bytes)


def _settings(workload: TextWorkload, hardware: Hardware) -> tuple[str, ...]:
    """Return the user's settings, and for those that are missing, a group's."""
    given = dict(one.partition("=")[::2] for one in workload.settings)
    if "model" in given:
        return workload.settings
    cfg = Config(size=given.get("size", "" if hardware.is_gpu else "5m"))
    name = size_for_group(cfg, hardware, inf, None, group.Group(PEOPLE))
    usual = {"size": name, "context": shape_for_group(name, cfg, hardware, None).context}
    return tuple(f"{key}={value}" for key, value in (usual | given).items())


def _compared(ours: list[TextSpeed], plains: list[TextSpeed]) -> tuple[TextSpeed, float]:
    """Return the plain loop's best, and our speed over it. Compiling counts only if both loops got to it."""
    count = min(len(ours), len(plains))
    own, plain = (max(found[:count], key=lambda one: one.tokens_per_s) for found in (ours, plains))
    return replace(plain, over_plain_loop=1.0), own.tokens_per_s / plain.tokens_per_s


class _Timer:
    def __init__(self, setup: Setup, seconds: Seconds, peak: float, show: Show, progress: OnProgress) -> None:
        self._setup = setup
        self._seconds = seconds
        self._peak = peak
        self._show = show
        self._progress = progress

    def ways(self, kind: str, name: str, limit_s: Seconds) -> list[TextSpeed]:
        """Time the ways that a loop reaches in this time."""
        found: list[TextSpeed] = []
        end = time.monotonic() + limit_s
        self._progress(f"timing {name}")
        try:
            with ExitStack() as stack:
                loop = text.start_loop(stack, kind, self._setup, limit_s)
                while True:
                    profile = loop.receive(TextProfile)
                    turn = text.take_turn({profile.pid: loop}, self._seconds)
                    found.append(text.speed_of([turn], None, self._peak / profile.flops, profile.choices))
                    self._show(_row(name, found[-1]))
                    if profile.is_last:
                        return found
                    self._progress(f"compiling {name}")
                    loop.send(GO_ON)
        except P2PTrainError, OSError:
            if time.monotonic() < end:
                raise
        self._show(f"{name:<11}its time ran out. What was compiled is kept, so a second run gets further")
        return found


def _row(name: str, speed: TextSpeed) -> str:
    figures = f"{speed.tokens_per_s:>9,.0f} tokens/s {percent(speed.utilisation):>7} of the peak"
    return f"{name:<11}{figures} {human_bytes(speed.memory_bytes):>8}  {speed.choices}"
