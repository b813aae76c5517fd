"""The server role: validate and apply workers' deltas, and publish new versions of each shard.

In sync mode a version is the mean of the deltas that arrive before the quorum or deadline; later ones are
discarded. In async mode every delta makes a version. `coordination/robust_mixing.py` decides which to accept.
"""

import math
from collections.abc import Callable
from typing import Any

from msgspec import Struct

from p2ptrain.coordination.bookkeeping import RequestTags, copy_to, offer_of
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.deadlines import LONGEST_S, AdaptiveDeadline
from p2ptrain.coordination.deltas import rebase_delta, untrained
from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.coordination.outer_step import Outer, OuterStep
from p2ptrain.coordination.robust_mixing import WORSE_MAX, RobustMixing
from p2ptrain.coordination.terms import handover
from p2ptrain.coordination.terms.barrier import Barrier
from p2ptrain.protocol.effects import Combine, Drop, Effect, Evaluate, Note, Publish, SetTimer
from p2ptrain.protocol.inputs import Evaluated, Published
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId, PeerId, Ranges, Ref, Seconds, Slot, peer_text, short
from p2ptrain.strategies.parameter_server.protocol import Config

SERVED = Slot(Ref("served"))
TRIALS = Slot(Ref("trial-a")), Slot(Ref("trial-b"))
"""Scratch slots for evaluating deltas and shards."""

LIE = 0.5
"""A peer that raises the loss by more than this share is accused; less may be bad luck (guess)."""

STANDARD_ERRORS = 3.0
"""A difference of fewer standard errors counts as noise."""

SUM = Slot(Ref("sum"))
VERSIONS_MAX = 8
"""Versions whose opening time is remembered (guess)."""

WRITTEN_MAX = 3
"""Published versions kept per shard, because workers may still be downloading them (guess)."""

VERSION_S = (2.0, 60.0)
"""The minimum and the initial deadline of a version, counted from its first delta. The initial one is at
least a shard's download timeout (guess)."""

TIMER = "serve"


class ShardRequest(Struct, frozen=True):
    """A worker's request to a shard's server. See `Grad`.

    offer: the delta; None only requests the newest version.
    base: the values that the delta starts from, if published.
    weight: the delta's weight in the mean.
    """

    sender: PeerId
    turn: int
    version: int
    offer: Offer | None
    base: Offer | None
    weight: float


class ServerDownload(Struct, frozen=True):
    """Marks a server's download: a delta, or a `newer` version of the shard."""

    shard: int
    request: ShardRequest
    newer: bool = False


def is_worse(event: Evaluated, index: int, share: float) -> bool:
    """Return whether a loss significantly exceeds the first one by more than `share`."""
    before, error = event.losses[0], (event.differences or event.errors)[index]
    rise = event.losses[index] - before - (STANDARD_ERRORS * error if math.isfinite(error) else 0.0)
    return not rise <= share * (abs(before) + 0.05)


def staleness_rate(workers: int, late: int) -> float:
    """Return a delta's rate: `(1 + staleness)^-0.5` times a server rate of `workers^-0.5`.

    If workers push in turn, each delta is `workers - 1` versions old and counts 1 / workers, as in a mean.
    """
    return 1 / math.sqrt(workers * (1 + late))


class ServedShard(Struct):
    """The state of a shard that this node serves.

    version, piece: the current version, and its blob once published.
    opened: when the first delta of each recent version arrived.
    asking: requests waiting for the next version.
    due: requests waiting for a version to be published.
    taken: each worker's last delta.
    pending, heard: workers whose delta is being checked, and those whose delta was applied or rejected.
    early, refused: see `handover.Post`.
    weight: the total weight in the running sum.
    written: the most recently published versions.
    """

    ranges: Ranges
    version: int
    piece: Offer | None
    opened: dict[int, Seconds] = {}
    asking: dict[PeerId, ShardRequest] = {}
    due: dict[PeerId, tuple[ShardRequest, int]] = {}
    taken: dict[PeerId, BlobId] = {}
    pending: dict[PeerId, None] = {}
    heard: dict[PeerId, None] = {}
    early: dict[PeerId, ShardRequest] = {}
    refused: BlobId | None = None
    weight: float = 0.0
    written: list[BlobId] = []


SendReply = Callable[[Context, int, ShardRequest, int, Offer], list[Effect]]
"""Replies to a worker, given the shard, its request, the version and the blob."""


