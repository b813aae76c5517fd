"""Tunes a language model's step while it trains: precision, micro-batches and compilation.

The steps of its trials (`trials.py`) count, so tuning needs neither a copy of the weights nor time before the
first step. The choices are remembered.
"""

import hashlib
import time
from collections.abc import Callable, Generator
from contextlib import suppress
from math import ceil, inf, log2
from pathlib import Path

import msgspec
import torch
from msgspec import Struct
from msgspec.structs import replace
from torch import Tensor

from p2ptrain.protocol.types import Seconds
from p2ptrain.system import caches, machine
from p2ptrain.system.allocator import release_freed_memory
from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.device import describe
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import first_line
from p2ptrain.trainer.training import memory
from p2ptrain.trainer.training.decoder import compiling_obstacle
from p2ptrain.trainer.training.precision import cpu_has_bf16
from p2ptrain.trainer.training.step_check import StepCheck
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.training.trials import TRIAL_S, TRIAL_STEPS, TUNED, Search, Trials

GAIN = 0.98
"""A larger micro-batch costs memory, so it must cut the step time to this share."""

SLOWER = 1.08
"""Compiled code is given up only if several trials are this much slower, since a busy PC's speed drifts."""

COMPILE_S, CACHED_S = 60.0, 15.0
SAVED = {"cpu": 0.05, "cuda": 0.3}
"""What compiling costs at first and later, and the share of a step that it saves. Measured on a CPU; for a
GPU it is the share of the memory traffic that fusing removes (guess)."""

REGROW_S: Seconds = 600.0
"""After memory has run out, larger micro-batches are tried this much later, and then ever more rarely."""

_NO_GAIN = "compiled steps were slower here"


class Choices(Struct, frozen=True):
    """compiles: whether compiling has proved useful; None if it was never tried."""

    count: int
    bf16: bool
    recomputes: bool
    compiles: bool | None = None


