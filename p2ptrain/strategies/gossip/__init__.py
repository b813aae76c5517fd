"""Gossip averaging: after every few steps two peers meet in the middle of their weights.

Both publish a snapshot, fetch the other's, and move by half of the difference, while training goes on:
own <- own + (theirs - mine) / 2, so that the sum over both is kept. Before that each measures the
mixture on its own held-out data; whose weights keep making things worse is refused (robust mixing), and
no step is longer than is usual. Who meets whom follows from a count of turns, so that two peers ask
each other; who is late or away is replaced. At the end the peers wait for each other and average a few
times without training. Sources: D-PSGD, Lian 2017; who meets whom, after Ying 2021.

Settings change what is done with the two: outer momentum (noloco.py), a piece of the weights a turn
(fragments.py), partners by chance, and giving without asking back: own <- (w own + m theirs) / (w + m),
w <- w + m, where m is half of the giver's w (push-sum, gifts.py).
"""

import math
from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Effect, Finish, Note, Send, SetTimer
from p2ptrain.protocol.messages import Message, Offer
from p2ptrain.protocol.types import PeerId, peer_text, short
from p2ptrain.strategies.gossip.averaging import Age, Averaging, SlowWeights
from p2ptrain.strategies.gossip.config import Config
from p2ptrain.strategies.gossip.exchange import (
    Answer,
    Busy,
    Exchange,
    Heard,
    Meeting,
    Swap,
    say_swap,
)
from p2ptrain.strategies.gossip.push_sum import Gifts, Give, Took, say_give
from p2ptrain.strategies.gossip.state import PHASES, Memory, Phase, Timing
from p2ptrain.strategy import progress
from p2ptrain.strategy.catch_up import AHEAD_ROUNDS, CatchUp
from p2ptrain.strategy.contract import Context, Event, Told
from p2ptrain.strategy.finalisation import settle_s
from p2ptrain.strategy.pairing import Circle, Draws, Turns
from p2ptrain.strategy.progress import BestCheckpoint, Progress
from p2ptrain.swarm import report_gossip

FAILURES_MAX = 3
"""After so many failures others are asked, after twice as many the next round is waited for (guess)."""

MESSAGES: tuple[type[Message], ...] = (Swap, Answer, Busy, Give, Took)


