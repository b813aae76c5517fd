"""`Attached`, the handle that makes a custom training loop a member of a swarm.

The loop owns the model, optimiser, data and loss. A daemon in a separate process talks to the peers. Between
steps, the loop lets it read, evaluate and mix the weights.
"""

import atexit
import logging
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any, Self

import msgspec
import torch

from p2ptrain.control.api import Status
from p2ptrain.control.client import Client
from p2ptrain.node.lifecycle import TEST_TAG
from p2ptrain.protocol import effects
from p2ptrain.protocol.errors import ConfigError, ControlError, P2PTrainError, WeightsError
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Trained
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import OWN, Seconds
from p2ptrain.strategy.progress import SNAPSHOT
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.loop import CPU, UserLoop, UserLoopTrainer, first_weights, parts_of_loop, result
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.process.attach import START_FOUNDER, AttachRequest, DaemonExited, DaemonProcess
from p2ptrain.trainer.result import sample_reply
from p2ptrain.trainer.seeds import derive_seed
from p2ptrain.trainer.shared.weights import SharedWeights
from p2ptrain.trainer.training.learning_rate import LoopGain
from p2ptrain.trainer.weights.blobs import FolderBlobs
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints
from p2ptrain.trainer.weights.store import transfer_file

logger = logging.getLogger("p2ptrain.attach")

RETRY_FIRST_S: Seconds = 1.0
RETRY_MAX_S: Seconds = 60.0

SHUTDOWN_TIMEOUT_S: Seconds = 20.0
"""Time the daemon gets to save and leave the swarm before it is killed."""

POLL_INTERVAL_S: Seconds = 0.2

STOPPED = "p2ptrain was stopped"
EXITED = "p2ptrain's daemon has exited"

SKIPPED_AT_SHUTDOWN = (effects.Evaluate, effects.Publish)
"""Nothing waits for their results during shutdown."""


