"""Runs a learner in virtual time. As in the real trainer, other effects can run between steps."""

import math
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from msgspec.structs import replace

from p2ptrain.coordination.layer_blocks import step_share
from p2ptrain.protocol.effects import (
    Combine,
    Drop,
    Effect,
    Evaluate,
    Guide,
    Halt,
    Split,
    Stage,
    Train,
    is_mixing,
)
from p2ptrain.protocol.inputs import Evaluated, Input, Layer, Trained, TrainerReady
from p2ptrain.protocol.shared_effects import WHOLE, Aggregate, Apply, Discard, Encode, OpenShared, Screen
from p2ptrain.protocol.spot_check import SpotCheck
from p2ptrain.protocol.types import OWN, BlobId, Ranges, Ref, Seconds, Slot
from p2ptrain.sim.faults import Poison

Reply = Callable[[Seconds, Input], None]
"""Delivers an input after a delay."""

Wake = Callable[[Seconds, int], None]
"""Calls `on_wake` with a job number after a delay."""

ROUNDING = 1e-6
"""A margin, in steps, so that rounding never wakes the trainer just before its last step is due."""

FORWARD_STEPS, EVALUATION_STEPS = 1 / 3, 1.0
"""Evaluating one set of weights costs this many training steps per batch, and at most this many (guess)."""


VALUE_S = {Encode: 16e-9, Apply: 20e-9, Aggregate: 20e-9, Screen: 8e-9}
"""The time for each value that these effects read, beside training (measured on one core of 2 GHz)."""

_KEYFRAME_S = 30e-9
"""The same for rounding a value and writing it to a snapshot."""

DEFERRED = 0
"""The job number that wakes the trainer for an effect that waits for the end of a step."""


class Learner(Protocol):
    """Performs training effects instantly.

    poison: applied to weights before they are shared; None for honest peers.
    lies_as: which of `faults.ROLES` it poisons in rounds.
    pieces: the stored pieces of rounds.
    step: the number of steps that this learner has taken itself.
    pipeline_bytes: the bytes per batch between two pipeline stages, both ways; 0 until known.
    """

    poison: Poison | None
    lies_as: str
    pieces: dict[BlobId, bytes]
    pipeline_bytes: int

    @property
    def layers(self) -> tuple[Layer, ...]: ...

    @property
    def step(self) -> int: ...

    def ready(self) -> TrainerReady:
        """Load the last checkpoint."""

    def accept(self, blob: BlobId, source: Learner) -> str:
        """Copy and validate another learner's blob. Return why it is refused, or an empty string."""

    def perform(self, effect: Effect) -> Input | None:
        """Perform one effect and return its reply, if any."""

    def step_pipeline(self, pipeline: Sequence[tuple[Any, Stage]]) -> list[Trained]:
        """Take one step in a pipeline that starts with this learner, and return each stage's result.

        A non-finite loss means that the stage diverged, which ends the pipeline.
        """

    def contribution(self, ref: Ref, ranges: Ranges) -> Any | None:
        """Return the values to send to a ring, poisoned if lying, or None if missing or not finite."""

    def mean(self, parts: Sequence[tuple[float, Any]]) -> Any | None:
        """Return the weighted mean of contributions, summed in order, or None if it is not finite."""

    def take_over(self, out: Slot, ranges: Ranges, values: Any) -> str:
        """Write a mean to a slot. Return why it is refused, or an empty string."""

    def score(self, split: Split = Split.TEST) -> tuple[float, float | None]:
        """Return the loss and, if the task has one, the accuracy of the local weights."""


def share_of(guide: Guide, layers: tuple[Layer, ...]) -> float:
    """Return the cost of a guided step as a fraction of a full step."""
    if guide.layers is None:
        return 1.0
    return step_share(tuple(layer.cost for layer in layers), guide.layers, is_local=guide.local)


def touches_own(effect: Effect) -> bool:
    """Return whether an effect reads or changes the local weights."""
    if type(effect) is Evaluate:
        return OWN in effect.refs
    if type(effect) is Combine:
        return effect.out == OWN or OWN in [ref for _, ref in effect.terms]
    return type(effect) not in (Drop, Discard, Aggregate, Screen)


