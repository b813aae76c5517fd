"""Restart selection: everyone searches from an own start; losers start again, anew or near the best.

The six steps of the distributed restart method:
  1 each peer searches from its own point                       -> `start`
  2 at intervals it sends its name and loss to another peer     -> swarm/report_gossip.py
  3 who knows better answers and passes the better on, evenly   -> swarm/report_gossip.py, swarm/report_gossip.py
  4 who hears nothing for long sends more often                 -> swarm/report_gossip.py
  5 after a given time the own result is compared with the best -> `_compare`, `_start_again`
  6 a fixed loss reached: stop and spread; if reached elsewhere, ask for the weights -> node/early_stopping.py

A population of settings (Jaderberg 2017): with `lr_spread` every peer searches at a rate of its own; who
takes weights over takes their rate with them, a little changed. Notes `restarted`, `adopted` and `result`
say from whom weights descend. Of 8 peers with a small net that often gets stuck one succeeds in 88 % of the
runs, in 72 % without a word, and in 40 % where all take over the best at once (measured, 2026-11).

What a swarm may decide on about its search.
"""

import math
from collections.abc import Callable
from enum import StrEnum
from random import Random
from typing import Annotated, Any

from msgspec import Meta, Struct

from p2ptrain.protocol.effects import Adopt, Combine, Effect, Evaluate, Fresh, Note, OptimizerState, SetTimer
from p2ptrain.protocol.inputs import (
    Adopted,
    Evaluated,
    Fetched,
    FetchFailed,
    LearnFailed,
    Published,
    TimerFired,
    Trained,
    TrainerReady,
)
from p2ptrain.protocol.messages import Message, Offer
from p2ptrain.protocol.types import OWN, BlobId, Ref, Slot, peer_text, short
from p2ptrain.strategy import progress
from p2ptrain.strategy.contract import Context, Event, Learned
from p2ptrain.strategy.download_queue import OfferBackoff
from p2ptrain.strategy.finalisation import Finalisation, claim_limit
from p2ptrain.strategy.progress import LR_SCALE_MIN, Progress
from p2ptrain.swarm.report_store import Stated

Positive = Annotated[float, Meta(gt=0.0)]
Portion = Annotated[float, Meta(ge=0.0, le=1.0)]
Steps = Annotated[int, Meta(ge=1)]


class Compare(StrEnum):
    """When the own result is compared with those of others."""

    ALWAYS = "always"
    TIMER = "timer"
    END = "end"


