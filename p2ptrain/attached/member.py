"""`Attached`, the handle that makes a custom training loop a member of a swarm.

The loop owns the model, optimiser, data and loss. A daemon in a separate process talks to the peers. Between
steps, the loop lets it read, evaluate and mix the weights.
"""

import atexit
import math
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Self

import msgspec
import torch

from p2ptrain.attached import batches
from p2ptrain.attached.agreement import ALONE, COLLECT, Agreement
from p2ptrain.attached.final_mean import FinalMean
from p2ptrain.attached.link import Link
from p2ptrain.attached.ranks import Ranks
from p2ptrain.control.api import Status
from p2ptrain.control.client import Client
from p2ptrain.protocol.errors import ConfigError, ControlError, P2PTrainError
from p2ptrain.protocol.types import Seconds
from p2ptrain.trainer.loop.user_loop import CPU, UserLoop, logger
from p2ptrain.trainer.process.attach import AttachRequest
from p2ptrain.trainer.seeds import derive_seed
from p2ptrain.trainer.training.precision import map_tensors

POLL_INTERVAL_S: Seconds = 0.1
STATE_S, PROGRESS_S = 5.0, 30.0
"""How often partners, and a waiting user, are told how far the steps are."""

ENDING_S: Seconds = 600.0
"""Once all steps are taken, a strategy gets this long to end, plus the time of some transfers."""

SLOW_BYTES_PER_S = 250_000


