"""A member's side of `gossip`."""

import math

import msgspec
from msgspec.structs import replace

from p2ptrain.coordination import progress
from p2ptrain.coordination.averaging_rule import TEXT_APART
from p2ptrain.coordination.bookkeeping import offer_of
from p2ptrain.coordination.catch_up import AHEAD_ROUNDS, CatchUp
from p2ptrain.coordination.contract import Context, Event, PeerMessage
from p2ptrain.coordination.exchange_timer import ExchangeTimer
from p2ptrain.coordination.outcomes import ExchangeResult
from p2ptrain.coordination.outer_step import SlowWeights
from p2ptrain.coordination.pair_exchange import (
    DOWNLOAD_FAILED,
    Answer,
    Busy,
    Exchange,
    Meeting,
    Receipt,
    RequestKind,
    Swap,
    receipt,
    requested,
)
from p2ptrain.coordination.pairing import PairSchedule
from p2ptrain.coordination.progress import Progress
from p2ptrain.coordination.shared_state import LastAverage
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Effect, Finish, Note, Send, SetTimer
from p2ptrain.protocol.manifest import AUTO
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.types import PeerId, peer_text, short
from p2ptrain.strategies.gossip import different_data, slow_line
from p2ptrain.strategies.gossip.averaging import Averaging, Staleness
from p2ptrain.strategies.gossip.config import Config
from p2ptrain.strategies.gossip.different_data import DifferentData
from p2ptrain.strategies.gossip.ending import PHASES, Ending, Phase
from p2ptrain.strategies.gossip.lineage import Youth, is_junior
from p2ptrain.strategies.gossip.memory import Memory
from p2ptrain.strategies.gossip.mixing_policy import MixingPolicy
from p2ptrain.strategies.gossip.race.hint import RateHint
from p2ptrain.strategies.gossip.race.opening import Opening
from p2ptrain.strategies.gossip.race.team import RaceRank

FAILURES_MAX = 3
"""Failures before trying another partner. After twice as many the node waits for the next round (guess)."""

_POLL_S = 0.5

MESSAGES: tuple[type[Message], ...] = (Swap, Answer, Busy, Receipt, RaceRank)


def build(config: Config) -> Strategy | Opening:
    return Opening(Strategy(config)) if config.race else Strategy(config)


