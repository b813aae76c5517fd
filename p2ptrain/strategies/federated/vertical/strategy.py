"""A member's side of vertical federated learning."""

from enum import StrEnum

import msgspec
from msgspec import Struct

from p2ptrain.coordination.bookkeeping import copy_to, offer_of
from p2ptrain.coordination.contract import Context, Event, PeerMessage
from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.coordination.progress import Progress
from p2ptrain.coordination.robust_mixing import RobustMixing
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import (
    Adopt,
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
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ref, Slot, peer_from_text, short
from p2ptrain.strategies.federated.protocol import USUAL_STEPS, Columns, Config, checksum
from p2ptrain.strategies.federated.vertical.partners import (
    LABEL_PART,
    LabelSource,
    PartyTimeouts,
    TableId,
    TableValidator,
)
from p2ptrain.strategies.federated.vertical.row_matching import (
    BLIND_TAG,
    IDS_TAG,
    MATCH_TAG,
    IdDownload,
    Party,
    RowMatcher,
)

REPEAT = 2.5
"""Peers acknowledge within `ask_again_s`. A message is repeated after this multiple of it."""

GOOD = Slot(Ref("good"))
"""The last local weights with a finite loss."""


class Phase(StrEnum):
    MATCH = "matching rows with peers"
    TRAIN = "training on the local columns"
    PUBLISH = "publishing the local outputs"
    WAIT = "waiting for peers' outputs"
    LAST = "local steps done, waiting for peers' final outputs"
    DONE = "done"


class Memory(Struct, frozen=True):
    """State that survives a restart."""

    lr_scale: float
    round: int
    matched: tuple[int, ...]
    mixing: RobustMixing


class VerticalStrategy:
    """One party, which holds some of the columns."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._phase = Phase.MATCH
        self._own = Progress()
        self._part = self._round = 0
        self._downloads: DownloadQueue[object] = DownloadQueue()
        self._rows = RowMatcher(self._downloads)
        self._tables = TableValidator(self._downloads, config.examples)
        self._parties: dict[PeerId, Party] = {}
        self._labels = LabelSource(self._parties)
        self._waiting = PartyTimeouts(self._parties, self._rows, self._labels, config.silence_s)
        self._table: Offer | None = None
        self._previous_table: Offer | None = None
        self._is_ending = False
        self._began = 0.0

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        self._own.update(ready)
        self._part = self._rows.part = ready.part
        self._tables.ranges = tuple(layer.ranges for layer in ready.layers)
        if ready.memory:
            memory = msgspec.msgpack.decode(ready.memory, type=Memory)
            self._own.lr_scale, self._round = memory.lr_scale, memory.round
            self._rows.matched = dict.fromkeys(memory.matched)
            self._tables.mixing = memory.mixing
        self._labels.are_here, self._labels.has_targets = ready.has_answers, self._round > 0
        self._tables.believed = None if ready.has_answers else LABEL_PART
        effects = [copy_to("good", GOOD, OWN), *self._rows.begin(ctx.now), SetTimer("look", 0.0)]
        sends_targets = self._config.answers == "one" and self._part == LABEL_PART
        return [*effects, self._publish("goals")] if sends_targets else effects

    def memory(self) -> bytes:
        matched = tuple(self._rows.matched)
        return msgspec.msgpack.encode(Memory(self._own.lr_scale, self._round, matched, self._tables.mixing))

    def activity(self) -> str:
        if self._phase is Phase.MATCH and not self._parties:
            return "waiting for peers with the other columns"
        if self._phase is Phase.MATCH and not self._labels.can_train:
            return f"{self._phase}, and waiting for {self._labels.holder()}"
        if self._phase is Phase.WAIT and self._labels.are_missed():
            return f"waiting for {self._labels.holder()}"
        awaited = [short(peer) for peer, party in self._parties.items() if not party.is_fresh]
        is_waiting = self._phase in (Phase.WAIT, Phase.LAST) and awaited
        return f"{self._phase}: {', '.join(awaited[:3])}" if is_waiting else str(self._phase)

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        return [*self._dispatch(ctx, event), *self._proceed(ctx)]

    def _dispatch(self, ctx: Context, event: Event) -> list[Effect]:
        match event:
            case PeerMessage(sender=sender, message=Columns() as message):
                return self._on_message(ctx, sender, message)
            case inputs.Fetched(blob=blob):
                return [*self._on_fetched(blob), *self._downloads.go_on(ctx)]
            case inputs.FetchFailed(blob=blob):
                lost = self._downloads.fail(ctx, blob)
                if lost is not None and isinstance(lost.what, IdDownload) and not lost.what.is_ours:
                    self._parties[lost.what.peer].asked = None  # so that they are requested again
            case inputs.PeerUp(peer=peer) if ctx.is_partner(peer):
                return self._send_state(ctx, peer)
            case inputs.TimerFired(key="look"):
                return self._tick(ctx)
            case inputs.Published():
                return self._on_published(ctx, event)
            case inputs.Combined(tag=tag) if tag.startswith(MATCH_TAG):
                part, _, text = tag.removeprefix(MATCH_TAG).partition(" ")
                peer = peer_from_text(text)
                party = self._parties.setdefault(peer, Party(ctx.now))
                return [*self._rows.on_found(ctx.now, int(part), party), *self._send_state(ctx, peer)]
            case inputs.Evaluated() | inputs.LearnFailed() if self._tables.awaits(event.tag):
                return self._on_table_evaluated(event)
            case inputs.Evaluated(tag="own") if self._phase is Phase.PUBLISH:
                return self._on_evaluated(ctx, event)
            case inputs.Evaluated(tag="last") if self._phase is Phase.LAST:
                return self._end(ctx, event)
            case inputs.Trained() if self._phase is Phase.TRAIN:
                return self._on_trained(ctx, event)
            case inputs.LearnFailed(tag="train" | "own" | "given"):
                return self._wait(ctx) if self._phase in (Phase.TRAIN, Phase.PUBLISH) else []
            case inputs.LearnFailed(tag="last") if self._phase is Phase.LAST:
                return self._end(ctx, None)
            case inputs.LearnFailed(tag=tag) if tag.startswith(BLIND_TAG):
                self._rows.on_not_blinded(ctx, self._parties[peer_from_text(tag.removeprefix(BLIND_TAG))])
        return []

    # -- messages ----------------------------------------------------------------------------------

    def _state_for(self, party: Party) -> Columns:
        """Return this node's state, addressed to one party."""
        given, state = self._table, party.state
        message = Columns(
            part=self._part,
            matched=state is not None and state.part in self._rows.matched,
            round=self._round,
            given=given.blob if given else None,
            given_bytes=given.size_bytes if given else 1,
            last=self._phase in (Phase.LAST, Phase.DONE),
            heard=checksum(state),
        )
        return msgspec.structs.replace(message, **self._rows.fields_for(party))

    def _send_state(self, ctx: Context, *peers: PeerId) -> list[Effect]:
        effects: list[Effect] = []
        for peer in filter(ctx.trusts, peers):
            party = self._parties.setdefault(peer, Party(ctx.now))
            party.sent_at, party.is_waiting = ctx.now, False
            effects.append(Send(peer, self._state_for(party)))
        return effects

    def _on_message(self, ctx: Context, peer: PeerId, message: Columns) -> list[Effect]:
        if not ctx.is_trusted_partner(peer):
            return []
        party = self._parties.setdefault(peer, Party(ctx.now))
        party.on_columns(ctx.now, message)
        return self._download(ctx, peer, party)

    def _download(self, ctx: Context, peer: PeerId, party: Party) -> list[Effect]:
        """Download whatever this node still needs from a party."""
        effects = self._rows.request(ctx, peer, party)
        if self._phase is not Phase.DONE and self._rows.has_found(party):
            effects += self._tables.request(ctx, peer, party)
        return effects

    def _tick(self, ctx: Context) -> list[Effect]:
        """Acknowledge messages, repeat unacknowledged ones and retry downloads."""
        effects: list[Effect] = [SetTimer("look", self._config.ask_again_s)]
        if ctx.paused:
            return effects
        for peer in ctx.partners():
            party = self._parties.setdefault(peer, Party(ctx.now))
            effects += self._download(ctx, peer, party)
            is_due = ctx.now - party.sent_at > REPEAT * self._config.ask_again_s
            if party.is_waiting or (is_due and party.confirmed != checksum(self._state_for(party))):
                effects += self._send_state(ctx, peer)
        return [*effects, *self._rows.renew(ctx, self._parties.values()), *self._downloads.go_on(ctx)]

    # -- downloads and trainer replies -------------------------------------------------------------

    def _on_fetched(self, blob: BlobId) -> list[Effect]:
        download = self._downloads.complete(blob)
        match download.what if download else None:
            case IdDownload() as names:
                return self._rows.on_fetched(names, self._parties[names.peer], blob)
            case TableId() as given if self._phase is not Phase.DONE:
                return self._tables.on_fetched(given, blob)
            case _:
                return []

    def _on_published(self, ctx: Context, event: inputs.Published) -> list[Effect]:
        offer = offer_of(event)
        if event.tag == IDS_TAG:
            self._rows.on_named(ctx.now, offer)
            return self._send_state(ctx, *ctx.partners())
        if event.tag.startswith(BLIND_TAG):
            peer = peer_from_text(event.tag.removeprefix(BLIND_TAG))
            party = self._parties.setdefault(peer, Party(ctx.now))  # may predate a trainer restart
            effects = self._rows.on_blinded(ctx.now, offer, peer, party)
            return [*effects, *self._send_state(ctx, peer)]
        if event.tag == "goals" or (event.tag == "given" and self._phase is Phase.PUBLISH):
            old, self._previous_table, self._table = self._previous_table, self._table, offer
            self._round += 1
            sent = self._wait(ctx) if event.tag == "given" else self._send_state(ctx, *ctx.partners())
            return [*([Drop(old.blob)] if old else []), *sent]
        return []

    def _on_table_evaluated(self, event: inputs.Evaluated | inputs.LearnFailed) -> list[Effect]:
        given, effects = self._tables.on_measured(event if isinstance(event, inputs.Evaluated) else None)
        party = self._parties[given.peer]
        party.taken, party.is_fresh, party.is_late = max(party.taken, given.round), True, False
        self._labels.has_targets |= given.part == LABEL_PART and isinstance(event, inputs.Evaluated)
        return effects if self._phase is not Phase.DONE else []

    # -- local training ----------------------------------------------------------------------------

    def _proceed(self, ctx: Context) -> list[Effect]:
        """Train or finish, unless a party is still awaited."""
        if ctx.paused or self._tables.is_busy:
            return []
        if self._phase is Phase.MATCH and self._labels.can_train and self._waiting.is_matched(ctx):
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
            return self._send_state(ctx, *ctx.partners())
        self._phase, self._began = Phase.TRAIN, ctx.now
        parts = dict.fromkeys(
            party.state.part for party in self._waiting.active(ctx) if party.state and not party.state.last
        )
        for party in self._parties.values():
            party.is_fresh = False
        train = self._own.train(ctx, ctx.pacing.round_steps(ctx, self._config.round_steps or USUAL_STEPS))
        return [msgspec.structs.replace(train, guide=Guide(others=len(parts)))]

    def _on_trained(self, ctx: Context, event: inputs.Trained) -> list[Effect]:
        self._own.update(event)
        self._phase, self._waiting.round_s = Phase.PUBLISH, ctx.now - self._began
        return [Evaluate("own", (OWN,))]

    def _publish(self, tag: str) -> Publish:
        return Publish(tag, OWN, ranges=self._tables.ranges[self._part])

    def _on_evaluated(self, ctx: Context, event: inputs.Evaluated) -> list[Effect]:
        """Publish the new table, after rolling back if training diverged."""
        if not self._labels.measure(ctx, self._own, event):
            note = self._own.diverge()
            back = Adopt("back", GOOD, OptimizerState.RESET, self._own.lr_scale)
            return [note, back, self._publish("given")]
        return [copy_to("good", GOOD, OWN), self._publish("given"), *self._own.report()]

    def _wait(self, ctx: Context) -> list[Effect]:
        self._phase, self._waiting.since = Phase.WAIT, ctx.now
        return self._send_state(ctx, *ctx.partners())

    def _end(self, ctx: Context, event: inputs.Evaluated | None) -> list[Effect]:
        if event is not None:
            self._labels.measure(ctx, self._own, event)
        self._phase = Phase.DONE
        count = sum(party.taken > 0 for party in self._parties.values())
        finish = Finish(f"all steps done; the result uses the columns of {count} other peers")
        return [*self._own.report(), finish]
