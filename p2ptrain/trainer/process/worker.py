"""The trainer process, which the daemon starts and talks to over stdin and stdout."""

from p2ptrain.system import garbage

if __name__ == "__main__":
    garbage.put_off()

import gc
import itertools
import math
import os
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, BinaryIO

import torch
from msgspec.structs import replace

from p2ptrain.protocol import summaries
from p2ptrain.protocol.effects import Halt
from p2ptrain.protocol.errors import P2PTrainError, WeightsError
from p2ptrain.protocol.inputs import Staged
from p2ptrain.protocol.shared_effects import SharedEffect
from p2ptrain.protocol.types import BlobId, Seconds
from p2ptrain.system import full_disk
from p2ptrain.trainer import activity, interruption, swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.device import (
    MissingDeviceError,
    choose_all,
    describe,
    identify,
    synchronise,
    unused_gpu,
)
from p2ptrain.trainer.diloco.weights import IMMEDIATE, STATELESS, SharedWeights
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.process import messages, power_throttling, shard_link
from p2ptrain.trainer.process.duty import TICK_S, CpuMeter, DutyCycle, Pulse, WorkClock
from p2ptrain.trainer.process.messages import ignore_signals, take_pipes
from p2ptrain.trainer.sampling import sample_reply
from p2ptrain.trainer.split.engine import SplitEngine
from p2ptrain.trainer.task import (
    MissingTaskError,
    OtherCodeAndDataError,
    OtherCodeError,
    OtherDataError,
    OtherVersionError,
)
from p2ptrain.trainer.training.memory import MemoryLimitError, is_out_of_memory, limit_gpu_memory
from p2ptrain.trainer.training.pipeline_stage import PipelineStage
from p2ptrain.trainer.training.self_test import FaultyGpuError
from p2ptrain.trainer.weights.blobs import FolderBlobs
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints
from p2ptrain.trainer.weights.store import transfer_file

HEAD = struct.Struct(">I")

_COMMAND_WAIT_S: Seconds = 2.0
"""A step gives up its rests once a command has waited this long for its end. A whole round may wait too."""

_MEMORY_EVERY_S: Seconds = 60.0
"""The limit on a GPU's memory follows what other programs take and give back."""

DATA_POLL_S: Seconds = 0.02
ACTIVITY_S: Seconds = 0.7

_ALIVE_EVERY = 7
"""Every so many times, the activity is sent even if it is the same. See `daemon/training/watchdog.py`."""

_SENDING = threading.Lock()
_clock, _pulse = WorkClock(), Pulse()


class StageFramer:
    """Converts between a stage's frames and byte streams. Each frame has a big-endian u32 length."""

    def __init__(self, stage: PipelineStage) -> None:
        self.stage = stage
        self._frame_bytes_max = stage.frame_bytes_max
        self._streams = {side: bytearray() for side in messages.PipelineSide}

    def receive(self, event: messages.StreamEvent) -> None:
        """Pass a neighbour's data, or the end of its stream, to the stage."""
        if event.tag != self.stage.tag:
            return
        if isinstance(event, messages.StreamClosed):
            self.stage.end(event.reason, event.side if event.is_at_fault else None)
            return
        stream = self._streams[event.side]
        stream += event.data
        while len(stream) >= HEAD.size:
            (size,) = HEAD.unpack_from(stream)
            if size > self._frame_bytes_max:
                self.stage.end(f"the peer {event.side} it sent a frame of {size} bytes", event.side)
                return
            if len(stream) < HEAD.size + size:
                return
            self.stage.receive(event.side, bytes(stream[HEAD.size : HEAD.size + size]))
            del stream[: HEAD.size + size]

    def outgoing(self) -> Iterator[messages.StreamSend | Staged]:
        """Yield the stage's outgoing chunks, and its result once it has finished."""
        while self.stage.outbox:
            side, frame = self.stage.outbox.popleft()
            data = HEAD.pack(len(frame)) + frame
            for at in range(0, len(data), messages.STREAM_CHUNK_BYTES):
                yield messages.StreamSend(self.stage.tag, side, data[at : at + messages.STREAM_CHUNK_BYTES])
        if self.stage.answer is not None:
            yield self.stage.answer


def _send(stream: BinaryIO, reply: messages.TrainerReply) -> None:
    with _SENDING, suppress(OSError):  # the reader will notice that the daemon is gone
        stream.write(messages.frame(reply))
        stream.flush()


