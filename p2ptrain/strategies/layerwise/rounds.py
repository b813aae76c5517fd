"""Runs the rounds: assigns blocks, collects the results and merges them into the next global weights.

Slower peers take fewer steps, so that all finish together, and a peer that was late is not awaited. Peers
rotate through the blocks, so that every layer sees every part of the data.
"""

import math
from collections import deque
from collections.abc import Iterable
from enum import Enum, auto
from statistics import median

from p2ptrain.coordination.bookkeeping import offer_of, remember
from p2ptrain.coordination.claims import TOLERANCE
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.deadlines import LONGEST_S, AdaptiveDeadline
from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.coordination.global_weights import RoundWeights
from p2ptrain.coordination.layer_blocks import (
    JOINT,
    Block,
    BlockMerge,
    BlockUpdate,
    MergeResult,
    balanced,
    step_share,
)
from p2ptrain.coordination.leader_election import LeaderElection
from p2ptrain.coordination.terms.barrier import Barrier
from p2ptrain.protocol.effects import Effect, Note, Publish, Send
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, Layer, LearnFailed, Published
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import PeerId, Seconds, short
from p2ptrain.strategies.layerwise.protocol import STEPS_MAX, STEPS_MIN, Assign, Config, LossMode

TURNS, NEVER = 4, 2**31
"""The default rounds between rotations, with partitioned data (guess) and without."""

SPACE_S = 0.4
"""The minimum round time per worker, since all messages pass through the coordinator (guess)."""

SLOWER = 1.5
"""A peer whose steps take this many times the median gets fewer of them (guess)."""

BLOCKS_MIN = 2
"""The minimum number of blocks, given enough layers and peers."""

LAYERS_MIN = 2
"""The default has at least so many layers for each block. With more blocks, too few peers are averaged."""

SAVING_MIN = 0.1
"""One more block must shorten a step by this share. Equal layers then form at most four blocks, which have
four fifths of the speed that any number could reach."""

FEW = 4
"""With fewer replies than this, the deadline is at least twice their median (guess)."""

REMEMBERED = 64
"""Step times that are remembered (guess)."""

REPLICAS = 4
"""The results that are averaged for a block; further ones are backups (guess)."""

FIRST_DEADLINE_S = 60.0
"""That of a round, until round times have been measured (guess)."""