class ShardServer:
    """Serves this node's shards.

    Args:
        trained: the number of parameters; the values after them are statistics.
        workers: returns the current number of workers.
        fetch_s: the download timeout of a shard.

    Attributes:
        codec: for published shards. The server keeps exact values, so rounding loses no delta.
    """

    def __init__(
        self,
        config: Config,
        trained: int,
        downloads: DownloadQueue[Any],
        workers: Callable[[Context], int],
        send_reply: SendReply,
        fetch_s: Seconds,
    ) -> None:
        self.mixing = RobustMixing()
        self.codec: str | None = None
        self._outer = OuterStep(Outer.MOMENTUM, None, config.momentum)
        self.shards: dict[int, ServedShard] = {}
        self._config, self._trained, self._downloads = config, trained, downloads
        times = AdaptiveDeadline(VERSION_S[0], LONGEST_S, first_s=max(VERSION_S[1], fetch_s))
        self._barrier = Barrier(times, config.quorum)
        self._workers, self._send_reply = workers, send_reply
        self._waiting: list[ServerDownload] = []
        self._trial: list[ServerDownload] = []
        self._tag, self._writes = RequestTags(), 0
        self._writing: tuple[int, int] | None = None

    def begin(
        self, ctx: Context, shard: int, ranges: Ranges, base: Slot, version: int, piece: Offer | None
    ) -> list[Effect]:
        """Take over a shard, starting from the local values until a worker shows newer ones."""
        self.shards[shard] = ServedShard(ranges, version, ctx.held(piece) if piece else None)
        return [Note("serves", {"shard": shard, "version": version}), *self._reset_to(ranges, base)]

    def _reset_to(self, ranges: Ranges, ref: Ref) -> list[Effect]:
        """Replace the served values and reset the momentum."""
        self._outer.forget(ranges)
        return [copy_to("serve", SERVED, ref, ranges)]

    # -- requests ----------------------------------------------------------------------------------

    def on_request(self, ctx: Context, shard: int, request: ShardRequest) -> list[Effect]:
        """Handle a worker's request. Repeating one has no further effect."""
        served = self.shards.get(shard)
        if served is None:
            return []
        sender, offer = request.sender, request.offer
        if request.base and handover.hold_if_newer(served, sender, request, request.version, request.base):
            return self._downloads.add(ctx, sender, request.base, ServerDownload(shard, request, newer=True))
        if offer is None or self._is_late(ctx, served, request):
            self._note_arrival(ctx, served, request)
            return self._reply(ctx, shard, served, request)
        served.asking[sender] = request
        if self._config.is_sync and (sender in served.heard or sender in served.pending):
            return []  # one delta per worker and version
        if served.taken.get(sender) == offer.blob:
            asks_again = not self._config.is_sync and sender not in served.pending
            return self._reply(ctx, shard, served, request) if asks_again else []
        served.taken[sender] = offer.blob
        served.pending[sender] = None
        incoming = ServerDownload(shard, request)
        if sender == ctx.me:
            self._note_arrival(ctx, served, request)  # before the version opens, to avoid a zero sample
        served.opened.setdefault(request.version, ctx.now)
        served.opened = dict(list(served.opened.items())[-VERSIONS_MAX:])
        if sender == ctx.me:
            return [*self._accept(ctx, incoming, 1.0), *self.close(ctx)]
        return [*self._downloads.add(ctx, sender, offer, incoming), *self.close(ctx)]

    def _is_late(self, ctx: Context, served: ServedShard, request: ShardRequest) -> bool:
        late = served.version - request.version
        if self._config.is_sync or late < 0:
            return late != 0
        return late > 2 * self._workers(ctx)

    def _note_arrival(self, ctx: Context, served: ServedShard, request: ShardRequest) -> None:
        """Record how long after the first delta of its version this one arrived."""
        first = served.opened.get(request.version)
        if request.offer is not None and first is not None:
            self._barrier.times.add(ctx.now - first)

    def on_fetched(self, ctx: Context, incoming: ServerDownload) -> list[Effect]:
        served = self.shards.get(incoming.shard)
        if served is not None and not incoming.newer:
            self._note_arrival(ctx, served, incoming.request)
        if served is not None and (incoming.newer or incoming.request.sender in served.pending):
            self._waiting.append(incoming)
        return self._evaluate() if not self._trial else []

    def on_missing(self, ctx: Context, incoming: ServerDownload) -> list[Effect]:
        """Handle a failed download."""
        return [*self._refuse(ctx, incoming), *self.close(ctx)]

    # -- validation --------------------------------------------------------------------------------

    def _evaluate(self) -> list[Effect]:
        """Evaluate the two oldest downloads against the served values."""
        self._tag.advance()
        self._waiting = [incoming for incoming in self._waiting if incoming.shard in self.shards]
        self._trial, self._waiting = self._waiting[: len(TRIALS)], self._waiting[len(TRIALS) :]
        if not self._trial:
            return []
        tag, effects = self._tag("trial"), list[Effect]()
        for slot, incoming in zip(TRIALS, self._trial, strict=False):
            offer = incoming.request.base if incoming.newer else incoming.request.offer
            assert offer is not None
            ranges = self.shards[incoming.shard].ranges
            if incoming.newer:
                effects += [copy_to(tag, slot, SERVED), copy_to(tag, slot, offer.blob, ranges)]
            else:
                effects += [Combine(tag, slot, ((1.0, SERVED), (0.5, offer.blob)))]
                if statistics := untrained(ranges, self._trained):
                    effects += [Combine(tag, slot, ((0.5, SERVED), (0.5, offer.blob)), ranges=statistics)]
        refs = (SERVED, *TRIALS[: len(self._trial)])
        return [*effects, Evaluate(tag, refs, examples_max=self._config.examples)]

    def on_measured(self, ctx: Context, event: Evaluated) -> list[Effect]:
        """Apply the downloads that do no harm."""
        if event.tag != self._tag("trial") or len(event.losses) != 1 + len(self._trial):
            return []
        trial, self._trial = self._trial, []
        effects: list[Effect] = []
        for index, incoming in enumerate(trial, 1):
            if incoming.shard in self.shards:
                effects += self._judge(ctx, incoming, event, index)
            offer = incoming.request.offer
            if offer is not None and not incoming.newer:
                effects.append(Drop(offer.blob))
        return [*effects, *self._proceed(ctx)]

    def on_failed(self, ctx: Context, tag: str) -> list[Effect]:
        if tag != self._tag("trial") or not self._trial:
            return []
        trial, self._trial = self._trial, []
        effects = [effect for incoming in trial for effect in self._refuse(ctx, incoming)]
        return [*effects, *self._proceed(ctx)]

    def _proceed(self, ctx: Context) -> list[Effect]:
        """Start the next trial, close the versions that are due, and publish those that workers await."""
        return [*self._evaluate(), *self.close(ctx), *self._write()]

    def _judge(self, ctx: Context, incoming: ServerDownload, event: Evaluated, index: int) -> list[Effect]:
        sender = incoming.request.sender
        own, loss = event.losses[0], event.losses[index]
        if incoming.newer:
            return self._on_base_checked(ctx, incoming, is_good=not is_worse(event, index, WORSE_MAX))
        if self.mixing.accepts(peer_text(sender), own, loss):
            return self._accept(ctx, incoming, self.mixing.share(2 * event.distances[index]))
        note = Note("refused", {"peer": short(sender), "loss": own, "mixed": loss})
        detail = f"a delta for shard {incoming.shard} raises the loss from {own:.4g} to {loss:.4g}"
        blame = ctx.blame(sender, detail, loss) if is_worse(event, index, LIE) else []
        return [note, *blame, *self._refuse(ctx, incoming)]

    def _refuse(self, ctx: Context, incoming: ServerDownload) -> list[Effect]:
        """Reject a download. The worker still gets a reply."""
        served, request = self.shards.get(incoming.shard), incoming.request
        if served is None:
            return []
        if incoming.newer:
            return self._on_base_checked(ctx, incoming, is_good=False)
        served.pending.pop(request.sender, None)
        if not self._config.is_sync:
            return self._reply(ctx, incoming.shard, served, request)
        if request.version == served.version:
            served.heard[request.sender] = None
        return []

    def _on_base_checked(self, ctx: Context, incoming: ServerDownload, *, is_good: bool) -> list[Effect]:
        shard, version, base = incoming.shard, incoming.request.version, incoming.request.base
        assert base is not None
        resumes, held = handover.release(self.shards[shard], version, base, is_good=is_good)
        effects: list[Effect] = []
        if resumes:
            effects.append(Note("renewed", {"shard": shard, "version": version}))
            effects += self._reset_to(self.shards[shard].ranges, base.blob)
            effects += self._begin_version(ctx, shard, version, base)
        return effects + [effect for request in held for effect in self.on_request(ctx, shard, request)]

    # -- applying ----------------------------------------------------------------------------------

    def _accept(self, ctx: Context, incoming: ServerDownload, share: float) -> list[Effect]:
        served, request = self.shards[incoming.shard], incoming.request
        served.pending.pop(request.sender, None)
        offer, late = request.offer, served.version - request.version
        if offer is None or late < 0 or (self._config.is_sync and late):
            return self._reply(ctx, incoming.shard, served, request)
        delta, received = rebase_delta("serve", offer.blob, SERVED, untrained(served.ranges, self._trained))
        if self._config.is_sync:
            served.heard[request.sender] = None
            before = ((1.0, SUM),) if served.weight else ()
            served.weight += request.weight
            weight = request.weight * share
            return [*received, Combine("serve", SUM, (*before, (weight, delta)), ranges=served.ranges)]
        rate = request.weight * share * staleness_rate(self._workers(ctx), late)
        effects = [*received, *self._apply(served, rate, delta)]
        served.version += 1
        served.piece = None
        return [*effects, *self._reply(ctx, incoming.shard, served, request)]

    def _apply(self, served: ServedShard, rate: float, ref: Ref) -> list[Effect]:
        moved, ranges = ((1.0, SERVED), (rate, ref)), served.ranges
        if self._outer.is_plain:
            return [Combine("serve", SERVED, moved, ranges=ranges)]
        step = self._outer.step("serve", SERVED, None, SUM, ranges)
        return [Combine("serve", SUM, moved, ranges=ranges), *step, copy_to("serve", SERVED, SUM, ranges)]

    def close(self, ctx: Context) -> list[Effect]:
        """In sync mode, close the versions that are due."""
        if not self._config.is_sync:
            return []
        effects: list[Effect] = []
        workers = self._workers(ctx)
        wait_s = math.inf
        for shard, served in self.shards.items():
            if not served.heard and not served.pending:
                continue
            share = 0.0 if served.pending else len(served.heard) / workers
            since = served.opened.get(served.version, ctx.now)
            if left_s := self._barrier.check_in_s(ctx.now, share, since, has_replies=bool(served.heard)):
                wait_s = min(wait_s, left_s)
            else:
                effects += self._end_version(ctx, shard, served)
        return [*effects, *([SetTimer(TIMER, wait_s)] if wait_s < math.inf else [])]

    def _end_version(self, ctx: Context, shard: int, served: ServedShard) -> list[Effect]:
        effects = self._apply(served, 1 / served.weight, SUM) if served.weight else []
        note = Note("applied", {"shard": shard, "version": served.version + 1, "changes": len(served.heard)})
        served.pending.clear()
        return [note, *effects, *self._begin_version(ctx, shard, served.version + 1, None)]

    def _begin_version(self, ctx: Context, shard: int, version: int, piece: Offer | None) -> list[Effect]:
        """Start an empty sum of deltas, and reply to the workers that were waiting for this version."""
        served = self.shards[shard]
        served.version, served.piece, served.weight, served.heard = version, piece, 0.0, {}
        asking, served.asking = served.asking, {}
        return [effect for request in asking.values() for effect in self._reply(ctx, shard, served, request)]

    # -- replies -----------------------------------------------------------------------------------

    def _reply(self, ctx: Context, shard: int, served: ServedShard, request: ShardRequest) -> list[Effect]:
        """Reply with the current version or a newer one, publishing it first if necessary."""
        served.asking.pop(request.sender, None)
        if served.piece is not None and ctx.holds(served.piece.blob):
            return self._send_reply(ctx, shard, request, served.version, served.piece)
        served.due[request.sender] = (request, served.version)
        return self._write()

    def _write(self) -> list[Effect]:
        """Publish one awaited shard at a time, unless more deltas are about to be applied to it."""
        busy = [incoming.shard for incoming in (*self._trial, *self._waiting) if not self._config.is_sync]
        for shard, served in self.shards.items():
            if self._writing is None and served.due and shard not in busy:
                self._writes += 1
                self._writing = (shard, served.version)
                return [Publish(f"piece:{self._writes}", SERVED, codec=self.codec, ranges=served.ranges)]
        return []

    def on_written(self, ctx: Context, event: Published) -> list[Effect]:
        """Reply to the workers that were waiting for this version."""
        shard, version = self._end_writing(event.tag)
        served = self.shards.get(shard)
        if served is None:
            return self._write()
        offer = offer_of(event)
        if version == served.version:
            served.piece = offer
        old = [blob for blob in served.written[: 1 - WRITTEN_MAX] if blob != event.blob]
        served.written = [*served.written[1 - WRITTEN_MAX :], event.blob]
        ready = [request for request, need in served.due.values() if need <= version]
        served.due = {peer: (request, need) for peer, (request, need) in served.due.items() if need > version}
        effects = [e for request in ready for e in self._send_reply(ctx, shard, request, version, offer)]
        return [*map(Drop, old), *effects, *self._write()]

    def on_not_written(self, tag: str) -> bool:
        """Return whether a trainer failure means that a shard cannot be published."""
        return self._end_writing(tag)[0] in self.shards

    def _end_writing(self, tag: str) -> tuple[int, int]:
        if self._writing is None or tag != f"piece:{self._writes}":
            return -1, 0
        written, self._writing = self._writing, None
        return written
