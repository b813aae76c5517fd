"""A member's side of `allreduce`."""

import math
from enum import StrEnum

from msgspec.structs import replace

from p2ptrain.coordination import progress
from p2ptrain.coordination.base_strategy import RESULT_CHOSEN, STEPS_DONE, BaseStrategy
from p2ptrain.coordination.bookkeeping import copy_to, deliver_own, offer_of
from p2ptrain.coordination.catch_up import AHEAD_ROUNDS, CatchUp
from p2ptrain.coordination.claims import TOLERANCE, claim_limit
from p2ptrain.coordination.contract import Context, Event, PeerMessage
from p2ptrain.coordination.deadlines import AdaptiveDeadline
from p2ptrain.coordination.outer_step import Outer, OuterStep
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Adopt, Effect, Evaluate, Note, Publish, Reduce, Send, SetTimer
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.types import OWN, PeerId, Ref, Seconds, Slot, short
from p2ptrain.strategies.allreduce.coordinator import PATIENCE_S, RingCoordinator
from p2ptrain.strategies.allreduce.protocol import (
    AVOIDS_MAX,
    COUNT_BITS,
    USUAL_STEPS,
    Call,
    Config,
    Ready,
    Ring,
    RingOutcome,
    ShownWeights,
)

F32_BYTES = 4
BASE = Slot(Ref("base"))
MEAN = Slot(Ref("mean"))

SILENCE_MIN_S = 4.0
"""The minimum timeout within a ring, however fast earlier rings were (guess)."""

ATTEMPTS = 3
"""Rings per round: the first, one without silent members and one without liars (guess)."""

INSPECTIONS = 2
"""Contributions that a member inspects after a bad mean (guess)."""


MESSAGES: tuple[type[Message], ...] = (Ready, Ring, Call)

WORSE = 0.1
"""A mean may be worse by this share. On one-sided data, the local weights always look better (guess)."""


class Phase(StrEnum):
    TRAIN = "training"
    GATHER = "waiting for a ring"
    REDUCE = "averaging in a ring"
    SETTLE = "local steps done, waiting for peers"
    DONE = "done"


PHASES: dict[tuple[Phase, str], Phase] = {
    (Phase.TRAIN, "steps of the round done"): Phase.GATHER,
    (Phase.TRAIN, STEPS_DONE): Phase.SETTLE,
    (Phase.GATHER, "a ring was formed"): Phase.REDUCE,
    (Phase.GATHER, "next round"): Phase.TRAIN,
    (Phase.GATHER, STEPS_DONE): Phase.SETTLE,
    (Phase.REDUCE, "next round"): Phase.TRAIN,
    (Phase.REDUCE, STEPS_DONE): Phase.SETTLE,
    (Phase.REDUCE, "ring failed or mean rejected"): Phase.GATHER,
    (Phase.SETTLE, RESULT_CHOSEN): Phase.DONE,
}