class Strategy:
    """One gossiping peer."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._phase = Phase.RUN
        self._own = Progress()
        self._hint = RateHint()
        self._turns = PairSchedule()
        self._exchange = Exchange(config.ask_again_s, config.timeout_s)
        self._catch_up, self._youth = CatchUp(), Youth()
        self._timing: ExchangeTimer | None = None
        self._has_averaged = self._is_waiting = False
        self._different: DifferentData | None = None
        age = Staleness(AHEAD_ROUNDS * config.round_steps)
        slow = SlowWeights(config.outer, config.b, config.g)
        self._averaging = Averaging(slow, age, config.fragments, config.exchanges)
        self._policy, self._ending = MixingPolicy(config, self._averaging), Ending(config)

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        manifest, averaging = ctx.manifest, self._averaging
        self._own.update(ready)
        self._hint.start(ctx, ready)
        self._ending.began = ctx.now
        self._timing = ExchangeTimer() if self._config.is_paced and manifest.formation == "static" else None
        self._catch_up.may_join = ready.step == self._own.discarded
        if ready.memory:
            memory = msgspec.msgpack.decode(ready.memory, type=Memory)
            self._own.restore(ctx, memory.keep, memory.lr_scale)
            averaging.mixing, averaging.age.offset = memory.mixing, memory.older
            self._has_averaged = memory.has_averaged
        begun = averaging.start(
            manifest.seed, ready.numbers, self._turn_at(manifest.steps or ctx.count.planned)
        )
        if (settings := self._config.in_lockstep) and not self._config.exchange_steps:
            fields = {"settings": ", ".join(settings), "steps": self._config.round_steps}
            begun.append(Note("fixed_interval", fields))
        if manifest.learns_from_all:
            self._different = DifferentData(self._own, averaging, has_mixed=self._has_averaged)
            self._catch_up.may_join = False  # a newcomer gives way in its first exchange
            self._catch_up.compares = False
            begun += self._different.on_new_weights()
        return [*begun, *self._next_round(ctx)]

    def follow_race(self, steps: int, lr_scale: float) -> None:
        """Take on a race's rate, and leave out its steps. Call this before `start`."""
        self._own.discarded = steps
        self._own.lr_scale = self._own.chosen_scale = lr_scale
        self._averaging.age.offset = -steps

    def change_rate(self, lr_scale: float) -> list[Effect]:
        """Go on at the rate that further results of the race agree on."""
        return self._own.choose_scale(lr_scale) if self._phase is Phase.RUN else []

    def memory(self) -> bytes:
        own, averaging = self._own, self._averaging
        memory = Memory(
            own.keep.offer, averaging.mixing, averaging.age.offset, own.lr_scale, self._has_averaged
        )
        return msgspec.msgpack.encode(memory)

    def activity(self) -> str:
        if self._exchange.meeting is not None:
            return f"exchanging weights with {short(self._exchange.meeting.partner)}"
        return "waiting for a partner, so that all files count" if self._is_waiting else str(self._phase)

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        caught = self._catch_up.handle(
            event, self._config.examples(ctx), may_adopt=self._phase is not Phase.DONE
        )
        if caught is not None:
            if not isinstance(event, inputs.Evaluated):
                return caught
            ctx.pacing.stats.on_one_off(event.seconds)
            if caught and ctx.count.is_reached and self._catch_up.is_final:
                self._ending.has_result = self._has_averaged = True
            return [*caught, *self._jump(ctx, self._catch_up.age)] if caught else []
        match event:
            case PeerMessage(sender=sender, message=message):
                return self._on_message(ctx, sender, message)
            case inputs.Trained():
                self._own.update(event)
                return self._next_round(ctx)
            case inputs.Evaluated():
                return self._on_evaluated(ctx, event)
            case inputs.Fetched():
                return self._on_fetched(ctx, event)
            case inputs.Published(tag=progress.TAG) | inputs.LearnFailed(tag=progress.TAG):
                report = self._own.report() if self._own.keep.on_written(event) else []
                return [*report, *self._finish()]
            case inputs.TimerFired(key="steps") if self._is_waiting:
                return self._next_round(ctx)
            case inputs.TimerFired(key="turn"):
                return self._next_exchange(ctx) if self._phase is Phase.RUN else self._settle(ctx)
            case _:
                return self._forward(ctx, event)

    def _on_evaluated(self, ctx: Context, event: inputs.Evaluated) -> list[Effect]:
        if event.tag in ("own", "common"):
            return self._on_own_loss(ctx, event)
        return self._on_mixture(ctx, event) if event.tag == self._exchange.tag("mix") else []

    def _forward(self, ctx: Context, event: Event) -> list[Effect]:
        """Pass an event to the exchange in progress."""
        outcome = self._exchange.handle(ctx, event)
        return outcome if isinstance(outcome, list) else self._fail(ctx, outcome.why)

    def _on_message(self, ctx: Context, sender: PeerId, message: Message) -> list[Effect]:
        match message:
            case Swap():
                return self._on_swap(ctx, sender, message)
            case Answer() if self._exchange.is_with(sender, message.number):
                return self._exchange.answer(ctx, offer_of(message), message.age)
            case Busy() if self._exchange.is_with(sender, message.number):
                return self._on_busy(ctx, sender, message)
            case Receipt() if (lent_s := ctx.take_back(sender, message.blob)) is not None:
                ctx.pacing.outcomes.on_receipt(ExchangeResult(message.outcome))
                if self._timing is not None:
                    self._timing.on_uploaded(sender, lent_s)
                return []
            case _:
                return []

    # -- rounds ------------------------------------------------------------------------------------

    def _next_round(self, ctx: Context) -> list[Effect]:
        """Start an exchange from a snapshot, and keep training without waiting for it."""
        if self._phase is not Phase.RUN:
            return []
        self._is_waiting = False
        if self._own.is_done(ctx):
            return self._begin_settling(ctx)
        effects = [] if self._scores_mixtures(ctx) else self._own.evaluate_if_due(ctx, self._config.report_s)
        measured = self._own.step > self._own.discarded and math.isfinite(self._own.loss)
        # A compressed snapshot serves a newcomer too, and the full weights would crowd it off a slow uplink.
        is_compressed = self._timing is not None and ctx.manifest.codec == AUTO
        effects += [] if is_compressed else self._catch_up.fetch_furthest(ctx, self._far_ahead)
        if measured and not (self._exchange.meeting and self._exchange.meeting.is_initiator):
            if self._timing is None:
                self._turns.begin(self._turn_at(self._own.step), self._config.exchanges)
            effects += self._next_exchange(ctx)
        if is_compressed and measured and self._exchange.meeting is None:
            effects += self._catch_up.fetch_furthest(ctx, self._far_ahead)
        config = self._config
        steps = config.round_steps if self._timing is None else self._timing.steps(ctx)
        if self._different is not None:
            effects += self._different.before_steps(ctx)
        if self._different is not None and self._timing is not None:
            steps = self._different.steps(ctx, steps, self._exchange.usual_s)
            self._is_waiting = not steps
            if self._is_waiting:
                return [*effects, SetTimer("steps", _POLL_S)]
        train = self._own.train_together(ctx, steps, scales=config.scale_lr and not config.outer)
        if self._timing is not None:
            lag = ctx.pacing.align(ctx, self._averaging.age.at(self._own.step) + self._own.discarded)
            is_late = slow_line.is_late(ctx, self._exchange.usual_s)
            train = replace(train, round=0, ahead=train.ahead if ctx.count.planned else lag, is_late=is_late)
        return [*effects, train]

    def _scores_mixtures(self, ctx: Context) -> bool:
        """Return whether evaluations wait for an exchange, after which the weights are the common model."""
        is_mixing = ctx.pacing.outcomes.is_mixing and any(map(ctx.is_working, ctx.scores.others))
        return self._different is not None and is_mixing and math.isfinite(self._own.loss)

    @property
    def _is_paced(self) -> bool:
        return self._timing is not None and self._phase is Phase.RUN

    @property
    def _far_ahead(self) -> int:
        return self._own.step + AHEAD_ROUNDS * self._config.round_steps

    def _on_own_loss(self, ctx: Context, event: inputs.Evaluated) -> list[Effect]:
        is_finite = self._own.measure(event)
        hint = [] if ctx.manifest.is_attached else self._hint.on_loss(ctx, self._own)
        if not is_finite or (self._phase is Phase.RUN and self._own.has_diverged(ctx)):
            return [*hint, *self._recover(ctx), *self._finish()]
        if event.tag != self._own.snapshot_tag:  # the weights that were evaluated have been overwritten
            return hint + self._own.report()
        if event.tag == "common":
            kept = self._own.propose_common(ctx, is_result=self._phase is Phase.DONE)
        else:
            kept = [] if ctx.scores.has_mixed else self._own.propose()
        return hint + (kept or [*self._own.report(), *self._finish()])

    def _finish(self) -> list[Effect]:
        how = "averaged with the others" if self._has_averaged else "trained alone"
        how += self._own.setbacks_note
        return (
            [Finish(f"all steps done; {how}", alone=not self._has_averaged)]
            if self._phase is Phase.DONE
            else []
        )

    def _recover(self, ctx: Context) -> list[Effect]:
        """Roll back to the best checkpoint, or to the initial weights, after divergence."""
        if self._phase is Phase.DONE:
            return [self._own.diverge()]
        return [*self._own.recover(ctx, ctx.manifest.seed), *self._jump(ctx, None)]

    def _jump(self, ctx: Context, age: int | None) -> list[Effect]:
        """Continue from replaced weights. An exchange in progress would move them a second time."""
        effects = self._averaging.jump(self._own.step, age)
        effects += self._different.on_new_weights() if self._different else []
        return [*effects, *self._fail(ctx, "weights were replaced")]

    # -- pairing -----------------------------------------------------------------------------------

    def _turn_at(self, step: int) -> int:
        """Map a step to a turn, identically on all peers."""
        return step if self._timing else step // self._config.round_steps * self._config.exchanges

    def _next_exchange(self, ctx: Context) -> list[Effect]:
        """Start the next exchange if one is due, or if a partner is waiting for it."""
        if (deferred := self._exchange.take_deferred()) and not ctx.paused:
            answer = self._on_swap(ctx, *deferred)
            return answer if self._exchange.meeting else [*answer, *self._next_exchange(ctx)]
        free = self._phase is Phase.RUN and self._exchange.meeting is None
        if free and self._timing is not None and self._turns.due <= 0:
            if wait_s := self._timing.wait_s(ctx):
                return [SetTimer("turn", wait_s)]
            self._turns.begin(self._timing.turn, 0 if ctx.paused else 1)
        return self._ask(ctx) if free and self._turns.due > 0 else self._wake()

    def _wake(self) -> list[Effect]:
        """Schedule the next turn of the final averaging."""
        return [SetTimer("turn", 0.0)] if self._phase is Phase.CONSENSUS else []

    def _ask(self, ctx: Context) -> list[Effect]:
        members, turns, waits = ctx.membership.trainers, self._turns, self._phase is Phase.CONSENSUS
        if turns.is_met or (waits and turns.is_free(members, ctx.me)):
            turns.end()
            return self._next_exchange(ctx)
        partner = turns.partner(members, ctx.me, lambda p: self._is_fit(ctx, p), FAILURES_MAX)
        if partner is None:
            return [SetTimer("turn", 0.5)] if waits else []
        return self._request(ctx, partner, turns.now)

    def _request(self, ctx: Context, partner: PeerId, turn: int) -> list[Effect]:
        meeting = Meeting(partner, self._exchange.next_number, turn, True, ctx.now)
        if self._is_paced and not self._policy.needs_whole(ctx):
            meeting.is_fragment = slow_line.asks_fragment(ctx, partner, self._exchange.usual_s)
        return self._meet(ctx, meeting)

    def _is_fit(self, ctx: Context, peer: PeerId) -> bool:
        """Return whether to pick a peer."""
        is_ready = self._timing is None or self._timing.may_ask(ctx.now, peer)
        is_wanted = self._different is None or self._different.wants(
            ctx, peer, trains=self._phase is Phase.RUN
        )
        return is_wanted and is_ready and ctx.is_trusted_partner(peer)

    def _on_swap(self, ctx: Context, sender: PeerId, swap: Swap) -> list[Effect]:
        request = requested(ctx.now, sender, swap)
        if self._phase is Phase.DONE:
            return self._answer_when_done(sender, swap)
        allows_fragments = self._timing is not None and ctx.manifest.traits.pretrains
        if not ctx.trusts(sender) or (swap.is_fragment and not allows_fragments):
            return [Send(sender, Busy(swap.number))]
        self._on_peer_turn(ctx, swap.turn)
        awaited = self._turns.reaches(swap.turn)
        if self._phase is Phase.CONSENSUS and awaited:
            return []
        before, kind = self._exchange.turn, self._exchange.classify(ctx.me, request)
        if kind is RequestKind.BUSY:
            is_next = self._timing is not None and swap.turn == before + 1
            waits = awaited or (is_next and self._exchange.defer(sender, swap))
            return [] if waits else [self._exchange.decline(ctx.now, sender, swap, self._phase is Phase.RUN)]
        paces = self._exchange.meeting is None and self._phase is Phase.RUN
        if paces and self._timing and (wait_s := self._timing.wait_s(ctx, sender)):
            return [Send(sender, Busy(swap.number, wait_s))]
        if kind is RequestKind.NEW and swap.is_fragment and self._is_paced and self._policy.needs_whole(ctx):
            return self._request(ctx, sender, swap.turn)  # the requests cross, and this one wins
        if kind is RequestKind.NEW or not self._averaging.has_same_snapshot(before, self._exchange.turn):
            return self._meet(ctx, request)
        return self._exchange.show(ctx)

    def _on_busy(self, ctx: Context, sender: PeerId, busy: Busy) -> list[Effect]:
        if self._timing is None or not busy.wait_s:
            return self._fail(ctx, "busy")
        self._timing.on_busy(ctx.now, sender, busy.wait_s)
        self._exchange.end(ctx, succeeded=False)
        return self._next_exchange(ctx)

    def _on_peer_turn(self, ctx: Context, turn: int) -> None:
        """Join the final averaging if a peer has already started it."""
        if self._phase is Phase.SETTLE and turn >= self._turn_at(ctx.count.planned or self._own.step):
            self._begin_consensus(ctx)

    def _answer_when_done(self, sender: PeerId, swap: Swap) -> list[Effect]:
        """Offer the result to a late peer without changing it."""
        offer = self._own.keep.offer
        if offer is None or self._ending.would_part(sender, offer):
            return [Send(sender, Busy(swap.number))]
        age = self._averaging.age.at(self._own.step)
        return [Send(sender, Answer(swap.number, offer.blob, offer.size_bytes, age))]

    # -- averaging ---------------------------------------------------------------------------------

    def _meet(self, ctx: Context, meeting: Meeting) -> list[Effect]:
        """Start an exchange by taking a snapshot."""
        timer, tag = self._exchange.begin(meeting), self._exchange.tag("swap")
        meeting.age = self._averaging.age.at(self._own.step)
        self._averaging.is_fragment = meeting.is_fragment
        codec = "int8" if ctx.manifest.codec == AUTO else None  # also for a lone member's first partner
        return [*self._averaging.write(tag, meeting.turn, codec), *timer]

    def _on_fetched(self, ctx: Context, event: inputs.Fetched) -> list[Effect]:
        meeting = self._exchange.meeting
        if meeting is None or not self._exchange.is_complete(event.blob):
            return []
        return self._measure(ctx, meeting, quick=self._timing is not None)

    def _measure(self, ctx: Context, meeting: Meeting, *, quick: bool = False) -> list[Effect]:
        meeting.suspend_timeout()
        # A fixed interval is the plain algorithm, and the final averaging must end with equal weights.
        is_plain = self._timing is None or self._phase is Phase.CONSENSUS
        self._averaging.age.stale_steps = math.inf if is_plain else ctx.pacing.stale_steps
        ratio = self._averaging.age.ratio(meeting.age, meeting.their_age)
        if self._different is not None:
            ratio = self._different.ratio(ctx, meeting)
        meeting.share = ratio / (1 + ratio)
        if self._different is not None:
            return self._averaging.measure_way(self._exchange.tag("mix"), meeting, different_data.EXAMPLES)
        return self._policy.measure(ctx, self._exchange.tag("mix"), meeting, self._own.step, quick=quick)

    def _on_mixture(self, ctx: Context, event: inputs.Evaluated) -> list[Effect]:
        """Move towards an accepted mixture. If it is rejected, consider adopting the partner's weights."""
        meeting, averaging = self._exchange.meeting, self._averaging
        if meeting is None or meeting.theirs is None or not meeting.is_prepared or meeting.share <= 0:
            return []
        if self._different is not None:
            return self._move_clipped(ctx, meeting, event)
        if averaging.is_in_doubt(meeting, event):
            return self._measure(ctx, meeting)
        step, examples = self._own.step, self._config.examples(ctx)
        is_first = not averaging.mixing.knows(peer_text(meeting.partner))
        is_young = self._is_paced and self._youth.lasts(ctx, step - self._own.discarded, meeting.age)
        accepted = self._policy.accepts(ctx, meeting, event, is_young=is_young)
        # The final exchanges converge, so their effect says nothing, unless it keeps the models apart.
        if self._phase is Phase.RUN or (ctx.manifest.has_own_data and not accepted):
            ctx.pacing.outcomes.on_judged(meeting.partner, step, event.losses, is_used=accepted)
        if is_first or not accepted:
            ctx.pacing.stats.on_one_off(event.seconds)
        fields = {"peer": short(meeting.partner), "loss": event.losses[0], "mixed": event.losses[-1]}
        if not accepted:
            if self._timing and self._is_paced and self._policy.avoids(ctx, meeting):
                self._timing.on_refused(ctx, meeting)
            notes, check = [Note("refused", fields)], list[Effect]()
            if not math.isfinite(event.losses[0]):
                notes.append(Note("diverged", {"step": step}))
            is_stale = averaging.age.is_stale(meeting.their_age, meeting.age)
            if averaging.moves_all(meeting.turn) and not is_stale:
                like = meeting.mine if is_young and is_junior(ctx, meeting) else None
                check = self._catch_up.measure(meeting.theirs, examples, meeting.their_age, like)
            return [*notes, *check, *self._end(ctx)]
        share, replies = averaging.usual_share(meeting, event), list[Effect]()
        if self._phase is not Phase.RUN and self._policy.spoils_result(ctx, meeting, event):
            share = 0.0
        # With own texts, half-trained weights would be refused, so a smaller lead is worth adopting.
        ahead = averaging.age.at(step) + TEXT_APART if ctx.manifest.traits.pretrains else self._far_ahead
        may_adopt = (self._catch_up.may_join or is_young) and not meeting.is_fragment
        if may_adopt and self._timing is not None and meeting.their_age >= ahead:
            replies += self._catch_up.measure(meeting.theirs, examples, meeting.their_age)
        self._catch_up.may_join, self._has_averaged = False, True
        ctx.pacing.stats.on_merged(meeting.fragments)
        ctx.pacing.outcomes.on_merged()
        ctx.shared_state.average = LastAverage(ctx.now, meeting.partner, event.losses[0], event.losses[-1])
        note = Note("averaged", {"peer": short(meeting.partner), "loss": event.losses[-1]})
        return [*averaging.move(meeting, share), note, *replies, *self._end(ctx, succeeded=True)]

    def _move_clipped(self, ctx: Context, meeting: Meeting, event: inputs.Evaluated) -> list[Effect]:
        """Move towards the mixture as far as its distance allows, whatever its loss is here."""
        assert self._different is not None
        trains = self._phase is Phase.RUN
        scale = self._different.scale(ctx, meeting, event, trains=trains)
        is_used = scale > 0
        fields = {"peer": short(meeting.partner), "loss": event.losses[-1]}
        effects: list[Effect] = [Note("averaged" if is_used else "refused", fields)]
        if is_used:
            ctx.shared_state.average = LastAverage(
                ctx.now, meeting.partner, event.losses[0], event.losses[-1]
            )
        if not trains and ctx.scores.has_mixed and ctx.still_trains(meeting.partner):
            scale = 0.0  # or the partner's last steps would draw both to its data
        self._has_averaged |= is_used
        ctx.pacing.outcomes.on_judged(meeting.partner, self._own.step, (), is_used=is_used)
        effects += self._different.move(ctx, meeting, scale)
        effects += self._different.score(ctx, meeting, scale if trains else 0.0, self._config.report_s)
        effects += self._end(ctx, succeeded=is_used)
        return [*effects, SetTimer("steps", 0.0)] if self._is_waiting else effects

    def _end(self, ctx: Context, *, succeeded: bool = False) -> list[Effect]:
        """End an exchange that was completed or rejected."""
        meeting = self._exchange.end(ctx, succeeded=succeeded)
        if meeting is None:
            return []
        ctx.pacing.budget.spend(ctx.now, meeting.mine_bytes)
        if succeeded and self._phase is Phase.CONSENSUS:
            self._ending.on_averaged(meeting.partner, self._own.keep.offer)
        sent = receipt(meeting, ExchangeResult.USED if succeeded else ExchangeResult.REFUSED)
        if self._timing is not None and self._phase is Phase.RUN:
            self._timing.on_met(ctx, meeting)
            self._turns.begin(self._timing.turn, 0)
        elif meeting.is_initiator:
            self._turns.end()
        else:
            self._turns.meet(ctx.membership.trainers, ctx.me, meeting.partner, meeting.turn)
        return [*sent, *self._next_exchange(ctx)]

    def _fail(self, ctx: Context, why: str) -> list[Effect]:
        """Retry when a busy partner should be free, and eventually try another."""
        meeting = self._exchange.end(ctx, succeeded=False)
        if meeting is None:
            return []
        note = Note("exchange_failed", {"peer": short(meeting.partner), "reason": why})
        again = self._turns.fail() <= 2 * FAILURES_MAX or self._phase is Phase.CONSENSUS
        wait_s = ctx.rng.uniform(0.25, 0.75) * self._exchange.usual_s / meeting.fragments
        sent = receipt(meeting, ExchangeResult.NOT_RECEIVED) if why == DOWNLOAD_FAILED else []
        return [note, *sent, *([SetTimer("turn", wait_s)] if again else [])]

    # -- finishing ---------------------------------------------------------------------------------

    def _begin_settling(self, ctx: Context) -> list[Effect]:
        self._phase = PHASES[self._phase, "local steps done"]
        self._turns.forget()
        self._ending.begin_waiting(ctx)
        # This node may have missed the end, or the whole run.
        if ctx.count.planned and not (self._different and ctx.pacing.outcomes.is_mixing):
            self._catch_up.reopen()
        return [*self._own.evaluate("own"), SetTimer("turn", 0.0)]

    def _begin_consensus(self, ctx: Context) -> None:
        self._phase = PHASES[self._phase, "others done, or waited long enough"]
        self._timing = self._timing and ExchangeTimer()  # forget the partners' requests to wait
        self._turns.begin(
            self._turn_at(ctx.count.planned or self._own.step), self._ending.begin_averaging(ctx)
        )

    def _settle(self, ctx: Context) -> list[Effect]:
        """Wait for stragglers, average without training, and finish."""
        if self._phase is Phase.SETTLE:
            result = self._catch_up.fetch_furthest(ctx, 0, finished=True) if ctx.count.planned else []
            if self._ending.is_waiting(ctx) or (ctx.count.planned and self._catch_up.is_busy):
                return [*result, SetTimer("turn", 0.5)]
            self._begin_consensus(ctx)
        if self._phase is not Phase.CONSENSUS or self._exchange.meeting:
            return []
        if not self._ending.may_try(ctx) or self._turns.due <= 0:
            self._phase = PHASES[self._phase, "averaged often enough"]
            is_common = self._different is not None and self._different.is_common
            return self._own.evaluate("common" if is_common else "own")
        return self._ask(ctx)
