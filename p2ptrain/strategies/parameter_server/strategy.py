"""A member's side of `parameter_server`."""

from enum import StrEnum
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination import progress
from p2ptrain.coordination.base_strategy import RESULT_CHOSEN, STEPS_DONE, BaseStrategy
from p2ptrain.coordination.bookkeeping import copy_to, offer_of
from p2ptrain.coordination.claims import TOLERANCE
from p2ptrain.coordination.contract import Context, Event, Learned, PeerMessage, fetch_s
from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.coordination.robust_mixing import RobustMixing
from p2ptrain.coordination.stragglers import Stragglers
from p2ptrain.membership import report_gossip
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.messages import Message, Offer
from p2ptrain.protocol.types import OWN, PeerId, Ranges
from p2ptrain.strategies.parameter_server.protocol import Config, Grad, Params, Servers, ShardBlob, Silent
from p2ptrain.strategies.parameter_server.server import TIMER, ServerDownload, ShardRequest, ShardServer
from p2ptrain.strategies.parameter_server.shard_assignment import ShardAssignment
from p2ptrain.strategies.parameter_server.worker import (
    BASE,
    ShardReply,
    ShardWorker,
    shard_ranges,
)

USUAL_STEPS = 50

POLL_S = 0.5

MESSAGES: tuple[type[Message], ...] = (Servers, Grad, Params, Silent)


class Phase(StrEnum):
    TRAIN = "training"
    WAIT = "waiting for new weights"
    SERVE = "local steps done, waiting for peers"
    LAST = "fetching the final weights"
    SETTLE = "choosing among the results"
    DONE = "done"


PHASES: dict[tuple[Phase, str], Phase] = {
    (Phase.TRAIN, "delta pushed"): Phase.WAIT,
    (Phase.TRAIN, STEPS_DONE): Phase.SERVE,
    (Phase.WAIT, "new weights adopted"): Phase.TRAIN,
    (Phase.WAIT, STEPS_DONE): Phase.SERVE,
    (Phase.SERVE, "all peers done"): Phase.LAST,
    (Phase.LAST, "final weights pulled"): Phase.SETTLE,
    (Phase.SETTLE, RESULT_CHOSEN): Phase.DONE,
}


class Memory(Struct, frozen=True):
    """State that survives a restart."""

    own: bytes
    changes: RobustMixing


