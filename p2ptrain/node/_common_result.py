"""Gives members with different data one result when they stop early.

Each has kept its weights from the time of the best overall score. Those differ a little, and lean towards
their owners' data. So a member goes through these states:

    waiting    for its partners to stop too, and then for the one with the lowest id to finish
    averaging  if it is that one, or has waited in vain: it averages the stopped members' weights
    taking     otherwise: it downloads the result of a member that has finished

Weights are left out only if they ruin the loss here, which no copy of the common model does.
"""

from collections.abc import Callable
from functools import partial

from p2ptrain.coordination._decline import is_ruined
from p2ptrain.coordination.bookkeeping import copy_to, offer_of
from p2ptrain.coordination.contract import Context, Event, fetch_s
from p2ptrain.coordination.finalisation import SOUP_SLOTS
from p2ptrain.coordination.offer_check import OfferCheck
from p2ptrain.protocol.effects import Combine, Effect, Evaluate, Publish, SetTimer
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published, TimerFired
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import PeerId, Seconds

TAG = "node:common"
MEAN, TRIAL = SOUP_SLOTS

STOPPING_S: Seconds = 60.0
POLL_S: Seconds = 0.5

RETURN_S: Seconds = 600.0
"""A member that has stopped restarts for a newcomer. This is time enough to load its model again (guess)."""

PARTS_MAX = 16
"""The most partners whose weights are downloaded."""

Finish = Callable[[Offer, Evaluated | None], list[Effect]]
"""Ends the run with these weights, and their evaluation if there is one."""


def stopped_partners(ctx: Context) -> dict[PeerId, Offer]:
    """Return the members in reach that have stopped with a common model, and their weights."""
    found = {}
    for entry in ctx.reports.entries():
        peer, report = entry.report.sender, entry.report.message
        is_common = report.score is not None and report.score.has_stopped and report.score.loss is not None
        is_here = peer != ctx.me and ctx.trusts(peer) and ctx.membership.reachable(peer, ctx.now)
        if is_common and is_here and report.offer is not None:
            found[peer] = report.offer
    return found


class CommonResult:
    """Gives members with different data one result when they stop early.

    `own` are this member's best weights.
    """

    def __init__(self, ctx: Context, own: Offer, finish: Finish) -> None:
        self._ctx = ctx
        self._own = own
        self._finish = finish
        self._began = ctx.now
        self._check = OfferCheck()
        self._tried: list[PeerId] = []
        self._weight = 0.0

    def start(self) -> list[Effect]:
        return [SetTimer(TAG, 0.0)]

    def handle(self, event: Event) -> list[Effect]:
        if self._check.is_busy:
            return self._check.handle(event) or []
        match event:
            case TimerFired(key=key) if key == TAG and not self._weight:
                return self._wait()
            case Published(tag=tag) if tag == TAG:
                mean = offer_of(event)
                return self._check.begin_held(mean, Evaluate(TAG, (mean.blob,)), partial(self._finish, mean))
            case LearnFailed(tag=tag) if tag == TAG:
                return self._finish(self._own, None)
        return []

    def _untried(self) -> dict[PeerId, Offer]:
        if len(self._tried) >= PARTS_MAX:
            return {}
        return {peer: offer for peer, offer in stopped_partners(self._ctx).items() if peer not in self._tried}

    def _wait(self) -> list[Effect]:
        ctx, stopped = self._ctx, self._untried()
        if finished := sorted(filter(ctx.has_finished, stopped)):
            return self._take(finished[0], stopped[finished[0]])
        waited_s = ctx.now - self._began
        awaits_stop = any(map(ctx.is_working, ctx.partners())) and waited_s < STOPPING_S
        averaging_s = 2 * STOPPING_S + fetch_s(self._own.size_bytes)
        awaits_mean = min([ctx.me, *stopped]) != ctx.me and waited_s < averaging_s
        if awaits_stop or awaits_mean:
            return [SetTimer(TAG, POLL_S)]
        self._weight = ctx.scores.weight(ctx.me)
        return [copy_to("mean", MEAN, self._own.blob), *self._average()]

    def _is_sound(self, event: Evaluated | None) -> bool:
        return event is not None and not is_ruined(event.losses[0], self._own.loss)

    def _take(self, peer: PeerId, offer: Offer) -> list[Effect]:
        def decide(event: Evaluated | None) -> list[Effect]:
            return self._finish(offer, event) if self._is_sound(event) else self._wait()

        self._tried.append(peer)
        return self._check.begin(self._ctx, peer, offer, Evaluate(TAG, (offer.blob,)), decide)

    def _average(self) -> list[Effect]:
        """Add the next partner's weights to the mean, or publish that."""
        if not (left := self._untried()):
            return [Publish(TAG, MEAN)]
        peer = min(left)
        weight = self._ctx.scores.weight(peer)
        share = weight / (self._weight + weight)

        def evaluate() -> list[Effect]:
            return [
                Combine("mean", TRIAL, ((1 - share, MEAN), (share, left[peer].blob))),
                Evaluate(TAG, (TRIAL,)),
            ]

        def decide(event: Evaluated | None) -> list[Effect]:
            if not self._is_sound(event):
                return self._average()
            self._weight += weight
            return [copy_to("mean", MEAN, TRIAL), *self._average()]

        self._tried.append(peer)
        return self._check.begin(self._ctx, peer, left[peer], evaluate, decide)
