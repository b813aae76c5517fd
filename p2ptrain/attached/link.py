"""Serves the daemon between a script's steps, and restarts it if it dies."""

import math
import re
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any

from torch import Tensor

from p2ptrain.attached.agreement import final_tensors, read_final
from p2ptrain.control.client import Client
from p2ptrain.coordination.averaging_rule import RATE_POWER
from p2ptrain.coordination.progress import SNAPSHOT
from p2ptrain.protocol import effects, shared_effects, types
from p2ptrain.protocol.errors import ControlError, P2PTrainError, WeightsError
from p2ptrain.protocol.inputs import Adopted, Evaluated, LearnFailed, Trained
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import OWN, Seconds
from p2ptrain.system import portable
from p2ptrain.trainer.diloco.weights import IMMEDIATE, SharedWeights
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.loop import first_weights, result
from p2ptrain.trainer.loop.user_loop import UserLoop, UserLoopTrainer, logger, parts_of_loop
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.process.attach import START_FOUNDER, AttachRequest, DaemonExited, DaemonProcess
from p2ptrain.trainer.process.statements import Statement, SwarmNews
from p2ptrain.trainer.sampling import sample_reply
from p2ptrain.trainer.training.learning_rate import LoopGain
from p2ptrain.trainer.weights.blobs import FolderBlobs
from p2ptrain.trainer.weights.checkpoint import CheckpointState, FolderCheckpoints, newest_first, peek
from p2ptrain.trainer.weights.store import transfer_file

RETRY_FIRST_S: Seconds = 1.0
RETRY_MAX_S: Seconds = 60.0

SHUTDOWN_TIMEOUT_S: Seconds = 20.0
"""Time the daemon gets to save and leave the swarm before it is killed."""

STOPPED = "p2ptrain was stopped"
EXITED = "p2ptrain's daemon has exited"

SKIPPED_AT_SHUTDOWN = (effects.Evaluate, effects.Publish)
"""Nothing waits for their results during shutdown."""

WARNINGS_MAX = 100
BEFORE = "before-restart.safetensors"


class _Superseded(FolderCheckpoints):
    """For a script that keeps its own checkpoints. Ours only has the count of examples to give."""

    def __init__(self, folder: Path, trainer: UserLoopTrainer) -> None:
        super().__init__(folder)
        self._trainer = trainer

    def load(self, fingerprint: str) -> tuple[CheckpointState | None, list[str]]:
        step, notices = self._trainer.step, []
        with suppress(WeightsError):
            saved = peek(self._folder, fingerprint, ("samples",))
            self._trainer.samples = int(saved.tensors["samples"]) * step // max(1, saved.facts.step)
            if saved.facts.step and not step:
                newest, *older = filter(Path.exists, newest_first(self._folder))
                portable.move(newest, self._folder / BEFORE)
                for path in older:
                    portable.discard(path)
                notices.append(
                    f"p2ptrain: the script starts at step 0, so this member does too; "
                    f"step {saved.facts.step:,} of the last run is kept in {self._folder / BEFORE}"
                )
        return None, notices