class Strategy(BaseStrategy[Phase]):
    """A worker that may also serve shards."""

    shares_weights = True

    def __init__(self, config: Config) -> None:
        super().__init__(PHASES, Phase.TRAIN, config.settle_s, TOLERANCE)
        self._config = config
        self._stragglers = Stragglers()
        self._downloads: DownloadQueue[Any] = DownloadQueue()
        self._build(((),), 0, 0)
        self._began = self._round_began = self._done = 0.0
        self._samples = self._turn = 0
        self._requested_steps = self._steps = 0

    def _build(self, ranges: tuple[Ranges, ...], trained: int, shard_bytes: int) -> None:
        """Create the worker and server roles for these shards."""
        config, downloads, may_take_s = self._config, self._downloads, fetch_s(shard_bytes)
        self._ranges = ranges
        self._worker = ShardWorker(
            config, ranges, trained, may_take_s, downloads, self._send_request, self._on_pulled
        )
        self._assignment = ShardAssignment(len(ranges), self._worker.patience)
        self._assignment.on_assigned = self._apply_assignment
        self._server = ShardServer(config, trained, downloads, self._workers, self._send_reply, may_take_s)

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        ranges = shard_ranges(ready.numbers or ready.parameters, self._config.shards)
        self._build(ranges, ready.parameters, ready.blob_bytes // len(ranges))
        if ready.memory:
            memory = msgspec.msgpack.decode(ready.memory, type=Memory)
            self._server.mixing = memory.changes
            ready = replace(ready, memory=memory.own)
        self._worker.has_resumed = ready.step > 0
        self._own.resume(ctx, ready)
        self._began, self._samples = ctx.now, ready.samples
        self._turn = ctx.rng.randrange(64)
        begin = [copy_to("base", BASE, OWN), SetTimer("posts", POLL_S)]
        return [*begin, *self._assignment.coordinate(ctx), *self._next_round(ctx)]

    def memory(self) -> bytes:
        return msgspec.msgpack.encode(Memory(self._own.memory(), self._server.mixing))

    def activity(self) -> str:
        served = len(self._server.shards)
        suffix = f"; serves {served} of {len(self._ranges)} shards" if served else ""
        return f"{self._phase}{suffix}"

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        self._server.codec = None if self._own.is_done(ctx) else ctx.pacing.weights_codec
        match event:
            case Learned():
                return []
            case PeerMessage(sender=sender, message=message):
                return self._on_message(ctx, sender, message) if ctx.trusts(sender) else []
            case inputs.Trained():
                self._own.update(event)
                return self._on_trained(ctx)
            case inputs.Fetched() | inputs.FetchFailed():
                return self._on_fetch(ctx, event)
            case inputs.PeerUp() | inputs.PeerDown():
                return [SetTimer("posts", POLL_S)] if self._phase is not Phase.DONE else []
            case inputs.TimerFired(key=key) if key in ("posts", "ask", "poll", "fetch", TIMER):
                return self._on_timer(ctx, event.key)
            case inputs.Evaluated() | inputs.Published() | inputs.LearnFailed():
                return self._on_trainer_reply(ctx, event)
            case _:
                return self._settle(ctx, event)

    # -- rounds ------------------------------------------------------------------------------------

    def _next_round(self, ctx: Context) -> list[Effect]:
        if not self._own.is_done(ctx):
            self._round_began = ctx.now
            return [*self._between_rounds(ctx), self._train(ctx)]
        self._advance(STEPS_DONE)
        self._done = ctx.now
        return [*self._between_rounds(ctx), SetTimer("poll", 0.0)]

    def _train(self, ctx: Context) -> Effect:
        config = self._config
        self._steps = config.round_steps or ctx.pacing.follow(ctx, self._requested_steps, USUAL_STEPS)
        return self._own.train_together(ctx, self._steps, scales=config.scale_lr and not config.momentum)

    def _between_rounds(self, ctx: Context) -> list[Effect]:
        """Report if due, and always after the last round, since peers wait for that. Gossip the servers."""
        self._stragglers.update(ctx)
        self._turn += 1
        is_due = self._own.is_due_in(ctx, self._config.report_s) or self._own.is_done(ctx)
        evaluation = self._own.evaluate("own") if is_due else []
        to = report_gossip.expo(
            ctx.membership.trainers, ctx.me, self._turn, lambda peer: self._assignment.usable(ctx, peer)
        )
        sent = [Send(to, self._assignment.message())] if to is not None and self._assignment.servers else []
        return [*evaluation, *sent, *self._assignment.coordinate(ctx)]

    def _on_trained(self, ctx: Context) -> list[Effect]:
        """Push the delta. In `async` mode, keep training meanwhile."""
        if self._phase is not Phase.TRAIN:
            return []
        self._worker.round_s, self._round_began = ctx.now - self._round_began, ctx.now
        effects = [] if self._worker.pull is not None else self._ask(ctx)
        if self._config.is_sync or self._own.is_done(ctx):
            self._advance("delta pushed")
            return effects
        return [*effects, self._train(ctx)]

    def _ask(self, ctx: Context) -> list[Effect]:
        samples, self._samples = max(0, self._own.samples - self._samples), self._own.samples
        effects = self._worker.begin(ctx, self._own.step, samples)
        return [*effects, SetTimer("ask", self._worker.again_s)]

    def _on_pulled(self, ctx: Context, step: int, taken: bool) -> list[Effect]:
        """Continue after a pull has completed or failed."""
        self._assignment.election.stop_waiting()
        synced = self._worker.sync_server(list(self._server.shards)) if taken else []
        if self._phase is Phase.LAST:
            self._advance("final weights pulled")
            return [*synced, *self._own.evaluate("last")]
        if self._phase is not Phase.WAIT:
            return [*synced, *self._between_rounds(ctx)]
        if not self._own.is_done(ctx):
            self._advance("new weights adopted")
        elif self._own.step > step:
            return [*synced, *self._ask(ctx)]
        return [*synced, *self._next_round(ctx)]

    # -- shard assignment --------------------------------------------------------------------------

    def _apply_assignment(self, ctx: Context) -> list[Effect]:
        """Start or stop serving after a new assignment, and resend open requests."""
        effects: list[Effect] = []
        worker = self._worker
        for shard, ranges in enumerate(self._ranges):
            is_mine = self._assignment.of(shard) == ctx.me
            if is_mine and shard not in self._server.shards:
                version, piece = worker.versions[shard], worker.pieces[shard]
                effects += self._server.begin(ctx, shard, ranges, BASE, version, piece)
            elif not is_mine:
                self._server.shards.pop(shard, None)
        return [*effects, *worker.sync_server(list(self._server.shards)), *worker.ask(ctx)]

    def _report_missing(self, ctx: Context) -> list[Effect]:
        """Report missing servers to the coordinator, or to its successor if it is silent too."""
        pull, assignment = self._worker.pull, self._assignment
        if pull is None or not pull.ready or pull.joined or ctx.paused or self._phase is Phase.LAST:
            return []
        lost = assignment.failed(ctx, self._worker.missing, ctx.now - pull.began)
        if not lost:
            return []
        pull.missed = True
        return assignment.report(ctx, lost, self._workers(ctx))

    def _workers(self, ctx: Context) -> int:
        return max(1, sum(map(ctx.is_working, ctx.membership.trainers)) + (not self._own.is_done(ctx)))

    # -- messages ----------------------------------------------------------------------------------

    def _on_message(self, ctx: Context, sender: PeerId, message: Message) -> list[Effect]:
        assignment, is_done = self._assignment, self._phase is Phase.DONE
        match message:
            case Grad(shard=shard, change=change) if not is_done or change is None:
                incoming, base = (offer_of(piece) if piece else None for piece in (change, message.known))
                weight = self._weight(message.samples)
                request = ShardRequest(sender, message.turn, message.version, incoming, base, weight)
                return [*self._compare(sender, message), *self._server.on_request(ctx, shard, request)]
            case Params(shard=shard, turn=turn) if not is_done and assignment.of(shard) == sender:
                self._requested_steps = self._requested_steps if shard else message.steps
                reply = ShardReply(sender, message.version, offer_of(message.numbers))
                return [*self._compare(sender, message), *self._worker.reply(ctx, turn, shard, reply)]
            case Servers(term=term, number=number) if not is_done:
                if assignment.on_servers(ctx, sender, message):
                    return self._apply_assignment(ctx)
                return [Send(sender, assignment.message())] if assignment.state > (term, number) else []
            case Silent(term=term, shards=shards) if not is_done:
                return assignment.on_complaint(ctx, sender, term, shards, self._workers(ctx))
            case _:
                return []

    def _compare(self, sender: PeerId, message: Grad | Params) -> list[Effect]:
        """Send the assignment to a peer that has a different one. It replies if its own is newer."""
        is_same = (message.term, message.number) == self._assignment.state or self._phase is Phase.DONE
        return [] if is_same else [Send(sender, self._assignment.message())]

    def _send_request(self, ctx: Context, shard: int, change: ShardRequest) -> list[Effect]:
        server = self._assignment.of(shard)
        if server == ctx.me:
            return self._server.on_request(ctx, shard, replace(change, weight=self._weight(change.weight)))
        final = self._phase is Phase.LAST and server is not None and ctx.is_partner(server)
        if server is None or not (self._assignment.is_served(ctx, shard) or final):
            return []
        pieces, samples = (ShardBlob.of(change.base), ShardBlob.of(change.offer)), int(change.weight)
        grad = Grad(*self._assignment.state, shard, change.turn, change.version, *pieces, samples)
        return [Send(server, grad)]

    def _send_reply(
        self, ctx: Context, shard: int, change: ShardRequest, version: int, offer: Offer
    ) -> list[Effect]:
        steps = max(USUAL_STEPS, ctx.pacing.interval(USUAL_STEPS))  # a silent server delays every round
        if change.sender == ctx.me:
            self._requested_steps = self._requested_steps if shard else steps
            return self._worker.reply(ctx, change.turn, shard, ShardReply(ctx.me, version, offer))
        ctx.pacing.budget.add(offer.size_bytes)
        state, piece = self._assignment.state, ShardBlob(offer.blob, offer.size_bytes)
        return [Send(change.sender, Params(*state, shard, change.turn, version, piece, steps))]

    def _weight(self, samples: float) -> float:
        """Return a delta's weight in the mean, capped at one full round."""
        usual = self._steps * self._own.samples / max(1, self._own.step)
        return min(1.0, samples / usual) if usual > 0 else 1.0

    # -- trainer replies, downloads and timers -----------------------------------------------------

    def _on_trainer_reply(
        self, ctx: Context, event: inputs.Evaluated | inputs.Published | inputs.LearnFailed
    ) -> list[Effect]:
        tag, server, worker = event.tag, self._server, self._worker
        match event:
            case _ if tag in ("own", "last", progress.TAG):
                return [] if self._phase is Phase.DONE else self._finalisation.settle(ctx, event, self._own)
            case inputs.Evaluated() if tag.startswith("mine:"):
                return worker.on_measured_own(ctx, event, self._own)
            case inputs.Evaluated():
                measured = [*server.on_measured(ctx, event), *worker.on_measured(ctx, event)]
            case inputs.Published():
                measured = [*server.on_written(ctx, event), *worker.on_written(ctx, event)]
            case inputs.LearnFailed():
                if server.on_not_written(tag):
                    return (
                        []
                        if self._phase is Phase.DONE
                        else self._assignment.resign(ctx, tuple(server.shards))
                    )
                measured = [*server.on_failed(ctx, tag), *worker.on_failed(ctx, tag)]
        return measured or self._settle(ctx, event)

    def _on_fetch(self, ctx: Context, event: inputs.Fetched | inputs.FetchFailed) -> list[Effect]:
        succeeded = isinstance(event, inputs.Fetched)
        download = (
            self._downloads.complete(event.blob) if succeeded else self._downloads.fail(ctx, event.blob)
        )
        if download is None:
            return [*([] if succeeded else [SetTimer("fetch", POLL_S)]), *self._settle(ctx, event)]
        if isinstance(download.what, ServerDownload):
            effects = (self._server.on_fetched if succeeded else self._server.on_missing)(ctx, download.what)
        else:
            effects = (self._worker.on_fetched if succeeded else self._worker.on_missing)(ctx, download.what)
        return [*effects, *self._downloads.go_on(ctx)]

    def _on_timer(self, ctx: Context, key: str) -> list[Effect]:
        if key == TIMER:
            return self._server.close(ctx)
        if key == "fetch":
            return self._downloads.go_on(ctx)
        if self._phase is Phase.DONE:
            return []
        if key == "posts":
            if request := self._assignment.ask(ctx):
                return [*request, SetTimer("posts", self._worker.again_s)]
            return self._assignment.coordinate(ctx) or self._report_missing(ctx)
        return self._await_stragglers(ctx) if key == "poll" else self._ask_again(ctx)

    def _ask_again(self, ctx: Context) -> list[Effect]:
        pull = self._worker.pull
        if pull is None:
            return []
        timer = SetTimer("ask", self._worker.again_s)
        if ctx.paused:
            pull.began = ctx.now
        if self._assignment.is_overdue(ctx.now - pull.began, is_last=self._phase is Phase.LAST):
            return [timer, *self._worker.join(ctx)]
        return [timer, *self._worker.ask(ctx), *self._report_missing(ctx), *self._downloads.go_on(ctx)]

    # -- finishing ---------------------------------------------------------------------------------

    def _await_stragglers(self, ctx: Context) -> list[Effect]:
        """Keep serving while stragglers make progress, then pull the final weights."""
        if self._phase is not Phase.SERVE:
            return []
        if self._stragglers.are_awaited(ctx, self._config.settle_s, self._began, self._done):
            return [SetTimer("poll", POLL_S), *self._assignment.coordinate(ctx)]
        self._advance("all peers done")
        return [*self._worker.begin(ctx, self._own.step, 0), SetTimer("ask", self._worker.again_s)]
