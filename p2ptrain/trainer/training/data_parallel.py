"""Data parallelism across the devices of one computer.

The trainer process runs the engine on the first device. For each other device it starts a helper process
(`data_parallel_worker.py`), which loads the same model and data and takes commands through a pipe. Gradients
are summed, so all replicas take the same step. If the weights change between steps, they are broadcast with
the optimiser state before the next one; a fragment of `diloco` goes alone. Batch norm sees only each device's
share, and only the first device's statistics are kept.
"""

import atexit
import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from msgspec import Struct
from torch import Tensor

from p2ptrain.protocol.effects import Train
from p2ptrain.trainer.diloco.fragments import Fragments
from p2ptrain.trainer.process.messages import HEAD_BYTES, Setup
from p2ptrain.trainer.task import first_line
from p2ptrain.trainer.training.optimizer import Number, TrainingState

START_TIMEOUT_S = 300.0
"""Time for a helper to load torch and the data (guess)."""

STEP_TIMEOUT_S = 180.0
"""Timeout for a step. The first one may include compilation (guess)."""

EXIT_TIMEOUT_S = 1.0
"""Time for a failed process to exit (guess)."""


class ReplicaSetup(Struct, frozen=True):
    """A helper's first frame. `rendezvous` is the path of the process group's file store."""

    setup: Setup
    rank: int
    size: int
    device: str
    backend: str
    rendezvous: str


class SyncState(Struct, frozen=True, tag=True):
    """Announces a broadcast of the training state: each tensor's name, dtype and shape, in order."""

    tensors: tuple[tuple[str, str, tuple[int, ...]], ...]
    numbers: dict[str, Number]


class ReplicaStep(Struct, frozen=True, tag=True):
    """Take this step on the data of `round`."""

    step: int
    lr_scale: float
    request: Train
    round: int
    bf16: bool
    channels_last: bool
    micro_batches: int = 0
    recomputes: bool = False


class Patch(Struct, frozen=True, tag=True):
    """Announces a broadcast of one fragment of the weights, which a round of `diloco` has moved."""

    fragments: int
    fragment: int


ReplicaCommand = SyncState | ReplicaStep | Patch

decode_replica_setup = msgspec.msgpack.Decoder(ReplicaSetup).decode
decode_replica_command: Callable[[bytes], ReplicaCommand] = msgspec.msgpack.Decoder(ReplicaCommand).decode


def _send(helper: subprocess.Popen[bytes], value: ReplicaSetup | ReplicaCommand) -> None:
    """Write a frame in the format of `process/messages.py`."""
    body = msgspec.msgpack.encode(value)
    assert helper.stdin is not None
    helper.stdin.write(len(body).to_bytes(HEAD_BYTES, "big") + body)
    helper.stdin.flush()


class DeviceGroup:
    """The devices that share a batch. This base class is for a single device and does nothing.

    Attributes:
        salt: makes this device's randomness differ from the others'.
    """

    salt: tuple[int, ...] = ()
    size = 1

    def begin(self, step: ReplicaStep, state: Callable[[], TrainingState] | None) -> None:
        """Start a step on the other devices, first sending them `state()` if it is given."""

    def patch(self, patch: Patch, weights: Tensor) -> None:
        """Give all devices the first one's values for a fragment of the trained weights."""

    def share(self, positions: Tensor) -> Tensor:
        """Return this device's share of a batch, which may be empty."""
        return positions

    def reduce(self, gradient: Tensor, loss: Tensor) -> bool:
        """Sum across devices. Return False if one was lost and the batch must be redone."""
        return True


class Replica(DeviceGroup):
    """One of several devices. Its methods raise RuntimeError if another is lost or times out."""

    def __init__(self, rank: int, size: int, device: torch.device, backend: str, rendezvous: str) -> None:
        self._rank, self.size, self._device = rank, size, device
        self.salt = (rank,) if rank else ()
        self._is_nccl = backend == "nccl"
        _configure_backend()
        dist.init_process_group(
            backend,
            # A URL would garble spaces in the path.
            store=dist.FileStore(rendezvous, size),  # type: ignore[attr-defined]
            rank=rank,
            world_size=size,
            timeout=timedelta(seconds=STEP_TIMEOUT_S),
        )
        # A barrier: the rendezvous file must not be removed until all have read it.
        self._wait(dist.all_reduce(torch.zeros(1, device=device), async_op=True))

    def share(self, positions: Tensor) -> Tensor:
        return positions.tensor_split(self.size)[self._rank]

    def reduce(self, gradient: Tensor, loss: Tensor) -> bool:
        for tensor in (gradient, loss):
            self._wait(dist.all_reduce(tensor, async_op=True))
        return True

    def broadcast(self, tensor: Tensor) -> Tensor:
        """Broadcast a tensor from the first device and return it on this one."""
        tensor = tensor.to(self._device).contiguous()  # it is sent in memory order
        self._wait(dist.broadcast(tensor, 0, async_op=True))
        return tensor

    def patch(self, patch: Patch, weights: Tensor) -> None:
        for view in Fragments(len(weights), patch.fragments).views(weights, patch.fragment):
            if view.numel():
                view.copy_(self.broadcast(view))

    def _wait(self, work: Any) -> None:
        """Wait for a collective by polling, since NCCL would wait on the GPU for dead processes."""
        deadline = time.monotonic() + STEP_TIMEOUT_S
        while self._is_nccl and not work.is_completed():
            if time.monotonic() > deadline or not self._all_alive():
                raise RuntimeError("no reply")
        work.wait()

    def _all_alive(self) -> bool:
        return True


