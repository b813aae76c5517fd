"""Helpers shared by the trainer's tests."""

import multiprocessing
import os
import subprocess
import sys
import warnings
from importlib import import_module

import numpy as np
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from p2ptrain.protocol.effects import Train
from p2ptrain.trainer.data.loader import BatchOrder, split
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.learner import parts_of_task
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import derive_seed
from p2ptrain.trainer.task import find
from p2ptrain.trainer.weights import codecs
from p2ptrain.trainer.weights.blobs import MemoryBlobs


class InspectedEngine(Engine):
    """An engine that keeps the components that were passed to it."""

    def __init__(self, setup, blobs=None, checkpoints=None, build=parts_of_task, **options):
        parts, self.blobs = build(setup), blobs or MemoryBlobs()
        self.trainer, self.evaluator, self.splits = parts.trainer, parts.evaluator, parts.splits
        self.columns, self.randomness, self.fingerprint = parts.columns, parts.randomness, parts.fingerprint
        super().__init__(setup, self.blobs, checkpoints, build=lambda _: parts, **options)


def weights(engine):
    return engine.weights.own()


def step_optimizer(engine):
    """Take a step and return the optimiser that took it."""
    seen = []
    with register_optimizer_step_post_hook(lambda optimizer, *_: seen.append(optimizer)):
        engine.perform(Train(1))
    return seen[-1]


def error_bound(codec, vector):
    """Return each value's maximum round-trip error."""
    sizes = vector.abs()
    if codec.name in ("f32", "bf16"):
        return sizes * 2.0**-8 + 2.0**-133 if codec.name == "bf16" else torch.zeros_like(sizes)
    blocks = sizes.split(codecs.BLOCK if codec.name == "int8" else codecs.CHUNK)
    peaks = torch.cat([block.max().expand_as(block) for block in blocks])
    return (peaks / 127).clamp_min(codecs.SCALE_MIN) * 0.5001 if codec.name == "int8" else peaks


def fake_compile(net):
    """Act like `net.compile()` on a computer without a compiler."""

    def fail(*_):
        raise RuntimeError("\nno C++ compiler\nwas found")

    net._compiled_call_impl = fail


def plain_loop(name: str, steps: int) -> nn.Module:
    """Train as a tutorial does, with the engine's seeds and order."""
    task, setup = find(name), Setup(task=name)
    cfg = task.configure({})
    splits = split(task, cfg, torch.device("cpu"), setup)
    order = BatchOrder(len(splits.training), cfg.batch_size, setup.seed, setup.slot)
    torch.manual_seed(derive_seed("start", 0))
    net = task.model(cfg)
    optimizer = (
        task.optimizer(net, cfg)
        if task.optimizer
        else torch.optim.SGD(net.parameters(), lr=cfg.lr, momentum=cfg.momentum)
    )
    for step in range(steps):
        torch.manual_seed(derive_seed("step", 0, step))
        result = task.loss(net, splits.training.take(order.positions(step)))
        loss = result[0] if isinstance(result, tuple) else result
        optimizer.zero_grad()
        loss.mean().backward()
        optimizer.step()
    return net


class ForkedProcess:
    """Runs a module's `main` in a fork, with the parts of `Popen` that the tests need."""

    def __init__(self, module):
        main, pipes = import_module(module).main, [os.pipe()[::-1], os.pipe(), os.pipe()]

        def run():
            for number, (parent, child) in enumerate(pipes):
                os.dup2(child, number)
                os.close(parent)
                os.close(child)
            sys.stdin, sys.stdout, sys.stderr = map(os.fdopen, range(3), "rww", strict=True)
            sys.exit(main())

        self._process = multiprocessing.get_context("fork").Process(target=run)
        self._process.start()
        self.pid, self.kill = self._process.pid, self._process.kill
        for _, child in pipes:
            os.close(child)
        self.stdin, self.stdout, self.stderr = map(
            os.fdopen, (one for one, _ in pipes), ("wb", "rb", "rb"), strict=True
        )

    def poll(self):
        return self._process.exitcode

    def wait(self, timeout=None):
        self._process.join(timeout)
        if self.poll() is None:
            raise subprocess.TimeoutExpired("fork", timeout)
        return self.poll()

    def send_signal(self, number):
        os.kill(self.pid, number)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for stream in (self.stdin, self.stdout, self.stderr):
            stream.close()
        self.wait()


def start_module(module, *, fork=True):
    """Start `python -m module` with pipes. On Linux, forking saves importing torch again."""
    if fork and sys.platform == "linux":
        with warnings.catch_warnings(action="ignore"):  # Python 3.12 warns about idle threads
            return ForkedProcess(module)
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    return subprocess.Popen([sys.executable, "-m", module], env=env, **pipes)


def normal(count, seed=0):
    return np.random.default_rng(seed).standard_normal(count).astype(np.float32)
