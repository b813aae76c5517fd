"""Takes the strategy's place on a node that is too slow to train: it checks the swarm's best weights.

It offers those that pass with the loss that it measured, which gives peers a second source that outlasts the
author. It stops forwarding false claims. It also adopts the weights, so that its samples and exports show the
swarm's model, and so that it can take over if the faster members leave.
"""

import math

from msgspec.structs import replace

from p2ptrain.node.early_stopping import TOLERANCE
from p2ptrain.protocol.effects import Adopt, Drop, Effect, Evaluate, Finish, Note, OptimizerState, SetTimer
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, LearnFailed, TimerFired, TrainerReady
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, PeerId, Seconds, short
from p2ptrain.strategy.contract import Context, Event
from p2ptrain.strategy.download_queue import OfferBackoff
from p2ptrain.strategy.finalisation import claim_limit
from p2ptrain.strategy.pacing import DAY_S
from p2ptrain.strategy.progress import Progress

TAG = "node:check"

CHECK_EVERY_S: Seconds = 30.0
BYTES_PER_DAY = 10**9
"""Checks are spaced out to stay within both, because each costs a training member an upload (guess)."""


def has_run_ended(ctx: Context) -> bool:
    """Return whether no peer is working, and one that can be reached has run out of steps or finished."""
    peers = [entry.report.sender for entry in ctx.ledger.entries() if entry.report.sender != ctx.me]
    return not any(map(ctx.is_working, peers)) and any(
        not ctx.still_trains(peer) and ctx.trusts(peer) and ctx.membership.reachable(peer, ctx.now)
        for peer in peers
    )


class OfferEvaluator:
    """Implements `Strategy`, and preserves the memory of the strategy that it replaces."""

    def __init__(self) -> None:
        self._own = Progress()
        self._memory = b""
        self._claim: tuple[PeerId, Offer] | None = None
        self._backoff = OfferBackoff()
        self._due: Seconds = 0.0
        self._has_failed = False

    def start(self, ctx: Context, ready: TrainerReady) -> list[Effect]:
        self._memory = ready.memory
        self._own.take(ready)
        self._own.restore(ctx, None, 1.0)
        return [Evaluate(TAG, (OWN,))]

    def memory(self) -> bytes:
        return self._memory

    def activity(self) -> str:
        return (
            f"checking the weights of {short(self._claim[0])}"
            if self._claim
            else "waiting for better weights"
        )

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        if self._claim is not None:
            return self._check(ctx, event, *self._claim)
        match event:
            case Evaluated() if event.tag == TAG:
                self._own.measure(event)
                return [*self._own.tell(), *self._next(ctx)]
            case TimerFired(key=name) | LearnFailed(tag=name) if name == TAG:
                return self._next(ctx)
            case _:
                return []

    def _next(self, ctx: Context) -> list[Effect]:
        better = [
            (signed.sender, offer)
            for signed, offer in ctx.ledger.ranked(ctx.now, math.inf, ctx.me)
            if offer.loss < self._own.loss
            and ctx.trusts(signed.sender)
            and self._backoff.may_try(offer.blob, ctx.now)
        ]
        is_over = has_run_ended(ctx) and all(map(ctx.has_finished, ctx.trusted_partners()))
        if is_over and not better and not ctx.paused:
            return [Finish("the others have finished; kept the best weights that passed the check")]
        if ctx.paused or not better or (ctx.now < self._due and (self._has_failed or not is_over)):
            return [SetTimer(TAG, CHECK_EVERY_S)]
        # A peer that keeps claiming the best loss must not get every turn.
        self._claim = ctx.rng.choice(better) if self._has_failed else better[0]
        self._has_failed = True
        return [ctx.fetch(*self._claim)]

    def _check(self, ctx: Context, event: Event, author: PeerId, offer: Offer) -> list[Effect]:
        effects: list[Effect] = []
        match event:
            case Fetched(blob=offer.blob):
                self._due = ctx.now + DAY_S * offer.size_bytes / BYTES_PER_DAY
                return [Evaluate(TAG, (offer.blob,))]
            case Evaluated() if event.tag == TAG:
                effects = self._judge(ctx, event, author, offer)
            case FetchFailed(blob=name) | LearnFailed(tag=name) if name in (TAG, offer.blob):
                self._backoff.on_lost(offer.blob, ctx.now)
            case _:
                return []
        self._claim = None
        return [*effects, SetTimer(TAG, CHECK_EVERY_S)]

    def _judge(self, ctx: Context, event: Evaluated, author: PeerId, offer: Offer) -> list[Effect]:
        own, loss = self._own, event.losses[0]
        self._backoff.on_lie(offer.blob)  # true or not, a second evaluation would give the same result
        note = Note("checked", {"peer": short(author), "loss": loss, "claimed": offer.loss})
        if not loss <= claim_limit(offer.loss, TOLERANCE, event.errors[0]):
            return [note, *ctx.refute(author, offer, loss), Drop(offer.blob)]
        if loss >= own.loss:
            return [note, Drop(offer.blob)]
        own.measure(event)
        self._has_failed = False
        if own.keep.offer is None or loss < own.keep.offer.loss:
            own.keep.offer = replace(offer, loss=loss)
        return [note, Adopt("checked", offer.blob, OptimizerState.RESET), *own.tell()]
