"""The trainer process, `python -m p2ptrain.trainer.process.worker`; the daemon speaks to it by two pipes.

What a part in a line of peers says and hears, as bytes that go to the daemon in pieces.
"""

import gc
import os
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, BinaryIO

import torch

from p2ptrain.protocol.errors import P2PTrainError, WeightsError
from p2ptrain.protocol.inputs import Staged
from p2ptrain.protocol.types import BlobId
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.device import choose_all, describe, identify, unused_gpu
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.process.messages import ignore_signals, take_pipes
from p2ptrain.trainer.samples import shown
from p2ptrain.trainer.training.micro_batches import bound, is_exhausted
from p2ptrain.trainer.training.pipeline_stage import Part
from p2ptrain.trainer.training.trainer import Pace
from p2ptrain.trainer.weights.blobs import FolderBlobs
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints
from p2ptrain.trainer.weights.store import move

HEAD = struct.Struct(">I")


class Strand:
    """Puts frames into a stream and takes them out of one: a length (u32, big-endian), then so many bytes."""

    def __init__(self, part: Part) -> None:
        self.part = part
        self._most = part.frame_bytes_max
        self._streams = {side: bytearray() for side in messages.Side}

    def take(self, came: "messages.Flowing") -> None:
        """Hand over what a neighbour said, or that it says nothing more."""
        if came.tag != self.part.tag:
            return
        if isinstance(came, messages.Cut):
            self.part.end(came.reason, came.side if came.is_at_fault else None)
            return
        stream = self._streams[came.side]
        stream += came.data
        while len(stream) >= HEAD.size:
            (size,) = HEAD.unpack_from(stream)
            if size > self._most:
                self.part.end(f"the peer {came.side} it sends {size} bytes at once", came.side)
                return
            if len(stream) < HEAD.size + size:
                return
            self.part.receive(came.side, bytes(stream[HEAD.size : HEAD.size + size]))
            del stream[: HEAD.size + size]

    def give(self) -> "Iterator[messages.Goes | Staged]":
        """Return what the part wants to be sent, and its answer when it is over."""
        while self.part.outbox:
            side, frame = self.part.outbox.popleft()
            data = HEAD.pack(len(frame)) + frame
            for at in range(0, len(data), messages.FLOW_BYTES):
                yield messages.Goes(self.part.tag, side, data[at : at + messages.FLOW_BYTES])
        if self.part.answer is not None:
            yield self.part.answer


if __name__ == "__main__":  # looking for garbage among torch's modules takes a third of the start
    gc.set_threshold(100_000)


Item = messages.Moving | messages.Flowing | messages.Learning | messages.Limits | messages.Show | Future[Any]
"""What is handled between steps."""


class Pipes:
    """The two ends that lead to the daemon."""

    def __init__(self, reading: BinaryIO, writing: BinaryIO) -> None:
        self._reading, self._writing = reading, writing

    def read(self) -> bytes | None:
        """Wait for a frame's body; None when the daemon is gone."""
        return messages.read_body(self._reading)

    def send(self, answer: messages.Answer) -> None:
        """Send an answer; if the daemon is gone, reading will notice."""
        try:
            self._writing.write(messages.frame(answer))
            self._writing.flush()
        except BrokenPipeError:
            pass


