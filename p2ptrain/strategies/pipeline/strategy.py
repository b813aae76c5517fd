"""A member's side of `pipeline`."""

import math
from enum import StrEnum
from functools import partial

from msgspec.structs import replace

from p2ptrain.coordination import progress
from p2ptrain.coordination.base_strategy import RESULT_CHOSEN, STEPS_DONE, BaseStrategy
from p2ptrain.coordination.bookkeeping import RequestTags, offer_of
from p2ptrain.coordination.claims import TOLERANCE, is_within
from p2ptrain.coordination.contract import Context, Event, PeerMessage, fetch_s
from p2ptrain.coordination.deadlines import FailureDetector, Rendezvous
from p2ptrain.coordination.layer_blocks import Block, is_block, ranges_of
from p2ptrain.coordination.offer_check import OfferCheck
from p2ptrain.coordination.terms.plans import Elsewhere
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import (
    Adopt,
    Effect,
    Evaluate,
    Note,
    OptimizerState,
    Publish,
    SetTimer,
    Stage,
    Train,
)
from p2ptrain.protocol.messages import Message, Offer
from p2ptrain.protocol.types import OWN, BlobId, Seconds
from p2ptrain.strategies.pipeline.coordinator import BAD, NEW, CoordinatorLink, longest_round_s
from p2ptrain.strategies.pipeline.protocol import Config, Ready, Round, StageJob
from p2ptrain.strategies.pipeline.stage_assignment import pace_of

FETCH_TRIES = 3
REFUSALS_MAX = 3
"""After rejecting this many global weights in a row, a member trains one round alone (guess)."""


MESSAGES: tuple[type[Message], ...] = (Round, Ready, Elsewhere)


class Phase(StrEnum):
    ASK = "waiting for a stage"
    FETCH = "fetching the global weights"
    STAGE = "training its layers"
    WRITE = "submitting its layers"
    LAST = "local steps done, waiting for the merged weights"
    SETTLE = "waiting for peers"
    DONE = "done"


PHASES: dict[tuple[Phase, str], Phase] = {
    (Phase.ASK, "stage assigned"): Phase.FETCH,
    (Phase.ASK, "alone and unable to publish"): Phase.STAGE,
    (Phase.ASK, "repeated bad weights"): Phase.STAGE,
    (Phase.ASK, STEPS_DONE): Phase.LAST,
    (Phase.FETCH, "good weights"): Phase.STAGE,
    (Phase.FETCH, "no weights, or bad ones"): Phase.ASK,
    (Phase.FETCH, "another round"): Phase.ASK,
    (Phase.STAGE, "steps taken"): Phase.WRITE,
    (Phase.STAGE, "no steps taken"): Phase.ASK,
    (Phase.WRITE, "submitted"): Phase.ASK,
    (Phase.LAST, "final weights evaluated"): Phase.SETTLE,
    (Phase.SETTLE, RESULT_CHOSEN): Phase.DONE,
}