class Link:
    """Raises P2PTrainError if the swarm cannot be joined.

    Attributes:
        lost: why the daemon is gone; empty while it runs.
        failure: why the weights cannot be evaluated, without which nothing is exchanged.
        resumes: whether p2ptrain's checkpoint decides where training goes on, and not the script.
    """

    def __init__(self, loop: UserLoop, request: AttachRequest) -> None:
        self.loop, self._request = loop, request
        self._items: SimpleQueue[Any] = SimpleQueue()
        self._files, self._rounds = ThreadPoolExecutor(1, "p2ptrain-files"), ThreadPoolExecutor(2, "p2ptrain")
        self._steps_left, self._since = 0, 0.0
        self._retries, self._retry_at = 0, 0.0
        self._closed = self.had_peers = False
        self.lost, self.failure, self._scored_step = "", "", 0
        self.news, self._statement, self._warned = SwarmNews(), Statement(), set[str]()
        self._daemon: DaemonProcess | None = None
        try:
            daemon = self._daemon = DaemonProcess(request)
            self.info, self._setup = daemon.info, daemon.info.setup
            self._build(daemon)
        except BaseException:
            self._shut_down()
            raise
        for notice in self._engine.notices:
            logger.warning("%s", notice)
        tunes = self.loop.start == START_FOUNDER and self.loop.vector.is_mostly_frozen
        self.gain = LoopGain(loop.optimizer, self.trainer.resume_schedules)
        self.gain.power = 1.0 if tunes else RATE_POWER
        self._serve(daemon)

    def _build(self, daemon: DaemonProcess) -> None:
        setup, step, folder = self._setup, self._request.step, Path(self._setup.checkpoint_folder)
        described = self._request.task_config
        loop = self.loop = first_weights.match_swarm(
            self.loop, setup, described, daemon.send, resumes=bool(step)
        )
        self.trainer = UserLoopTrainer(loop, setup.seed)
        # A shared result is not thrown away because the script is run again.
        is_kept = not self.info.is_current or (folder / "agreed").exists()
        self.resumes, self.trainer.step = step is None or (not step and is_kept), step or 0
        self._engine = Engine(
            setup,
            FolderBlobs(Path(setup.blob_folder), self.send),
            FolderCheckpoints(folder) if self.resumes else _Superseded(folder, self.trainer),
            build=partial(parts_of_loop, loop, self.trainer),
            share=partial(SharedWeights.beside, Path(setup.blob_folder)),
        )
        result.describe(loop, setup)

    def on_step(self, samples: int) -> None:
        self.trainer.step += 1
        self.trainer.samples += samples
        self.loop.vector.extras.note_thawed(self.loop.vector.frozen)
        self.trainer.resume_schedules()  # a gradient scaler may have skipped the optimiser's step
        if self._steps_left:
            self.trainer.shift()
            self._steps_left -= 1
            self._report_if_due()
        if not self._items.empty():
            self._drain()
        elif self._retry_at and time.monotonic() >= self._retry_at:
            self._retry_at = 0.0
            Thread(target=self._connect, daemon=True).start()

    def warn(self, text: str) -> None:
        """Say it once, even if its figures change."""
        if (kind := re.sub(r"[\d.,]+", "", text)) not in self._warned and len(self._warned) < WARNINGS_MAX:
            self._warned.add(kind)
            logger.warning("p2ptrain: %s", text)

    def close(self, *, may_evaluate: bool) -> None:
        self._closed = True
        try:
            if not self.lost and self._daemon is not None:
                self._stop_daemon(self._daemon)
                if may_evaluate and self.trainer.step != self._scored_step:
                    with suppress(Exception):  # at the script's end, what `evaluate` needs may be gone
                        self.evaluate()
        finally:
            self.gain.remove()
            self.trainer.lr_scale = 1.0  # the next `attach` multiplies the rates again
            self._shut_down()

    # -- the `FinalModel` of an agreement ------------------------------------------------------------

    def tensors(self) -> list[Tensor]:
        (vector := self.loop.vector).settle()
        return final_tensors(vector.flat, vector.extras.changed())

    @property
    def growth_bytes(self) -> int:
        return self.loop.vector.extras.bytes_max

    def load(self, file: Path, *, is_own: bool = False) -> None:
        vector = self.loop.vector
        values, extras = read_final(file, vector.spec.count)
        if not is_own:
            vector.extras.check(extras)
        vector.load(values, extras)

    def evaluate(self) -> tuple[float, float]:
        outcome = self._engine.perform(effect := effects.Evaluate("final", (OWN,)))
        self._on_evaluated(effect, outcome)
        return (
            (outcome.losses[0], outcome.errors[0]) if isinstance(outcome, Evaluated) else (math.nan, math.nan)
        )

    # -- commands from the daemon --------------------------------------------------------------------

    def _on_command(self, command: Any) -> None:
        """In the pipe's thread. Other members wait for some commands, so those do not wait for a step."""
        with suppress(RuntimeError):  # Python shuts its thread pools down before `atexit`
            if isinstance(command, IMMEDIATE):
                self._rounds.submit(self._engine.shared.begin(command)).add_done_callback(self._on_round_done)
            elif isinstance(command, messages.ShareFrozen) and not self._closed:
                self._files.submit(result.write_frozen, self.loop, self._setup)
            else:
                self._items.put(command)

    def _on_round_done(self, job: Future[Any]) -> None:
        self._items.put(job)
        self._send_result(job)

    def _drain(self) -> None:
        while not self._items.empty():
            self._handle(self._items.get())

    def serve(self, seconds: Seconds) -> None:
        """Wait up to `seconds` for a command, then handle all pending ones."""
        try:
            item = self._items.get(timeout=seconds)
        except Empty:
            return
        self._handle(item)
        self._drain()

    def _handle(self, item: Any) -> None:
        if isinstance(item, SwarmNews):
            self.news, self.had_peers = item, self.had_peers or bool(item.partners)
            for warning in item.warnings:
                self.warn(warning)
            return
        self.loop.vector.settle()
        try:
            self._obey(item)
        finally:
            self.loop.vector.settle()

    def _obey(self, item: Any) -> None:
        match item:
            case Future():
                self._engine.shared.settle()
            case effects.Adopt() | effects.Fresh(out=types.OWN) if self._is_left_alone:
                self.send(Adopted(getattr(item, "tag", "fresh")))
            case effects.Train():
                self._train(item)
            case effects.Halt():
                self._report()
            case messages.CheckBlob(blob=blob):
                try:
                    self._engine.accept(blob)
                except WeightsError as error:
                    self.send(messages.BlobRefused(blob, error.message))
                else:
                    self.had_peers = True
                    self.send(messages.BlobAccepted(blob))
            case messages.ExportValues() | messages.ImportValues():
                self.send(transfer_file(self._engine, item))
            case messages.SampleRequest():
                self.send(sample_reply(self._engine.show, item))
            case DaemonProcess():
                self._serve(item)
            case messages.Quit():
                self._finish_writing()
            case messages.Crashed(reason=reason) | DaemonExited(reason=reason):
                self._on_exit(reason)
            case _ if isinstance(item, messages.TrainerEffect):
                self._run_effect(item)
            case _:
                pass  # resource limits do not apply to a custom loop

    @property
    def _is_left_alone(self) -> bool:
        """Alone, no best checkpoint replaces the weights. Other strategies exist to do that."""
        return not self.had_peers and self.info.strategy in ("gossip", "diloco")

    def _run_effect(self, effect: messages.TrainerEffect) -> None:
        is_shared, outcome = isinstance(effect, shared_effects.SharedEffect), self._engine.begin(effect)
        if callable(outcome):
            pool, then = (
                (self._rounds, self._on_round_done) if is_shared else (self._files, self._send_result)
            )
            try:
                pool.submit(outcome).add_done_callback(then)
            except RuntimeError:  # Python shuts its thread pools down before `atexit`
                self.send(outcome())
        elif outcome is not None:
            self.send(outcome)
        if isinstance(effect, effects.Evaluate):
            self._on_evaluated(effect, outcome)

    def _on_evaluated(self, effect: effects.Evaluate, outcome: object) -> None:
        if effect.refs not in ((OWN,), (SNAPSHOT,)):
            return
        if isinstance(outcome, Evaluated):
            self.failure = "" if math.isfinite(outcome.losses[0]) else "the validation loss is not finite"
            self._scored_step = self.trainer.step
            with suppress(OSError):  # a full disk must not stop training
                result.write_score(self._setup, self.trainer.step, outcome)
        elif isinstance(outcome, LearnFailed):
            self.failure = outcome.reason
        if self.failure and not self._closed:
            self.warn(f"the swarm cannot help: {self.failure}")

    def _train(self, effect: effects.Train) -> None:
        try:
            self._engine.guide(effect.guide)
        except WeightsError as error:
            self._steps_left, self._since = 0, 0.0
            self.warn(f"the swarm cannot help, and needs another strategy: {error.message}")
            return self.send(LearnFailed("train", error.message))
        self.gain.gain = effect.gain
        if (effect.gain or 1) ** self.gain.power > 1:
            self.warn("the learning rate scales with the swarm's size, unless `scale_lr` is off")
        self._since = self._since if self._steps_left else time.monotonic()
        self._steps_left += effect.steps
        self._report_if_due()

    def _report_if_due(self) -> None:
        if self._steps_left <= 0 or 0 < self._setup.steps <= self.trainer.step:
            self._report()

    def _report(self) -> None:
        """Reply to the current `Train`, if any, even if it has steps left."""
        if self._since == 0.0:
            return
        seconds, self._steps_left, self._since = time.monotonic() - self._since, 0, 0.0
        self.send(
            Trained(
                self.trainer.step, self.trainer.samples, float("nan"), seconds, self.gain.signal.pop_share()
            )
        )

    def _send_result(self, written: Future[messages.Outcome | None]) -> None:
        if not written.cancelled():
            self.send(written.result())

    def send(self, reply: Any) -> None:
        if isinstance(reply, LearnFailed) and reply.tag in ("checkpoint", "keep"):
            self.warn(reply.reason)
        self._statement = reply if isinstance(reply, Statement) else self._statement
        if self._daemon is not None and reply is not None:
            self._daemon.send(reply)

    # -- daemon lifecycle ----------------------------------------------------------------------------

    def _serve(self, daemon: DaemonProcess) -> None:
        if self.lost:
            logger.warning("the swarm is back")
        self._daemon, self.lost, self._steps_left, self._since = daemon, "", 0, 0.0
        self._retry_at = 0.0
        self.send(self._engine.ready())
        self.send(self._statement)
        daemon.listen(self._on_command)

    def _connect(self) -> None:
        try:
            daemon = DaemonProcess(self._request)
        except P2PTrainError as error:
            self._items.put(DaemonExited(error.message))
            return
        if self._closed:
            daemon.stop(0.0)
        self._items.put(daemon)

    def _on_exit(self, reason: str) -> None:
        if self.lost == STOPPED or self._retry_at:
            return
        if not self.lost and not self._closed:
            logger.warning("%s; training continues alone", reason or EXITED)
            self._retries = 0
        if self._daemon is not None:
            self._daemon.stop(0.0)
        self.lost = reason or EXITED
        self._steps_left, self._since = 0, 0.0
        self._retry_at = time.monotonic() + backoff(self._retries, RETRY_FIRST_S, RETRY_MAX_S)
        self._retries += 1

    def _finish_writing(self) -> None:
        """Complete and report pending writes, then close the pipe to the stopping daemon."""
        self._files.shutdown()
        self._files = ThreadPoolExecutor(1, "p2ptrain-files")
        self.lost, self._retry_at = STOPPED, 0.0
        if self._daemon is not None:
            self._daemon.close_pipe()
        if not self._closed:
            logger.warning("%s; training continues alone until `attach` is called again", STOPPED)

    def _stop_daemon(self, daemon: DaemonProcess) -> None:
        deadline = time.monotonic() + SHUTDOWN_TIMEOUT_S
        try:
            client = Client(Path(daemon.info.control))
            # A request can overtake the pipe, and a daemon that knows no trainer yet would save nothing.
            while client.status().node.state == "starting" and time.monotonic() < deadline:
                time.sleep(0.05)
            client.stop()
        except ControlError:
            return
        while not self.lost and (left_s := deadline - time.monotonic()) > 0:
            try:
                item = self._items.get(timeout=left_s)
            except Empty:
                return
            if not isinstance(item, SKIPPED_AT_SHUTDOWN):
                self._handle(item)

    def _shut_down(self) -> None:
        self._files.shutdown(wait=False, cancel_futures=True)
        self._rounds.shutdown(cancel_futures=True)
        if self._daemon is not None:
            self._daemon.stop(SHUTDOWN_TIMEOUT_S if self.lost == STOPPED else 0.0)
        self.loop.vector.release()
