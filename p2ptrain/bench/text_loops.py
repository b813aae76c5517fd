"""The loops that the benchmarks of a language model run in processes of their own.

Run as a module with the name of one of `LOOPS`, it reads a `Setup`, tunes itself and replies with a
`TextProfile`. It then trains for each duration in seconds that it reads, and replies with a `TextTurn`.
`GO_ON` has it tune its next way instead, and reply with another profile. With `check`, there is one profile.
"""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import chain
from math import inf
from typing import Any

import torch
from msgspec import Struct, field
from msgspec.structs import replace
from torch import Tensor, nn
from torch.nn.functional import cosine_similarity, cross_entropy

from p2ptrain.bench.pipe import BaselinePipe
from p2ptrain.daemon.processes import be_nice
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.types import Seconds
from p2ptrain.system.allocator import keep_freed_memory, release_freed_memory
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.activity import slowed
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.device import (
    best_step_time,
    choose,
    describe,
    synchronise,
    time_step,
)
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.learner import parts_of_task
from p2ptrain.trainer.process.messages import Setup, take_pipes
from p2ptrain.trainer.room import Room, room_for
from p2ptrain.trainer.solo import SoloRun
from p2ptrain.trainer.task import find, first_line
from p2ptrain.trainer.training.decoder import Decoder
from p2ptrain.trainer.training.memory import is_out_of_memory, limit_gpu_memory, peak_bytes, reset_peak
from p2ptrain.trainer.training.muon import Muon, muon_groups
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.weights.blobs import MemoryBlobs

EXAMPLES = 1024
"""The plain loop holds this many on the device, so it never waits for data."""

CPU_TOKENS_MAX = 2048
"""Larger micro-batches are no faster on a CPU, and could fill its memory (measured)."""

PAGING = 2.0
"""A micro-batch this much slower is too large. Windows then pages a GPU's memory instead of failing."""

CHECKED_STEPS = 2

TUNING_TOKENS = 16_384
"""Whole steps of a large model would take minutes to tune."""

GO_ON: Seconds = 0.0

SHAPE_NAMES = (("num_hidden_layers", "n_layer"), ("hidden_size", "n_embd"))

PEAK_SIZE = {"cpu": 1024, "cuda": 8192}
"""Multiplying square matrices of this size reaches a device's peak speed (measured)."""

PEAK_S: Seconds = 1.0


class TextProfile(Struct, frozen=True):
    """What a loop found while starting.

    is_last: whether the loop has no further way to tune.
    flops: operations per token, forwards and backwards. peak: those per second of a large matrix product.
    loss_error, cosine: after a few steps here and in plain float32 on the CPU, the relative difference of the
        losses, and the cosine between the changes of the weights.
    """

    device: str
    choices: str
    is_last: bool = True
    flops: float = 0.0
    peak: float = 0.0
    loss_error: float = 0.0
    cosine: float = 1.0
    pid: int = field(default_factory=os.getpid)


class TextTurn(Struct, frozen=True):
    """What a loop has done in one turn. `memory_bytes` is the peak in the device's memory."""

    tokens: int
    seconds: Seconds
    memory_bytes: int