class SimTrainer:
    """Runs one learner on a virtual processor that takes `step_s` seconds per full step.

    last: the result of the latest steps, taken alone or in a pipeline.
    whole_step_s: the time of a full step. A change applies from the next `Train`.
    """

    def __init__(
        self, learner: Learner, ready: TrainerReady, step_s: Seconds, reply: Reply, wake: Wake
    ) -> None:
        self._learner = learner
        self.whole_step_s = self._step_s = step_s
        self._busy_s: Seconds = 0.0
        self._reply = reply
        self._wake = wake
        self._todo, self._train = 0, Train(0)
        self._since: Seconds = 0.0
        self._job = 0
        self._mixing_s: Seconds = 0.0
        self._signals: list[tuple[int, float]] = []
        self._losses: list[tuple[int, float]] = []
        self._ready, self._fragments = ready, 1
        self._deferred: list[tuple[Seconds, Encode | Apply]] = []
        self._means_until: Seconds = 0.0
        self._running: Input | None = None
        self.last = Trained(ready.step, ready.samples, math.nan, 0.0)

    def perform(self, now: Seconds, effect: Effect) -> None:
        """Start an effect. Its reply is delivered later."""
        if type(effect) is Encode or type(effect) is Apply:
            return self._defer(now, effect)
        if type(effect) is Aggregate or type(effect) is Screen:
            self._means_until = max(now, self._means_until) + self._work_s(effect)
            return self._answer(self._means_until - now, effect)
        if type(effect) is OpenShared:
            self._fragments = effect.fragments
        if self._todo and touches_own(effect):
            self._catch_up(now)
        if self._deferred and type(effect) not in (Train, Halt, Drop, Discard, SpotCheck):
            self._run_deferred(math.inf)
        if type(effect) is Train:
            self._since = self._since if self._todo else now
            self._todo, self._train = self._todo + effect.steps, effect
            guide = effect.guide
            share = share_of(guide, self._learner.layers) if guide and guide.layers else 1.0
            share *= effect.batch / self._ready.batch if effect.batch and self._ready.batch else 1.0
            self._step_s = self.whole_step_s * share
            self._schedule(now)
        elif type(effect) is Halt:
            if self._running is not None:
                self._take_steps(1)
            if self._todo:
                self._todo = 0
                self._finish()
        else:
            delay = self._evaluation_s(effect) if type(effect) is Evaluate else 0.0
            if type(effect) is SpotCheck:
                delay = self.whole_step_s * effect.gradients / max(1, self._ready.batch)
            self._mixing_s += delay if delay and is_mixing(effect) else 0.0
            reply = self._learner.perform(effect)
            if type(reply) is Evaluated and reply.examples:
                reply = replace(reply, seconds=delay)  # sets the report interval, as in the daemon
            if reply is not None:
                self._reply(delay, reply)
            if self._todo and delay:
                self._since += delay
                self._schedule(now)

    def _defer(self, now: Seconds, effect: Encode | Apply) -> None:
        """As in the real trainer, `Encode` waits for the end of a step, and the reply to `Apply` does not."""
        due = now + self._work_s(effect) if type(effect) is Apply else self._step_end(now)
        due = max([due, *(at for at, one in self._deferred if one.fragment == effect.fragment)])
        self._deferred.append((due, effect))
        self._wake(due - now + ROUNDING * self._step_s, DEFERRED)

    def _step_end(self, at: Seconds) -> Seconds:
        steps = math.ceil((at - self._since) / self._step_s - 1e-3)
        return max(at, self._since + steps * self._step_s) if self._todo else at

    def _run_deferred(self, now: Seconds) -> None:
        due = [effect for at, effect in self._deferred if at <= now]
        self._deferred = [one for one in self._deferred if one[0] > now]
        for effect in due:
            if type(effect) is Apply and self._todo and self._since < now < math.inf:
                # The step under way began on the old weights. Its result counts when it ends.
                self._running = self._running or self._learner.perform(replace(self._train, steps=1))
            self._answer(self._work_s(effect) if type(effect) is Encode else 0.0, effect)

    def _work_s(self, effect: Encode | Apply | Aggregate | Screen) -> Seconds:
        values = self._ready.parameters / self._fragments
        if isinstance(effect, Aggregate | Screen):
            values *= (effect.span[1] - effect.span[0]) / WHOLE * len(getattr(effect, "parts", "1"))
        rounded = self._ready.parameters if isinstance(effect, Apply) and effect.is_keyframe else 0
        return VALUE_S[type(effect)] * values + _KEYFRAME_S * rounded

    def _answer(self, delay: Seconds, effect: Effect) -> None:
        if (reply := self._learner.perform(effect)) is not None:
            self._reply(delay, reply)

    def _evaluation_s(self, effect: Evaluate) -> Seconds:
        last = self.last
        batches = effect.examples_max * last.step / last.samples if last.samples else 0.0
        steps = min(FORWARD_STEPS * batches or EVALUATION_STEPS, EVALUATION_STEPS)
        return self.whole_step_s * steps * len(effect.refs)

    def contribution(self, now: Seconds, ref: Ref, ranges: Ranges) -> Any | None:
        """Return the learner's current contribution to a ring."""
        if ref == OWN:
            self._catch_up(now)
        return self._learner.contribution(ref, ranges)

    def on_wake(self, now: Seconds, job: int) -> None:
        """Complete the pending steps, unless this wake-up has been superseded."""
        if job == DEFERRED:
            if self._todo:
                self._catch_up(now)
            return self._run_deferred(now)
        if job != self._job or self._todo == 0:
            return
        self._catch_up(now)
        if self._todo:
            self._schedule(now)

    def _schedule(self, now: Seconds) -> None:
        self._job += 1
        self._wake(
            max(0.0, self._since - now + self._todo * self._step_s) + ROUNDING * self._step_s, self._job
        )

    def _catch_up(self, now: Seconds) -> None:
        """Take the steps that are due by now, so that the next effect sees current weights."""
        due = min(self._todo, int((now - self._since) / self._step_s))
        if due > 0 and self._running is not None:
            self._take_steps(1)
            due = min(self._todo, due - 1)
        if due > 0:  # an evaluation may have postponed the next step
            self._take_steps(due)

    def _take_steps(self, due: int) -> None:
        result = self._running or self._learner.perform(replace(self._train, steps=due))
        self._running = None
        if not isinstance(result, Trained):
            self._todo = 0
            if result is not None:
                self._reply(0.0, result)
            return
        self.last = result
        self._losses.append((due, result.loss))
        self._signals += [] if result.signal is None else [(due, result.signal)]
        self._todo -= due
        self._since += due * self._step_s
        self._busy_s += due * self._step_s
        if self._todo == 0:
            self._finish()

    def _finish(self) -> None:
        last = self.last
        loss, signal = _mean(self._losses), _mean(self._signals) if self._signals else None
        trained = Trained(last.step, last.samples, loss, self._busy_s, signal, self._mixing_s)
        self._losses, self._signals, self._busy_s, self._mixing_s = [], [], 0.0, 0.0
        self._reply(0.0, trained)


def _mean(values: list[tuple[int, float]]) -> float:
    """Return the weighted mean of (steps, value) pairs, or NaN if there are none."""
    steps = sum(count for count, _ in values)
    return sum(count * value for count, value in values) / steps if steps else math.nan