class Strategy(BaseStrategy[Phase]):
    """A pipeline stage that also coordinates when elected."""

    shares_weights = True

    def __init__(self, config: Config) -> None:
        super().__init__(PHASES, Phase.ASK, config.settle_s, TOLERANCE)
        self._config = config
        self._layers: tuple[inputs.Layer, ...] = ()
        self._link = CoordinatorLink(config, self._layers)
        self._plan: Round | None = None
        self._plans = FailureDetector()
        self._ready = Ready(0)
        self._base: Offer | None = None
        self._incoming: Offer | None = None
        self._check = OfferCheck()
        self._failures = self._refused = self._round = 0
        self._room = self._model_bytes = 0
        self._tag = RequestTags()
        self._part: StageJob | None = None
        self._pace: Seconds = 0.0
        self._rendezvous = Rendezvous(longest_round_s(config))
        self._must_reset = True
        self._piece: Offer | None = None
        self._piece_loss: float | None = None

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        self._own.resume(ctx, ready)
        self._layers = ready.layers or (inputs.Layer((), 1.0),)
        self._link = CoordinatorLink(self._config, self._layers, ready.layer_bytes)
        self._room, self._model_bytes = ready.room, sum(ready.layer_bytes)
        self._ready = Ready(0, step=self._own.step, room=ready.room)
        return [*self._become_idle(ctx), *self._follow_plans(ctx)]

    def activity(self) -> str:
        first, last = self._block
        doing = str(self._phase)
        if self._phase is Phase.STAGE:
            doing = f"training layers {first + 1} to {last} of {len(self._layers)}"
        elif self._lacks_members:
            share = self._room / self._model_bytes
            doing = f"waiting for more members: {share:.0%} of the model fits into memory"
        return doing if self._link.coordinator is None else f"{doing}, and coordinating"

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        """Handle an event as coordinator and as member, then follow any new plan."""
        if not self._is_idle:
            self._link.election.stop_waiting()
        effects = self._link.handle(ctx, event)
        return [*effects, *self._handle(ctx, event), *self._follow_plans(ctx)]

    def _handle(self, ctx: Context, event: Event) -> list[Effect]:
        match event:
            case PeerMessage(sender=sender, message=Round() as plan):
                self._link.on_round(ctx, sender, plan)
            case PeerMessage(sender=sender, message=Ready() as ready):
                return self._link.on_ready(ctx, sender, ready, self._ready)
            case PeerMessage(sender=sender, message=Elsewhere() as elsewhere):
                found = self._link.on_elsewhere(ctx, sender, elsewhere)
                return self._link.report(ctx, self._ready) if found and self._is_idle else []
            case inputs.TimerFired(key="ask"):
                return self._ask(ctx)
            case _ if self._phase in (Phase.SETTLE, Phase.DONE):
                return self._settle(ctx, event)
            case inputs.Evaluated(tag="last") if self._phase is Phase.LAST:
                self._advance("final weights evaluated")
                return self._settle(ctx, event)
            case inputs.Evaluated(tag="own"):
                own = self._own
                return (own.propose() or own.report()) if own.measure(event) else self._diverged()
            case inputs.Published(tag=progress.TAG) | inputs.LearnFailed(tag=progress.TAG):
                return self._own.on_kept(event)
            case _:
                return self._take_part(ctx, event)
        return []

    # -- waiting for an assignment -----------------------------------------------------------------

    @property
    def _block(self) -> Block:
        return self._part.block if self._part is not None else (0, len(self._layers))

    @property
    def _is_idle(self) -> bool:
        return self._phase in (Phase.ASK, Phase.LAST)

    @property
    def _fits_alone(self) -> bool:
        return self._room >= self._model_bytes

    @property
    def _lacks_members(self) -> bool:
        is_stuck = self._phase is Phase.ASK and self._plan is not None and not self._plan.lines
        return is_stuck and not self._fits_alone

    def _ask(self, ctx: Context) -> list[Effect]:
        """Run the election, and keep reporting as idle until there is work."""
        wait_s, link = self._config.ask_again_s, self._link
        if ctx.paused:
            link.election.leave_office()
            return [SetTimer("ask", wait_s)]
        effects = link.go_on(ctx)
        has_ended = self._lacks_members and not all(map(ctx.still_trains, ctx.trusted_partners()))
        if has_ended and self._plan is not None and self._plan is link.plan:
            self._advance(STEPS_DONE)  # too few are left for the steps that this member has missed
            self._plans.reset(ctx.now)
            effects += self._follow(ctx, self._plan)
        if self._failures and not self._check.is_busy:
            effects += self._fetch(ctx)
        if self._is_idle or link.coordinator is not None:
            effects += link.watch(ctx, self._ready)
        if self._is_idle and link.election.should_ask(ctx.now):
            effects += link.report(ctx, self._ready)
        if self._phase is Phase.LAST and self._plans.is_silent(ctx.now, 1, longest_round_s(self._config)):
            effects += self._own.evaluate("last")
        return [*effects, SetTimer("ask", wait_s)]

    def _follow_plans(self, ctx: Context) -> list[Effect]:
        """Follow the newest plan."""
        can_go_alone = self._phase is Phase.ASK and self._fits_alone
        if can_go_alone and self._refused >= REFUSALS_MAX:
            return self._train_alone(ctx, "repeated bad weights")
        if can_go_alone and not self._link.election.is_fit and ctx.is_alone():
            return self._train_alone(ctx, "alone and unable to publish")
        effects: list[Effect] = []
        while self._link.plan is not None and self._link.plan is not self._plan:
            effects += self._follow(ctx, self._link.plan)
        return effects

    # -- following a plan --------------------------------------------------------------------------

    def _become_idle(self, ctx: Context, cause: str = "") -> list[Effect]:
        """Become idle and report it."""
        if cause:
            self._advance(cause)
        if self._own.is_done(ctx):
            self._advance(STEPS_DONE)
        self._plans.reset(ctx.now)
        self._link.reset_timeout(ctx.now)
        plan = self._plan
        if plan is not None and plan.round > self._ready.round and (effects := self._follow(ctx, plan)):
            return effects
        return self._ask(ctx)

    def _follow(self, ctx: Context, plan: Round) -> list[Effect]:
        """Take this node's stage in a round, or only the weights if its steps are done."""
        before, self._plan = self._plan, plan
        self._rendezvous.begin(ctx.now)
        if self._phase is Phase.FETCH:
            self._advance("another round")
            self._incoming = None
            self._check.cancel()
        if not self._is_idle:
            return []
        if plan.round <= self._ready.round:
            is_other = before is not None and before.term != plan.term and self._link.coordinator is None
            return self._link.report(ctx, self._ready) if is_other else []
        if self._phase is Phase.ASK:
            if not self._fits(ctx, plan):
                return []
            self._advance("stage assigned")
        self._incoming, self._failures = Offer(plan.base, plan.size_bytes, math.inf), 0
        self._tag.advance()
        self._round = plan.round
        return self._fetch(ctx)

    def _fits(self, ctx: Context, plan: Round) -> bool:
        """Return whether the plan has a valid stage for this node."""
        part = self._part = plan.part(ctx.me)
        if part is None or not is_block(part.block, self._layers):
            return False
        return not 0 < ctx.manifest.steps < self._own.step + part.steps

    def _take_part(self, ctx: Context, event: Event) -> list[Effect]:
        tag = self._tag
        match event, self._phase:
            case inputs.Staged(), Phase.STAGE if event.tag == tag("stage"):
                return self._on_staged(ctx, event)
            case inputs.Trained(step=step, samples=samples, loss=loss, seconds=seconds), Phase.STAGE:
                taken = step - self._own.step
                return self._on_staged(ctx, inputs.Staged(tag("stage"), step, samples, taken, loss, seconds))
            case inputs.LearnFailed(), Phase.STAGE if event.tag in (tag("stage"), "train"):
                return self._become_idle(ctx, "no steps taken")
            case inputs.Evaluated(), Phase.WRITE if event.tag == tag("piece"):
                self._piece_loss = event.losses[0]
                return self._submit(ctx)
            case inputs.Published(), Phase.WRITE if event.tag == tag("piece"):
                self._piece = offer_of(event)
                return self._submit(ctx)
            case inputs.LearnFailed(), Phase.WRITE if event.tag == tag("piece"):
                return self._become_idle(ctx, "submitted")
        return self._check.handle(event) or []

    # -- the round's starting weights --------------------------------------------------------------

    def _fetch(self, ctx: Context) -> list[Effect]:
        author = self._link.election.holder
        if self._incoming is None:
            return []
        if author is None or not (author == ctx.me or ctx.trusts(author)):
            return self._skip_weights(ctx)
        compare = partial(self._compare, ctx, self._incoming.blob)
        decide = partial(self._on_compared, ctx, self._incoming)
        return self._check.begin(ctx, author, self._incoming, compare, decide)

    def _compare(self, ctx: Context, blob: BlobId) -> list[Effect]:
        """Compare the new weights with the best checkpoint, or else with the previous ones."""
        known = [one.blob for one in (self._own.keep.offer, self._base) if one and ctx.holds(one.blob)]
        refs = (known[0] if known else OWN, blob)
        return [Evaluate(self._tag("base"), refs, examples_max=self._config.examples)]

    def _on_compared(self, ctx: Context, incoming: Offer, event: inputs.Evaluated | None) -> list[Effect]:
        if event is None:
            self._failures += 1
            return [] if self._failures < FETCH_TRIES else self._skip_weights(ctx)
        best, now = event.losses[0], event.losses[-1]
        if not is_within(now, best, BAD if self._own.step else NEW):
            self._refused += 1
            refused = self._link.refuse(ctx, now, best, self._own.keep.offer)
            return [*refused, *self._skip_weights(ctx)]
        state = OptimizerState.RESET if self._must_reset else OptimizerState.KEEP
        effects: list[Effect] = [Adopt(self._tag("adopt"), incoming.blob, state, self._own.lr_scale)]
        self._base, self._incoming, self._refused = incoming, None, 0
        if self._phase is Phase.LAST:
            self._ready = replace(self._ready, round=self._round)
            return [*effects, *self._own.evaluate("last")]
        effects += self._own.evaluate_if_due(ctx, self._config.report_s)
        return [*effects, *self._start_stage(ctx)]

    def _skip_weights(self, ctx: Context) -> list[Effect]:
        """Skip a round whose weights are unavailable or bad."""
        self._incoming = None
        self._check.cancel()
        if self._phase is Phase.LAST:
            return self._own.evaluate("last")
        if self._phase is not Phase.FETCH:
            return []
        self._prepare_report()
        return self._become_idle(ctx, "no weights, or bad ones")

    def _prepare_report(self, taken: int = 0) -> None:
        """Prepare the report on this round, in which `taken` steps were completed."""
        base, size_bytes = (self._base.blob, self._base.size_bytes) if self._base else (None, 0)
        self._ready = Ready(
            0, self._round, self._own.step, base, size_bytes, taken, self._pace, room=self._room
        )

    # -- training the stage ------------------------------------------------------------------------

    def _start_stage(self, ctx: Context) -> list[Effect]:
        """Start the stage, allowing the others time to download the same weights."""
        self._advance("good weights")
        self._prepare_report()
        size_bytes = self._base.size_bytes if self._base else 0
        return [self._stage(self._config.silence_s + self._rendezvous.wait_s(ctx.now, fetch_s(size_bytes)))]

    def _stage(self, meet_s: Seconds) -> Train | Stage:
        """Request the steps. A single stage trains normally, so the model need not be divisible."""
        part, config = self._part, self._config
        assert part is not None
        if part.before is None and part.after is None:
            return Train(part.steps, self._round)
        names = (self._tag("stage"), part.name, part.block, part.before, part.after, part.steps)
        return Stage(*names, config.micro, config.codec, meet_s, config.silence_s, self._round)

    def _train_alone(self, ctx: Context, cause: str) -> list[Effect]:
        """Train one round from the local weights."""
        self._advance(cause)
        self._refused = 0
        self._tag.advance()
        name, steps = f"{ctx.rng.getrandbits(128):032x}", self._own.train(ctx, self._config.round_steps).steps
        self._part = StageJob(name, steps, (0, len(self._layers)), None, None)
        return [self._stage(0.0)]

    def _on_staged(self, ctx: Context, event: inputs.Staged) -> list[Effect]:
        self._own.update(event)
        self._room = event.room or self._room
        self._prepare_report()
        notes: list[Effect] = []
        if event.reason:
            fields = {"reason": event.reason, "steps": event.taken, "silent": event.silent}
            notes = [Note("line_ended", fields)]
        if event.taken <= 0:
            self._rendezvous.on_missed()
            return [*notes, *self._become_idle(ctx, "no steps taken")]
        if not math.isfinite(event.loss):
            return [*notes, *self._diverged(), *self._become_idle(ctx, "no steps taken")]
        self._pace = pace_of(self._layers, self._block, event) or self._pace
        self._prepare_report(taken=event.taken)
        self._must_reset = False
        if event.validation is not None and self._own.keep.offer is not None:  # which alone can meet a target
            self._own.loss, self._own.accuracy = event.validation, event.accuracy
            notes += self._own.report()
        self._advance("steps taken")
        self._piece = self._piece_loss = None
        tag, ranges = self._tag("piece"), ranges_of(self._layers, self._block)
        measure = Evaluate(tag, (OWN,), examples_max=self._config.examples)
        return [*notes, measure, Publish(tag, OWN, ranges=ranges)]

    def _diverged(self) -> list[Effect]:
        """Halve the learning rate, and reset the optimiser with the next weights."""
        self._must_reset = True
        return [self._own.diverge()]

    def _submit(self, ctx: Context) -> list[Effect]:
        """Submit the layers once they are both evaluated and published."""
        piece, loss = self._piece, self._piece_loss
        if piece is None or loss is None:
            return []
        if not math.isfinite(loss):
            return [*self._diverged(), *self._become_idle(ctx, "submitted")]
        self._ready = replace(self._ready, piece=piece.blob, piece_bytes=piece.size_bytes, loss=loss)
        return self._become_idle(ctx, "submitted")
