"""The one rule for bad weights, and the test that a GPU must pass before its verdict counts.

Weights are *spoilt* if their validation loss is clearly above that of weights known to be good. A loss that
has merely failed to fall proves nothing: late in a run, hours of work change it by less than its noise.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from p2ptrain.coordination._decline import is_ruined
from p2ptrain.protocol._schedule import decay
from p2ptrain.protocol.effects import Evaluate, Note
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, Seconds
from p2ptrain.strategies.diloco._state.member import Member
from p2ptrain.strategies.diloco._state.rises import SPOILT, raised

RETEST_MIN_S: Seconds = 300.0
RETEST_MAX_S: Seconds = 3600.0
RETEST_SHARE = 0.1
"""A GPU may only have been too hot, so it is tested again after this share of the time since it stopped."""

MISCOMPUTES = "its GPU gives a wrong loss for weights that are known to be good"


Test = Callable[[Callable[[bool], None]], None]
"""Begins a test, and later calls its argument with whether the GPU has passed."""


class Measured(NamedTuple):
    """The validation loss of some weights, and their work in examples."""

    loss: float
    work: int


def is_spoilt(manifest: Manifest, found: Measured, good: Measured, rise: float = SPOILT) -> bool:
    """Return whether a loss is not finite, or so far above a good one that training cannot explain it.

    A language model's loss on the swarm's own data falls smoothly, so the share `rise` is enough. It takes
    half as much again on other data, in other tasks, and while a lengthened run has a higher learning rate
    than before.
    """
    if falls_smoothly(manifest, good.work, found.work):
        return not found.loss <= raised(good.loss, rise)
    return is_ruined(found.loss, good.loss)


def falls_smoothly(manifest: Manifest, earlier_work: int, later_work: int) -> bool:
    is_comparable = bool(manifest.tokens) and manifest.has_comparable_losses
    return is_comparable and not _is_reheated(manifest, earlier_work, later_work)


def _is_reheated(manifest: Manifest, earlier_work: int, later_work: int) -> bool:
    earlier, later = (work * manifest.example_tokens for work in (earlier_work, later_work))
    turns = [tokens for tokens, _ in manifest.corners if earlier < tokens < later]
    most_decayed = max(decay(manifest.corners, manifest.tokens, tokens) for tokens in (earlier, *turns))
    return earlier < later and decay(manifest.corners, manifest.tokens, later) < most_decayed


class Gpu:
    """Whether this member's GPU can be believed. While it cannot, the member rests and judges nobody.

    best: returns the member's best weights, whose loss this GPU has measured before.
    fault: why it has stopped; empty if it has not.
    is_on_trial: it takes steps for a test, though it still rests.
    is_on_probation: likewise, but it has no fault yet.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self._stopped_at: Seconds = 0.0
        self._trial: Test | None = None
        self.best: Callable[[], Offer | None] = lambda: None
        self.fault = ""
        self.is_on_trial = False
        self.is_on_probation = False

    @property
    def trains_apart(self) -> bool:
        return self.is_on_trial or self.is_on_probation

    def test(self, then: Callable[[bool], None]) -> None:
        """Evaluate the best weights again. Without any, the local ones must at least have a finite loss."""
        best = self.best()

        def on_evaluated(reply: Evaluated | None) -> None:
            if reply is None:  # the file is gone, which says nothing about the GPU
                return then(True)
            return then(self.reproduces(reply.losses[0], best))

        self._member.out.ask(Evaluate("", (best.blob if best else OWN,)), Evaluated, on_evaluated)

    def reproduces(self, loss: float, best: Offer | None) -> bool:
        if best is None:
            return math.isfinite(loss)
        return not is_spoilt(self._member.ctx.manifest, Measured(loss, 0), Measured(best.loss, 0))

    def stop(self, reason: str, trial: Test | None = None, wait_s: Seconds = RETEST_MIN_S) -> None:
        """Rest until `test` is passed, and then the `trial` of its steps, if there is one."""
        self._member.out.add(Note("gpu_stopped", {"reason": reason}))
        self.fault = reason
        self.is_on_probation = False
        self._stopped_at = self._member.ctx.now
        self._trial = trial
        self._retest_after(wait_s)

    def _retest_after(self, wait_s: Seconds) -> None:
        self._member.out.after("retest", min(wait_s, RETEST_MAX_S), lambda: self.test(self._on_tested))

    def _on_tested(self, has_passed: bool) -> None:
        if has_passed and self._trial is not None:
            self.is_on_trial = True
            self._trial(self._on_result)
        else:
            self._on_result(has_passed)

    def _on_result(self, has_passed: bool) -> None:
        self.is_on_trial = False
        if has_passed:
            self.fault = ""
            self._member.out.add(Note("gpu_passed"))
        else:
            wait_s = RETEST_SHARE * (self._member.ctx.now - self._stopped_at)
            self._retest_after(max(RETEST_MIN_S, wait_s))