class Strategy:
    """One peer's averaging."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._phase = Phase.RUN
        self._own = Progress()
        self._turns = Turns()
        self._gives = config.mode == "push_sum"
        self._exchange = Exchange(config.ask_again_s, config.timeout_s, say_give if self._gives else say_swap)
        self._gifts = Gifts(config.ask_again_s, config.timeout_s)
        self._newcomer = CatchUp()
        self._timing: Timing | None = None
        self._has_averaged = False
        age = Age(AHEAD_ROUNDS * config.round_steps, config.alike_from)
        slow = SlowWeights(config.outer, config.b, config.g)
        self._averaging = Averaging(slow, age, config.fragments, config.exchanges)
        self._began, self._settle_until, self._tries_left = 0.0, 0.0, 0

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        """Train from the common start, or go on from the checkpoint."""
        manifest, averaging = ctx.manifest, self._averaging
        self._own.take(ready)
        self._began = ctx.now
        self._timing = Timing() if self._config.is_paced and manifest.formation == "static" else None
        self._newcomer.may_join = ready.step == 0
        if self._config.partners == "random":
            self._turns = Draws(ctx.rng)
        elif self._gives:
            self._turns = Circle()
        if ready.memory:
            memory = msgspec.msgpack.decode(ready.memory, type=Memory)
            averaging.mixing, self._own.keep = memory.mixing, BestCheckpoint(ctx.best_kept(memory.keep))
            self._gifts.mass.now, averaging.age.more = memory.mass, memory.older
            self._own.lr_scale, self._has_averaged = memory.lr_scale, memory.has_averaged
        begun = averaging.start(manifest.seed, ready.numbers, self._turn_at(manifest.steps))
        return [*begun, *self._next_round(ctx)]

    def memory(self) -> bytes:
        """Keep the best offer, the peers' scores, the usual distances, mass, age and learning rate."""
        aside = self._exchange.meeting.mass if self._exchange.meeting else 0.0
        mass, averaging = self._gifts.mass.now + aside, self._averaging
        own, older = self._own, averaging.age.more
        return msgspec.msgpack.encode(
            Memory(own.keep.offer, averaging.mixing, mass, older, own.lr_scale, self._has_averaged)
        )

    def activity(self) -> str:
        """Say what goes on."""
        if self._exchange.meeting is not None:
            return f"exchanging weights with {short(self._exchange.meeting.partner)}"
        return str(self._phase)

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        """Answer an event."""
        caught = self._newcomer.handle(
            event, self._config.examples(ctx), may_adopt=self._phase is not Phase.DONE
        )
        if caught is not None:
            jumps = caught and isinstance(event, inputs.Evaluated)
            return [*caught, *self._averaging.jump(self._own.step, self._newcomer.age)] if jumps else caught
        answer = ANSWERS.get(type(event))
        return answer(self, ctx, event) if answer is not None else []

    def _on_trained(self, ctx: Context, event: inputs.Trained) -> list[Effect]:
        self._own.take(event)
        return self._next_round(ctx)

    def _on_evaluated(self, ctx: Context, event: inputs.Evaluated) -> list[Effect]:
        if event.tag == "own":
            return self._on_own_loss(ctx, event)
        for exchange in (self._exchange, self._gifts.taking):
            if event.tag == exchange.tag("mix"):
                return self._on_mixture(ctx, exchange, event)
        return []

    def _on_written(self, ctx: Context, event: inputs.Published | inputs.LearnFailed) -> list[Effect]:
        """Weights were written, or something failed."""
        if event.tag != progress.TAG:
            return self._heed(ctx, event)
        told = self._own.tell() if self._own.keep.on_written(event) else []
        return [*told, *self._finish()]

    def _on_timer(self, ctx: Context, event: inputs.TimerFired) -> list[Effect]:
        if event.key != "turn":
            return self._heed(ctx, event)
        return self._go_on(ctx) if self._phase is Phase.RUN else self._settle(ctx)

    def _heed(self, ctx: Context, event: Event) -> list[Effect]:
        """Let the meetings under way know."""
        effects: list[Effect] = []
        for exchange in (self._exchange, self._gifts.taking):
            said = exchange.handle(ctx, event)
            effects += said if isinstance(said, list) else self._fail(ctx, exchange, said.why)
        return effects

    def _on_told(self, ctx: Context, told: Told) -> list[Effect]:
        sender, message = told.sender, told.message
        match message:
            case Swap() if not self._gives:
                return self._on_swap(ctx, sender, message)
            case Answer() if not self._gives and self._exchange.is_with(sender, message.number):
                return self._exchange.answer(ctx, Offer(message.blob, message.size_bytes, 0.0), message.age)
            case Busy() if self._exchange.is_with(sender, message.number):
                return self._on_busy(ctx, sender, message)
            case Give() if self._gives:
                return self._on_give(ctx, sender, message)
            case Took() if self._gives:
                return self._on_took(ctx, sender, message)
            case _:
                return []

    # -- rounds ------------------------------------------------------------------------------------

    def _next_round(self, ctx: Context) -> list[Effect]:
        """Start an exchange with a snapshot of now, then train on without waiting for it."""
        if self._phase is not Phase.RUN:
            return []
        if self._own.is_done(ctx):
            return self._begin_settling(ctx)
        effects = self._own.look_if_due(ctx, self._config.report_s)
        effects += self._newcomer.look(ctx, self._own.step + AHEAD_ROUNDS * self._config.round_steps)
        measured = self._own.step > 0 and math.isfinite(self._own.loss)
        if measured and not (self._exchange.meeting and self._exchange.meeting.starter):
            if self._timing is None:
                self._turns.begin(self._turn_at(self._own.step), self._config.exchanges)
            effects += self._go_on(ctx)
        config = self._config
        steps = config.round_steps if self._timing is None else self._timing.steps(ctx)
        train = self._own.train_together(ctx, steps, scales=config.scale_lr and not config.outer)
        return [*effects, train if self._timing is None else replace(train, round=0)]

    def _on_own_loss(self, ctx: Context, event: inputs.Evaluated) -> list[Effect]:
        if not self._own.measure(event):
            return [*self._recover(ctx), *self._finish()]
        return self._own.propose() or [*self._own.tell(), *self._finish()]

    def _finish(self) -> list[Effect]:
        how = "averaged with the others" if self._has_averaged else "trained alone"
        return [Finish(f"all steps done; {how}")] if self._phase is Phase.DONE else []

    def _recover(self, ctx: Context) -> list[Effect]:
        """Training diverged: go back to the last weights that were good, or to the common start."""
        if self._phase is Phase.DONE:
            return [self._own.diverge()]
        back = self._own.recover(ctx, ctx.manifest.seed)
        return [*back, *self._averaging.jump(self._own.step, None)]

    # -- who meets whom ----------------------------------------------------------------------------

    def _turn_at(self, step: int) -> int:
        """Peers with equal steps come to equal turns."""
        return step if self._timing else step // self._config.round_steps * self._config.exchanges

    def _go_on(self, ctx: Context) -> list[Effect]:
        """Begin what is still due."""
        free = self._phase is Phase.RUN and self._exchange.meeting is None
        if free and self._timing is not None and self._turns.due <= 0:
            if wait_s := self._timing.wait_s(ctx):
                return [SetTimer("turn", wait_s)]
            self._turns.begin(self._timing.turn, 0 if ctx.paused else 1)
        return self._ask(ctx) if free and self._turns.due > 0 else self._wake()

    def _wake(self) -> list[Effect]:
        """At the end, see what is next."""
        return [SetTimer("turn", 0.0)] if self._phase is Phase.CONSENSUS else []

    def _ask(self, ctx: Context) -> list[Effect]:
        members, turns, waits = ctx.membership.trainers, self._turns, self._phase is Phase.CONSENSUS
        if turns.is_met or (waits and turns.is_free(members, ctx.me)):
            turns.end()
            return self._go_on(ctx)
        partner = turns.partner(members, ctx.me, lambda p: self._is_fit(ctx, p), FAILURES_MAX)
        if partner is None or (self._gives and not self._gifts.mass.is_enough(at_end=waits)):
            return [SetTimer("turn", 0.5)] if waits else []
        mass = self._gifts.mass.set_aside() if self._gives else 0.0
        number = self._exchange.next_number
        return self._meet(ctx, self._exchange, Meeting(partner, number, turns.now, True, ctx.now, mass=mass))

    def _is_fit(self, ctx: Context, peer: PeerId) -> bool:
        """Mass given to whom nobody takes any from would be gone."""
        welcome = not self._gives or self._averaging.mixing.welcomes(peer_text(peer))
        is_ready = self._timing is None or self._timing.may_ask(ctx.now, peer)
        return welcome and is_ready and ctx.is_trusted_partner(peer)

    def _on_swap(self, ctx: Context, sender: PeerId, swap: Swap) -> list[Effect]:
        offer = Offer(swap.blob, swap.size_bytes, 0.0)
        question = Meeting(sender, swap.number, swap.turn, False, ctx.now, their_age=swap.age, theirs=offer)
        if self._phase is Phase.DONE:
            return self._answer_when_done(sender, swap)
        if not ctx.trusts(sender):
            return [Send(sender, Busy(swap.number))]
        self._hear_of_turn(ctx, swap.turn)
        awaited = self._turns.reaches(swap.turn)
        if self._phase is Phase.CONSENSUS and awaited:
            return []
        before, heard = self._exchange.turn, self._exchange.hear(ctx.me, question)
        if heard is Heard.BUSY:
            return [] if awaited else [Send(sender, Busy(swap.number))]
        paces = self._exchange.meeting is None and self._phase is Phase.RUN
        if paces and self._timing and (wait_s := self._timing.wait_s(ctx, is_asked=True)):
            return [Send(sender, Busy(swap.number, wait_s))]
        if heard is Heard.NEW or not self._averaging.shows_alike(before, self._exchange.turn):
            return self._meet(ctx, self._exchange, question)
        return self._exchange.show(ctx)

    def _on_busy(self, ctx: Context, sender: PeerId, busy: Busy) -> list[Effect]:
        if self._timing is None or not busy.wait_s:
            return self._fail(ctx, self._exchange, "busy")
        self._timing.on_busy(ctx.now, sender, busy.wait_s)
        self._exchange.end(ctx, well=False)
        return self._go_on(ctx)

    def _hear_of_turn(self, ctx: Context, turn: int) -> None:
        """Others average already without training."""
        if self._phase is Phase.SETTLE and turn >= self._turn_at(self._own.step):
            self._begin_consensus(ctx)

    def _answer_when_done(self, sender: PeerId, swap: Swap) -> list[Effect]:
        """Late ones may still come to the result; the result itself stays."""
        offer = self._own.keep.offer
        if offer is None:
            return [Send(sender, Busy(swap.number))]
        age = self._averaging.age.at(self._own.step)
        return [Send(sender, Answer(swap.number, offer.blob, offer.size_bytes, age))]

    def _on_give(self, ctx: Context, sender: PeerId, give: Give) -> list[Effect]:
        if self._phase is Phase.DONE:
            age = self._averaging.age.at(self._own.step)
            return self._gifts.give_result(sender, give, self._own.keep.offer, age)
        self._hear_of_turn(ctx, give.turn)
        gift = self._gifts.hear(ctx, sender, give)
        return self._meet(ctx, self._gifts.taking, gift) if isinstance(gift, Meeting) else gift

    def _on_took(self, ctx: Context, sender: PeerId, took: Took) -> list[Effect]:
        if not self._exchange.is_with(sender, took.number):
            self._gifts.mass.on_late(sender, took.number, took.mass)
            return []
        meeting = self._exchange.end(ctx, well=took.mass > 0)
        self._gifts.mass.settle(meeting.mass if meeting else 0.0, took.mass)
        self._turns.end()
        return [Note("given", {"peer": short(sender), "mass": took.mass}), *self._go_on(ctx)]

    # -- what is done with the two -----------------------------------------------------------------

    def _meet(self, ctx: Context, exchange: Exchange, meeting: Meeting) -> list[Effect]:
        """Take a snapshot of now."""
        timer, tag = exchange.begin(meeting), exchange.tag("swap")
        meeting.age = self._averaging.age.at(self._own.step)
        if meeting.shows:
            return [*self._averaging.write(tag, meeting.turn, ctx.pacing.weights_codec), *timer]
        return [*self._averaging.keep(tag), *timer, *exchange.show(ctx)]

    def _on_fetched(self, ctx: Context, event: inputs.Fetched) -> list[Effect]:
        for exchange in (self._exchange, self._gifts.taking):
            if exchange.meeting is not None and exchange.is_complete(event.blob):
                return self._measure(ctx, exchange, exchange.meeting, quick=self._timing is not None)
        return []

    def _measure(
        self, ctx: Context, exchange: Exchange, meeting: Meeting, *, quick: bool = False
    ) -> list[Effect]:
        meeting.until = math.inf  # until it is measured
        ratio = self._averaging.age.ratio(meeting.age, meeting.their_age)
        ratio = ctx.pacing.weight_of(meeting.partner) if ratio == 1 else ratio
        meeting.share = self._gifts.share(meeting, ratio) if self._gives else ratio / (1 + ratio)
        return self._averaging.measure(exchange.tag("mix"), meeting, self._config.examples(ctx), quick=quick)

    def _on_mixture(self, ctx: Context, exchange: Exchange, event: inputs.Evaluated) -> list[Effect]:
        """Move as far as is usual at most, or look at theirs alone."""
        meeting, averaging = exchange.meeting, self._averaging
        if meeting is None or meeting.theirs is None or not meeting.is_prepared or meeting.share <= 0:
            return []
        if averaging.is_in_doubt(event):
            return self._measure(ctx, exchange, meeting)
        fields = {"peer": short(meeting.partner), "loss": event.losses[0], "mixed": event.losses[-1]}
        if not averaging.accepts(meeting, event, self._config.unlike * ctx.manifest.has_own_data):
            notes, look = [Note("refused", fields)], list[Effect]()
            if not math.isfinite(event.losses[0]):
                notes.append(Note("diverged", {"step": self._own.step}))
            if averaging.moves_all(meeting.turn):
                look = self._newcomer.measure(meeting.theirs, self._config.examples(ctx), meeting.their_age)
            return [*notes, *look, *self._end(ctx, exchange)]
        share, told = averaging.usual_share(meeting, event), list[Effect]()
        if self._phase is not Phase.RUN and ctx.pacing.weight_of(meeting.partner) < 1:
            share = 0.0  # a slow partner is still at a high learning rate, and would spoil the result
        if self._gives:
            part, took = self._gifts.take(meeting, share * meeting.share)
            share, told = part / meeting.share, [took]
        self._newcomer.may_join, self._has_averaged = False, True
        ctx.pacing.gauges.on_merged()
        note = Note("averaged", {"peer": short(meeting.partner), "loss": event.losses[-1]})
        return [*averaging.move(meeting, share), note, *told, *self._end(ctx, exchange, well=True)]

    def _end(self, ctx: Context, exchange: Exchange, *, well: bool = False) -> list[Effect]:
        """The exchange took place, or its weights were refused."""
        meeting = exchange.end(ctx, well=well)
        if meeting is None:
            return []
        ctx.pacing.budget.spend(ctx.now, meeting.mine_bytes)
        if self._gives:
            refused = [] if well else [self._gifts.take(meeting, 0.0)[1]]
            return [*refused, *self._wake()]
        if self._timing is not None and self._phase is Phase.RUN:
            self._timing.on_met(ctx, meeting)
            self._turns.begin(self._timing.turn, 0)
        elif meeting.starter:
            self._turns.end()
        else:
            self._turns.meet(ctx.membership.trainers, ctx.me, meeting.partner, meeting.turn)
        return self._go_on(ctx)

    def _fail(self, ctx: Context, exchange: Exchange, why: str) -> list[Effect]:
        """Ask again when a busy partner should be free, and in the end somebody else."""
        meeting = exchange.end(ctx, well=False)
        if meeting is None:
            return []
        note = Note("exchange_failed", {"peer": short(meeting.partner), "reason": why})
        if exchange is self._gifts.taking:
            return [note, Send(meeting.partner, Busy(meeting.number)), *self._wake()]
        if self._gives:
            self._gifts.mass.give_up(meeting.partner, meeting.number, meeting.mass)
        again = self._turns.fail() <= 2 * FAILURES_MAX or self._phase is Phase.CONSENSUS
        wait_s = ctx.rng.uniform(0.25, 0.75) * exchange.usual_s
        return [note, *([SetTimer("turn", wait_s)] if again else [])]

    # -- the end -----------------------------------------------------------------------------------

    def _begin_settling(self, ctx: Context) -> list[Effect]:
        self._phase = PHASES[self._phase, "own steps done"]
        self._turns.forget()
        self._settle_until = ctx.now + settle_s(self._config.settle_s, ctx.now - self._began)
        return [*self._own.look("own"), SetTimer("turn", 0.0)]

    def _begin_consensus(self, ctx: Context) -> None:
        self._phase = PHASES[self._phase, "others done, or waited long enough"]
        self._timing = self._timing and Timing()  # partners that have ended rest no more
        partners = len(ctx.partners())
        due = self._config.consensus * report_gossip.turns(partners + 1) if partners else 0
        if partners == 1 and ctx.manifest.fine_tunes:  # a pair agrees in one exchange, and these are in f32
            due = min(due, 2)
        self._turns.begin(self._turn_at(self._own.step), due)
        self._tries_left = 4 * due

    def _settle(self, ctx: Context) -> list[Effect]:
        """Wait for the slower ones, average without training, and finish."""
        partners = ctx.partners()
        if self._phase is Phase.SETTLE:
            if ctx.now < self._settle_until and any(map(ctx.still_trains, partners)):
                return [SetTimer("turn", 0.5)]
            self._begin_consensus(ctx)
        if self._phase is not Phase.CONSENSUS or self._exchange.meeting or self._gifts.taking.meeting:
            return []
        self._tries_left -= 1
        if self._turns.due <= 0 or self._tries_left < 0 or not partners:
            self._phase = PHASES[self._phase, "averaged often enough"]
            return self._own.look("own")
        return self._ask(ctx)


ANSWERS: dict[type[Event], Callable[[Strategy, Context, Any], list[Effect]]] = {
    Told: Strategy._on_told,
    inputs.Trained: Strategy._on_trained,
    inputs.Evaluated: Strategy._on_evaluated,
    inputs.Published: Strategy._on_written,
    inputs.LearnFailed: Strategy._on_written,
    inputs.Fetched: Strategy._on_fetched,
    inputs.FetchFailed: Strategy._heed,
    inputs.TimerFired: Strategy._on_timer,
    inputs.PeerDown: Strategy._heed,
}
"""All other events mean nothing here: reports are looked at when a round begins."""