class TrainerWorker:
    """Trains in time slices, handles commands between them, and does file I/O in other threads."""

    def __init__(
        self, setup: messages.Setup, reading: BinaryIO, send: Callable[[messages.TrainerReply], None]
    ) -> None:
        self._setup = setup
        self._reading, self._send = reading, send
        self._duty, self._cpu = DutyCycle(setup.duty), CpuMeter()
        self._paid_until = math.inf  # work before the first step earns no rest, or it would delay that step
        self._queued_at = self._limited_at = 0.0
        self._gpu_memory = setup.gpu_memory
        self._threads = 1
        self._items: SimpleQueue[messages.Command | Future[Any]] = SimpleQueue()
        self._files = ThreadPoolExecutor(1, "files")
        self._checks = ThreadPoolExecutor(1, "checks")
        self._rounds, self._means = ThreadPoolExecutor(1, "rounds"), ThreadPoolExecutor(1, "means")
        self._is_serving = False
        self._halts_read = self._halts_done = 0
        self._framer: StageFramer | None = None
        self._link = shard_link.daemon = shard_link.DaemonLink(send)
        threading.Thread(target=self._read, daemon=True).start()  # the first step may need a shard
        checkpoints = FolderCheckpoints(Path(setup.checkpoint_folder))
        self._engine = (SplitEngine if setup.split else Engine)(
            setup,
            FolderBlobs(Path(setup.blob_folder), send),
            checkpoints,
            _clock,
            share=partial(SharedWeights.beside, Path(setup.blob_folder)),
            summaries=partial(FolderBlobs, Path(setup.blob_folder).with_name(summaries.FOLDER)),
        )

    def run(self) -> None:
        """Work until `Quit`, or until the daemon is gone."""
        engine = self._engine
        engine.tune(self._setup)
        engine.halt_when(lambda: self._halts_read > self._halts_done)
        engine.rest_with(self._rest_within_step)
        self._threads = torch.get_num_threads()
        engine.notices.append(f"training on {describe(engine.device)}{engine.compute_mode}")
        self._send_notices()
        wanted = self._setup.device
        devices, warning = tuple(map(identify, choose_all(wanted))), unused_gpu(wanted, engine.device)
        self._send(messages.TrainerInfo(devices, os.getpid(), warning, engine.data(), bool(engine.sentence)))
        self._is_serving = True
        self._send(engine.ready())
        _pulse.beat()
        while True:
            with self._resting():
                item = self._next()
            self._halts_done += isinstance(item, Halt)
            if isinstance(item, Halt) and (halted := engine.halt_summary()):
                self._send(halted)
            if isinstance(item, messages.Quit):
                return self._finish_writing()
            if item is None:
                self._train()
            else:
                self._handle(item)

    def _next(self) -> messages.Command | Future[Any] | None:
        """Return the next item, or None to keep training. Rests as the duty cycle requires."""
        owed, stage = self._duty.owed, self._engine.part
        if not (self._engine.is_training or self._engine.is_summarising or (stage and stage.has_work)):
            return self._items.get()
        while stage is None and self._engine.waits_for_data:
            _pulse.starve()
            with suppress(Empty):
                return self._items.get(timeout=DATA_POLL_S)
        if owed == 0 and self._items.empty():
            return None
        _pulse.beat(owed)
        try:
            return self._items.get(timeout=owed)
        except Empty:
            return None

    @contextmanager
    def _resting(self) -> Iterator[None]:
        """Count the time before the block as work, and the block as rest."""
        now = _clock()
        work_s = passed_s = max(0.0, now - self._paid_until)
        if passed_s and self._duty.rests and self._engine.device.type == "cpu":
            work_s = self._cpu.work_s(passed_s, torch.get_num_threads())
        self._duty.worked(work_s, passed_s - work_s)
        self._paid_until = max(self._paid_until, now)
        began = time.perf_counter()
        with _clock.stopped():
            yield
        rested_s = time.perf_counter() - began
        self._duty.rested(rested_s)
        self._cpu.begin(rested_s)

    def _rest_within_step(self) -> None:
        _pulse.beat()
        _clock.begin_burst()
        if not self._duty.rests:
            return
        synchronise(self._engine.device)
        with self._resting():
            _pulse.beat(self._duty.owed)
            end = time.perf_counter() + self._duty.owed
            while (left_s := end - time.perf_counter()) > 0 and not self._is_awaited():
                time.sleep(min(left_s, TICK_S))

    def _is_awaited(self) -> bool:
        has_waited = not self._items.empty() and time.monotonic() - self._queued_at > _COMMAND_WAIT_S
        return has_waited or self._halts_read > self._halts_done

    def _run_stage(self) -> None:
        """Process one micro-batch of the pipeline stage and send its output."""
        stage = self._engine.part
        if stage is None:
            self._framer = None
            return
        if self._framer is None or self._framer.stage is not stage:
            self._framer = StageFramer(stage)
        stage.work()
        _pulse.beat()
        for message in self._framer.outgoing():
            self._send(message)
        if stage.answer is not None:
            self._engine.part = self._framer = None
            self._send_notices()

    def _train(self) -> None:
        self._paid_until = min(self._paid_until, _clock())
        if self._engine.part is not None:
            return self._run_stage()
        if self._engine.tuner is not None:
            self._engine.tuner.burst_s = TICK_S if self._duty.rests else math.inf
        if _clock() - self._limited_at > _MEMORY_EVERY_S:
            self._limit_memory()
        _pulse.beat()
        is_summarising = self._engine.is_summarising
        reply = (
            self._engine.summarise() if is_summarising else self._engine.advance(seconds=self._duty.slice_s)
        )
        if self._duty.rests:
            synchronise(self._engine.device)
        self._send_notices()
        if reply is not None:
            self._send(reply)

    def _limit_memory(self) -> None:
        self._limited_at = _clock()
        limit_gpu_memory(self._engine.device, self._gpu_memory)

    def _send_notices(self) -> None:
        notices = self._engine.notices
        while notices:
            self._send(messages.TrainerNotice(notices.pop(0)))

    def _read(self) -> None:
        try:
            while (body := messages.read_body(self._reading)) is not None:
                if isinstance(command := messages.decode_command(body), messages.ShardReply):
                    self._link.on_reply(command)
                elif isinstance(command, messages.Interrupt):
                    interruption.interrupt()
                elif isinstance(command, IMMEDIATE) and self._is_serving:  # a whole swarm waits for these
                    thread = self._means if isinstance(command, STATELESS) else self._rounds
                    thread.submit(self._engine.shared.begin(command)).add_done_callback(self._reply)
                else:
                    if self._items.empty():
                        self._queued_at = time.monotonic()
                    self._items.put(command)
                    self._halts_read += isinstance(command, Halt | messages.Quit)
        finally:
            self._link.close()
            self._items.put(messages.Quit())
            self._halts_read += 1
            interruption.interrupt()

    def _handle(self, item: messages.Command | Future[Any]) -> None:
        match item:
            case Future():
                self._send(item.result())
            case messages.CheckBlob():
                self._accept(item.blob)
            case messages.ExportValues() | messages.ImportValues() | messages.ExportRowNames():
                self._send(transfer_file(self._engine, item))
            case messages.SampleRequest():
                self._send(self._sample(item))
            case messages.StreamReceived() | messages.StreamClosed():
                if self._framer is not None:
                    self._framer.receive(item)
                self._run_stage()
            case messages.SetLimits():
                self._duty.change(item.duty)
                torch.set_num_threads(item.threads or self._threads)
                self._gpu_memory = item.gpu_memory
                self._limit_memory()
            case _ if isinstance(item, SharedEffect):
                if callable(job := self._engine.begin(item)):
                    self._rounds.submit(job).add_done_callback(self._reply)
            case _ if isinstance(item, messages.TrainerEffect):
                outcome = self._engine.begin(item)
                self._run_stage()
                if callable(outcome):
                    self._files.submit(outcome).add_done_callback(self._items.put)
                elif outcome is not None:
                    self._send(outcome)

    def _sample(self, request: messages.SampleRequest) -> messages.SampleReply:
        """A large model on a CPU writes for minutes, and a daemon that stops does not wait for that."""
        try:
            images = self._engine.gallery() if request.wants_images else None
            show = (self._engine.sentence if request.wants_sentence else None) or self._engine.show
            return images or sample_reply(show, request)
        except interruption.Interrupted:
            return messages.SampleReply(0, reason="p2ptrain is stopping")

    def _reply(self, done: Future[Any]) -> None:
        """Send a job's reply without waiting for the end of a step. An error is raised in the main thread."""
        if done.exception() is not None:
            self._items.put(done)
        elif done.result() is not None:
            self._send(done.result())

    def _accept(self, blob: BlobId) -> None:
        try:
            check = self._engine.begin_accept(blob)
        except WeightsError as error:
            return self._send(messages.BlobRefused(blob, error.message))
        self._checks.submit(_check_blob, blob, check).add_done_callback(self._items.put)

    def _finish_writing(self) -> None:
        """Complete and report pending writes."""
        self._is_serving = False
        self._rounds.shutdown()
        self._checks.shutdown()
        self._files.shutdown()
        while not self._items.empty():
            item = self._items.get()
            if isinstance(item, Future):
                self._send(item.result())