class Strategy(BaseStrategy[Phase]):
    """A ring member, which may also coordinate."""

    shares_weights = True

    def __init__(self, config: Config) -> None:
        super().__init__(PHASES, Phase.TRAIN, config.settle_s, TOLERANCE)
        self._config = config
        self._catch_up = CatchUp()
        self._outer = OuterStep(Outer(config.outer), None, config.momentum)
        self._coordinator = RingCoordinator(config)
        self._election = self._coordinator.election
        self._ring_times = AdaptiveDeadline(min(SILENCE_MIN_S, config.silence_s), config.silence_s)
        self._ready = Ready(0, 0, 0)
        self._ring: Ring | None = None
        self._mean_turn = 0
        self._lowest = math.inf
        self._attempts = 0
        self._round_began: Seconds = 0.0
        self._round_samples = 0

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        self._own.resume(ctx, ready)
        self._ready = Ready(0, ctx.rng.getrandbits(32) << COUNT_BITS, 0)
        self._catch_up.may_join = ready.step == 0
        return self._train(ctx)

    def activity(self) -> str:
        if self._phase is Phase.REDUCE and self._ring is not None:
            return f"averaging in a ring of {len(self._ring.members)}"
        return str(self._phase)

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        self._coordinator.trains = self._phase not in (Phase.SETTLE, Phase.DONE)
        coordinated = self._coordinator.handle(ctx, event)
        if coordinated is None:
            return self._handle_member(ctx, event)
        # The member may be waiting for the same blob as the coordinator.
        is_shared = isinstance(event, inputs.Fetched | inputs.FetchFailed)
        own = self._handle_member(ctx, event) if is_shared else []
        return [*self._enter_own_ring(ctx, coordinated), *own]

    def _handle_member(self, ctx: Context, event: Event) -> list[Effect]:
        match event:
            case PeerMessage(sender=sender, message=Ring() as ring):
                return self._on_ring(ctx, sender, ring)
            case inputs.Trained():
                self._own.update(event)
                return self._await_ring(ctx) if self._phase is Phase.TRAIN else []
            case _ if self._phase is Phase.SETTLE:
                return self._settle(ctx, event)
            case inputs.Evaluated(tag="own") if self._phase is not Phase.DONE:
                if not math.isfinite(self._lowest):
                    self._lowest = event.losses[0]
                return self._own.on_measured(ctx, event, ctx.manifest.seed)
            case inputs.Published(tag=progress.TAG) | inputs.LearnFailed(tag=progress.TAG):
                return self._own.on_kept(event)
            case _:
                return self._handle_round(ctx, event)

    def _handle_round(self, ctx: Context, event: Event) -> list[Effect]:
        ring = self._ring if self._phase is Phase.REDUCE else None
        match event:
            case inputs.TimerFired(key="ask") if self._phase is Phase.GATHER:
                return self._ask(ctx)
            case inputs.Published() if self._phase is Phase.GATHER and event.tag == self._publish_tag:
                return self._contribute(ctx, ShownWeights(event.blob, event.size_bytes))
            case inputs.LearnFailed() if self._phase is Phase.GATHER and event.tag == self._publish_tag:
                return self._contribute(ctx, None)
            case inputs.Reduced() if ring and event.tag == ring.name:
                self._ring_times.add(event.seconds)
                return [Evaluate(ring.name, (OWN, MEAN), examples_max=self._config.examples)]
            case inputs.Evaluated() if ring and event.tag == ring.name:
                return self._on_mean(ctx, ring, event)
            case inputs.ReduceFailed() if ring and event.tag == ring.name:
                return self._on_failed(ctx, event.reason, event.silent)
            case inputs.LearnFailed() if ring and event.tag == ring.name:
                return self._on_failed(ctx, event.reason, None)
            case _:
                is_free = self._phase in (Phase.TRAIN, Phase.GATHER)
                return self._catch_up.handle(event, self._config.examples, may_adopt=is_free) or []

    # -- local training ----------------------------------------------------------------------------

    def _end_round(self, ctx: Context) -> list[Effect]:
        self._attempts = 0
        if not self._own.is_done(ctx):
            self._advance("next round")
        return self._train(ctx)

    def _train(self, ctx: Context) -> list[Effect]:
        if self._own.is_done(ctx):
            return self._end_training()
        self._round_began, self._round_samples = ctx.now, self._own.samples
        requested = self._ring.steps if self._ring else 0
        steps = self._config.round_steps or ctx.pacing.follow(ctx, requested, USUAL_STEPS)
        effects = self._own.evaluate_if_due(ctx, self._config.report_s)
        effects += self._catch_up.fetch_furthest(ctx, self._own.step + AHEAD_ROUNDS * steps)
        is_plain = self._outer.is_plain
        effects += [] if is_plain else [copy_to("base", BASE, OWN)]
        return [*effects, self._own.train_together(ctx, steps, scales=self._config.scale_lr and is_plain)]

    # -- waiting for a ring ------------------------------------------------------------------------

    def _await_ring(self, ctx: Context) -> list[Effect]:
        """Report the round's steps as done, if there is a peer to average with."""
        self._coordinator.times.add(ctx.now - self._round_began)
        if ctx.is_alone():
            return self._train(ctx)
        self._advance("steps of the round done")
        return self._contribute(ctx, None)

    def _contribute(self, ctx: Context, shown: ShownWeights | None) -> list[Effect]:
        """Announce a new contribution. After a bad ring, show it to all members of that ring."""
        self._ready = replace(self._ready, number=self._ready.number + 1, shown=shown)
        self._election.wait(ctx.now)
        asked = self._ask(ctx)
        group = self._ring.group if self._ring is not None and shown is not None else ()
        others = [peer for peer in group if peer not in (ctx.me, self._election.holder)]
        return [*asked, *(Send(peer, replace(self._ready, term=0)) for peer in others)]

    def _ask(self, ctx: Context) -> list[Effect]:
        """Ask the coordinator for a ring, and schedule a retry in case the message is lost."""
        election = self._election
        if election.is_overdue(ctx.now, self._coordinator.times.deadline_s):
            return self._give_up(ctx)
        again = SetTimer("ask", self._config.ask_again_s)
        if ctx.paused:
            return [again]
        election.run(ctx)
        avoided = [peer for peer in ctx.membership.trainers if not ctx.trusts(peer)]
        self._ready = replace(self._ready, term=self._election.term, avoids=tuple(avoided[:AVOIDS_MAX]))
        if election.leads:
            return [again, *self._enter_own_ring(ctx, self._coordinator.on_ready(ctx, ctx.me, self._ready))]
        return [again, *(election.send(ctx, self._ready) if election.should_ask(ctx.now) else [])]

    def _give_up(self, ctx: Context) -> list[Effect]:
        """End the round without a mean, keeping the local weights."""
        self._election.stop_waiting()
        self._election.on_round_over(has_result=False)
        return self._end_round(ctx)

    # -- in a ring ---------------------------------------------------------------------------------

    def _on_ring(self, ctx: Context, sender: PeerId, ring: Ring) -> list[Effect]:
        if not self._election.on_order(ctx, sender, ring.term):
            return []
        group, mine = ring.group, ring.member(ctx.me)
        if self._phase is not Phase.GATHER or mine is None or mine.number != self._ready.number:
            return []
        if len(dict.fromkeys(group)) < len(group) or not all(map(ctx.membership.trains, group)):
            return []
        if len(group) == 1:
            return self._give_up(ctx)
        missed = max(0, ring.turn - self._mean_turn - 1)
        self._ready = replace(self._ready, turn=ring.turn)
        self._election.stop_waiting()
        self._advance("a ring was formed")
        self._ring = ring
        weight = max(1, self._own.samples - self._round_samples) / (1 + missed)
        silence_s = self._ring_times.deadline_s
        return [Reduce(ring.name, MEAN, OWN, weight, group, ring.name, silence_s)]

    def _enter_own_ring(self, ctx: Context, coordinated: list[Effect]) -> list[Effect]:
        return deliver_own(ctx.me, coordinated, lambda ring: self._on_ring(ctx, ctx.me, ring))

    def _on_mean(self, ctx: Context, ring: Ring, event: inputs.Evaluated) -> list[Effect]:
        """Adopt the mean unless it is harmful."""
        if len(event.losses) != 2:
            return []
        own, mean = event.losses
        fields = {"peers": len(ring.members), "before": own, "loss": mean}
        if not mean <= max(self._limit(own, event), self._limit(self._lowest, event)):
            return [Note("refused", fields), *self._retry(ctx, RingOutcome.REFUSED, None)]
        self._lowest = min(self._lowest, mean)
        self._catch_up.may_join = False
        self._mean_turn = ring.turn
        self._election.on_round_over(has_result=True)
        self._ready = replace(self._ready, outcome=RingOutcome.OK, silent=None)
        ctx.pacing.on_merged(ctx.now, 2 * F32_BYTES * ctx.pacing.stats.numbers * (1 - 1 / len(ring.members)))
        step = self._outer.step("outer", BASE, None, MEAN)
        return [Note("averaged", fields), *step, Adopt("mean", MEAN), *self._end_round(ctx)]

    def _limit(self, loss: float, event: inputs.Evaluated) -> float:
        """Return the highest acceptable loss of a mean, relative to `loss`.

        Very bad weights also have a large standard error, which must not excuse them.
        """
        noise = min((error for error in (event.errors[0], *event.differences[1:]) if error >= 0), default=0.0)
        return claim_limit(loss, WORSE, noise) if math.isfinite(loss) else -math.inf

    def _on_failed(self, ctx: Context, reason: str, silent: PeerId | None) -> list[Effect]:
        note = Note("ring_failed", {"reason": reason, "silent": short(silent) if silent else ""})
        check = self._own.evaluate("own") if silent is None else []
        return [note, *check, *self._retry(ctx, RingOutcome.FAILED, silent)]

    def _retry(self, ctx: Context, outcome: RingOutcome, silent: PeerId | None) -> list[Effect]:
        """Request another ring from the same weights. If the culprit is unknown, publish them first."""
        number = self._ready.number + 1
        self._ready = replace(self._ready, number=number, outcome=outcome, silent=silent, shown=None)
        self._attempts += 1
        inspections = self._inspect(ctx) if silent is None else []
        if self._attempts >= ATTEMPTS:
            return [*inspections, *self._give_up(ctx)]
        self._advance("ring failed or mean rejected")
        if silent is not None:
            return self._contribute(ctx, None)
        return [*inspections, Publish(self._publish_tag), SetTimer("ask", PATIENCE_S)]

    @property
    def _publish_tag(self) -> str:
        return f"show:{self._ready.number}"

    def _inspect(self, ctx: Context) -> list[Effect]:
        """Inspect a few contributions to a bad mean, starting with the coordinator's."""
        inspection, places = self._coordinator.inspection, self._ring.members if self._ring else ()
        shown = [
            (place.peer, offer_of(place.shown))
            for place in places
            if place.shown and place.peer != ctx.me and inspection.is_confirmed(place.peer, place.shown)
        ]
        ctx.rng.shuffle(shown)
        shown.sort(key=lambda one: one[0] != self._election.holder)
        return inspection.begin(ctx, shown[:INSPECTIONS]) if inspection.is_over else []
