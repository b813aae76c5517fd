"""The worker role: push the local delta to the servers, and pull and validate the new weights.

The replies are assembled and evaluated as a whole before training continues. If the result is worse, each
shard is evaluated alone. A harmful shard is skipped, and its server is accused once the harm adds up.
"""

import math
from collections.abc import Callable, Iterable
from typing import Any

from msgspec import Struct

from p2ptrain.coordination.bookkeeping import RequestTags, copy_to, even_ranges, offer_of
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.deadlines import Patience
from p2ptrain.coordination.deltas import compute_delta, untrained
from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.coordination.error_feedback import ErrorFeedback
from p2ptrain.coordination.progress import Progress
from p2ptrain.coordination.robust_mixing import WORSE_MAX
from p2ptrain.protocol.effects import Adopt, Combine, Drop, Effect, Evaluate, Note, OptimizerState
from p2ptrain.protocol.inputs import Evaluated, Published
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, PeerId, Ranges, Ref, Seconds, Slot
from p2ptrain.strategies.parameter_server.protocol import Config
from p2ptrain.strategies.parameter_server.server import LIE, SERVED, TRIALS, ShardRequest, is_worse

BASE = Slot(Ref("base"))
PUSHED = Slot(Ref("pushed"))
WHOLE = Slot(Ref("whole"))
"""Holds the local delta before a push and the new weights after it."""

ASK_AGAIN_S = 2.0
"""An unanswered request is repeated after this time, or a quarter of the usual wait (guess)."""

TIMEOUT_S = (10.0, 30.0)
"""The minimum and the initial timeout for a server. The initial one is at least a shard's download
timeout (guess)."""

SUSPICION_DECAY = 0.5
"""Decay of the suspicion against a server, since small harms may be bad luck (guess)."""

SendRequest = Callable[[Context, int, ShardRequest], list[Effect]]
"""Sends a request to a shard's server."""

OnPulled = Callable[[Context, int, bool], list[Effect]]
"""Called when a pull ends, with the local step at its start and whether new weights were adopted."""


class WorkerDownload(Struct, frozen=True):
    """Marks a worker's download."""

    turn: int
    shard: int


class ShardReply(Struct, frozen=True):
    server: PeerId
    version: int
    offer: Offer


class Pull(Struct):
    """One round of pushing and pulling.

    step: the local step at its start.
    weight: the delta's weight in the mean.
    ready, changes: the shards that can be requested, and their published deltas.
    replies, downloaded: the replies by shard, and the shards already downloaded.
    joined, is_lie: whether the shards are assembled for evaluation, and whether the result is much worse.
    missed: missing servers were reported to the coordinator.
    suspects, bad: the shards still to be evaluated alone, and those found harmful.
    """

    turn: int
    began: Seconds
    step: int
    weight: float
    ready: dict[int, None] = {}
    changes: dict[int, Offer] = {}
    replies: dict[int, ShardReply] = {}
    downloaded: dict[int, None] = {}
    joined: bool = False
    is_lie: bool = False
    missed: bool = False
    suspects: list[int] = []
    bad: list[int] = []


def shard_ranges(numbers: int, count: int) -> tuple[Ranges, ...]:
    """Split a vector of length `numbers` into at most `count` nearly equal shards."""
    return tuple((bounds,) for bounds in even_ranges(numbers, max(1, min(count, numbers))))