class PlainTextLoop:
    """A careful person's loop: autocast, fused AdamW, the best micro-batch, compiled layers and loss."""

    def __init__(self, setup: Setup) -> None:
        task, self.device = find("text"), choose(setup.device)
        self._cfg, self._dtype = task.configure(setup.task_config), Room.of(self.device, setup).dtype
        torch.set_float32_matmul_precision("highest" if setup.precision == "f32" else "high")
        limit_gpu_memory(self.device, setup.gpu_memory)
        with room_for(self.device, setup):
            self._net: Any = task.model(self._cfg).to(self.device).train()
        data: Any = task.data(self._cfg, "train")
        self._examples = torch.stack([data[at % len(data)] for at in range(EXAMPLES)]).to(self.device)
        self._optimizers = self._build_optimizers()
        self._scaler = torch.amp.GradScaler(self.device.type, enabled=self._dtype == torch.float16)
        self._layers = Decoder(self._net)
        self._loss: Callable[[Tensor, Tensor], Tensor] = _cross_entropy
        self._size, self._compiles = 1, bool(setup.compile)

    def _build_optimizers(self) -> list[torch.optim.Optimizer]:
        others, matrices = muon_groups(self._net)
        if self._cfg.optimizer != "muon":
            return [torch.optim.AdamW(others["params"] + matrices["params"], self._cfg.rate, fused=True)]
        # Torch's Muon always computes in bf16, and one matrix at a time. Ours is never slower.
        muon = Muon([matrices], self._cfg.rate)
        muon.dtype = muon.state_dtype = torch.bfloat16 if self._dtype == torch.bfloat16 else torch.float32
        return [muon, torch.optim.AdamW(others["params"], self._cfg.rate, fused=True)]

    def _backward(self, batch: Tensor) -> None:
        net, inputs = self._net, batch[:, :-1]
        is_mixed = self._dtype != torch.float32
        with self._layers.applied():
            with (
                torch.autocast(self.device.type, self._dtype, cache_enabled=False)
                if is_mixed
                else nullcontext()
            ):
                logits = net(input_ids=inputs, use_cache=False).logits if self._cfg.model else net(inputs)
            loss = self._loss(logits, batch[:, 1:]) * (len(batch) / self._cfg.batch_size)
            del logits
            self._scaler.scale(loss).backward()

    def step(self) -> int:
        """Return the tokens."""
        indices = torch.randint(EXAMPLES, (self._cfg.batch_size,), device=self.device)
        for batch in torch.split(self._examples[indices], self._size):
            self._backward(batch)
        for optimizer in self._optimizers:
            self._scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(self._net.parameters(), self._cfg.clip or inf)
        for optimizer in self._optimizers:
            self._scaler.step(optimizer)
            optimizer.zero_grad()
        self._scaler.update()
        return int(self._cfg.batch_size * self._cfg.context)

    def _example_s(self, size: int) -> Seconds:
        try:
            return min(time_step(lambda: self._backward(self._examples[:size])) for _ in range(2)) / size
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            return inf

    def ways(self) -> Iterator[TextProfile]:
        self._layers.recomputes = self.device.type != "cpu"
        self._backward(self._examples[:1])
        for optimizer in self._optimizers:  # their state takes memory too
            optimizer.step()
        batch, is_cpu = self._cfg.batch_size, self.device.type == "cpu"
        most = max(1, CPU_TOKENS_MAX // self._cfg.context) if is_cpu else batch
        eager_s = self._fit(
            [size for size in (2**at for at in range(11)) if batch % size == 0 and size <= most]
        )
        yield self._profile("not compiled", is_last=not self._compiles)
        yield self._profile(self._compile(eager_s), is_last=True)

    def _fit(self, sizes: list[int]) -> Seconds:
        """Choose the fastest of these micro-batches, and compute activations twice only if none fits."""
        best_s = inf
        for self._layers.recomputes in (False, True):
            for size in sizes:
                seconds = self._example_s(size)
                if seconds == inf or seconds > PAGING * best_s:
                    break
                best_s, self._size = min((best_s, self._size), (seconds, size))
            if best_s < inf:
                break
        return best_s

    def _compile(self, eager_s: Seconds) -> str:
        eager = self._size, self._layers.recomputes
        self._loss, self._layers.is_compiled = torch.compile(_cross_entropy), True
        outcome = "faster without compiling"
        try:
            if self._fit([1] if self._layers.recomputes else [self._size]) < eager_s:
                return "compiled"
        except RuntimeError as error:
            outcome = f"not compiled: {first_line(error)}"
        self._loss, self._layers.is_compiled = _cross_entropy, False
        self._size, self._layers.recomputes = eager
        return outcome

    def _profile(self, compiled: str, *, is_last: bool) -> TextProfile:
        words = [f"micro-batches of {self._size}", str(self._dtype).removeprefix("torch."), compiled]
        choices = ", ".join(words + ["activations computed twice"] * self._layers.recomputes)
        return TextProfile(describe(self.device), choices, is_last, _flops(self._net, self._cfg))


def _cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    return cross_entropy(logits.flatten(0, 1).float(), targets.flatten())


def _flops(net: Any, cfg: Any) -> float:
    """Count as Kaplan 2020 does. A frozen matrix needs no gradient of its own, which saves a third."""
    total = 0.0
    for module in net.modules():
        weight = getattr(module, "weight", None)
        if isinstance(weight, Tensor) and weight.ndim == 2 and not isinstance(module, nn.Embedding):
            values = getattr(module, "in_features", 0) * getattr(module, "out_features", 0)
            is_wrapper = hasattr(module, "base_layer")
            total += (not is_wrapper) * (values or weight.numel()) * (6 if weight.requires_grad else 4)
    shape = net.config.get_text_config().to_dict() if cfg.model else net.transformers_config()
    layers, width = (shape.get(one, shape.get(other, 0)) for one, other in SHAPE_NAMES)
    return float(total + 6 * layers * width * cfg.context)


class OurLoop:
    """The loop of `task run`, with its evaluations."""

    def __init__(self, setup: Setup) -> None:
        self._setup, self._run = setup, SoloRun(setup)
        self._reports = self._run.train(inf, lambda: False)
        self.device, self._samples = self._run.parts.device, 0

    def step(self) -> int:
        trainer, before = self._run.parts.trainer, self._samples
        assert isinstance(trainer, Trainer)
        self._samples = next(self._reports).samples
        return (self._samples - before) * trainer.context

    def ways(self) -> Iterator[TextProfile]:
        tuner, trainer = self._run.engine.tuner, self._run.parts.trainer
        assert isinstance(trainer, Trainer)
        while tuner is not None and not tuner.is_settled:
            self.step()
        choices = "; ".join([str(tuner), *(one for one in self._run.notices if "not compiled" in one)])
        yield TextProfile(self._run.device, choices)


class OurSteps:
    """A trainer's bare steps: first uncompiled, so that there is a figure soon."""

    def __init__(self, setup: Setup) -> None:
        parts = parts_of_task(setup)
        assert isinstance(parts.trainer, Trainer)
        self._setup, self._trainer, self.device = setup, parts.trainer, parts.device
        self._cfg = find("text").configure(setup.task_config)
        self._engine = Engine(setup, MemoryBlobs(), build=lambda _: parts)

    def step(self, examples: int = 0) -> int:
        before = self._trainer.samples
        self._engine.perform(Train(1, batch=examples))
        return (self._trainer.samples - before) * self._trainer.context

    def ways(self) -> Iterator[TextProfile]:
        trainer = self._trainer
        for compiles in (False, True):
            slowed.pop("compiler", "")
            self._engine.tune(replace(self._setup, compile=compiles))
            while (tuner := self._engine.tuner) is not None and not tuner.is_settled:
                self.step(min(trainer.batch_size, max(1, TUNING_TOKENS // trainer.context)))
            reasons = [one for cause, one in slowed.items() if compiles or cause != "compiler"]
            is_last = compiles or not self._setup.compile
            choices = "; ".join([str(tuner), *reasons])
            yield TextProfile(describe(self.device), choices, is_last, _flops(trainer.net, self._cfg))


Loop = PlainTextLoop | OurLoop | OurSteps
LOOPS: dict[str, type[Loop]] = {"plain": PlainTextLoop, "ours": OurLoop, "steps": OurSteps}


def check(setup: Setup) -> TextProfile:
    """Compare a few steps on the device, compiled if possible, with plain float32 on the CPU."""
    results = []
    for local in ({"device": "cpu", "precision": "f32"}, {}):  # the last sets torch's precision of products
        parts = parts_of_task(replace(setup, **local))
        trainer = parts.trainer
        assert isinstance(trainer, Trainer)
        trainer.compute_mode.bf16 |= not local and Room.of(parts.device, setup).dtype == torch.bfloat16
        trainer.decoder.is_compiled = not local and setup.compile is True
        before = trainer.vector.flat.to("cpu", copy=True)
        with parts.randomness.borrowed():
            losses = [float(trainer.take_step()) for _ in range(CHECKED_STEPS)]
        results.append((losses[-1], trainer.vector.flat.cpu() - before))
        del parts, trainer
    (exact_loss, exact), (loss, change) = results
    cosine = float(cosine_similarity(change.double(), exact.double(), 0, 1e-30))
    device = choose(setup.device)
    peak = matrix_peak(device, Room.of(device, setup).dtype)
    return TextProfile(describe(device), "", peak=peak, loss_error=abs(loss / exact_loss - 1), cosine=cosine)


def take_turn(loop: Loop, seconds: Seconds) -> TextTurn:
    """Train for a duration, finishing the last step."""
    is_cuda = loop.device.type == "cuda"
    torch.cuda.reset_peak_memory_stats(loop.device) if is_cuda else reset_peak()
    started, tokens = time.perf_counter(), 0
    while not tokens or time.perf_counter() - started < seconds:
        tokens += loop.step()
    synchronise(loop.device)
    memory_bytes = torch.cuda.max_memory_allocated(loop.device) if is_cuda else peak_bytes()
    return TextTurn(tokens, time.perf_counter() - started, memory_bytes)


def matrix_peak(device: torch.device, dtype: torch.dtype) -> float:
    """Measure the operations per second of a large matrix product."""
    size = PEAK_SIZE.get(device.type, PEAK_SIZE["cpu"])
    matrix = torch.randn(size, size, device=device, dtype=dtype)

    def multiply() -> None:
        matrix @ matrix
        synchronise(device)

    return float(2 * size**3 / best_step_time(multiply, PEAK_S))


def main() -> None:
    """Serve requests until the benchmark is gone."""
    be_nice(os.getpid())  # the same priority as a trainer
    pipe = BaselinePipe(*take_pipes())
    try:
        _serve(pipe, sys.argv[1])
    except Exception as error:
        pipe.fail(f"{type(error).__name__}: {first_line(error)}")
        raise


def _serve(pipe: BaselinePipe, kind: str) -> None:
    setup = pipe.receive(Setup)
    folders.set_user_data(setup.own_data)
    swarm_files.use(setup.file_folder)
    torch.set_num_threads(setup.threads)
    keep_freed_memory()
    if kind == "check":
        return pipe.send(check(setup))
    loop = LOOPS[kind](setup)
    ways = loop.ways()
    for seconds in chain([GO_ON], pipe.each(float)):
        if seconds == GO_ON:
            profile = next(ways)
            release_freed_memory()
            pipe.send(profile)
        else:
            pipe.send(take_turn(loop, seconds))
    return None


if __name__ == "__main__":
    main()
