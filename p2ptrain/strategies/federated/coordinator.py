"""Runs the rounds: sends tasks, aggregates the deltas and moves the global weights.

The coordinator also sends its messages to itself, so its node is a client like any other.
"""

import math
from enum import StrEnum
from statistics import fmean

from p2ptrain.coordination.bookkeeping import RequestTags, offer_of
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.deadlines import Patience
from p2ptrain.coordination.download_queue import DownloadQueue, QueuedDownload
from p2ptrain.coordination.error_feedback import ErrorFeedback
from p2ptrain.coordination.global_weights import NewestWeights
from p2ptrain.coordination.outer_step import OuterStep
from p2ptrain.coordination.progress import Progress
from p2ptrain.coordination.terms.handover import Handover
from p2ptrain.coordination.terms.leadership import Leadership
from p2ptrain.coordination.terms.partition_merge import PartitionMerge
from p2ptrain.protocol.effects import Combine, Effect, Evaluate, Note, Publish, Send
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, PeerUp, Published, TimerFired
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId, PeerId, Ranges, Seconds
from p2ptrain.strategies.federated import sizing
from p2ptrain.strategies.federated.aggregator import (
    MEAN,
    SPEEDS,
    Aggregator,
    Contribution,
    loss_limit,
)
from p2ptrain.strategies.federated.clipped import ClippedAggregator
from p2ptrain.strategies.federated.forwarding import Groups
from p2ptrain.strategies.federated.participants import Participants, RoundTracker
from p2ptrain.strategies.federated.protocol import USUAL_STEPS, Config, Known, Task, Update

RECORD_EXAMPLES = 1000
"""Validation examples for evaluating the result of a round (guess)."""

STALE_MAX = 10
"""FedBuff discards deltas that are more rounds old than this (Nguyen 2022; guess)."""

BUFFER_SHARE = 0.3
BUFFER_MIN = 2
"""FedBuff's default buffer size, as a share of the clients and as a minimum (guess)."""

MISSES_MAX = 2
MISSES_BUFFERED_MAX = 16
"""Deadlines that a silent client may miss before it is no longer awaited (guess)."""

EARLY_MAX = 64
"""Deltas that can be queued while the global weights move (guess)."""

COLLAPSE = 1.1
"""The best weights become the result if the last ones have this multiple of their loss (guess)."""


class CoordinatorState(StrEnum):
    IDLE = "not coordinating"
    OPEN = "collecting updates"
    MOVE = "updating the global weights"
    CONCLUDE = "finishing"