class ShardWorker:
    """Pushes deltas and pulls new weights.

    Args:
        ranges: the values of each shard.
        trained: the number of parameters; the values after them are statistics.
        fetch_s: the download timeout of a shard.

    Attributes:
        versions, pieces: the version of each shard that training started from, and its blob if published.
        pull: the round in progress, if any.
        round_s: the duration of the last local steps.
        has_resumed: whether the local weights came from a checkpoint.
    """

    def __init__(
        self,
        config: Config,
        ranges: tuple[Ranges, ...],
        trained: int,
        fetch_s: Seconds,
        downloads: DownloadQueue[Any],
        send_request: SendRequest,
        on_pulled: OnPulled,
    ) -> None:
        self.versions = [0] * len(ranges)
        self.pieces: list[Offer | None] = [None] * len(ranges)
        self.pull: Pull | None = None
        self._waits, self._ranges, self._examples = config.is_sync, ranges, config.examples
        self._statistics = tuple(one for shard in ranges for one in untrained(shard, trained))
        self._mine = OWN if config.is_sync else PUSHED
        self._downloads, self._send_request, self._on_pulled = downloads, send_request, on_pulled
        self._tag, self._diverged = RequestTags(), 0
        self._suspicion: dict[PeerId, float] = {}
        self.patience = Patience(TIMEOUT_S[0], max(TIMEOUT_S[1], fetch_s))
        self.round_s: Seconds = 0.0
        self._feedback = ErrorFeedback("change-residual")
        self.has_resumed = False

    @property
    def timeout_s(self) -> Seconds:
        """The timeout for servers. It allows for peers that are slower than this node."""
        return self.patience.timeout_s

    @property
    def again_s(self) -> Seconds:
        """The interval for repeating a request."""
        return max(ASK_AGAIN_S, 0.25 * (self.patience.waits.usual_s or 0.0))

    # -- pushing -----------------------------------------------------------------------------------

    def begin(self, ctx: Context, step: int, weight: float) -> list[Effect]:
        """Push the delta since the base weights. With a `weight` of 0, only pull."""
        self._tag.advance()
        self.patience.allow_for(self.round_s)
        self.pull = Pull(self._tag.count, ctx.now, step, weight)
        keep = [] if self._waits else [copy_to("pushed", PUSHED, OWN)]
        if not weight:
            return [*keep, *self._ask_only(ctx, self.pull)]
        return [*keep, Evaluate(self._tag("mine"), (self._mine,), examples_max=self._examples)]

    def on_measured_own(self, ctx: Context, event: Evaluated, own: Progress) -> list[Effect]:
        """Publish the delta unless training diverged."""
        pull = self.pull
        if pull is None or event.tag != self._tag("mine") or pull.ready:
            return []
        if not math.isfinite(event.losses[0]):
            return self._recover(ctx, pull, own)
        self._diverged = 0
        delta = compute_delta(self._tag("change"), WHOLE, BASE, self._mine, self._statistics)
        return [*delta, *self._write(ctx, 0)]

    def _write(self, ctx: Context, shard: int) -> list[Effect]:
        """Publish one shard's delta at a time, so that servers can already download the earlier ones."""
        tag, codec = self._tag(f"change:{shard}"), ctx.pacing.difference_codec
        return self._feedback.publish(tag, WHOLE, codec, self._ranges[shard])

    def _recover(self, ctx: Context, pull: Pull, own: Progress) -> list[Effect]:
        """Roll back to the base weights after divergence, or to the best checkpoint if it recurs."""
        self._diverged += 1
        if self._diverged > 1:
            back = [*own.recover(ctx, ctx.manifest.seed), copy_to("base", BASE, OWN)]
        else:
            back = [own.diverge(), Adopt("back", BASE, OptimizerState.RESET, own.lr_scale)]
        if not self._waits:
            back.append(copy_to("pushed", PUSHED, OWN))
        return [*back, *self._ask_only(ctx, pull)]

    def _ask_only(self, ctx: Context, pull: Pull) -> list[Effect]:
        pull.ready = dict.fromkeys(range(len(self._ranges)))
        return self.ask(ctx)

    def on_written(self, ctx: Context, event: Published) -> list[Effect]:
        """Push a shard's published delta."""
        shard = self._shard_of(event.tag)
        if shard is None or self.pull is None:
            return []
        self.pull.changes[shard] = offer_of(event)
        kept = self._feedback.on_published(event.blob, self._ranges[shard])
        return [*kept, *self._push_and_write(ctx, self.pull, shard)]

    def _push_and_write(self, ctx: Context, pull: Pull, shard: int) -> list[Effect]:
        pull.ready[shard] = None
        more = self._write(ctx, shard + 1) if shard + 1 < len(self._ranges) else []
        return [*self.ask(ctx, shard), *more]

    def on_failed(self, ctx: Context, tag: str) -> list[Effect]:
        """Skip the push or the pull that a trainer failure affects."""
        shard = self._shard_of(tag)
        if self.pull is None:
            return []
        if shard is not None:
            return self._push_and_write(ctx, self.pull, shard)
        if tag in (self._tag("mine"), self._tag("change")) and not self.pull.ready:
            return self._ask_only(ctx, self.pull)
        return self._end(ctx, []) if tag in (self._tag("whole"), self._tag("each")) else []

    def _shard_of(self, tag: str) -> int | None:
        tags = (self._tag(f"change:{shard}") for shard in range(len(self._ranges)))
        return next((shard for shard, known in enumerate(tags) if known == tag), None)

    def ask(self, ctx: Context, only: int | None = None) -> list[Effect]:
        """Send or resend the requests that have no reply yet."""
        pull, effects = self.pull, list[Effect]()
        for shard in range(len(self._ranges)) if only is None else (only,):
            # A local server replies at once, which can end the pull within this loop.
            if pull and pull is self.pull and shard in pull.ready and shard not in pull.replies:
                version, base, offer = self.versions[shard], self.pieces[shard], pull.changes.get(shard)
                request = ShardRequest(ctx.me, pull.turn, version, offer, ctx.held(base), pull.weight)
                effects += self._send_request(ctx, shard, request)
        return effects

    # -- pulling -----------------------------------------------------------------------------------

    @property
    def missing(self) -> list[int]:
        """The shards without a reply."""
        pull = self.pull
        return [] if pull is None else [s for s in range(len(self._ranges)) if s not in pull.replies]

    def reply(self, ctx: Context, turn: int, shard: int, reply: ShardReply) -> list[Effect]:
        """Download the shard in a server's reply."""
        pull = self.pull
        if pull is None or pull.turn != turn or pull.joined or shard in pull.replies:
            return []
        pull.replies[shard] = reply
        if reply.server != ctx.me:
            self.patience.waits.add(ctx.now - pull.began)
        if ctx.holds(reply.offer.blob):
            return self.on_fetched(ctx, WorkerDownload(turn, shard))
        return self._downloads.add(ctx, reply.server, reply.offer, WorkerDownload(turn, shard))

    def on_fetched(self, ctx: Context, received: WorkerDownload) -> list[Effect]:
        pull = self.pull
        if pull is None or pull.turn != received.turn or pull.joined:
            return []
        pull.downloaded[received.shard] = None
        return self.join(ctx) if len(pull.downloaded) == len(self._ranges) else []

    def on_missing(self, ctx: Context, received: WorkerDownload) -> list[Effect]:
        """Ask the server again after a failed download."""
        pull = self.pull
        if pull is None or pull.turn != received.turn or pull.joined:
            return []
        pull.replies.pop(received.shard, None)
        return self.ask(ctx, received.shard)

    def join(self, ctx: Context) -> list[Effect]:
        """Assemble the downloaded shards and compare them with the base weights."""
        pull = self.pull
        if pull is None or pull.joined:
            return []
        pull.joined = True
        if not pull.downloaded:
            return self._end(ctx, [])
        tag = self._tag("whole")
        parts = [copy_to(tag, WHOLE, self._mine)]
        parts += [self._part(tag, WHOLE, pull, shard) for shard in pull.downloaded]
        return [*parts, Evaluate(tag, (BASE, WHOLE), examples_max=self._examples)]

    def _part(self, tag: str, slot: Slot, pull: Pull, shard: int) -> Combine:
        return copy_to(tag, slot, pull.replies[shard].offer.blob, self._ranges[shard])

    def on_measured(self, ctx: Context, event: Evaluated) -> list[Effect]:
        """Adopt the new weights if they are no worse; otherwise look for the harmful shard."""
        pull = self.pull
        if pull is None or not pull.joined:
            return []
        if event.tag == self._tag("whole") and len(event.losses) == 2 and not pull.suspects:
            if not is_worse(event, 1, WORSE_MAX):
                self._suspicion.clear()
                return self._adopt(ctx, pull)
            pull.is_lie = is_worse(event, 1, LIE)
            pull.suspects = [shard for shard in pull.downloaded if pull.replies[shard].server != ctx.me]
            return self._evaluate_each(ctx, pull)
        if event.tag == self._tag("each") and len(event.losses) > 1:
            return self._on_each_evaluated(ctx, pull, event)
        return []

    def _evaluate_each(self, ctx: Context, pull: Pull) -> list[Effect]:
        """Evaluate the next suspect shards, each patched into the base weights."""
        if not pull.suspects and pull.is_lie and not pull.bad:
            return self._end(ctx, [])
        if not pull.suspects:
            return self._adopt(ctx, pull)
        tag, suspects = self._tag("each"), pull.suspects[: len(TRIALS)]
        effects: list[Effect] = []
        for slot, shard in zip(TRIALS, suspects, strict=False):
            effects += [copy_to(tag, slot, BASE), self._part(tag, slot, pull, shard)]
        return [*effects, Evaluate(tag, (BASE, *TRIALS[: len(suspects)]), examples_max=self._examples)]

    def _on_each_evaluated(self, ctx: Context, pull: Pull, event: Evaluated) -> list[Effect]:
        before = event.losses[0]
        suspects, pull.suspects = pull.suspects[: len(TRIALS)], pull.suspects[len(TRIALS) :]
        effects: list[Effect] = []
        for index, (shard, loss) in enumerate(zip(suspects, event.losses[1:], strict=False), 1):
            if not is_worse(event, index, WORSE_MAX):
                continue
            pull.bad.append(shard)
            if self.pieces[shard] is None and self.has_resumed:
                continue  # the baseline was trained locally, so the server is not to blame
            server = pull.replies[shard].server
            suspicion = SUSPICION_DECAY * self._suspicion.get(server, 0.0)
            self._suspicion[server] = suspicion + (loss - before) / (abs(before) + 0.05)
            if not self._suspicion[server] <= LIE:
                detail = f"served shard {shard}, which raises the loss from {before:.4g} to {loss:.4g}"
                effects += ctx.blame(server, detail, loss)
        return [*effects, *self._evaluate_each(ctx, pull)]

    def _adopt(self, ctx: Context, pull: Pull) -> list[Effect]:
        """Adopt the good shards, preserving any training since the push."""
        shards = [shard for shard in pull.downloaded if shard not in pull.bad]
        if not shards:
            return self._end(ctx, [])
        back = [copy_to("whole", WHOLE, self._mine, self._ranges_of(pull.bad))] if pull.bad else []
        if self._waits:
            move: Effect = Adopt("whole", WHOLE, OptimizerState.KEEP)
        else:
            move = Combine("whole", OWN, ((1.0, OWN), (1.0, WHOLE), (-1.0, PUSHED)))
        return [*back, move, copy_to("base", BASE, WHOLE, self._ranges_of(shards)), *self._end(ctx, shards)]

    def _ranges_of(self, shards: Iterable[int]) -> Ranges:
        return tuple(one for shard in sorted(shards) for one in self._ranges[shard])

    def sync_server(self, served: list[int]) -> list[Effect]:
        """Update the local server's copy of the shards that other peers serve."""
        others = [shard for shard in range(len(self._ranges)) if shard not in served]
        return [copy_to("serve", SERVED, BASE, self._ranges_of(others))] if served and others else []

    def _end(self, ctx: Context, taken: list[int]) -> list[Effect]:
        """End the pull and drop the blobs that are no longer needed."""
        pull, self.pull = self.pull, None
        if pull is None:
            return []
        if taken and ctx.pacing.gain is not None:
            ctx.pacing.on_merged(ctx.now, sum(offer.size_bytes for offer in pull.changes.values()))
        old = [offer.blob for offer in pull.changes.values()]
        for shard in taken:
            reply, before = pull.replies[shard], self.pieces[shard]
            self.versions[shard], self.pieces[shard] = reply.version, reply.offer
            old += [before.blob] if before is not None and reply.server != ctx.me else []
        now = [piece.blob for piece in self.pieces if piece is not None]
        drops: list[Effect] = [Drop(blob) for blob in dict.fromkeys(old) if blob not in now]
        note = Note("pulled", {"turn": pull.turn, "shards": len(taken), "seconds": ctx.now - pull.began})
        return [note, *drops, *self._on_pulled(ctx, pull.step, bool(taken))]