def _report_activity(send: Callable[[messages.TrainerReply], None], is_watched: bool) -> None:
    said = messages.TrainerActivity("")
    if is_watched:
        send(said)
    for turn in itertools.count(1):
        time.sleep(ACTIVITY_S)
        _clock()
        warning = next(filter(None, list(activity.warnings.values())), "")
        slowed = tuple(activity.slowed.values())
        work = activity.current()
        now = messages.TrainerActivity(work, warning, _pulse.trouble(is_explained=bool(work)), slowed)
        if now.text != said.text or activity.has_waited.is_set():
            activity.has_waited.clear()
            _clock.begin_burst()
        if now != said or (is_watched and turn % _ALIVE_EVERY == 0):
            send(replace(now, busy_s=_clock.burst_s))
        said = now


def _check_blob(blob: BlobId, check: Callable[[], None]) -> messages.TrainerReply:
    try:
        check()
    except WeightsError as error:
        return messages.BlobRefused(blob, error.message)
    return messages.BlobAccepted(blob)


def main(
    before_reading: Callable[[messages.Setup], None] = lambda _: None,
    pipes: tuple[BinaryIO, BinaryIO] | None = None,
) -> int:
    """Run a trainer for the daemon at the other end of stdin and stdout; return the exit code."""
    garbage.put_off()
    ignore_signals()
    power_throttling.opt_out()
    interruption.listen()
    reading, writing = pipes or take_pipes()
    send = partial(_send, writing)
    body = messages.read_body(reading)
    if body is None:
        return 0
    setup = None
    try:
        setup = messages.decode_setup(body)
        folders.use(setup.data)
        folders.set_user_data(setup.own_data)
        swarm_files.use(setup.file_folder)
        swarm_files.ask_daemon = send
        threading.Thread(target=_report_activity, args=(send, setup.is_watched), daemon=True).start()
        before_reading(setup)
        worker = TrainerWorker(setup, reading, send)
        gc.freeze()
        garbage.resume()
        worker.run()
    except P2PTrainError as error:
        send(_refused(error))
        return 1
    except Exception as error:
        if setup is not None and full_disk.is_cause_of(error):
            full = full_disk.located(error, Path(setup.checkpoint_folder).parent)
            send(messages.Crashed(full.message, full.hint))
            return 1
        send(_crashed(error))
        raise
    return 0