class FederatedCoordinator:
    """A member's coordinator role. It shares `downloads`, `newest` and `own` with the client.

    control: the global control variate, for SCAFFOLD.
    awaited: the clients that were missing at the last check.
    """

    def __init__(
        self,
        config: Config,
        outer: OuterStep,
        downloads: DownloadQueue[object],
        newest: NewestWeights,
        own: Progress,
    ) -> None:
        self._config, self._outer, self._downloads, self._newest = config, outer, downloads, newest
        self.election = Leadership(Patience(config.silence_s), self.step_down)
        self._peers = Participants(own, config.settle_s)
        misses_max = MISSES_BUFFERED_MAX if config.is_buffered else MISSES_MAX
        self._round = RoundTracker(config.quorum, misses_max, uneven=config.epochs > 0)
        self.aggregator = Aggregator(config.examples, speeds=config.has_control)
        self._own, self._feedback = own, ErrorFeedback("global-residual")
        self.state = CoordinatorState.IDLE
        self.awaited: list[PeerId] = []
        self.control: Offer | None = None
        self._best: tuple[float, Offer | None] = math.inf, None
        self._last_loss = -math.inf
        self.term = 0
        self._tag = RequestTags()
        self._next: Offer | None = None
        self._handover = Handover(
            newest,
            downloads,
            PartitionMerge(RECORD_EXAMPLES),
            self._open,
            outer.forget,
            lambda: self.state is CoordinatorState.MOVE,
        )
        self._early: list[tuple[PeerId, Update]] = []
        self._received: dict[PeerId | BlobId, int] = {}
        self._train_losses: list[float] = []
        self._idle = 0
        self._released: list[PeerId] = []
        self._body: Ranges = ()
        self._groups = Groups()

    def share(self, body: Ranges, statistics: Ranges) -> None:
        """Restrict the global weights to `body`, unless it is empty. Its `statistics` are not trained."""
        self._body = self.aggregator.body = self._handover.merge.body = body
        self._outer.statistics = self.aggregator.statistics = statistics

    def learn_from_all(self, ctx: Context) -> None:
        """Judge deltas by their lengths. The variants keep the weights of their papers."""
        config = self._config
        self.aggregator = ClippedAggregator(ctx, speeds=config.has_control, by_size=config.is_plain)

    @property
    def is_active(self) -> bool:
        return self.state is not CoordinatorState.IDLE

    def _is_idle(self) -> bool:
        """Whether an open round only waits. The first opens once its weights are published."""
        is_open = self.state is CoordinatorState.OPEN and self._newest.weights is not None
        return is_open and self.aggregator.is_idle

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        """Handle a timer, a new peer or a reply from the trainer."""
        tag, newest = self._tag, self._newest
        match event, self.state:
            case PeerUp(peer=peer), _:
                return self.send_task(ctx, peer)
            case TimerFired(key=RoundTracker.TIMER), _:
                return self._round.on_timer(ctx, self.try_close, self._is_idle, self.task_for)
            case TimerFired(key=Handover.TIMER), CoordinatorState.CONCLUDE:
                return self._handover.on_timer(ctx.now) or [Send(ctx.me, self.task_for(ctx.me))]
            case Published(), CoordinatorState.MOVE if event.tag == tag("control"):
                self.control = offer_of(event)
                return self._move(ctx)
            case Published(), CoordinatorState.MOVE if event.tag == tag("global") and newest.weights:
                return self._on_moved(ctx, newest.weights, offer_of(event))
            case Evaluated(), CoordinatorState.MOVE if event.tag == tag("record") and self._next:
                return self._record(ctx, self._next, event)
            case LearnFailed(), _ if self.is_active and event.tag in (
                self._handover.tag,
                tag("control"),
                tag("global"),
            ):
                self.election.resign()
                return [Note("resigned", {"reason": event.reason[:200]})]
            case LearnFailed(), CoordinatorState.MOVE if event.tag in map(tag, ("speeds", "step", "record")):
                self._outer.forget()
                return self._open(ctx, newest.round + 1)
            case Evaluated() | LearnFailed(), _ if effects := self.aggregator.handle(event):
                return [*effects, *self.try_close(ctx)]
            case Evaluated() | LearnFailed() | Published(), _:
                closed = self.try_close(ctx) if isinstance(event, LearnFailed) else []
                return [*closed, *self._handover.handle(ctx, event)]
            case _:
                return []

    # -- taking over -------------------------------------------------------------------------------

    def take_over(self, ctx: Context, term: int, deadline_s: Seconds) -> list[Effect]:
        """Begin a term. `deadline_s` is the previous coordinator's deadline, or 0 if unknown."""
        self.term = term
        self._round.expect(deadline_s)
        self._peers.begin(ctx.now)
        self._received.clear()
        self.control = None  # it is no longer known which deltas it contains
        self.aggregator.counted.clear()
        self._outer.forget()
        self._best, self._last_loss = (math.inf, None), -math.inf
        self.state = CoordinatorState.OPEN
        return self._handover.begin(ctx)

    def on_known(self, ctx: Context, peer: PeerId, known: Known) -> list[Effect]:
        return self._handover.on_shown(ctx, peer, known) if self.is_active else []

    def step_down(self) -> None:
        self.state = CoordinatorState.IDLE
        self._handover.end()
        self._early.clear()
        self.aggregator.close()

    # -- opening a round ---------------------------------------------------------------------------

    def _open(self, ctx: Context, number: int, *, is_announced: bool = True) -> list[Effect]:
        weights = self._newest.weights
        assert weights is not None
        self._newest.set(number, weights)
        self.state = CoordinatorState.OPEN
        available = ctx.available_peers()
        working = [peer for peer in available if self._peers.has_steps(ctx, peer)]
        self._idle = len(available) - len(working)
        self._released = self._peers.released(ctx, working)
        if self.is_over(number) or all(map(self._round.is_absent, working)):
            return self._conclude(ctx, number)
        asked = self._peers.draw(ctx, self._config, number, working)
        if self._config.is_plain and not self._config.round_steps:
            self._round.plan(ctx.pacing.round_steps(ctx, self._round_steps(ctx, len(asked))))
        self._round.open(ctx.now, asked)
        self._form_groups(ctx, number, asked)
        for peer in self._peers.stuck(ctx):  # its connection may have recovered
            self._round.ask(ctx.now, peer)
        recent = {one: at for one, at in self._received.items() if at >= number - STALE_MAX}
        self._received = recent if self._config.is_buffered else {}
        self.aggregator.open(weights.blob, len(asked))
        self._train_losses.clear()
        self.awaited = self.missing(ctx)
        effects = self._round.timer(ctx.now)
        effects += self._broadcast(ctx) if is_announced else []
        early, self._early = self._early, []
        for peer, update in early:
            effects += self._download_delta(ctx, peer, update)
        return effects + self._handover.on_opened(ctx)

    def _round_steps(self, ctx: Context, nodes: int) -> int:
        """A run with a fixed length gets the rounds that it needs, and any other those that save time."""
        if self._config.follows_size and ctx.manifest.steps:
            return ctx.pacing.within_budget(sizing.round_steps(nodes, ctx.manifest.steps))
        return ctx.pacing.interval(USUAL_STEPS)

    def _form_groups(self, ctx: Context, number: int, clients: list[PeerId]) -> None:
        if self._config.follows_size:
            self._groups = Groups([peer for peer in clients if peer != ctx.me], ctx.manifest.seed, number)

    def is_over(self, number: int) -> bool:
        """Return whether a round number is past the planned rounds."""
        return 0 < self._config.rounds < number

    def _conclude(self, ctx: Context, number: int) -> list[Effect]:
        """Announce the final weights, and wait briefly in case a peer has better ones."""
        self.state = CoordinatorState.CONCLUDE
        loss, best = self._best
        if best is not None and COLLAPSE * loss < self._last_loss and ctx.holds(best.blob):
            self._newest.set(number, best)
        self._round.open(ctx.now, ())
        self._form_groups(ctx, number, ctx.active_partners())
        return [*self._broadcast(ctx, without=ctx.me), *self._handover.on_concluded(ctx.now)]

    def _broadcast(self, ctx: Context, without: PeerId | None = None) -> list[Effect]:
        return [Send(peer, self.task_for(peer)) for peer in self._peers.audience(ctx) if peer != without]

    def task_for(self, peer: PeerId) -> Task:
        weights, control = self._newest.weights, self.control
        assert weights is not None
        return Task(
            term=self.term,
            round=self._newest.round,
            blob=weights.blob,
            size_bytes=weights.size_bytes,
            asked=self._round.is_asked(peer),
            last=self.state is CoordinatorState.CONCLUDE or peer in self._released,
            got=self._peers.taken_of(peer),
            deadline_s=0.0 if self._config.is_buffered else self._round.deadline_s,
            control=control.blob if control else None,
            control_bytes=control.size_bytes if control else 1,
            counted=self.aggregator.counted.get(peer, 0) if control else 0,
            steps=self._round.steps,
            forwarder=self._groups.forwarders.get(peer),
            followers=self._groups.followers.get(peer, ()),
        )

    def send_task(self, ctx: Context, peer: PeerId) -> list[Effect]:
        """Send the current task to a peer that joined, polled or believes that it coordinates."""
        if not self.is_active or self._newest.weights is None:
            return []
        takes_all = self._config.participation == 1 or self._config.is_buffered
        is_open = takes_all and self.state is not CoordinatorState.CONCLUDE and not self._round.is_asked(peer)
        if is_open and self._peers.has_steps(ctx, peer):
            self._round.ask(ctx.now, peer)
        return [Send(peer, self.task_for(peer))]

    # -- collecting deltas -------------------------------------------------------------------------

    def on_update(self, ctx: Context, peer: PeerId, update: Update) -> list[Effect]:
        is_new = self._peers.on_update(peer, update.number, update.step)
        number = self._newest.round
        if (
            self.state is CoordinatorState.CONCLUDE
            and self._is_working(ctx, peer)
            and not self.is_over(number)
        ):
            return self._open(ctx, number)
        stale = number - update.round
        in_time = 0 <= stale <= (STALE_MAX if self._config.is_buffered else 0)
        if is_new:
            self._round.answer(ctx.now, peer, in_time=in_time and self.state is CoordinatorState.OPEN)
        has_delta = is_new and in_time and update.blob is not None
        effects = self._download_delta(ctx, peer, update) if has_delta else []
        late = self._config.is_buffered or not in_time or not self._round.is_asked(peer)
        answer = self.send_task(ctx, peer) if late or not is_new else []
        return [*effects, *answer, *self.try_close(ctx)]

    def _download_delta(self, ctx: Context, peer: PeerId, update: Update) -> list[Effect]:
        if self.state is CoordinatorState.MOVE and self._config.is_buffered:
            self._early = [*self._early[1 - EARLY_MAX :], (peer, update)]
        has_work = update.samples and update.steps
        if self.state is not CoordinatorState.OPEN or update.blob is None or not has_work:
            return []
        once = update.blob if self._config.is_buffered else peer
        if once in self._received:
            return []  # a duplicate, or a second delta in one round
        self._received[once] = self._newest.round
        stale = max(0, self._newest.round - update.round)
        scale = 1 / math.sqrt(1 + stale)
        part = Contribution(
            peer, update.samples, update.steps, update.loss, scale, peer == ctx.me, number=update.number
        )
        self.aggregator.announce(update.blob)
        self._train_losses.append(update.train_loss)
        return self._downloads.add(ctx, peer, Offer(update.blob, update.size_bytes, update.loss), part)

    def on_fetched(self, ctx: Context, download: QueuedDownload[object]) -> list[Effect]:
        blob = download.offer.blob
        if isinstance(download.what, Contribution):
            return [*self.aggregator.add_delta(download.what, blob), *self.try_close(ctx)]
        return self._handover.on_fetched(ctx, download.what)

    def on_lost(self, ctx: Context, download: QueuedDownload[object]) -> list[Effect]:
        """Handle a download that failed despite retries."""
        if isinstance(download.what, Contribution):
            return self.try_close(ctx)
        return self._handover.on_lost(ctx, download.what)

    def missing(self, ctx: Context) -> list[PeerId]:
        return self._round.missing(ctx.can_take_part) if self.state is CoordinatorState.OPEN else []

    def try_close(self, ctx: Context) -> list[Effect]:
        """Close the round if all deltas are in, or if a quorum is and the deadline has passed."""
        self.aggregator.review(self._downloads.wants)
        if not self._is_idle():
            return []
        if self._config.is_buffered:
            working = sum(self._is_working(ctx, peer) for peer in ctx.available_peers())
            size = self._config.buffer or max(BUFFER_MIN, math.ceil(BUFFER_SHARE * working))
            full = self.aggregator.count >= max(1, min(size, working))
            return self._close(ctx) if full or not working else []
        self.awaited = self.missing(ctx)
        if self._round.is_quorum_due(ctx.now, ctx.can_take_part):
            return self._close(ctx)
        return self._round.timer(ctx.now)

    def _is_working(self, ctx: Context, peer: PeerId) -> bool:
        return self._peers.has_steps(ctx, peer) and not self._round.is_absent(peer)

    # -- moving the global weights -----------------------------------------------------------------

    def _close(self, ctx: Context) -> list[Effect]:
        return [*self.aggregator.flush(), *self._step(ctx)]

    def _step(self, ctx: Context) -> list[Effect]:
        if not self.aggregator.count:
            return self._open(ctx, self._newest.round + 1)
        self.state = CoordinatorState.MOVE
        self._tag.advance()
        if not self._config.has_control:
            return self._move(ctx)
        share = self.aggregator.share_of(ctx.available_peers())
        old = self.control.blob if self.control is not None and ctx.holds(self.control.blob) else None
        terms = ((share, SPEEDS),) if old is None else ((1 - share, old), (share, SPEEDS))
        publish = Publish(self._tag("control"), SPEEDS, ranges=self._body)
        return [Combine(self._tag("speeds"), SPEEDS, terms), publish]

    def _move(self, ctx: Context) -> list[Effect]:
        weights, before = self._newest.weights, self._newest.before
        assert weights is not None
        before = before if before is not None and ctx.holds(before) else None
        if self._config.follows_size:
            self._outer.set_momentum(sizing.momentum(self.aggregator.count))
        step = self._outer.step(self._tag("step"), weights.blob, before, MEAN)
        mean = Combine(self._tag("step"), MEAN, ((1.0, weights.blob), (1.0, MEAN)))
        is_last = self._own.is_done(ctx) or self.is_over(self._newest.round + 1)
        codec = None if is_last else ctx.pacing.weights_codec
        if codec and self._config.follows_size:
            codec = "bf16"  # the mean of many deltas is smaller than the rounding of int8
        return [mean, *step, *self._feedback.publish(self._tag("global"), MEAN, codec, self._body)]

    def _on_moved(self, ctx: Context, old: Offer, new: Offer) -> list[Effect]:
        self._next = new
        refs = (old.blob, new.blob)
        evaluate = Evaluate(self._tag("record"), refs, examples_max=RECORD_EXAMPLES, ranges=self._body)
        copies = len(self._groups.followers) or self.aggregator.count - 1
        ctx.pacing.budget.add(copies * new.size_bytes)
        return [*self._feedback.on_published(new.blob, self._body), evaluate]

    def _record(self, ctx: Context, new: Offer, event: Evaluated) -> list[Effect]:
        (before, loss), accuracy, number = event.losses, event.accuracies[1], self._newest.round
        # Clients compare with the weights they hold, which may be the best so far.
        limit = loss_limit(ctx, self._own.step, min(before, self._best[0]), event.errors[1])
        # Only representative validation data can pick the best weights.
        can_compare = ctx.manifest.has_comparable_losses and not self._config.is_personal
        if can_compare and self.aggregator.count <= self._idle:
            # A few stragglers must not spoil the majority's result, so require a significant improvement.
            error = event.differences[1] if event.differences else 0.0
            limit = min(limit, before - (error if math.isfinite(error) else 0.0))
        good = math.isfinite(loss) if ctx.manifest.learns_from_all else loss <= limit
        fields = {
            "round": number,
            "participants": self.aggregator.count,
            "local_loss": fmean(self.aggregator.losses) if self.aggregator.losses else math.nan,
            "train_loss": fmean(self._train_losses) if self._train_losses else math.nan,
            "loss": loss,
            "accuracy": accuracy if math.isfinite(accuracy) else None,
            "taken": good,
        }
        if good:
            self._newest.set(number, new)
            self._last_loss = loss
        if good and can_compare and loss < self._best[0]:
            self._best = loss, new
        return [
            Note("round", fields),
            *self._open(ctx, number + 1, is_announced=not self._config.is_buffered),
        ]
