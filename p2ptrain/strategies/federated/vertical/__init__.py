"""Peers hold different columns of the same rows, and train one net that adds up what each says of a row.

Every peer trains a net of its own on its columns, towards what the others leave unexplained. After some
steps it publishes what its net now says of each of its rows, a few numbers a row, fetches that of the others,
and goes on. Columns, weights and names of rows never leave their owner. Who has no answers is told with these
numbers where to go, see `answers.py`.

Nobody coordinates, and nobody is needed: who is gone stays with what it said last, who is late is not waited
for, and what makes the own result worse is not taken over. Source: FedBCD 1912.11187, CoCoA+ 1502.03508.
"""

from enum import StrEnum

import msgspec
from msgspec import Struct

from p2ptrain.protocol.effects import (
    Adopt,
    Combine,
    Drop,
    Effect,
    Evaluate,
    Finish,
    Guide,
    OptimizerState,
    Publish,
    Send,
    SetTimer,
)
from p2ptrain.protocol.inputs import (
    Combined,
    Evaluated,
    Fetched,
    FetchFailed,
    LearnFailed,
    PeerUp,
    Published,
    TimerFired,
    Trained,
    TrainerReady,
)
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ref, Seconds, Slot, peer_from_text, short
from p2ptrain.strategies.federated.vertical.messages import Columns, Other, checksum
from p2ptrain.strategies.federated.vertical.partners import HOLDER, Answers, Given, Tables, Waiting
from p2ptrain.strategies.federated.vertical.row_matching import FOR, FOUND, NAMES, Rows, Wanted
from p2ptrain.strategy.contract import Context, Event, Told
from p2ptrain.strategy.download_queue import DownloadQueue
from p2ptrain.strategy.progress import Progress
from p2ptrain.strategy.robust_mixing import Mixing

REPEAT = 2.5
"""Others confirm within one `ask_again_s`: a word is repeated after so many times that."""

GOOD = Slot(Ref("good"))
"""The own weights when they were last measured and useful."""


class Phase(StrEnum):
    """Where a peer stands."""

    MATCH = "finding out which rows others have too"
    TRAIN = "training on the own columns"
    GIVE = "writing what the own columns say"
    WAIT = "waiting for what others' columns say"
    LAST = "own steps done, waiting for others' last word"
    DONE = "done"


class Memory(Struct, frozen=True):
    """What survives a restart of the program."""

    lr_scale: float
    round: int
    matched: tuple[int, ...]
    mixing: Mixing