def _refused(error: P2PTrainError) -> messages.Crashed:
    cause = error.__cause__ or error.__context__  # errors in a task's code are wrapped
    if isinstance(error, FaultyGpuError):
        # A GPU that fails now and then would pass its test at some restart, and go on to spoil the model.
        return messages.Crashed(error.message, error.hint, is_final=True, code="gpu_fault")
    if isinstance(error, MemoryLimitError) or (isinstance(cause, Exception) and is_out_of_memory(cause)):
        return messages.Crashed(error.message, error.hint, lacks_memory=True, code="no_memory")
    codes = {
        MissingDeviceError: "no_device",
        MissingTaskError: "no_task",
        OtherVersionError: "other_task",
        OtherCodeError: "other_code",
        OtherDataError: "other_data",
        OtherCodeAndDataError: "other_code_data",
    }
    return messages.Crashed(error.message, error.hint, code=codes.get(type(error), "crashed"))


def _crashed(error: Exception) -> messages.Crashed:
    lines = str(error).strip().splitlines()
    detail = f"{type(error).__name__}: {lines[0][:300]}" if lines else type(error).__name__
    if is_out_of_memory(error):
        hint = "use smaller batches, a smaller model or another device"
        return messages.Crashed(f"out of memory ({detail})", hint, lacks_memory=True, code="no_memory")
    if isinstance(error, OSError):
        return messages.Crashed(f"the trainer cannot use a file or folder ({detail})")
    return messages.Crashed(f"the task failed ({detail})", "the trainer's log has the details")


if __name__ == "__main__":
    sys.exit(main())