class Attached:
    """A model attached to a swarm until `close`, the end of a `with` block, or program exit.

    Attributes:
        slot: this member's index, from 0. Use it to pick a part of the data.
        lost: why the daemon is gone; empty while it runs.
    """

    def __init__(self, loop: UserLoop, request: AttachRequest) -> None:
        self._loop, self._request = loop, request
        self._items: SimpleQueue[Any] = SimpleQueue()
        self._files = ThreadPoolExecutor(1, "p2ptrain-files")
        self._steps_left, self._since = 0, 0.0
        self._retries, self._retry_at = 0, 0.0
        self._closed, self._pid = False, os.getpid()
        self.lost, self._scored_step = "", 0
        self._daemon: DaemonProcess | None = None
        try:
            daemon = self._daemon = DaemonProcess(request)
            self._setup = daemon.info.setup
            loop = self._loop = first_weights.match_swarm(loop, self._setup, request.task_config, daemon.send)
            self._trainer = UserLoopTrainer(loop, self._setup.seed)
            self._engine = Engine(
                self._setup,
                FolderBlobs(Path(self._setup.blob_folder), self._send),
                FolderCheckpoints(Path(self._setup.checkpoint_folder)),
                build=partial(parts_of_loop, loop, self._trainer),
                share=partial(SharedWeights.beside, Path(self._setup.blob_folder)),
            )
            result.describe(loop, self._setup)
        except BaseException:
            self._shut_down()
            raise
        for notice in self._engine.notices:
            logger.warning("%s", notice)
        self.slot = self._setup.slot
        tunes = loop.start == START_FOUNDER and loop.vector.is_mostly_frozen
        self._gain, self._reported_gain = LoopGain(loop.optimizer if tunes else None), False
        self._was_done, self._had_peers = self.done, False
        self._result = loop.vector.state(CPU) if self.done else None
        self._result_step = self.steps
        if self.steps:
            how = "has finished" if self.done else "resumes"
            logger.warning("p2ptrain: this member %s at step %d, with the weights it saved", how, self.steps)
        elif not loop.keeps_start:
            logger.warning("p2ptrain: this model's weights were reinitialised from the swarm's seed")
        atexit.register(self.close)
        self._serve(daemon)

    # -- public API ----------------------------------------------------------------------------------

    def step(self, samples: int = 1) -> None:
        """Count one step on `samples` examples and handle the daemon's pending requests.

        Training continues whatever happens to the swarm.

        Raises:
            ConfigError: an earlier run took all planned steps. Its result is restored to the model.
        """
        if self._was_done:
            self._restore_result()
            raise ConfigError(
                f"this swarm has finished: an earlier run took all {self._setup.steps:,} steps",
                "`p2ptrain export` writes the result; to train again, give `swarm` another name",
            )
        self._trainer.step += 1
        self._trainer.samples += samples
        if self._steps_left:
            self._trainer.shift()
            self._steps_left -= 1
            self._report_if_due()
        if not self._items.empty():
            self._drain()
        elif self._retry_at and time.monotonic() >= self._retry_at:
            self._retry_at = 0.0
            Thread(target=self._connect, daemon=True).start()

    def remaining(self, samples: int = 1) -> Iterator[int]:
        """Yield the remaining step numbers, calling `step` after each and `finish` at the end.

        Torch is first seeded for this member, so that copies of one script draw different batches.
        """
        started = time.monotonic()
        if self.slot or self.steps:
            torch.manual_seed(derive_seed("data", torch.initial_seed(), self.slot, self.steps))
        while not self.done:
            yield self.steps
            self.step(samples)
        self.finish(60.0 + time.monotonic() - started)

    @property
    def steps(self) -> int:
        """Steps this member has taken, including earlier runs."""
        return self._trainer.step

    @property
    def samples(self) -> int:
        """Examples this member has trained on, including earlier runs."""
        return self._trainer.samples

    @property
    def lr_scale(self) -> float:
        """The factor applied to the optimiser's learning rates. Use it if you set them by hand."""
        return self._trainer.lr_scale

    @property
    def done(self) -> bool:
        """Whether this member has taken all planned steps. Always false if none are planned."""
        return 0 < self._setup.steps <= self._trainer.step

    def finish(self, timeout_s: Seconds = 60.0) -> bool:
        """Wait, without training, for the swarm to agree on the result, and return whether it did.

        Agreement needs a planned number of steps, all of them taken, and at least one peer in this run.
        """
        if self._was_done:
            self._restore_result()
        if not self.done or not self._until(self._is_finished, timeout_s):
            return False
        self._restore_result()
        if not (self._had_peers or self._was_done):
            logger.warning("p2ptrain: no other member took part; the result is this computer's alone")
        return self._had_peers

    def _is_finished(self, status: Status) -> bool:
        self._had_peers |= any(peer.trains and peer.loss is not None for peer in status.node.peers)
        self._had_peers &= not status.node.trained_alone  # it refused every peer
        return status.node.state == "finished"

    def _restore_result(self) -> None:
        if self._result is not None:
            if self.steps > self._result_step:
                logger.warning("p2ptrain: the swarm's result replaces the steps that were taken after it")
            self._loop.vector.restore(self._result)
            self._result_step = self.steps

    def wait_for(self, others: int = 1, timeout_s: Seconds = 60.0) -> bool:
        """Wait, without training, for `others` training peers, and return whether they connected."""
        return self._until(
            lambda status: sum(peer.connected and peer.trains for peer in status.node.peers) >= others,
            timeout_s,
        )

    def invite(self, *options: str) -> str:
        """Create an invite. `options` go to `p2ptrain invite make`, for example `"--uses", "5"`.

        Raises:
            ConfigError: the swarm was created on another computer.
        """
        assert self._daemon is not None
        info = self._daemon.info
        arguments = ["--home", info.home, "invite", "make", info.swarm[:16], "--json", *options]
        done = subprocess.run(
            [sys.executable, "-m", "p2ptrain", *arguments], capture_output=True, encoding="utf-8", check=False
        )
        if done.returncode != 0:
            problem, _, fix = done.stderr.strip().partition("\n  fix: ")
            raise ConfigError(problem.removeprefix("error: "), fix)
        return str(msgspec.json.decode(done.stdout)["invite"])

    def status(self) -> Status:
        """Return what `p2ptrain status` shows. Raises ControlError if the daemon does not reply."""
        assert self._daemon is not None
        return Client(Path(self._daemon.info.control)).status()

    def close(self) -> None:
        """Save, leave the swarm and stop the daemon. The model keeps its weights."""
        if self._closed or os.getpid() != self._pid:  # a forked child must not stop the daemon
            return
        self._closed = True
        atexit.unregister(self.close)
        try:
            if not self.lost and self._daemon is not None:
                self._stop_daemon(self._daemon)
                if self.steps != self._scored_step:
                    with suppress(Exception):  # at the script's end, what `evaluate` needs may be gone
                        self._run_effect(effects.Evaluate("closing", (OWN,)))
        finally:
            self._gain.remove()
            self._trainer.lr_scale = 1.0  # the next `attach` multiplies the rates again
            self._shut_down()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _until(self, condition: Callable[[Status], bool], timeout_s: Seconds) -> bool:
        deadline = time.monotonic() + timeout_s
        while not self.lost and time.monotonic() < deadline:
            self._wait(POLL_INTERVAL_S)
            try:
                if condition(self.status()):
                    self._drain()
                    return True
            except ControlError:
                continue  # it is starting, or has just exited, which the pipe will report
        return False

    # -- commands from the daemon --------------------------------------------------------------------

    def _drain(self) -> None:
        while not self._items.empty():
            self._handle(self._items.get())

    def _wait(self, seconds: Seconds) -> None:
        """Wait up to `seconds` for a command, then handle all pending ones."""
        try:
            item = self._items.get(timeout=seconds)
        except Empty:
            return
        self._handle(item)
        self._drain()

    def _handle(self, item: Any) -> None:
        self._loop.vector.settle()
        match item:
            case effects.Train():
                self._train(item)
            case effects.Halt():
                self._report()
            case messages.CheckBlob(blob=blob):
                try:
                    self._engine.accept(blob)
                except WeightsError as error:
                    self._send(messages.BlobRefused(blob, error.message))
                else:
                    self._had_peers = True
                    self._send(messages.BlobAccepted(blob))
            case messages.ExportValues() | messages.ImportValues():
                self._send(transfer_file(self._engine, item))
            case messages.SampleRequest(prompt=prompt):
                self._send(sample_reply(self._engine.show, prompt))
            case messages.ShareFrozen() if not self._closed:
                self._files.submit(result.write_frozen, self._loop, self._setup)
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

    def _run_effect(self, effect: messages.TrainerEffect) -> None:
        # A loop offers no moment between its steps at which a job's result could be brought in later.
        is_shared = isinstance(effect, effects.SharedEffect)
        outcome = self._engine.perform(effect) if is_shared else self._engine.begin(effect)
        if callable(outcome):
            try:
                self._files.submit(outcome).add_done_callback(self._send_result)
            except RuntimeError:  # Python shuts its thread pools down before `atexit`
                self._send(outcome())
        elif outcome is not None:
            self._send(outcome)
        if isinstance(effect, effects.Evaluate) and effect.tag == TEST_TAG and self.done:
            self._result, self._result_step = self._loop.vector.state(CPU), self.steps
        if isinstance(outcome, Evaluated) and getattr(effect, "refs", ()) in ((OWN,), (SNAPSHOT,)):
            self._scored_step = self.steps
            with suppress(OSError):  # a full disk must not stop training
                result.write_score(self._setup, self.steps, outcome)

    def _train(self, effect: effects.Train) -> None:
        try:
            self._engine.guide(effect.guide)
        except WeightsError as error:
            self._steps_left, self._since = 0, 0.0
            return self._send(LearnFailed("train", error.message))
        self._trainer.check_frozen()
        self._gain.gain = effect.gain
        if (effect.gain or 1) > 1 and not self._reported_gain:
            self._reported_gain = True
            logger.warning(
                "p2ptrain: the learning rate scales with the swarm's size, unless `scale_lr` is off"
            )
        self._since = self._since if self._steps_left else time.monotonic()
        self._steps_left += effect.steps
        self._report_if_due()

    def _report_if_due(self) -> None:
        if self._steps_left <= 0 or self.done:
            self._report()

    def _report(self) -> None:
        """Reply to the current `Train`, if any, even if it has steps left."""
        if self._since == 0.0:
            return
        seconds, self._steps_left, self._since = time.monotonic() - self._since, 0, 0.0
        self._send(
            Trained(
                self._trainer.step, self._trainer.samples, float("nan"), seconds, self._gain.signal.take()
            )
        )

    def _send_result(self, written: Future[messages.Outcome | None]) -> None:
        if not written.cancelled():
            self._send(written.result())

    def _send(self, reply: messages.TrainerReply | None) -> None:
        if self._daemon is not None and reply is not None:
            self._daemon.send(reply)

    # -- daemon lifecycle ----------------------------------------------------------------------------

    def _serve(self, daemon: DaemonProcess) -> None:
        if self.lost:
            logger.warning("the swarm is back")
        self._daemon, self.lost, self._steps_left, self._since = daemon, "", 0, 0.0
        self._retry_at = 0.0
        self._send(self._engine.ready())
        daemon.listen(self._items.put)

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
            Client(Path(daemon.info.control)).stop()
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
        if self._daemon is not None:
            self._daemon.stop(SHUTDOWN_TIMEOUT_S if self.lost == STOPPED else 0.0)
        self._loop.vector.release()