class BlockScheduler:
    """Decides each worker's block and steps. The data are split into `parts`."""

    def __init__(self, config: Config, layers: tuple[Layer, ...], parts: int) -> None:
        self._costs = tuple(layer.cost for layer in layers)
        self._group, self._steps = config.group, config.round_steps
        self._is_local = config.mode is LossMode.LOCAL
        self._turns = config.turns or (TURNS if parts > 1 else NEVER)
        times = AdaptiveDeadline(config.ask_again_s, LONGEST_S, first_s=FIRST_DEADLINE_S)
        self.barrier = Barrier(times, config.quorum, misses_max=1, few=FEW)
        self.barrier.plan(STEPS_MIN)
        self._overheads: deque[Seconds] = deque(maxlen=REMEMBERED)
        self._paces: dict[PeerId, Seconds] = {}
        self._whole_paces: dict[PeerId, Seconds] = {}
        self._number = 0
        self._workers = 0
        self._blocks: tuple[Block, ...] = ()
        self._assigned: dict[PeerId, tuple[int, Seconds]] = {}

    @property
    def pending(self) -> list[PeerId]:
        """The workers that have not returned this round's result."""
        return self.barrier.pending

    def was_late(self, peer: PeerId) -> bool:
        """Return whether a peer missed its last round."""
        return self.barrier.is_absent(peer)

    @property
    def deadline_s(self) -> Seconds:
        """The time after which a round may close without the missing workers."""
        return self.barrier.allowed_s

    @property
    def steps(self) -> int:
        """The round length for workers of normal speed."""
        if self._steps:
            return self._steps
        pace = self._pace()
        if pace <= 0:
            return STEPS_MIN
        overhead = max(median(self._overheads) if self._overheads else 0.0, SPACE_S * self._workers)
        return min(max(STEPS_MIN, math.ceil(overhead / pace)), STEPS_MAX)

    def begin(self, now: Seconds, number: int, workers: list[PeerId]) -> None:
        """Start a round with these workers."""
        self._number, self._assigned, self._workers = number, {}, len(workers)
        self.barrier.on_missed(self.pending)
        self.barrier.open(now, ())
        self.barrier.plan(self.steps)
        in_time = sum(not self.was_late(peer) for peer in workers) or len(workers)
        self._blocks = self._split(max(1, min(in_time, self._most_blocks())))

    def _most_blocks(self) -> int:
        layers = len(self._costs)
        count = min(BLOCKS_MIN, layers)
        if self._group:
            return max(count, layers // self._group)
        most = layers // LAYERS_MIN
        while count < most and self._slowest(count + 1) <= (1 - SAVING_MIN) * self._slowest(count):
            count += 1
        return count

    def _split(self, count: int) -> tuple[Block, ...]:
        return balanced(self._costs, count, 1 / 3 if self._is_local else 0.0)

    def _share(self, block: Block) -> float:
        return step_share(self._costs, block, is_local=self._is_local)

    def _slowest(self, count: int) -> float:
        """Return the cost of the dearest of so many blocks."""
        return max(map(self._share, self._split(count)))

    def assign(self, peer: PeerId, now: Seconds, left: int) -> tuple[Block, int]:
        """Return a worker's block for this round and its steps, at most `left`."""
        if peer not in self._assigned:
            self._assigned[peer] = (self._emptiest_block(), now)
            self.barrier.ask(now, peer, is_awaited=True)
        steps, slowness = self.barrier.steps, self._slowness(peer)
        if slowness > SLOWER:
            steps = max(1, int(steps / slowness))
        return self._blocks[self._assigned[peer][0]], min(steps, left)

    def _slowness(self, peer: PeerId) -> float:
        """Return a peer's time per step over the usual one, as far as its block does not explain that.

        A peer with a dear block is not slow. With fewer steps its layers would lag, and the others would end
        without them. Small layers take longer than their cost says, so a peer must be slow by both measures.
        """
        ratios = []
        for paces in (self._paces, self._whole_paces):
            usual = median(paces.values()) if paces else 0.0
            ratios.append(paces.get(peer, 0.0) / usual if usual > 0 else 0.0)
        return min(ratios)

    def on_result(self, peer: PeerId, now: Seconds, steps: int, seconds: Seconds) -> None:
        """Record a result of this round and its training time."""
        self.record_pace(peer, steps, seconds)
        if peer in self._assigned and not self.has(peer):
            self._overheads.append(max(0.0, now - self._assigned[peer][1] - seconds))
            self.barrier.allow_for_overheads(self._overheads)
        self.barrier.answer(now, peer, in_time=True)

    def record_pace(self, peer: PeerId, steps: int, seconds: Seconds) -> None:
        """Record a worker's time per step."""
        pace = max(0.0, seconds) / max(1, steps)
        share = self._share(self._blocks[self._assigned[peer][0]]) if peer in self._assigned else 0.0
        remember(self._paces, peer, pace, REMEMBERED)
        remember(self._whole_paces, peer, pace / (share or 1.0), REMEMBERED)

    def forgive(self, peer: PeerId) -> None:
        """Wait for a peer again because it only just missed its round."""
        self.barrier.forgive(peer)

    def has(self, peer: PeerId) -> bool:
        """Return whether a worker has returned this round's result."""
        return self.barrier.has_answered(peer)

    def wait_s(self, now: Seconds) -> Seconds:
        """Return the time until the deadline; negative once it has passed."""
        return self.barrier.until - now

    def _pace(self) -> Seconds:
        return median(self._paces.values()) if self._paces else 0.0

    def _emptiest_block(self) -> int:
        """Return the block with the fewest workers, breaking ties by the current rotation."""
        count = len(self._blocks)
        held = [0] * count
        for block, _ in self._assigned.values():
            held[block] += 1
        shift = self._number // self._turns
        return min(range(count), key=lambda block: (held[block], (block - shift) % count))


class RoundPhase(Enum):
    OVER = auto()
    WORK = auto()
    JUDGE = auto()
    WRITE = auto()


class BlockRounds:
    """The rounds of one term.

    Args:
        tag: a unique prefix for the tags of trainer requests.
        newest: the starting weights, with their local loss.

    Attributes:
        is_lost: the term cannot continue, because weights are gone or cannot be published.
    """

    def __init__(
        self,
        config: Config,
        tag: str,
        layers: tuple[Layer, ...],
        scheduler: BlockScheduler,
        election: LeaderElection,
        newest: RoundWeights,
    ) -> None:
        self.stage = RoundPhase.OVER
        self.newest = newest
        self.is_lost = False
        self._config, self._tag, self._layers, self._scheduler = config, tag, layers, scheduler
        self._election, self._begun = election, 0
        self._merge = self._new_merge()
        self._downloads: DownloadQueue[BlockUpdate] = DownloadQueue()
        self._backups: list[BlockUpdate] = []
        self._requested: list[BlockUpdate] = []

    def begin(self, ctx: Context, left: dict[PeerId, int], ended: Iterable[PeerId]) -> list[Effect]:
        """Assign work to the peers with steps `left`, and send the weights to those that have `ended`."""
        self._begun += 1
        self._merge = self._new_merge()
        self._downloads.clear()
        self._backups, self._requested = [], []
        self._scheduler.begin(ctx.now, self.newest.number, list(left))
        effects = [*self._merge.begin(), *map(self.order, ended)]
        self.stage = RoundPhase.WORK if left else RoundPhase.OVER
        for peer in left:
            effects += self.assign(ctx, peer, left[peer])
        return effects

    def assign(self, ctx: Context, peer: PeerId, left: int) -> list[Effect]:
        """Send or resend a worker's assignment."""
        if self.stage is not RoundPhase.WORK or left <= 0 or self._scheduler.has(peer):
            return []
        return [self.order(peer, *self._scheduler.assign(peer, ctx.now, left))]

    def order(self, peer: PeerId, block: Block = (0, 0), steps: int = 0) -> Send:
        """Send a peer an assignment, or by default only the weights."""
        term, number, offer = self._election.term, self.newest.number, self.newest.offer
        return Send(peer, Assign(term, number, offer.blob, offer.size_bytes, offer.loss, *block, steps))

    def on_result(self, ctx: Context, part: BlockUpdate, seconds: float) -> list[Effect]:
        """Handle a block that was trained from the current weights in `seconds`."""
        if self.stage is not RoundPhase.WORK or self._scheduler.has(part.author):
            return []
        self._scheduler.on_result(part.author, ctx.now, part.steps, seconds)
        if part.author == ctx.me:
            return [*self._merge.add(part), *self._try_merge(ctx)]
        if sum(part.block[0] in range(*one.block) for one in self._requested) >= REPLICAS:
            self._backups.append(part)
            return self._try_merge(ctx)
        self._requested.append(part)
        return [*self._downloads.add(ctx, part.author, part.offer, part), *self._try_merge(ctx)]

    def tick(self, ctx: Context) -> list[Effect]:
        return [*self._downloads.go_on(ctx), *self._try_merge(ctx)]

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        match event:
            case Fetched(blob=blob) if download := self._downloads.complete(blob):
                joined = self._merge.add(download.what) if self.stage is RoundPhase.WORK else []
                return [*joined, *self._downloads.go_on(ctx), *self._try_merge(ctx)]
            case FetchFailed(blob=blob) if lost := self._downloads.fail(ctx, blob):
                return [*self._use_backup(ctx, lost.what), *self._try_merge(ctx)]
            case Evaluated() | LearnFailed() if event.tag.startswith(f"{self._name}:"):
                return self._on_trainer_reply(ctx, event)
            case Published() if event.tag == self._name and self.stage is RoundPhase.WRITE:
                assert self._merge.verdict is not None
                self._end(offer_of(event, self._merge.verdict.loss))
            case LearnFailed() if event.tag == self._name:
                self.is_lost = True
                self._election.resign()
        return []

    @property
    def _name(self) -> str:
        return f"{self._tag}:{self._begun}"

    def _new_merge(self) -> BlockMerge:
        return BlockMerge(
            self._name,
            self._layers,
            self.newest.offer,
            search=self._config.mode is LossMode.GLOBAL,
            examples=self._config.examples,
            tolerance=TOLERANCE,
        )

    def _use_backup(self, ctx: Context, lost: BlockUpdate) -> list[Effect]:
        """Replace an unavailable block with a backup of the same layers."""
        for part in self._backups:
            if part.block == lost.block:
                self._backups.remove(part)
                return self._downloads.add(ctx, part.author, part.offer, part)
        return []

    def _try_merge(self, ctx: Context) -> list[Effect]:
        if self.stage is not RoundPhase.WORK:
            return []
        merge, barrier = self._merge, self._scheduler.barrier
        needs_late_ones = not merge.parts and any(map(ctx.is_available, barrier.pending))
        is_busy = needs_late_ones or not self._downloads.is_empty
        if not barrier.is_due(ctx.now, ctx.is_available, merge.covered, is_busy=is_busy):
            return []
        if not merge.parts:
            self.stage = RoundPhase.OVER
            return [Note("round_empty", {"round": self.newest.number})]
        self.stage = RoundPhase.JUDGE
        self._downloads.clear()
        return merge.judge()

    def _on_trainer_reply(self, ctx: Context, event: Evaluated | LearnFailed) -> list[Effect]:
        if self.stage is not RoundPhase.JUDGE:
            return []
        effects = self._merge.answer(event)
        self.is_lost = self._merge.is_lost
        verdict = self._merge.verdict
        return effects if verdict is None else [*effects, *self._conclude(ctx, verdict)]

    def _conclude(self, ctx: Context, verdict: MergeResult) -> list[Effect]:
        fields = {
            "round": self.newest.number,
            "parts": len(self._merge.parts),
            "covered": self._merge.covered,
            "share": verdict.share,
            "before": self.newest.offer.loss,
            "loss": verdict.loss,
        }
        effects: list[Effect] = [Note("joined", fields)]
        for false in verdict.false:
            effects += ctx.blame(*false)
        if verdict.share == 0:
            self._end(self.newest.offer)
            return [*effects, Note("join_refused", {"blamed": [short(peer) for peer, *_ in verdict.false]})]
        self.stage = RoundPhase.WRITE
        return [*effects, Publish(self._name, JOINT)]

    def _end(self, weights: Offer) -> None:
        self.stage, self.newest = RoundPhase.OVER, RoundWeights(self.newest.number + 1, weights)
