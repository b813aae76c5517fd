"""The helper process that trains on an additional device; see `data_parallel.py`.

It takes commands on stdin and exits when that closes, so it never outlives the trainer.
"""

import os
import sys
import threading
import time
from queue import SimpleQueue
from typing import BinaryIO

import torch
from msgspec.structs import replace

from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.trainer.learner import parts_of_task
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.process.messages import ignore_signals, take_pipes
from p2ptrain.trainer.training.data_parallel import (
    Patch,
    Replica,
    ReplicaCommand,
    ReplicaSetup,
    ReplicaStep,
    SyncState,
    decode_replica_command,
    decode_replica_setup,
)
from p2ptrain.trainer.training.self_test import faulty, prove
from p2ptrain.trainer.training.step_check import StepCheck
from p2ptrain.trainer.training.trainer import Trainer


class ReplicaWorker:
    """Trains a replica. Writes a byte to `ready` once the data is loaded."""

    def __init__(self, replica: ReplicaSetup, commands: BinaryIO, ready: BinaryIO) -> None:
        self._commands, self._queue = commands, SimpleQueue[ReplicaCommand]()
        threading.Thread(target=self._read, daemon=True).start()
        parts = parts_of_task(replace(replica.setup, device=replica.device))
        assert isinstance(parts.trainer, Trainer)
        self._trainer, self._examples = parts.trainer, parts.splits.training
        self._randomness = parts.randomness
        if replica.setup.compile is True and self._trainer.decoder.layers:
            self._trainer.decoder.is_compiled = True
        elif replica.setup.compile is True:
            self._trainer.net.compile()
        prove(self._trainer.compute_mode, _refuse_other_precision)
        if parts.device.type != "cpu":
            self._trainer.check = StepCheck(self._trainer, time.perf_counter)
        ready.write(b"+")
        ready.flush()
        self._group = Replica(replica.rank, replica.size, parts.device, replica.backend, replica.rendezvous)
        self._trainer.group = self._group

    def run(self) -> None:
        with self._randomness.borrowed():
            while True:
                command = self._queue.get()
                if isinstance(command, SyncState):
                    self._sync(command)
                elif isinstance(command, Patch):
                    vector = self._trainer.vector
                    self._group.patch(command, vector.flat[: vector.spec.trainable])
                else:
                    self._step(command)

    def _read(self) -> None:
        """Queue commands. At EOF, exit even if the main thread is stuck in a collective."""
        while (body := messages.read_body(self._commands)) is not None:
            self._queue.put(decode_replica_command(body))
        os._exit(0)

    def _sync(self, command: SyncState) -> None:
        # The device has no room for a second state.
        tensors = {
            name: self._group.broadcast(torch.empty(shape, dtype=getattr(torch, kind))).cpu()
            for name, kind, shape in command.tensors
        }
        self._trainer.restore(tensors, command.numbers)

    def _step(self, command: ReplicaStep) -> None:
        trainer = self._trainer
        trainer.step, trainer.lr_scale, trainer.request = command.step, command.lr_scale, command.request
        trainer.compute_mode.bf16, trainer.compute_mode.channels_last = command.bf16, command.channels_last
        if command.micro_batches and not trainer.accumulation.failures:  # this GPU may be the smaller one
            trainer.accumulation.count = command.micro_batches
            trainer.decoder.recomputes = command.recomputes
        self._examples.set_round(command.round)
        trainer.take_step()


def _refuse_other_precision(_: str) -> None:
    raise faulty("it fails its test in the precision that all devices must share")


def main() -> int:
    """Serve the trainer process. Returns an exit code only if the helper cannot run."""
    ignore_signals()
    commands, ready = take_pipes()
    body = messages.read_body(commands)
    if body is None:
        return 0
    try:
        ReplicaWorker(decode_replica_setup(body), commands, ready).run()
    except P2PTrainError as error:
        sys.stderr.write(f"helper: {error.message}\n")
    return 1


if __name__ == "__main__":
    sys.exit(main())