class Holder:
    """One holder of columns.

    Args:
        round_steps: after so many steps others hear what came of them.
        examples: held-out ones on which others' words are measured.
        ask_again_s: a word that nobody confirmed is repeated after this.
        silence_s: who says nothing new for so long is not waited for at the end.
        has_pupils: whether those with other columns have no answers.
    """

    def __init__(
        self, *, round_steps: int, examples: int, ask_again_s: Seconds, silence_s: Seconds, has_pupils: bool
    ) -> None:
        self._round_steps, self._ask_again_s, self._has_pupils = round_steps, ask_again_s, has_pupils
        self._phase = Phase.MATCH
        self._own = Progress()
        self._part = self._round = 0
        self._intake: DownloadQueue[object] = DownloadQueue()
        self._rows, self._tables = Rows(self._intake), Tables(self._intake, examples)
        self._others: dict[PeerId, Other] = {}
        self._answers = Answers(self._others)
        self._waiting = Waiting(self._others, self._rows, self._answers, silence_s)
        self._given: Offer | None = None
        self._old: Offer | None = None
        self._is_ending = False
        self._began = 0.0

    def start(self, ctx: Context, ready: TrainerReady) -> list[Effect]:
        """Begin, or go on from the checkpoint."""
        self._own.take(ready)
        self._part = self._rows.part = ready.part
        self._tables.ranges = tuple(layer.ranges for layer in ready.layers)
        if ready.memory:
            memory = msgspec.msgpack.decode(ready.memory, type=Memory)
            self._own.lr_scale, self._round = memory.lr_scale, memory.round
            self._rows.matched = dict.fromkeys(memory.matched)
            self._tables.mixing = memory.mixing
        self._answers.are_here, self._answers.has_goals = ready.has_answers, self._round > 0
        self._tables.believed = None if ready.has_answers else HOLDER
        effects = [Combine("good", GOOD, ((1.0, OWN),)), *self._rows.begin(ctx.now), SetTimer("look", 0.0)]
        return [*effects, self._publish("goals")] if self._has_pupils and self._part == HOLDER else effects

    def memory(self) -> bytes:
        """Keep what is known of others' rows, and of their honesty."""
        matched = tuple(self._rows.matched)
        return msgspec.msgpack.encode(Memory(self._own.lr_scale, self._round, matched, self._tables.mixing))

    def activity(self) -> str:
        """Say what goes on, and for whom is waited."""
        if self._phase is Phase.MATCH and not self._others:
            return "waiting for others, who have the other columns"
        if self._phase is Phase.MATCH and not self._answers.can_train:
            return f"{self._phase}, and waiting for {self._answers.holder()}"
        if self._phase is Phase.WAIT and self._answers.are_missed():
            return f"waiting for {self._answers.holder()}"
        awaited = [short(peer) for peer, other in self._others.items() if not other.is_fresh]
        is_waiting = self._phase in (Phase.WAIT, Phase.LAST) and awaited
        return f"{self._phase}: {', '.join(awaited[:3])}" if is_waiting else str(self._phase)

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        """Answer an event, and go on if nothing is waited for any more."""
        return [*self._answer(ctx, event), *self._go_on(ctx)]

    def _answer(self, ctx: Context, event: Event) -> list[Effect]:
        match event:
            case Told(sender=sender, message=Columns() as word):
                return self._hear(ctx, sender, word)
            case Fetched(blob=blob):
                return [*self._on_fetched(blob), *self._intake.go_on(ctx)]
            case FetchFailed(blob=blob):
                return self._on_lost(ctx, blob)
            case PeerUp(peer=peer) if ctx.is_partner(peer):
                return self._tell(ctx, peer)
            case TimerFired(key="look"):
                return self._look(ctx)
            case Published():
                return self._on_published(ctx, event)
            case Combined(tag=tag) if tag.startswith(FOUND):
                part, _, text = tag.removeprefix(FOUND).partition(" ")
                peer = peer_from_text(text)
                other = self._others.setdefault(peer, Other(ctx.now))
                return [*self._rows.on_found(ctx.now, int(part), other), *self._tell(ctx, peer)]
            case Evaluated() | LearnFailed() if self._tables.awaits(event.tag):
                return self._on_tried(ctx, event)
            case Evaluated(tag="own") if self._phase is Phase.GIVE:
                return self._on_measured(ctx, event)
            case Evaluated(tag="last") if self._phase is Phase.LAST:
                return self._end(ctx, event)
            case Trained() if self._phase is Phase.TRAIN:
                return self._on_trained(ctx, event)
            case LearnFailed(tag="train" | "own" | "given") if self._phase in (Phase.TRAIN, Phase.GIVE):
                return self._wait(ctx)
            case LearnFailed(tag="last") if self._phase is Phase.LAST:
                return self._end(ctx, None)
            case LearnFailed(tag=tag) if tag.startswith(FOR):
                self._rows.on_not_blinded(ctx, self._others[peer_from_text(tag.removeprefix(FOR))])
                return []
            case _:
                return []

    # -- words -------------------------------------------------------------------------------------

    def _word(self, other: Other) -> Columns:
        """Return where this peer stands, for another one."""
        given, said = self._given, other.said
        word = Columns(
            part=self._part,
            matched=said is not None and said.part in self._rows.matched,
            round=self._round,
            given=given.blob if given else None,
            given_bytes=given.size_bytes if given else 1,
            last=self._phase in (Phase.LAST, Phase.DONE),
            heard=checksum(said),
        )
        return msgspec.structs.replace(word, **self._rows.tell(other))

    def _tell(self, ctx: Context, *peers: PeerId) -> list[Effect]:
        """Say something to those who have not confirmed it."""
        effects: list[Effect] = []
        for peer in filter(ctx.trusts, peers):
            other = self._others.setdefault(peer, Other(ctx.now))
            other.told, other.is_waiting = ctx.now, False
            effects.append(Send(peer, self._word(other)))
        return effects

    def _hear(self, ctx: Context, peer: PeerId, word: Columns) -> list[Effect]:
        """Take in where another stands."""
        if not ctx.is_trusted_partner(peer):
            return []
        other = self._others.setdefault(peer, Other(ctx.now))
        other.hear(ctx.now, word)
        return self._want(ctx, peer, other)

    def _want(self, ctx: Context, peer: PeerId, other: Other) -> list[Effect]:
        """Fetch what a peer has and this one lacks."""
        effects = self._rows.look(ctx, peer, other)
        if self._phase is not Phase.DONE and self._rows.has_found(other):
            effects += self._tables.look(ctx, peer, other)
        return effects

    def _look(self, ctx: Context) -> list[Effect]:
        """Once in a while: confirm what was said, repeat what is not confirmed, fetch what did not come."""
        effects: list[Effect] = [SetTimer("look", self._ask_again_s)]
        if ctx.paused:
            return effects
        for peer in ctx.partners():
            other = self._others.setdefault(peer, Other(ctx.now))
            effects += self._want(ctx, peer, other)
            is_due = ctx.now - other.told > REPEAT * self._ask_again_s
            if other.is_waiting or (is_due and other.confirmed != checksum(self._word(other))):
                effects += self._tell(ctx, peer)
        return [*effects, *self._rows.renew(ctx, list(self._others.values())), *self._intake.go_on(ctx)]

    # -- what others have --------------------------------------------------------------------------

    def _on_fetched(self, blob: BlobId) -> list[Effect]:
        wanted = self._intake.take(blob)
        if wanted is None:
            return []
        match wanted.what:
            case Wanted() as names:
                return self._rows.on_fetched(names, self._others[names.peer], blob)
            case Given() as given if self._phase is not Phase.DONE:
                return self._tables.on_fetched(given, blob)
            case _:
                return []

    def _on_lost(self, ctx: Context, blob: BlobId) -> list[Effect]:
        wanted = self._intake.fail(ctx, blob)
        if wanted is not None and isinstance(wanted.what, Wanted):
            self._rows.on_lost(wanted.what, self._others[wanted.what.peer])
        return []

    def _on_published(self, ctx: Context, event: Published) -> list[Effect]:
        offer = Offer(event.blob, event.size_bytes, 0.0)
        if event.tag == NAMES:
            self._rows.on_named(ctx.now, offer)
            return self._tell(ctx, *ctx.partners())
        if event.tag.startswith(FOR):
            peer = peer_from_text(event.tag.removeprefix(FOR))
            other = self._others.setdefault(peer, Other(ctx.now))  # asked for before the trainer died
            effects = self._rows.on_blinded(ctx.now, offer, peer, other)
            return [*effects, *self._tell(ctx, peer)]
        if event.tag == "goals" or (event.tag == "given" and self._phase is Phase.GIVE):
            old, self._old, self._given = self._old, self._given, offer
            self._round += 1
            told = self._wait(ctx) if event.tag == "given" else self._tell(ctx, *ctx.partners())
            return [*([Drop(old.blob)] if old else []), *told]
        return []

    def _on_tried(self, ctx: Context, event: Evaluated | LearnFailed) -> list[Effect]:
        given, effects = self._tables.on_measured(event if isinstance(event, Evaluated) else None)
        if given is not None:
            other = self._others[given.peer]
            other.taken, other.is_fresh, other.is_late = max(other.taken, given.round), True, False
            self._answers.has_goals |= given.part == HOLDER and isinstance(event, Evaluated)
        return effects if self._phase is not Phase.DONE else []

    # -- the own steps -----------------------------------------------------------------------------

    def _go_on(self, ctx: Context) -> list[Effect]:
        """Take the next steps, or end, if nobody is waited for."""
        if ctx.paused or self._tables.is_busy:
            return []
        if self._phase is Phase.MATCH and self._answers.can_train and self._waiting.is_met(ctx):
            return self._train(ctx)
        if self._phase is Phase.WAIT and self._waiting.is_over(ctx):
            return self._train(ctx)
        if self._phase is Phase.LAST and not self._is_ending and self._waiting.is_complete(ctx):
            self._is_ending = True
            return [Evaluate("last", (OWN,))]
        return []

    def _train(self, ctx: Context) -> list[Effect]:
        if self._own.is_done(ctx):
            self._phase = Phase.LAST
            return self._tell(ctx, *ctx.partners())
        self._phase, self._began = Phase.TRAIN, ctx.now
        parts = dict.fromkeys(
            other.said.part for other in self._waiting.active(ctx) if other.said and not other.said.last
        )
        for other in self._others.values():
            other.is_fresh = False
        train = self._own.train(ctx, ctx.pacing.round_steps(ctx, self._round_steps))
        return [msgspec.structs.replace(train, guide=Guide(others=len(parts)))]

    def _on_trained(self, ctx: Context, event: Trained) -> list[Effect]:
        self._own.take(event)
        self._phase, self._waiting.round_s = Phase.GIVE, ctx.now - self._began
        return [Evaluate("own", (OWN,))]

    def _publish(self, tag: str) -> Publish:
        return Publish(tag, OWN, ranges=self._tables.ranges[self._part])

    def _on_measured(self, ctx: Context, event: Evaluated) -> list[Effect]:
        """Give what came of the steps, or go back if they were useless."""
        if not self._answers.measure(ctx, self._own, event):
            note = self._own.diverge()
            back = Adopt("back", GOOD, OptimizerState.RESET, self._own.lr_scale)
            return [note, back, self._publish("given")]
        return [Combine("good", GOOD, ((1.0, OWN),)), self._publish("given"), *self._own.tell()]

    def _wait(self, ctx: Context) -> list[Effect]:
        self._phase, self._waiting.since = Phase.WAIT, ctx.now
        return self._tell(ctx, *ctx.partners())

    def _end(self, ctx: Context, event: Evaluated | None) -> list[Effect]:
        if event is not None:
            self._answers.measure(ctx, self._own, event)
        self._phase = Phase.DONE
        said = sum(other.taken > 0 for other in self._others.values())
        return [*self._own.tell(), Finish(f"all steps done; {said} others' columns have a say in the result")]