class Worker:
    """Trains in slices, carries out commands between them, and reads and writes files in other threads."""

    def __init__(self, setup: messages.Setup, pipes: Pipes) -> None:
        self._setup = setup
        self._pipes = pipes
        self._pace = Pace(setup.duty)
        self._threads = 1
        self._items: SimpleQueue[messages.Command | Future[Any]] = SimpleQueue()
        self._files = ThreadPoolExecutor(1, "files")
        self._checks = ThreadPoolExecutor(1, "checks")
        self._strand: Strand | None = None
        self._engine = Engine(
            setup, FolderBlobs(Path(setup.blob_folder)), FolderCheckpoints(Path(setup.checkpoint_folder))
        )

    def run(self) -> None:
        """Work until `Quit`, or until the daemon is gone."""
        engine = self._engine
        engine.tune(self._setup)
        self._threads = torch.get_num_threads()
        engine.notices.append(f"training on {describe(engine.device)}{engine.manner}")
        self._tell_notices()
        wanted = self._setup.device
        devices, warning = tuple(map(identify, choose_all(wanted))), unused_gpu(wanted, engine.device)
        self._pipes.send(messages.Seated(devices, os.getpid(), warning, engine.data()))
        self._pipes.send(engine.ready())
        threading.Thread(target=self._read, daemon=True).start()
        while True:
            item = self._next()
            began = time.perf_counter()
            if isinstance(item, messages.Quit):
                return self._finish_writing()
            if item is None:
                self._train()
            elif not isinstance(item, messages.Share):  # only an own loop is asked
                self._handle(item)
            self._pace.worked(time.perf_counter() - began)

    def _next(self) -> "messages.Command | Future[Any] | None":
        """Return what is to be handled now; None: training goes on. Rests as long as that is owed."""
        owed = self._pace.owed
        if not self._engine.is_training and not self._has_part():
            return self._items.get()
        if owed == 0 and self._items.empty():
            return None
        began = time.perf_counter()
        try:
            return self._items.get(timeout=owed)
        except Empty:
            return None
        finally:
            self._pace.rested(time.perf_counter() - began)

    def _has_part(self) -> bool:
        """Say whether a part in a line can go on."""
        part = self._engine.part
        return part is not None and part.has_work

    def _work_in_line(self) -> None:
        """Compute a micro-batch, and send what there is to be sent."""
        part = self._engine.part
        if part is None:
            self._strand = None
            return
        if self._strand is None or self._strand.part is not part:
            self._strand = Strand(part)
        part.work()
        for said in self._strand.give():
            self._pipes.send(said)
        if part.answer is not None:
            self._engine.part = self._strand = None

    def _train(self) -> None:
        if self._engine.part is not None:
            return self._work_in_line()
        trained = self._engine.advance(seconds=self._pace.slice_s)
        if self._pace.rests:
            self._engine.wait()
        self._tell_notices()
        if trained is not None:
            self._pipes.send(trained)

    def _tell_notices(self) -> None:
        notices = self._engine.notices
        while notices:
            self._pipes.send(messages.Notice(notices.pop(0)))

    def _read(self) -> None:
        try:
            while (body := self._pipes.read()) is not None:
                self._items.put(messages.decode_command(body))
        finally:
            self._items.put(messages.Quit())

    def _handle(self, item: "Item") -> None:
        if isinstance(item, Future):
            return self._pipes.send(item.result())
        if isinstance(item, messages.Accept):
            return self._accept(item.blob)
        if isinstance(item, messages.Export | messages.Import | messages.Name):
            return self._pipes.send(move(self._engine, item))
        if isinstance(item, messages.Show):
            return self._pipes.send(shown(self._engine.show, item.prompt))
        if isinstance(item, messages.Came | messages.Cut):
            if self._strand is not None:
                self._strand.take(item)
            return self._work_in_line()
        if isinstance(item, messages.Limits):
            self._pace.change(item.duty)
            torch.set_num_threads(item.threads or self._threads)
            return bound(self._engine.device, item.gpu_memory)
        outcome = self._engine.begin(item)
        self._work_in_line()
        if callable(outcome):
            self._files.submit(outcome).add_done_callback(self._items.put)
        elif outcome is not None:
            self._pipes.send(outcome)

    def _accept(self, blob: BlobId) -> None:
        try:
            check = self._engine.begin_accept(blob)
        except WeightsError as error:
            return self._pipes.send(messages.Refused(blob, error.message))
        self._checks.submit(_judge, blob, check).add_done_callback(self._items.put)

    def _finish_writing(self) -> None:
        """Let files that are being written become whole, and say so."""
        self._checks.shutdown()
        self._files.shutdown()
        while not self._items.empty():
            item = self._items.get()
            if isinstance(item, Future):
                self._pipes.send(item.result())


def _judge(blob: BlobId, check: Callable[[], None]) -> messages.Answer:
    try:
        check()
    except WeightsError as error:
        return messages.Refused(blob, error.message)
    return messages.Accepted(blob)


def main() -> int:
    """Run a trainer for the daemon at the other end of stdin and stdout; return the exit code."""
    ignore_signals()
    pipes = Pipes(*take_pipes())
    body = pipes.read()
    if body is None:
        return 0
    try:
        setup = messages.decode_setup(body)
        folders.use(setup.data)
        folders.use_own(setup.own_data)
        swarm_files.use(setup.file_folder)
        swarm_files.ask_daemon = pipes.send
        worker = Worker(setup, pipes)
        gc.freeze()
        gc.set_threshold(700)  # as Python has it
        worker.run()
    except P2PTrainError as error:
        pipes.send(messages.Crashed(error.message, error.hint))
        return 1
    except Exception as error:
        pipes.send(_crashed(error))
        raise
    return 0


def _crashed(error: Exception) -> messages.Crashed:
    """Say in a sentence what happened to a task."""
    lines = str(error).strip().splitlines()
    detail = f"{type(error).__name__}: {lines[0][:300]}" if lines else type(error).__name__
    if is_exhausted(error):
        return messages.Crashed(
            f"out of memory ({detail})", "use smaller batches, a smaller model or another device"
        )
    if isinstance(error, OSError):
        return messages.Crashed(f"the trainer cannot use a file or folder ({detail})")
    return messages.Crashed(f"the task failed ({detail})", "the trainer's log has the details")


if __name__ == "__main__":
    sys.exit(main())
