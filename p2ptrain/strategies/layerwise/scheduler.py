"""Decides which block each peer trains in a round, for how many steps, and how long the round may take.

Slower peers take fewer steps, so that all finish together, and a peer that was late is not awaited. Peers
rotate through the blocks, so that every layer sees every part of the data.
"""

import math
from collections import deque
from statistics import median

from p2ptrain.coordination.bookkeeping import remember
from p2ptrain.coordination.deadlines import LONGEST_S, AdaptiveDeadline
from p2ptrain.coordination.layer_blocks import (
    Block,
    balanced,
    step_share,
)
from p2ptrain.coordination.terms.barrier import Barrier
from p2ptrain.protocol.inputs import Layer
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.layerwise.protocol import STEPS_MAX, STEPS_MIN, Config, LossMode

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
