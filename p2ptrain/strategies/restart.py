"""Restart selection: each peer searches from its own start; the worst restart, afresh or near the best.

The six steps of the distributed restart method:
  1 each peer searches from its own point                            -> `start`
  2 it periodically sends its id and loss to another peer            -> membership/report_gossip.py
  3 a peer that knows a better result replies and spreads it evenly  -> membership/report_gossip.py
  4 a peer that hears nothing for a while sends more often           -> membership/report_gossip.py
  5 after a set time it compares its result with the best            -> `_compare`, `_start_again`
  6 a peer at the target loss stops; the others fetch its weights    -> node/early_stopping.py

`lr_spread` adds population-based training (Jaderberg 2017): each peer has its own learning rate, and a peer
that adopts weights inherits their rate with a small change. The events `restarted`, `adopted` and `result`
record the lineage. With 8 peers and a small model that often gets stuck, one peer succeeds in 88 % of runs,
against 72 % without communication and 40 % if all adopt the best at once (measured).
"""

import math
from enum import StrEnum
from functools import partial
from random import Random
from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.coordination import progress
from p2ptrain.coordination.base_strategy import RESULT_CHOSEN, STEPS_DONE, BaseStrategy
from p2ptrain.coordination.bookkeeping import RequestTags
from p2ptrain.coordination.claims import TOLERANCE, claim_limit
from p2ptrain.coordination.contract import Context, Event, Learned
from p2ptrain.coordination.download_queue import OfferBackoff
from p2ptrain.coordination.offer_check import OfferCheck
from p2ptrain.coordination.setting_types import NonNegative, Positive, PositiveInt, Share
from p2ptrain.membership.report_store import SignedReport
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Adopt, Combine, Effect, Evaluate, Fresh, Note, OptimizerState, SetTimer
from p2ptrain.protocol.messages import Message, Offer
from p2ptrain.protocol.types import OWN, Ref, Slot, peer_text, short

MESSAGES: tuple[type[Message], ...] = ()
"""Reports carry everything that this strategy needs."""

POINT, OTHER = Slot(Ref("point")), Slot(Ref("other"))
"""Slots for assembling a new starting point."""

Offers = list[tuple[SignedReport, Offer]]

MARGIN = 0.02
"""How much better a peer must be, as a share of the local loss."""

FRESH_S = 45.0
"""Older reports are ignored in comparisons."""

CLAIM_EXAMPLES = 500
"""The validation examples on which a peer's claimed loss is checked."""


class CompareWhen(StrEnum):
    """When a peer compares its result with the others'."""

    ALWAYS = "always"
    TIMER = "timer"
    END = "end"


class RestartFrom(StrEnum):
    """Where a losing peer restarts during exploration."""

    FRESH = "fresh"
    SHRUNKEN = "shrunken"
    PERTURBED = "perturbed"


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings shared by the whole swarm. Defaults were measured on small models unless noted.

    round_steps: optimiser steps between evaluations of the local loss (guess).
    compare: when to compare with peers: `always`, after each evaluation and each better report; `timer`,
        every `compare_s`; `end`, only after the last step.
    compare_s: the time between comparisons: 8 periods of report gossip.
    worst: the share of peers that count as losers.
    explore: for this first share of the steps losers restart as set by `again`, later from the best.
    again: `fresh`, from a new random point; `shrunken`, from the local weights shrunk towards a random point
        (shrink and perturb, Ash 2020); `perturbed`, from one of the best, with noise.
    noise: the size of the random part in `shrunken` and `perturbed`, where a new random point is 1 (guess).
    lr_spread: peers draw their learning rate factor from exp(U(-lr_spread, lr_spread)); it is adopted too.
    settle_s: the longest that a finished peer waits for the others (guess).
    """

    round_steps: PositiveInt = 50
    compare: CompareWhen = CompareWhen.TIMER
    compare_s: Positive = 12.0
    worst: Share = 0.25
    explore: Share = 0.5
    again: RestartFrom = RestartFrom.FRESH
    noise: Share = 0.3
    lr_spread: Annotated[float, Meta(ge=0.0, le=10.0)] = 0.0
    settle_s: NonNegative = 20.0

    @property
    def is_search(self) -> bool:
        """A trial earns credit when peers learn its loss, even if none adopts its weights."""
        return True


class Phase(StrEnum):
    RUN = "searching"
    SETTLE = "local steps done, waiting for peers"
    DONE = "done"


PHASES: dict[tuple[Phase, str], Phase] = {
    (Phase.RUN, STEPS_DONE): Phase.SETTLE,
    (Phase.SETTLE, RESULT_CHOSEN): Phase.DONE,
}


class Claim(Struct, frozen=True):
    """A peer's offer that is being checked. `noise` is added to the weights if they are adopted."""

    signed: SignedReport
    offer: Offer
    noise: float = 0.0


