"""A well-written plain PyTorch loop: the baseline for `training.py`.

Run as a module, it reads a `Setup` and replies with a `LoopProfile`. It then trains for each duration in
seconds that it reads, and replies with a `LoopTurn`.
"""

import os
import time
from collections.abc import Iterator

import torch
from msgspec import Struct
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from p2ptrain.bench.pipe import BaselinePipe
from p2ptrain.bench.text_loops import matrix_peak
from p2ptrain.daemon.processes import be_nice
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.device import choose, synchronise
from p2ptrain.trainer.process.messages import Setup, take_pipes
from p2ptrain.trainer.task import find

LR, MOMENTUM = 0.01, 0.9
TRIAL_STEPS = 3


class LoopProfile(Struct, frozen=True):
    """What the loop measured while starting.

    layout: the faster memory layout for images.
    flops: operations per example, forwards and backwards. A multiply-add counts as two.
    peak: operations per second of a matrix multiplication in this precision.
    """

    device: str
    layout: str
    parameters: int
    flops: float
    peak: float
    step_s: Seconds


class LoopTurn(Struct, frozen=True):
    """The samples, wall-clock time and CPU time of one turn."""

    samples: int
    seconds: Seconds
    cpu: Seconds


class PlainLoop:
    """Trains a model on data that is held on the device."""

    def __init__(self, setup: Setup) -> None:
        torch.set_num_threads(setup.threads)
        torch.backends.cudnn.benchmark = True
        torch.backends.cuda.matmul.allow_tf32 = torch.backends.cudnn.allow_tf32 = True
        torch.manual_seed(setup.slot)
        self._task = find(setup.task)
        self._cfg = self._task.configure(setup.task_config)
        self.device = choose(setup.device)
        self.net: nn.Module = self._task.model(self._cfg).to(self.device)
        self._optimizer = torch.optim.SGD(self.net.parameters(), lr=LR, momentum=MOMENTUM)
        self.dtype = torch.bfloat16 if setup.precision == "bf16" else torch.float32
        tensors: list[Tensor] = list(self._task.data(self._cfg, "train").tensors)  # type: ignore[attr-defined]
        self._tensors = [tensor[setup.slot :: setup.parts].to(self.device) for tensor in tensors]
        self.batch_size: int = self._cfg.batch_size
        self._batches = self._order()
        self._format = torch.contiguous_format

    def step(self) -> None:
        """Train on one batch."""
        indices = next(self._batches)
        batch = tuple(tensor[indices] for tensor in self._tensors)
        inputs, labels = self._task.prepared(self._cfg, batch, True)
        if inputs.ndim == 4:
            inputs = inputs.contiguous(memory_format=self._format)
        self._optimizer.zero_grad()
        with torch.autocast(self.device.type, torch.bfloat16, enabled=self.dtype == torch.bfloat16):
            loss = self._task.loss(self.net, (inputs, labels))
        loss = loss[0] if isinstance(loss, tuple) else loss
        loss.mean().backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()

    def _order(self) -> Iterator[Tensor]:
        while True:
            order = torch.randperm(len(self._tensors[0]), device=self.device)
            for start in range(0, len(order) - self.batch_size + 1, self.batch_size):
                yield order[start : start + self.batch_size]

    def run(self, seconds: Seconds) -> LoopTurn:
        """Train for a duration, finishing the last step."""
        started, cpu, steps = time.perf_counter(), time.process_time(), 0
        while steps == 0 or time.perf_counter() - started < seconds:
            self.step()
            steps += 1
        synchronise(self.device)
        took = time.perf_counter() - started
        return LoopTurn(steps * self.batch_size, took, time.process_time() - cpu)

    def choose_layout(self) -> tuple[Seconds, str]:
        """Switch to the faster memory layout. Return its step time and name."""
        layouts = {"NCHW": torch.contiguous_format, "NHWC": torch.channels_last}
        times = []
        for name, layout in layouts.items():
            self._set_layout(layout)
            self.step()
            synchronise(self.device)
            times.append((min(self.run(0.0).seconds for _ in range(TRIAL_STEPS)), name))
        self._set_layout(layouts[min(times)[1]])
        return min(times)

    def _set_layout(self, layout: torch.memory_format) -> None:
        self._format = layout
        for parameter in self.net.parameters():
            if parameter.ndim == 4:
                parameter.data = parameter.data.contiguous(memory_format=layout)
                parameter.grad = None

    def flops(self) -> float:
        """Count the floating-point operations per example."""
        with FlopCounterMode(display=False) as counter:
            self.step()
        return float(counter.get_total_flops()) / self.batch_size

    def peak(self) -> float:
        """Measure the device's peak operations per second."""
        return matrix_peak(self.device, self.dtype)


def main() -> None:
    """Serve requests until the benchmark is gone."""
    be_nice(os.getpid())  # the same priority as a trainer
    pipe = BaselinePipe(*take_pipes())
    loop = PlainLoop(pipe.receive(Setup))
    step_s, layout = loop.choose_layout()
    count = sum(parameter.numel() for parameter in loop.net.parameters())
    pipe.send(LoopProfile(str(loop.device), layout, count, loop.flops(), loop.peak(), step_s))
    for seconds in pipe.each(float):
        pipe.send(loop.run(seconds))


if __name__ == "__main__":
    main()