class PrimaryReplica(Replica):
    """The trainer's device. It commands the helpers, and continues alone if one fails."""

    def __init__(
        self,
        replica: ReplicaSetup,
        device: torch.device,
        helpers: list[subprocess.Popen[bytes]],
        devices: list[str],
        notify: Callable[[str], None],
    ) -> None:
        self._helpers, self._devices, self._notify = helpers, devices, notify
        super().__init__(0, replica.size, device, replica.backend, replica.rendezvous)

    def begin(self, step: ReplicaStep, state: Callable[[], TrainingState] | None) -> None:
        if self.size == 1:
            return
        try:
            if state is not None:
                self._sync(*state())
            self._send(step)
        except (RuntimeError, OSError) as error:
            self._continue_alone(error)

    def reduce(self, gradient: Tensor, loss: Tensor) -> bool:
        if self.size == 1:
            return True
        try:
            return super().reduce(gradient, loss)
        except RuntimeError as error:
            self._continue_alone(error)
            return False

    def patch(self, patch: Patch, weights: Tensor) -> None:
        try:
            if self.size > 1:
                self._send(patch)
                super().patch(patch, weights)
        except (RuntimeError, OSError) as error:
            self._continue_alone(error)

    def close(self) -> None:
        self.size = 1
        for helper in self._helpers:
            _stop(helper)
        if dist.is_initialized():
            with contextlib.suppress(Exception):  # the group may be broken in any way
                if self._is_nccl:
                    dist.distributed_c10d._abort_process_group()
                else:
                    dist.destroy_process_group()

    def _sync(self, tensors: dict[str, Tensor], numbers: dict[str, Number]) -> None:
        kinds = tuple(
            (name, str(tensor.dtype).removeprefix("torch."), tuple(tensor.shape))
            for name, tensor in tensors.items()
        )
        self._send(SyncState(kinds, numbers))
        for tensor in tensors.values():
            self.broadcast(tensor)

    def _send(self, command: ReplicaCommand) -> None:
        for helper in self._helpers:
            _send(helper, command)

    def _all_alive(self) -> bool:
        return all(helper.poll() is None for helper in self._helpers)

    def _continue_alone(self, error: Exception) -> None:
        reasons = []
        for helper, device in zip(self._helpers, self._devices, strict=True):
            with contextlib.suppress(subprocess.TimeoutExpired):
                reasons.append(f"the helper for {device} exited with {helper.wait(EXIT_TIMEOUT_S)}")
        self._notify(f"training continues on {self._device} alone: {'; '.join(reasons) or first_line(error)}")
        self.close()


class HelperProcesses:
    """Starts a helper for every device but the first. They load their data while the trainer does."""

    def __init__(self, setup: Setup, devices: list[torch.device], notify: Callable[[str], None]) -> None:
        self._devices, self._notify = devices, notify
        self._folder = Path(tempfile.mkdtemp(prefix="p2ptrain-"))
        on_gpus = all(device.type == "cuda" for device in devices)
        backend = "nccl" if on_gpus and dist.is_nccl_available() else "gloo"
        rendezvous = str(self._folder / "meeting")
        self._replicas = [
            ReplicaSetup(setup, rank, len(devices), str(device), backend, rendezvous)
            for rank, device in enumerate(devices)
        ]
        self._processes = [_start(replica) for replica in self._replicas[1:]]
        atexit.register(self._stop)

    def connect(self) -> DeviceGroup:
        """Wait for the helpers. If they fail, notify the user and use the first device alone."""
        ready: SimpleQueue[tuple[str, bytes]] = SimpleQueue()
        for process, replica in zip(self._processes, self._replicas[1:], strict=True):
            threading.Thread(target=_await, args=(process, replica.device, ready), daemon=True).start()
        try:
            for _ in self._processes:
                device, reply = ready.get(timeout=START_TIMEOUT_S)
                if not reply:
                    raise RuntimeError(f"the helper for {device} did not start; see the trainer's log")
            others = [replica.device for replica in self._replicas[1:]]
            leader = PrimaryReplica(
                self._replicas[0], self._devices[0], self._processes, others, self._notify
            )
        except (RuntimeError, OSError, Empty) as error:
            reason = "the helpers did not start in time" if isinstance(error, Empty) else first_line(error)
            self._notify(f"training on {self._devices[0]} alone: {reason}")
            self._stop()
            return DeviceGroup()
        finally:
            shutil.rmtree(self._folder, ignore_errors=True)
        atexit.register(leader.close)
        self._notify(f"together with {', '.join(others)}")
        return leader

    def _stop(self) -> None:
        for process in self._processes:
            _stop(process)


def _start(replica: ReplicaSetup) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "p2ptrain.trainer.training.data_parallel_worker"]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with contextlib.suppress(OSError):  # an immediate exit is noticed in `connect`
        _send(process, replica)
    return process


def _await(process: subprocess.Popen[bytes], device: str, ready: SimpleQueue[tuple[str, bytes]]) -> None:
    assert process.stdout is not None
    ready.put((device, process.stdout.read(1)))


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Stop a helper by closing its pipe, and kill it if it is stuck."""
    for stream in (process.stdin, process.stdout):
        if stream is not None:
            with contextlib.suppress(OSError):
                stream.close()
    try:
        process.wait(EXIT_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def _configure_backend() -> None:
    """Use only the loopback interface, and make failures raise instead of killing the process."""
    if sys.platform == "linux":
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
        os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
    os.environ.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "0")