class Strategy(BaseStrategy[Phase]):
    """One peer's search."""

    def __init__(self, config: Config) -> None:
        super().__init__(PHASES, Phase.RUN, config.settle_s, TOLERANCE)
        self._config = config
        self._point = 0  # counts restarts, so that older evaluations are ignored
        self._began_step = -1
        self._trains = False
        self._check = OfferCheck()
        self._tag = RequestTags()
        self._backoff = OfferBackoff()
        self._diverged = 0

    # -- step 1 ------------------------------------------------------------------------------------

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        self._own.resume(ctx, ready)
        timer = SetTimer("compare", self._config.compare_s * (0.75 + 0.5 * ctx.rng.random()))
        timers: list[Effect] = [timer] if self._config.compare is CompareWhen.TIMER else []
        if ready.step == 0:
            own_point = Random(f"{ctx.manifest.seed} {peer_text(ctx.me)}")
            return [*timers, self._fresh(own_point)]
        return [*timers, *self._measure()]

    def activity(self) -> str:
        if self._check.author is not None:
            return f"checking the weights of {short(self._check.author)}"
        return str(self._phase)

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        if self._phase is not Phase.RUN:
            return self._settle(ctx, event)
        match event:
            case Learned():
                return self._compare_at_once(ctx)
            case inputs.TimerFired(key="compare"):
                return [*self._compare(ctx), SetTimer("compare", self._config.compare_s)]
            case inputs.Trained():
                self._own.update(event)
                self._trains = False
                return self._measure()
            case inputs.Adopted() | inputs.LearnFailed(tag="adopt" | "fresh"):
                return self._measure()
            case inputs.Evaluated() if event.tag == f"own:{self._point}":
                return self._on_own_loss(ctx, event)
            case inputs.Published(tag=progress.TAG):
                is_kept = self._own.keep.on_written(event) is not None
                return [*self._own.report(), *self._settle_if_done(ctx)] if is_kept else []
            case inputs.LearnFailed(tag=progress.TAG):
                self._own.keep.on_written(event)
                return self._settle_if_done(ctx)
            case inputs.LearnFailed(tag="back"):
                self._own.keep.offer = None  # its weights are gone
                return [self._fresh(ctx.rng)]
            case _:
                return self._check.handle(event) or []

    # -- local search ------------------------------------------------------------------------------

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

    def _on_own_loss(self, ctx: Context, event: inputs.Evaluated) -> list[Effect]:
        if not self._own.measure(event):
            return self._recover(ctx)
        self._diverged = 0
        write = self._own.keep.propose(self._own.loss, self._own.lr_scale)
        if not write:
            reported = [*self._own.report(), *self._compare_at_once(ctx)]
            return [*reported, *self._train(ctx), *self._settle_if_done(ctx)]
        return [*write, *self._compare_at_once(ctx), *self._train(ctx)]

    def _recover(self, ctx: Context) -> list[Effect]:
        self._diverged += 1
        self._point += 1
        return self._own.recover(ctx, is_good=self._diverged == 1)

    def _train(self, ctx: Context) -> list[Effect]:
        """Start a round unless one is running."""
        if self._trains or self._own.is_done(ctx):
            return []
        self._trains = True
        return [self._own.train(ctx, ctx.pacing.round_steps(ctx, self._config.round_steps))]

    def _settle_if_done(self, ctx: Context) -> list[Effect]:
        if self._trains or self._own.keep.is_writing or not self._own.is_done(ctx):
            return []
        self._advance(STEPS_DONE)
        self._check.cancel()
        return self._finalisation.begin(ctx, self._own)

    # -- step 5 ------------------------------------------------------------------------------------

    def _compare_at_once(self, ctx: Context) -> list[Effect]:
        """Compare now if the settings ask for it. A peer that has just restarted trains first."""
        due = self._config.compare is CompareWhen.ALWAYS and self._own.step > self._began_step
        return self._compare(ctx) if due and not self._own.is_done(ctx) else []

    def _compare(self, ctx: Context) -> list[Effect]:
        if self._check.is_busy or not math.isfinite(self._own.loss):
            return []
        others = self._others(ctx) if self._is_loser(ctx) else []
        if not others or others[0][1].loss >= self._own.loss - MARGIN * abs(self._own.loss):
            return []
        if ctx.manifest.steps and self._own.step < self._config.explore * ctx.manifest.steps:
            return self._start_again(ctx, others)
        return self._pick(ctx, others)

    def _start_again(self, ctx: Context, others: Offers) -> list[Effect]:
        """Restart from a point that may lead to another minimum."""
        config, own = self._config, self._own
        if config.again is RestartFrom.PERTURBED:
            return self._pick(ctx, others, config.noise)
        note = Note("restarted", {"step": own.step, "loss": own.loss, "how": str(config.again)})
        if config.again is RestartFrom.FRESH:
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
        own, oldest, me = self._own.loss, ctx.now - FRESH_S, ctx.me
        losses = [
            entry.report.message.loss
            for entry in ctx.reports.entries()
            if entry.seen >= oldest and entry.report.sender != me
        ]
        better = sum([loss < own for loss in losses])
        return bool(losses) and better >= math.ceil((1 - self._config.worst) * len(losses))

    def _others(self, ctx: Context) -> Offers:
        """Return the credible offers of other peers, best first."""
        return [
            (signed, offer)
            for signed, offer in ctx.reports.ranked(ctx.now, FRESH_S, ctx.me)
            if ctx.trusts(signed.sender) and self._backoff.may_try(offer.blob, ctx.now)
        ]

    def _pick(self, ctx: Context, offers: Offers, noise: float = 0.0) -> list[Effect]:
        """Download a random offer of the best quarter: with liars around, the best claim is always a lie."""
        signed, offer = ctx.rng.choice(offers[: max(1, len(offers) // 4)])
        self._tag.advance()
        evaluate = Evaluate(self._tag("claim"), (OWN, offer.blob), examples_max=CLAIM_EXAMPLES)
        decide = partial(self._on_checked, ctx, Claim(signed, offer, noise))
        return self._check.begin(ctx, signed.sender, offer, evaluate, decide)

    # -- checking a peer's weights -----------------------------------------------------------------

    def _on_checked(self, ctx: Context, claim: Claim, event: inputs.Evaluated | None) -> list[Effect]:
        if event is None:
            self._backoff.on_lost(claim.offer.blob, ctx.now)
            return []
        own, measured = event.losses[0], event.losses[1]
        if not measured <= claim_limit(claim.offer.loss, TOLERANCE, event.errors[1]):
            charged = ctx.refute(claim.signed.sender, claim.offer, measured)
            if not charged:
                self._backoff.on_lie(claim.offer.blob)  # if charged, the store ranks it by its true loss
            return charged
        if math.isfinite(own) and measured >= own - MARGIN * abs(own):
            return []
        return self._adopt(ctx, claim, measured)

    def _inherit(self, ctx: Context, lr_scale: float) -> float:
        """Return the parent's learning rate factor, slightly perturbed if `lr_spread` is set."""
        jitter = ctx.rng.choice((0.8, 1.0, 1.25)) if self._config.lr_spread else 1.0
        most = math.exp(self._config.lr_spread)  # a liar's rate must not stop or blow up the training
        return max(progress.LR_SCALE_MIN / most, min(most, lr_scale * jitter))

    def _adopt(self, ctx: Context, claim: Claim, measured: float) -> list[Effect]:
        scale = self._own.lr_scale = self._inherit(ctx, claim.offer.lr_scale)
        self._begin_from(measured)
        blob, noise = claim.offer.blob, claim.noise
        fields = {
            "from": short(claim.signed.sender),
            "loss": measured,
            "step": self._own.step,
            "lr_scale": scale,
        }
        note = Note("adopted", fields | ({"how": str(RestartFrom.PERTURBED)} if noise else {}))
        if not noise:
            return [note, Adopt("adopt", blob, OptimizerState.KEEP, scale)]
        draws = [Fresh(ctx.rng.getrandbits(32), out=slot) for slot in (POINT, OTHER)]
        # The difference of two random points cancels whatever all initialisations share.
        noisy = Combine("point", POINT, ((1.0, blob), (noise, POINT), (-noise, OTHER)))
        return [note, *draws, noisy, Adopt("adopt", POINT, OptimizerState.RESET, scale)]