class Attached:
    """A model attached to a swarm until `close`, the end of a `with` block, or program exit.

    Attributes:
        slot: this member's index, from 0. Use it to pick a part of the data.
        disagreement: why `finish` returned False.
    """

    slot, disagreement = 0, ""

    def __init__(self, loop: UserLoop, request: AttachRequest, ranks: Ranks | None = None) -> None:
        self._ranks, self._closed, self._pid, self._shared = ranks, False, os.getpid(), (-1, 0)
        self._on_all_ranks(partial(self._open, loop, request))

    def _open(self, loop: UserLoop, request: AttachRequest) -> None:
        link = self._link = Link(loop, request)
        if self._ranks is not None:
            self._ranks.changed = link.loop.vector.extras.changed
        self._info, self._trainer, self.disagreement = link.info, link.trainer, ""
        self.slot, self._reseeds = (
            link.info.setup.slot,
            bool(link.info.setup.slot or (link.resumes and self.steps)),
        )
        self._agreement = Agreement(link, link.info.setup, link.send)
        self._agreement.state(has_script=True)
        has_rounds = link.info.strategy == "diloco"
        self._mean = FinalMean(
            link.loop.vector, self._agreement, link.evaluate, link.send, with_statistics=has_rounds
        )
        self._watch = batches.BatchWatch(loop.net, link.loop.vector)
        self._result = link.loop.vector.state(CPU) if self.done and link.resumes else None
        self._stated_at = self._moved_at = self._said_at = 0.0
        if self.steps and link.resumes:
            how = "has finished" if self.done else "resumes"
            hint = ""
            if request.step is None and not self.done:
                hint = "; if the script loads its own checkpoint, pass `step=`"
                if loop.optimizer is None:
                    hint += "; its optimiser and schedule start over, unless you pass `optimizer=`"
            link.warn(f"this member {how} at step {self.steps}, with the weights it saved{hint}")
        elif not link.loop.keeps_start:
            link.warn("this model's weights were reinitialised from the swarm's seed")
        atexit.register(self.close)

    def _on_all_ranks[T](self, act: Callable[[], T]) -> T:
        """Pass what a call has changed, or its error, to each `Follower`."""
        if self._ranks is None:
            return act()
        try:
            outcome = act()
        except P2PTrainError as error:
            self._ranks.broadcast({"error": error})
            raise
        loop, gain, (writes, resets) = self._link.loop, self._link.gain, self._shared
        self._shared = loop.vector.writes, self._trainer.resets
        has_reset = loop.optimizer is not None and resets != self._trainer.resets
        shared = ["disagreement", "_info", "slot", "_reseeds"] if writes < 0 else ["disagreement"]
        message = {
            "weights": "all" if writes < 0 else writes != loop.vector.writes,
            "optimizer": map_tensors(loop.optimizer.state_dict(), torch.Tensor.cpu)
            if loop.optimizer and has_reset
            else None,
            "progress": (self.steps, self.samples, self.lr_scale, gain.gain, gain.power),
            "attributes": {name: vars(self)[name] for name in shared},
        }
        self._ranks.broadcast(message | {"result": outcome})
        return outcome

    # -- public API ----------------------------------------------------------------------------------

    def step(self, samples: int = 1) -> None:
        """Count one step on `samples` examples and handle the daemon's pending requests.

        Training continues whatever happens to the swarm.

        Raises:
            ConfigError: an earlier run took all planned steps. Its result is restored to the model.
        """
        self._on_all_ranks(partial(self._step, samples))

    def _step(self, samples: int) -> None:
        link, agreement = self._link, self._agreement
        if self._result is not None:
            link.loop.vector.restore(self._result)
            raise self.finished_error()
        if digests := self._watch.on_step():
            agreement.state(batches=digests)
        link.on_step(samples)
        if time.monotonic() - self._stated_at > STATE_S or self.steps == self.planned:
            self._stated_at = time.monotonic()
            agreement.state(step=self.steps)
        self._check_batches()

    def _check_batches(self) -> None:
        own = self._agreement.own.batches
        for one in (one for one in self._link.news.partners if own and one.statement.batches == own):
            self._link.warn(
                f"{one.name} trains on the same batches, so one of you adds nothing; "
                "use `swarm.shard(loader)`, or choose or shuffle the data by `swarm.slot`"
            )

    def finished_error(self) -> ConfigError:
        return ConfigError(
            f"this swarm has finished: an earlier run took all {self.planned:,} steps",
            "`p2ptrain export` writes the result; to train again, give `swarm` another name",
        )

    def shard[T](self, loader: T, batches_per_step: int = 1) -> T:
        """Make a `DataLoader` begin elsewhere in its data than other members' do, and return it."""
        batches.shard(loader, self.slot, self.planned * batches_per_step)
        return loader

    def remaining(self, samples: int = 1) -> Iterator[int]:
        """Yield the remaining step numbers, calling `step` after each and `finish` at the end.

        Torch is first seeded for this member, so that copies of one script draw different batches.
        """
        if self._reseeds:
            torch.manual_seed(derive_seed("data", torch.initial_seed(), self.slot, self.steps))
        while not self.done:
            yield self.steps
            self.step(samples)
        self.finish()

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
        return 0 < self.planned <= self._trainer.step

    @property
    def planned(self) -> int:
        """The swarm's steps for each member; 0 if it has no end."""
        return self._info.setup.steps

    @property
    def lost(self) -> str:
        """Why the daemon is gone; empty while it runs."""
        return self._link.lost

    def settle(self) -> None:
        """Wait for the strategy's last exchanges, as `finish` does. The weights may change after it."""
        self._on_all_ranks(partial(self._settle, math.inf))

    def finish(self, timeout_s: Seconds | None = None) -> bool:
        """Wait for the others, and return whether the model now has the same weights as theirs, by hash.

        By default it waits as long as they make progress. Save the model afterwards.
        """
        return self._on_all_ranks(partial(self._finish, math.inf if timeout_s is None else timeout_s))

    def _finish(self, timeout_s: Seconds) -> bool:
        deadline = time.monotonic() + timeout_s
        self.disagreement = self._settle(deadline) or self._agree(deadline)
        if self.disagreement and not (self.lost or (self._result is not None and self.disagreement == ALONE)):
            self._link.warn(
                self.disagreement if self.disagreement == ALONE else f"not agreed: {self.disagreement}"
            )
        return not self.disagreement

    def _settle(self, deadline: Seconds) -> str:
        link = self._link
        if self._result is not None and not self._agreement.own.result:
            link.loop.vector.restore(self._result)
        if not self.done:
            early = f"this run ends at step {self.steps:,} of {self.planned:,}; {COLLECT}"
            return (
                ALONE
                if not link.had_peers
                else early
                if self.planned
                else "the swarm has no `steps` to end at"
            )
        self._moved_at = self._moved_at or time.monotonic()
        patience_s = ENDING_S + link.loop.vector.flat.nbytes / SLOW_BYTES_PER_S
        while not self._asks(lambda status: status.node.state == "finished"):
            obstacle = self._wait(deadline)
            if obstacle == link.failure != "" and link.news.partners:  # it can still take a partner's result
                break
            if obstacle:
                return obstacle
            if time.monotonic() - self._moved_at > patience_s:
                break
        link.serve(0.0)
        return ""

    def _agree(self, deadline: Seconds) -> str:
        link = self._link
        try:
            while not link.news.partners and self._asks(lambda status: _partners(status) > 0):
                if obstacle := self._wait(deadline):
                    return obstacle
            is_new = link.news.partners and self._result is None  # an earlier run's result stays as it is
            while is_new and not (link.failure or self._mean.advance(link.news.partners)):
                if (obstacle := self._wait(deadline)) and obstacle != link.failure:
                    return obstacle
            if link.news.partners:
                self._agreement.propose()
            while (verdict := self._agreement.advance(link.news.partners)) is None:
                if obstacle := self._wait(deadline):
                    return obstacle
        except OSError as error:
            return f"the result cannot be stored: {error.strerror}"
        return verdict or ("" if self._agreement.is_unchanged else "a late exchange has changed the weights")

    def _wait(self, deadline: Seconds) -> str:
        """Serve the daemon for a moment. Return why waiting longer is useless, if it is."""
        link, now = self._link, time.monotonic()
        link.serve(POLL_INTERVAL_S)
        self._check_batches()
        moving = [one for one in link.news.partners if one.is_connected and not one.is_stalled]
        slow = [
            f"{one.name} (step {one.statement.step:,})" for one in moving if one.statement.step < self.planned
        ]
        self._moved_at, awaited = now if slow else self._moved_at, ", ".join(slow[:3]) or "the last exchanges"
        self._said_at = self._said_at or now + 3 - PROGRESS_S
        if now - self._said_at > PROGRESS_S:
            self._said_at = now
            self._agreement.state(pulse=int(now) * (not self._agreement.own.result))  # this is no stall
            logger.warning("p2ptrain: waiting for %s; if you press Ctrl+C, %s", awaited, COLLECT)
        if link.lost:
            return link.lost
        if link.failure and not self._agreement.own.result:
            return link.failure
        return f"still waiting for {awaited}; {COLLECT}" if now > deadline else ""

    def wait_for(self, others: int = 1, timeout_s: Seconds = 60.0) -> bool:
        """Wait, without training, for `others` training peers, and return whether they connected."""
        deadline = time.monotonic() + timeout_s
        while not self.lost and time.monotonic() < deadline:
            # One rank may wait by itself, so it must not touch the weights.
            (time.sleep if self._ranks else self._link.serve)(POLL_INTERVAL_S)
            if self._asks(lambda status: _partners(status) >= others):
                return True
        return False

    def invite(self, *options: str) -> str:
        """Create an invite. `options` go to `p2ptrain invite make`, for example `"--uses", "5"`.

        Raises:
            ConfigError: the swarm was created on another computer.
        """
        info = self._info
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
        return Client(Path(self._info.control)).status()

    def close(self) -> None:
        """Save, leave the swarm and stop the daemon. The model keeps its weights."""
        if self._closed or os.getpid() != self._pid:  # a forked child must not stop the daemon
            return
        self._closed = True
        atexit.unregister(self.close)
        self._watch.close()
        if self._agreement.own.result and not self.disagreement and not self._agreement.is_unchanged:
            self._link.warn(
                "the script has changed the weights since they were agreed; call `finish` after that"
            )
        self._link.close(may_evaluate=self._ranks is None)
        self._agreement.clean_up()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _asks(self, condition: Callable[[Status], bool]) -> bool:
        try:
            return condition(self.status())
        except ControlError:
            return False  # it is starting, or has just exited, which the pipe will report


def _partners(status: Status) -> int:
    return sum(peer.connected and peer.trains for peer in status.node.peers)