class Again(StrEnum):
    """Where a loser starts again as long as the swarm explores."""

    FRESH = "fresh"
    SHRUNKEN = "shrunken"
    PERTURBED = "perturbed"


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings, equal for the swarm. Defaults: measured on small nets, 2026-11, unless said otherwise.

    round_steps: optimiser steps between two measurements of the own loss (guess).
    compare: with others: `always`, after each own measurement and when better news come; `timer`, every
        `compare_s`; `end`, only when all own steps are done.
    compare_s: time between comparisons: 8 periods of the spread.
    worst: this share of the peers counts as losers.
    explore: in this first share of the steps losers start again as `again` says, later from the best.
    again: `fresh`, from a new random point; `shrunken`, from the own weights, shrunken towards a random point
        (shrink and perturb, Ash 2020); `perturbed`, from one of the best, with noise.
    noise: so large is the random part in `shrunken` and `perturbed`, a new random point being 1 (guess).
    margin: so much better must another be, as a share of the own loss.
    fresh_s: reports older than this are not compared with.
    lr_spread: peers draw their learning rate factor from exp(U(-lr_spread, lr_spread)); it is adopted too.
    claim_examples: examples to check another's claim on.
    tolerance: a claim may be wrong by this share, besides three standard errors.
    settle_s: at the end, so long at most is waited for the others (guess).
    """

    round_steps: Steps = 50
    compare: Compare = Compare.TIMER
    compare_s: Positive = 12.0
    worst: Portion = 0.25
    explore: Portion = 0.5
    again: Again = Again.FRESH
    noise: Portion = 0.3
    margin: Portion = 0.02
    fresh_s: Positive = 45.0
    lr_spread: Annotated[float, Meta(ge=0.0, le=10.0)] = 0.0
    claim_examples: Steps = 500
    tolerance: Annotated[float, Meta(ge=0.0)] = 0.10
    settle_s: Annotated[float, Meta(ge=0.0)] = 20.0


MESSAGES: tuple[type[Message], ...] = ()
"""None of its own: reports say it all."""

POINT, OTHER = Slot(Ref("point")), Slot(Ref("other"))
"""Where a new start is put together."""


class Phase(StrEnum):
    """Where a run stands."""

    RUN = "searching"
    SETTLE = "own steps done, waiting for the others"
    DONE = "done"


PHASES: dict[tuple[Phase, str], Phase] = {
    (Phase.RUN, "own steps done"): Phase.SETTLE,
    (Phase.SETTLE, "best result chosen"): Phase.DONE,
}


class Claim(Struct, frozen=True):
    """An offer of another peer that is being fetched or measured here.

    noise: is added to its weights when they are taken over.
    """

    stated: Stated
    offer: Offer
    noise: float = 0.0


class Strategy:
    """One peer's search."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._phase = Phase.RUN
        self._own = Progress()
        self._point = 0  # counts starts: a measurement from before the last one means nothing any more
        self._began_step = -1
        self._trains = False
        self._claim: Claim | None = None
        self._picks = 0
        self._tried = OfferBackoff()
        self._ending = Finalisation(config.settle_s, config.tolerance)
        self._diverged = 0

    # -- step 1 ------------------------------------------------------------------------------------

    def start(self, ctx: Context, ready: TrainerReady) -> list[Effect]:
        """Search from an own point, or go on from the checkpoint."""
        self._own.resume(ctx, ready)
        timer = SetTimer("compare", self._config.compare_s * (0.75 + 0.5 * ctx.rng.random()))
        timers: list[Effect] = [timer] if self._config.compare is Compare.TIMER else []
        if ready.step == 0:
            own_point = Random(f"{ctx.manifest.seed} {peer_text(ctx.me)}")
            return [*timers, self._fresh(own_point)]
        return [*timers, *self._measure()]

    def memory(self) -> bytes:
        """Keep the best offer and the learning rate."""
        return self._own.memory()

    def activity(self) -> str:
        """Say what goes on."""
        if self._claim is not None:
            return f"checking the weights of {short(self._claim.stated.sender)}"
        return str(self._phase)

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        """Answer an event."""
        if self._phase is Phase.DONE:
            return []
        if self._phase is Phase.SETTLE:
            return self._settle(ctx, event)
        answer = ANSWERS.get(type(event))
        return answer(self, ctx, event) if answer is not None else []

    def _on_evaluated(self, ctx: Context, event: Evaluated) -> list[Effect]:
        if event.tag == f"own:{self._point}":
            return self._on_own_loss(ctx, event)
        return self._on_claim_measured(ctx, event) if event.tag == self._tag("claim") else []

    def _on_timer(self, ctx: Context, event: TimerFired) -> list[Effect]:
        if event.key == "compare":
            return [*self._compare(ctx), SetTimer("compare", self._config.compare_s)]
        return []

    def _on_failed(self, ctx: Context, event: LearnFailed) -> list[Effect]:
        match event.tag:
            case "adopt" | "fresh":
                return self._measure()
            case "back":
                self._own.keep.offer = None  # its weights are gone
                return [self._fresh(ctx.rng)]
            case progress.TAG:
                self._own.keep.on_written(event)
                return self._settle_if_done(ctx)
            case tag if self._claim is not None and tag == self._tag("claim"):
                return self._on_claim_lost(ctx, self._claim.offer.blob)
            case _:
                return []

    # -- the own search ----------------------------------------------------------------------------

    def _fresh(self, rng: Random) -> Fresh:
        spread = self._config.lr_spread
        self._own.lr_scale = math.exp(rng.uniform(-spread, spread))
        self._begin_from(math.inf)
        return Fresh(rng.getrandbits(32), self._own.lr_scale)

    def _begin_from(self, loss: float) -> None:
        self._own.loss = loss
        self._began_step = self._own.step
        self._point += 1

    def _measure(self) -> list[Effect]:
        return [Evaluate(f"own:{self._point}", (OWN,))]

    def _on_trained(self, ctx: Context, event: Trained) -> list[Effect]:
        self._own.take(event)
        self._trains = False
        return self._measure()

    def _on_own_loss(self, ctx: Context, event: Evaluated) -> list[Effect]:
        if not self._own.measure(event):
            return self._recover(ctx)
        self._diverged = 0
        write = self._own.keep.propose(self._own.loss, self._own.lr_scale)
        if not write:
            told = [*self._own.tell(), *self._compare_at_once(ctx)]
            return [*told, *self._train(ctx), *self._settle_if_done(ctx)]
        return [*write, *self._compare_at_once(ctx), *self._train(ctx)]

    def _on_kept(self, ctx: Context, event: Published) -> list[Effect]:
        if event.tag != progress.TAG or self._own.keep.on_written(event) is None:
            return []
        return [*self._own.tell(), *self._settle_if_done(ctx)]

    def _recover(self, ctx: Context) -> list[Effect]:
        """Training diverged: go back, and more carefully."""
        self._diverged += 1
        self._point += 1
        return self._own.recover(ctx, is_good=self._diverged == 1)

    def _train(self, ctx: Context) -> list[Effect]:
        """Begin a round, unless one is under way."""
        if self._trains or self._own.is_done(ctx):
            return []
        self._trains = True
        return [self._own.train(ctx, ctx.pacing.round_steps(ctx, self._config.round_steps))]

    def _settle_if_done(self, ctx: Context) -> list[Effect]:
        waiting = self._trains or self._own.keep.is_writing or not self._own.is_done(ctx)
        return [] if waiting else self._begin_settling(ctx)

    # -- step 5 ------------------------------------------------------------------------------------

    def _compare_at_once(self, ctx: Context) -> list[Effect]:
        """Compare now, if that is wanted; who has just started again trains first."""
        due = self._config.compare is Compare.ALWAYS and self._own.step > self._began_step
        return self._compare(ctx) if due and not self._own.is_done(ctx) else []

    def _compare(self, ctx: Context) -> list[Effect]:
        if self._claim is not None or not math.isfinite(self._own.loss):
            return []
        others = self._others(ctx) if self._is_loser(ctx) else []
        if not others or others[0][1].loss >= self._own.loss - self._config.margin * abs(self._own.loss):
            return []
        if ctx.manifest.steps and self._own.step < self._config.explore * ctx.manifest.steps:
            return self._start_again(ctx, others)
        return self._pick(ctx, best_of(others))

    def _start_again(self, ctx: Context, others: list[tuple[Stated, Offer]]) -> list[Effect]:
        """Leave the own point for one that may lead elsewhere."""
        config, own = self._config, self._own
        if config.again is Again.PERTURBED:
            return self._pick(ctx, best_of(others), config.noise)
        note = Note("restarted", {"step": own.step, "loss": own.loss, "how": str(config.again)})
        if config.again is Again.FRESH:
            return [note, self._fresh(ctx.rng)]
        own.lr_scale = self._inherit(ctx, own.lr_scale)
        self._begin_from(math.inf)
        return [
            note,
            Fresh(ctx.rng.getrandbits(32), out=POINT),
            Combine("point", POINT, ((1 - config.noise, OWN), (config.noise, POINT))),
            Adopt("adopt", POINT, OptimizerState.RESET, own.lr_scale),
        ]

    def _is_loser(self, ctx: Context) -> bool:
        own, oldest, me = self._own.loss, ctx.now - self._config.fresh_s, ctx.me
        losses = [
            entry.report.message.loss
            for entry in ctx.ledger.entries()
            if entry.seen >= oldest and entry.report.sender != me
        ]
        better = sum([loss < own for loss in losses])
        return bool(losses) and better >= math.ceil((1 - self._config.worst) * len(losses))

    def _others(self, ctx: Context) -> list[tuple[Stated, Offer]]:
        """Believable offers of others, best first."""
        return [
            (stated, offer)
            for stated, offer in ctx.ledger.ranked(ctx.now, self._config.fresh_s, ctx.me)
            if ctx.trusts(stated.sender) and self._tried.may_try(offer.blob, ctx.now)
        ]

    def _pick(self, ctx: Context, offers: list[tuple[Stated, Offer]], noise: float = 0.0) -> list[Effect]:
        """Fetch any of them: among liars the best claim is always a lie."""
        stated, offer = ctx.rng.choice(offers)
        self._claim = Claim(stated, offer, noise)
        self._picks += 1
        return [ctx.fetch(stated.sender, offer)]

    def _tag(self, what: str) -> str:
        """Name what is asked about this claim: answers about an earlier one mean nothing."""
        return f"{what}:{self._picks}"

    # -- another's weights, checked ----------------------------------------------------------------

    def _on_fetched(self, ctx: Context, event: Fetched) -> list[Effect]:
        claim = self._claim
        if claim is None or claim.offer.blob != event.blob:
            return []
        return [Evaluate(self._tag("claim"), (OWN, event.blob), examples_max=self._config.claim_examples)]

    def _on_claim_lost(self, ctx: Context, blob: BlobId) -> list[Effect]:
        if self._claim is None or self._claim.offer.blob != blob:
            return []
        self._claim = None
        self._tried.on_lost(blob, ctx.now)
        return []

    def _on_claim_measured(self, ctx: Context, event: Evaluated) -> list[Effect]:
        claim, self._claim = self._claim, None
        if claim is None:
            return []
        own, measured = event.losses[0], event.losses[1]
        if not measured <= claim_limit(claim.offer.loss, self._config.tolerance, event.errors[1]):
            charged = ctx.refute(claim.stated.sender, claim.offer, measured)
            if not charged:
                self._tried.on_lie(claim.offer.blob)  # else the loss that was found here counts from now on
            return charged
        if math.isfinite(own) and measured >= own - self._config.margin * abs(own):
            return []
        return self._adopt(ctx, claim, measured)

    def _inherit(self, ctx: Context, lr_scale: float) -> float:
        """Return a learning rate factor like the parent's, a little changed in a population."""
        jitter = ctx.rng.choice((0.8, 1.0, 1.25)) if self._config.lr_spread else 1.0
        most = math.exp(self._config.lr_spread)  # a liar's rate must not stop or blow up the training
        return max(LR_SCALE_MIN / most, min(most, lr_scale * jitter))

    def _adopt(self, ctx: Context, claim: Claim, measured: float) -> list[Effect]:
        scale = self._own.lr_scale = self._inherit(ctx, claim.offer.lr_scale)
        self._begin_from(measured)
        blob, noise = claim.offer.blob, claim.noise
        fields = {"from": short(claim.stated.sender), "loss": measured, "step": self._own.step}
        note = Note("adopted", fields | ({"how": str(Again.PERTURBED)} if noise else {}))
        if not noise:
            return [note, Adopt("adopt", blob, OptimizerState.KEEP, scale)]
        draws = [Fresh(ctx.rng.getrandbits(32), out=slot) for slot in (POINT, OTHER)]
        # Two points that are as random: whatever is the same at every start cancels out.
        noisy = Combine("point", POINT, ((1.0, blob), (noise, POINT), (-noise, OTHER)))
        return [note, *draws, noisy, Adopt("adopt", POINT, OptimizerState.RESET, scale)]

    # -- the end -----------------------------------------------------------------------------------

    def _begin_settling(self, ctx: Context) -> list[Effect]:
        self._phase = PHASES[self._phase, "own steps done"]
        self._claim = None
        return self._ending.begin(ctx, self._own)

    def _settle(self, ctx: Context, event: Event) -> list[Effect]:
        effects = self._ending.handle(ctx, event, self._own)
        if self._ending.is_over:
            self._phase = PHASES[self._phase, "best result chosen"]
        return effects


ANSWERS: dict[type[Event], Callable[[Strategy, Context, Any], list[Effect]]] = {
    Learned: lambda one, ctx, _: one._compare_at_once(ctx),
    Trained: Strategy._on_trained,
    Adopted: lambda one, *_: one._measure(),
    Evaluated: Strategy._on_evaluated,
    Published: Strategy._on_kept,
    LearnFailed: Strategy._on_failed,
    TimerFired: Strategy._on_timer,
    Fetched: Strategy._on_fetched,
    FetchFailed: lambda one, ctx, event: one._on_claim_lost(ctx, event.blob),
}
"""All other events mean nothing here."""


def best_of(offers: list[tuple[Stated, Offer]]) -> list[tuple[Stated, Offer]]:
    """Return the first quarter."""
    return offers[: max(1, len(offers) // 4)]