class Tuner(Trials):
    """Takes a trainer's steps. Those raise MemoryLimitError if a limit on the CPU's memory is too low."""

    def __init__(self, trainer: Trainer, setup: Setup, clock: Callable[[], Seconds] | None = None) -> None:
        self._setup, self._on_cpu = setup, trainer.compute_mode.device.type == "cpu"
        # Other programs hardly change the time that this thread gets from the CPU.
        now = clock or (time.thread_time if self._on_cpu else time.perf_counter)
        check = StepCheck(trainer, now)
        super().__init__(trainer, lambda: now() - check.seconds)
        self._file = _file_of(trainer, setup)
        self._is_compiling = False
        self._compiles: bool | None = None
        self._idle_bytes = 0
        self.burst_s: Seconds = inf  # the longest work between two rests
        if not self._on_cpu:
            trainer.check = check
        self._begin(self._tune())

    def __str__(self) -> str:
        trainer = self._trainer
        size, decoder = -(-trainer.batch_size // trainer.accumulation.count), trainer.decoder
        words = [f"micro-batches of {size}{trainer.compute_mode}", "compiled" if decoder.is_compiled else ""]
        savings = (
            "the optimiser's state in RAM" * trainer.has_state_in_ram,
            "activations computed twice" * decoder.recomputes,
        )
        return ", ".join(filter(None, [*words, *savings]))

    def _polite_count(self) -> int:
        """Return the micro-batches that let a GPU rest in time. Few sizes, as each is compiled anew."""
        if self._is_timing or self._on_cpu:
            return 1
        batch_s = self._example_s * self._trainer.batch_size
        return 1 << ceil(log2(max(1.0, batch_s / self.burst_s)))

    def _step(self) -> Tensor:
        trainer = self._trainer
        trainer.accumulation._polite_count = self._polite_count()
        try:
            if not self._is_compiling:
                return trainer.take_step()
            with doing("compiling the model, which takes " + ("seconds" if self._compiles else "a minute")):
                return trainer.take_step()
        except RuntimeError as error:  # includes all compiler errors
            if not trainer.decoder.is_compiled or memory.is_out_of_memory(error):
                raise
            trainer.stop_compiling(first_line(error))
        finally:
            self._is_compiling = False
        return trainer.take_step()

    # -- the search ------------------------------------------------------------------------------------

    def _tune(self) -> Search:
        accumulation, is_known = self._trainer.accumulation, self._recall()
        if self._on_cpu and self._setup.memory and not is_known:
            accumulation.count = accumulation.count_max
        yield from self._first_step()
        best_s = yield from self._measure(self._example_s if self._step_s > TRIAL_S else inf)
        if self._on_cpu and self._setup.precision == "auto" and cpu_has_bf16() and not is_known:
            best_s = yield from self._try(best_s, self._trainer.compute_mode, "bf16", False)
        if not (is_known and self._on_cpu):  # a GPU may have had less room last time
            best_s = yield from self._grow(best_s)
        failures, regrow_s, regrow_at, may_compile = 0, REGROW_S, inf, self._may_compile()
        while True:
            self._remember()
            while self._trained_s < regrow_at and accumulation.failures == failures:
                if may_compile and self._compiling_pays():
                    break
                self._settle()
                yield
            if accumulation.failures > failures:
                failures, regrow_at, regrow_s = (
                    accumulation.failures,
                    self._trained_s + regrow_s,
                    2 * regrow_s,
                )
            elif self._trained_s >= regrow_at:
                regrow_at, best_s = inf, (yield from self._measure())
                best_s = yield from self._use_more_memory(best_s)
            else:
                may_compile, best_s = False, (yield from self._compile(best_s))
                if self._trainer.decoder.is_compiled and not self._on_cpu:  # which keeps fewer activations
                    best_s = yield from self._use_more_memory(best_s)

    def _settle(self) -> None:
        if self._is_timing:
            self._is_timing = False
            release_freed_memory()
            self._trainer.notify(f"{TUNED}{self}")

    def _first_step(self) -> Generator[None]:
        """An operating system kills a process that is too large, so the CPU's limit is checked by hand."""
        limit = self._setup.memory if self._on_cpu else 0
        memory.reset_peak()
        self._idle_bytes = memory.peak_bytes()
        yield
        if 0 < limit < memory.peak_bytes() and self._trainer.recompute():
            memory.reset_peak()
            yield
        memory.check_limit(memory.peak_bytes(), limit)

    def _use_more_memory(self, best_s: Seconds) -> Search:
        """Undo what saves memory, as far as that fits now."""
        trainer = self._trainer
        if self._on_cpu:
            best_s = yield from self._try(best_s, trainer.decoder, "recomputes", False)
        elif trainer.decoder.recomputes:
            # Small micro-batches cost far less than recomputing. The step goes back to that if it must.
            trainer.decoder.recomputes = False
            best_s = yield from self._measure()
        best_s = yield from self._try(best_s, trainer, "has_state_in_ram", False)
        return (yield from self._grow(best_s))

    def _grow(self, best_s: Seconds) -> Search:
        """Double the micro-batch while that is faster. This also stops where Windows begins to page."""
        accumulation, gain = self._trainer.accumulation, GAIN
        if self._trainer.lengths_vary:  # times tell little: a GPU takes what fits, and a CPU gains nothing
            gain = inf
            if self._on_cpu:
                return best_s
        while accumulation.count > accumulation.count_min and self._has_room():
            count = max(accumulation.count_min, -(-accumulation.count // 2))
            best_s = yield from self._try(best_s, accumulation, "count", count, gain)
            if accumulation.count != count:
                break
        return best_s

    def _has_room(self) -> bool:
        """Return whether twice the activations would fit a CPU's memory. A GPU says so when they do not."""
        if not self._on_cpu:
            return True
        peak, free = memory.peak_bytes(), machine.memory().available
        more = peak - self._idle_bytes
        return more < free / 2 and (not self._setup.memory or peak + more < self._setup.memory)

    def _may_compile(self) -> bool:
        """On a GPU, where compiling gains much, also say why not."""
        obstacle = self._compiling_obstacle()
        if obstacle and self._device.type == "cuda":
            self._trainer.stop_compiling(obstacle)
        return not obstacle

    def _compiling_obstacle(self) -> str:
        if self._setup.compile is True:
            return ""
        if not self._setup.compile:
            return "`training.compile` is false"
        if self._trainer.lengths_vary:  # new shapes would be compiled again and again
            return "its examples differ in length"
        if self._trainer.group.size > 1:  # the other devices would not be any faster
            return "it trains on several devices"
        if self._device.type not in SAVED:
            return "this device has no compiler"
        if obstacle := compiling_obstacle(self._device):
            return obstacle
        if not self._has_room():
            return "the compiler needs a third of a gigabyte"
        return _NO_GAIN if self._compiles is False else ""

    def _compiling_pays(self) -> bool:
        """A run of unknown length is expected to go on for as long as it has."""
        trainer, steps = self._trainer, self._setup.steps
        left = (steps - trainer.step - trainer.request.ahead) / max(1, trainer.request.members)
        left_s = left * self._step_s if steps else self._trained_s
        cost_s = CACHED_S if self._compiles else COMPILE_S
        return self._setup.compile is True or left_s * SAVED[self._device.type] > cost_s

    def _compile(self, best_s: Seconds) -> Search:
        decoder = self._trainer.decoder
        decoder.is_compiled = self._is_compiling = self._is_timing = True
        yield
        if not decoder.is_compiled:  # there may be a compiler next time
            return (yield from self._measure())
        for _ in range(TRIAL_STEPS):
            if (seconds := (yield from self._measure())) < SLOWER * best_s:
                break
        self._compiles = bool(self._compiles) or seconds < SLOWER * best_s
        if not (self._compiles or self._setup.compile is True):
            self._trainer.stop_compiling(_NO_GAIN)
        return min(seconds, best_s)

    # -- memory of earlier runs ------------------------------------------------------------------------

    def _recall(self) -> bool:
        """Start from the last run's choices, and return whether there are any."""
        trainer = self._trainer
        trainer.compute_mode.bf16 |= self._on_cpu and self._setup.precision == "auto" and cpu_has_bf16()
        try:
            known = msgspec.json.decode(caches.load(self._file) or b"", type=Choices)
        except ValueError:
            return False
        trainer.accumulation.count = min(
            max(known.count, trainer.accumulation.count_min), trainer.accumulation.count_max
        )
        if self._on_cpu:  # a GPU's test has just chosen its precision
            trainer.compute_mode.bf16 = known.bf16
            trainer.decoder.recomputes = known.recomputes
        self._compiles = known.compiles
        return True

    def _remember(self) -> None:
        trainer = self._trainer
        choices = Choices(trainer.accumulation.count, trainer.compute_mode.bf16, trainer.decoder.recomputes)
        with suppress(OSError):
            caches.store(self._file, msgspec.json.encode(replace(choices, compiles=self._compiles)))


def _file_of(trainer: Trainer, setup: Setup) -> Path:
    """Return a file whose name stands for all that the best choices depend on."""
    model = [(tuple(one.shape), str(one.dtype), one.requires_grad) for one in trainer.net.parameters()]
    batch = trainer.batch_size, trainer.context, trainer.accumulation.count_min
    limits = setup.precision, setup.memory, setup.gpu_memory
    key = repr((model, batch, limits, describe(trainer.compute_mode.device), torch.__version__))
    name = hashlib.sha256(key.encode()).hexdigest()[:24]
    return caches.folder() / "tuned" / f"{name}.json"
