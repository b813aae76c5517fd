"""What `p2ptrain.attach` returns: a training loop of one's own as a member of a swarm.

The loop keeps the net, the optimiser, the data and the loss. A daemon in a process of its own speaks with
the peers; between two steps the loop lets it read, measure and mix the weights.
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
from types import TracebackType
from typing import Any, Self

import msgspec
import torch

from p2ptrain.control.api import Status
from p2ptrain.control.client import Client
from p2ptrain.node.lifecycle import TEST_TAG
from p2ptrain.protocol import effects
from p2ptrain.protocol.errors import ConfigError, ControlError, P2PTrainError, WeightsError
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Trained
from p2ptrain.protocol.types import OWN, Seconds
from p2ptrain.strategy.progress import SNAPSHOT
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.loop import HOME, Loop, OwnLoop, first_weights, parts_of_loop, result
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.process.attach import START_FOUNDER, Gone, Line, Request
from p2ptrain.trainer.samples import shown
from p2ptrain.trainer.seeds import mix
from p2ptrain.trainer.training.learning_rate import LoopGain
from p2ptrain.trainer.weights.blobs import FolderBlobs
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints
from p2ptrain.trainer.weights.store import move

logger = logging.getLogger("p2ptrain.attach")

RETRY_FIRST_S: Seconds = 1.0
RETRY_MAX_S: Seconds = 60.0

END_S: Seconds = 20.0
"""So long a daemon may take to save and to say goodbye; then it is killed."""

LOOK_EVERY_S: Seconds = 0.2

STOPPED = "p2ptrain was stopped"
ENDED = "p2ptrain's daemon has ended"

SKIPPED_AT_THE_END = (effects.Evaluate, effects.Publish)
"""Nobody waits for their answers any more."""


class Attached:
    """A net in a swarm. It ends with `close`, the `with` that it stands in, or the program.

    Attributes:
        slot: this member's number, from 0: choose another part of the data by it.
        lost: why no daemon is there, empty if one is.
    """

    def __init__(self, loop: Loop, request: Request) -> None:
        self._loop, self._request = loop, request
        self._items: SimpleQueue[Any] = SimpleQueue()
        self._files = ThreadPoolExecutor(1, "p2ptrain-files")
        self._left, self._since = 0, 0.0
        self._retry_s, self._retry_at = RETRY_FIRST_S, 0.0
        self._closed, self._pid = False, os.getpid()
        self.lost, self._scored_step = "", 0
        self._line: Line | None = None
        try:
            line = self._line = Line(request)
            self._setup = line.begun.setup
            loop = self._loop = first_weights.fitted(loop, self._setup, request.task_config, line.send)
            self._steps = OwnLoop(loop, self._setup.seed)
            self._engine = Engine(
                self._setup,
                FolderBlobs(Path(self._setup.blob_folder)),
                FolderCheckpoints(Path(self._setup.checkpoint_folder)),
                build=partial(parts_of_loop, loop, self._steps),
            )
            result.describe(loop, self._setup)
        except BaseException:
            self._end()
            raise
        for notice in self._engine.notices:
            logger.warning("%s", notice)
        self.slot = self._setup.slot
        tunes = loop.start == START_FOUNDER and loop.vector.is_mostly_frozen
        self._gain, self._has_gained = LoopGain(loop.optimizer if tunes else None), False
        self._was_done, self._has_met = self.done, False
        self._result = loop.vector.state(HOME) if self.done else None
        self._result_step = self.steps
        if self.steps:
            how = "has finished" if self.done else "goes on"
            logger.warning("p2ptrain: this member %s at step %d, with the weights it saved", how, self.steps)
        elif not loop.keeps_start:
            logger.warning(
                "p2ptrain: weights drawn from the swarm's seed replace those that were in this net"
            )
        atexit.register(self.close)
        self._welcome(line)

    # -- for the loop ------------------------------------------------------------------------------

    def step(self, samples: int = 1) -> None:
        """One step was taken, on so many examples: let the swarm in, if it waits for something.

        Whatever happens to the swarm, training goes on.

        Raises:
            ConfigError: an earlier run took all planned steps; the net has its result again.
        """
        if self._was_done:
            self._return_to_result()
            raise ConfigError(
                f"this swarm has finished: an earlier run took all {self._setup.steps:,} steps",
                "`p2ptrain export` writes the result; to train again, give `swarm` another name",
            )
        self._steps.step += 1
        self._steps.samples += samples
        if self._left:
            self._steps.shift()
            self._left -= 1
            self._report_if_due()
        if not self._items.empty():
            self._attend()
        elif self._retry_at and time.monotonic() >= self._retry_at:
            self._retry_at = 0.0
            Thread(target=self._connect, daemon=True).start()

    def remaining(self, samples: int = 1) -> Iterator[int]:
        """Give the numbers of the steps that are left; calls `step` after each, and `finish` at the end.

        Torch is seeded for this member first, so that copies of one script draw different batches.
        """
        began = time.monotonic()
        if self.slot or self.steps:
            torch.manual_seed(mix("data", torch.initial_seed(), self.slot, self.steps))
        while not self.done:
            yield self.steps
            self.step(samples)
        self.finish(60.0 + time.monotonic() - began)

    @property
    def steps(self) -> int:
        """Steps taken since this member's beginning, those before a break among them."""
        return self._steps.step

    @property
    def samples(self) -> int:
        """Examples trained on since this member's beginning."""
        return self._steps.samples

    @property
    def lr_scale(self) -> float:
        """What the rates in `optimizer` were multiplied by; a schedule that sets them itself needs it."""
        return self._steps.lr_scale

    @property
    def done(self) -> bool:
        """Whether the steps that were planned for each member are taken; never without a plan."""
        return 0 < self._setup.steps <= self._steps.step

    def finish(self, timeout_s: Seconds = 60.0) -> bool:
        """Wait, without training, until the swarm has agreed on the result; say whether it has.

        That takes a planned number of steps, all of them taken, and at least one other member in this run.
        """
        if self._was_done:
            self._return_to_result()
        if not self.done or not self._until(self._is_finished, timeout_s):
            return False
        self._return_to_result()
        if not (self._has_met or self._was_done):
            logger.warning("p2ptrain: no other member took part; the result is this computer's alone")
        return self._has_met

    def _is_finished(self, status: Status) -> bool:
        self._has_met |= any(peer.trains and peer.loss is not None for peer in status.node.peers)
        self._has_met &= not status.node.reason.endswith("trained alone")  # it refused them all
        return status.node.state == "finished"

    def _return_to_result(self) -> None:
        if self._result is not None:
            if self.steps > self._result_step:
                logger.warning("p2ptrain: the swarm's result replaces the steps that were taken after it")
            self._loop.vector.restore(self._result)
            self._result_step = self.steps

    def wait_for(self, others: int = 1, timeout_s: Seconds = 60.0) -> bool:
        """Wait, without training, for so many members that train too; say whether they came."""
        return self._until(
            lambda status: sum(peer.connected and peer.trains for peer in status.node.peers) >= others,
            timeout_s,
        )

    def invite(self, *options: str) -> str:
        """Make an invite for others. options: of `p2ptrain invite make`, as `"--uses", "5"`.

        Raises:
            ConfigError: another computer made the swarm.
        """
        assert self._line is not None
        begun = self._line.begun
        words = ["--home", begun.home, "invite", "make", begun.swarm[:16], "--json", *options]
        done = subprocess.run(
            [sys.executable, "-m", "p2ptrain", *words], capture_output=True, encoding="utf-8", check=False
        )
        if done.returncode != 0:
            problem, _, fix = done.stderr.strip().partition("\n  fix: ")
            raise ConfigError(problem.removeprefix("error: "), fix)
        return str(msgspec.json.decode(done.stdout)["invite"])

    def status(self) -> Status:
        """Return what `p2ptrain status` shows.

        Raises:
            ControlError: the daemon does not answer.
        """
        assert self._line is not None
        return Client(Path(self._line.begun.control)).status()

    def close(self) -> None:
        """Save, say goodbye to the peers, and end the daemon. The net keeps its weights."""
        if self._closed or os.getpid() != self._pid:  # a copy by `fork` ends nothing
            return
        self._closed = True
        atexit.unregister(self.close)
        try:
            if not self.lost and self._line is not None:
                self._say_goodbye(self._line)
                if self.steps != self._scored_step:
                    with suppress(Exception):  # at the script's end, what `evaluate` needs may be gone
                        self._learn(effects.Evaluate("closing", (OWN,)))
        finally:
            self._gain.remove()
            self._steps.lr_scale = 1.0  # the next `attach` multiplies the rates again
            self._end()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _until(self, question: Callable[[Status], bool], timeout_s: Seconds) -> bool:
        ends = time.monotonic() + timeout_s
        while not self.lost and time.monotonic() < ends:
            self._wait(LOOK_EVERY_S)
            try:
                if question(self.status()):
                    self._attend()
                    return True
            except ControlError:
                continue  # it starts, or it just ended: then the pipe says so
        return False

    # -- what the daemon wants ---------------------------------------------------------------------

    def _attend(self) -> None:
        """Carry out all that came."""
        while not self._items.empty():
            self._handle(self._items.get())

    def _wait(self, seconds: Seconds) -> None:
        """Carry out what comes, at most one thing after so long."""
        try:
            item = self._items.get(timeout=seconds)
        except Empty:
            return
        self._handle(item)
        self._attend()

    def _handle(self, item: Any) -> None:
        self._loop.vector.settle()
        match item:
            case effects.Train():
                self._train(item)
            case effects.Halt():
                self._report()
            case messages.Accept(blob=blob):
                try:
                    self._engine.accept(blob)
                except WeightsError as error:
                    self._tell(messages.Refused(blob, error.message))
                else:
                    self._has_met = True
                    self._tell(messages.Accepted(blob))
            case messages.Export() | messages.Import():
                self._tell(move(self._engine, item))
            case messages.Show(prompt=prompt):
                self._tell(shown(self._engine.show, prompt))
            case messages.Share() if not self._closed:
                self._files.submit(result.write_frozen, self._loop, self._setup)
            case Line():
                self._welcome(item)
            case messages.Quit():
                self._finish_writing()
            case messages.Crashed(reason=reason) | Gone(reason=reason):
                self._on_gone(reason)
            case _ if isinstance(item, messages.Learning):
                self._learn(item)
            case _:
                pass  # what an owner allows a trainer means nothing to a loop

    def _learn(self, effect: messages.Learning) -> None:
        outcome = self._engine.begin(effect)
        if callable(outcome):
            try:
                self._files.submit(outcome).add_done_callback(self._tell_result)
            except RuntimeError:  # Python ends its thread pools before it calls `atexit`
                self._tell(outcome())
        elif outcome is not None:
            self._tell(outcome)
        if isinstance(effect, effects.Evaluate) and effect.tag == TEST_TAG and self.done:
            self._result, self._result_step = self._loop.vector.state(HOME), self.steps
        if isinstance(outcome, Evaluated) and getattr(effect, "refs", ()) in ((OWN,), (SNAPSHOT,)):
            self._scored_step = self.steps
            with suppress(OSError):  # a full disk stops no training
                result.write_score(self._setup, self.steps, outcome)

    def _train(self, effect: effects.Train) -> None:
        try:
            self._engine.guide(effect.guide)
        except WeightsError as error:
            self._left, self._since = 0, 0.0
            return self._tell(LearnFailed("train", error.message))
        self._steps.check_frozen()
        self._gain.gain = effect.gain
        if (effect.gain or 1) > 1 and not self._has_gained:
            self._has_gained = True
            logger.warning("p2ptrain: the learning rate grows with the members, unless `scale_lr` is off")
        self._since = self._since if self._left else time.monotonic()
        self._left += effect.steps
        self._report_if_due()

    def _report_if_due(self) -> None:
        if self._left <= 0 or self.done:
            self._report()

    def _report(self) -> None:
        """Answer a `Train` that is under way, whether or not all its steps were taken."""
        if self._since == 0.0:
            return
        seconds, self._left, self._since = time.monotonic() - self._since, 0, 0.0
        self._tell(
            Trained(self._steps.step, self._steps.samples, float("nan"), seconds, self._gain.signal.take())
        )

    def _tell_result(self, written: Future[messages.Outcome]) -> None:
        if not written.cancelled():
            self._tell(written.result())

    def _tell(self, answer: messages.Answer) -> None:
        if self._line is not None:
            self._line.send(answer)

    # -- the daemon comes and goes -----------------------------------------------------------------

    def _welcome(self, line: Line) -> None:
        """Begin to work for a daemon."""
        if self.lost:
            logger.warning("the swarm is back")
        self._line, self.lost, self._left, self._since = line, "", 0, 0.0
        self._retry_at = 0.0
        self._tell(self._engine.ready())
        line.listen(self._items.put)

    def _connect(self) -> None:
        try:
            line = Line(self._request)
        except P2PTrainError as error:
            self._items.put(Gone(error.message))
            return
        if self._closed:
            line.end(0.0)
        self._items.put(line)

    def _on_gone(self, reason: str) -> None:
        if self.lost == STOPPED or self._retry_at:
            return
        if not self.lost and not self._closed:
            logger.warning("%s; training goes on alone", reason or ENDED)
            self._retry_s = RETRY_FIRST_S
        if self._line is not None:
            self._line.end(0.0)
        self.lost = reason or ENDED
        self._left, self._since = 0, 0.0
        self._retry_at = time.monotonic() + self._retry_s
        self._retry_s = min(RETRY_MAX_S, 2 * self._retry_s)

    def _finish_writing(self) -> None:
        """The daemon was told to end: let files become whole, say so, and hang up."""
        self._files.shutdown()
        self._files = ThreadPoolExecutor(1, "p2ptrain-files")
        self.lost, self._retry_at = STOPPED, 0.0
        if self._line is not None:
            self._line.hang_up()
        if not self._closed:
            logger.warning("%s; training goes on alone until `attach` is called again", STOPPED)

    def _say_goodbye(self, line: Line) -> None:
        ends = time.monotonic() + END_S
        try:
            Client(Path(line.begun.control)).stop()
        except ControlError:
            return
        while not self.lost and (left_s := ends - time.monotonic()) > 0:
            try:
                item = self._items.get(timeout=left_s)
            except Empty:
                return
            if not isinstance(item, SKIPPED_AT_THE_END):
                self._handle(item)

    def _end(self) -> None:
        self._files.shutdown(wait=False, cancel_futures=True)
        if self._line is not None:
            self._line.end(END_S if self.lost == STOPPED else 0.0)
        self._loop.vector.release(self._loop.net)
