"""A coordinator's rounds of layers: work is given out, parts come back, are joined, and become the next base.

It says whom to tell what; the strategy sends it.

Which peer trains which layers in a round, for how many steps, and how long it is waited for.

Who is slower takes fewer steps, so that all are back at the same time; who was late is not waited for. From
time to time everybody moves on to the next layers: where each peer has a part of the data, all layers come
to see all of it.
"""

import math
from collections import deque
from collections.abc import Iterable
from enum import Enum, auto
from statistics import median
from typing import NamedTuple

from p2ptrain.protocol.effects import Effect, Note, Publish
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, Layer, LearnFailed, Published
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import PeerId, Seconds, short
from p2ptrain.strategies.layerwise.failover import Newest
from p2ptrain.strategy.contract import Context, Event
from p2ptrain.strategy.deadlines import AdaptiveDeadline
from p2ptrain.strategy.download_queue import DownloadQueue
from p2ptrain.strategy.layer_blocks import JOINT, Block, Joining, Part, Verdict, balanced

STEPS_MIN, STEPS_MAX = 16, 64
"""Of a round, where they follow from what is measured (measured, 2026-11)."""

SPACE_S = 0.4
"""A round is at least so long for each peer: its messages pass through one of them (guess)."""

SLOWER = 1.5
"""Who takes this many times as long as usual for a step takes fewer of them (guess)."""

BLOCKS_MIN = 2
"""So many blocks at least, if there are layers and peers for them: else nothing is divided."""

FEW = 4
"""As long as so few answers came, a deadline is twice their middle (guess)."""

LONGEST_S = 600.0
"""No round waits for longer (guess)."""

REMEMBERED = 64
"""Times by peer, and peers that were late: more are forgotten, the oldest first (guess)."""


class Roster:
    """One coordinator's.

    Args:
        layers: of the net.
        group: so many layers make a block, if there are peers for all blocks.
        lead: see `blocks.balanced`.
        turns: rounds before everybody moves on to the next block.
        steps: of a round; 0: as long as what comes in between takes, within bounds.
        least_s, first_s: the least deadline, and that before anybody was back.
    """

    def __init__(
        self,
        layers: tuple[Layer, ...],
        *,
        group: int,
        lead: float,
        turns: int,
        steps: int,
        least_s: Seconds,
        first_s: Seconds,
    ) -> None:
        self._costs = tuple(layer.cost for layer in layers)
        self._group, self._lead, self._turns, self._steps = group, lead, turns, steps
        # of 16 steps: not all rounds are as long
        self._arrivals = AdaptiveDeadline(least_s, LONGEST_S, first_s=first_s)
        self._first_s = first_s
        self._answers = 0
        self._between: deque[Seconds] = deque(maxlen=REMEMBERED)
        self._paces: dict[PeerId, Seconds] = {}
        self._late: dict[PeerId, None] = {}
        self._number = 0
        self._since: Seconds = 0.0
        self._workers = 0
        self._blocks: tuple[Block, ...] = ()
        self._given: dict[PeerId, tuple[int, Seconds]] = {}
        self._given_steps = STEPS_MIN
        self._back: dict[PeerId, None] = {}

    @property
    def out(self) -> list[PeerId]:
        """Who has work of this round and did not come back yet."""
        return [peer for peer in self._given if peer not in self._back]

    def was_late(self, peer: PeerId) -> bool:
        """Say whether a peer did not come back in the last round that it had work of."""
        return peer in self._late

    @property
    def deadline_s(self) -> Seconds:
        """So long after its beginning a round may go on without those who are missing."""
        usual = self._arrivals.usual_s
        if usual is None:
            return self._first_s
        least_s = 2 * usual if self._answers < FEW else 0.0
        longer = self._given_steps / STEPS_MIN
        return min(longer * max(self._arrivals.deadline_s, least_s) + median(self._between), LONGEST_S)

    @property
    def steps(self) -> int:
        """Steps of a round, for who is not slow."""
        if self._steps:
            return self._steps
        pace = self._pace()
        if pace <= 0:
            return STEPS_MIN
        between = max(median(self._between) if self._between else 0.0, SPACE_S * self._workers)
        return min(max(STEPS_MIN, math.ceil(between / pace)), STEPS_MAX)

    def begin(self, now: Seconds, number: int, workers: list[PeerId]) -> None:
        """Another round begins for these, who all are to be asked for."""
        for peer in self._given:
            if peer not in self._back:
                self._late.pop(peer, None)
                self._late[peer] = None
        self._late = dict(list(self._late.items())[-REMEMBERED:])
        self._number, self._since, self._given, self._back = number, now, {}, {}
        self._workers = len(workers)
        self._given_steps = self.steps
        in_time = sum(peer not in self._late for peer in workers) or len(workers)
        most = len(self._costs)
        count = max(1, min(in_time, max(most // self._group, min(BLOCKS_MIN, most))))
        self._blocks = balanced(self._costs, count, self._lead)

    def give(self, peer: PeerId, now: Seconds, left: int) -> tuple[Block, int]:
        """Return the block that a peer trains in this round, and for how many of the steps it has left."""
        if peer not in self._given:
            self._given[peer] = (self._least(), now)
        steps, pace, usual = self._given_steps, self._paces.get(peer, 0.0), self._pace()
        if pace > SLOWER * usual > 0:
            steps = max(1, int(steps * usual / pace))
        return self._blocks[self._given[peer][0]], min(steps, left)

    def take(self, peer: PeerId, now: Seconds, steps: int, seconds: Seconds) -> None:
        """A peer came back with its layers of this round, and says how long so many steps took."""
        self.clock(peer, steps, seconds)
        self._late.pop(peer, None)
        if peer in self._back:
            return
        self._back[peer] = None
        if peer in self._given:
            took = now - self._given[peer][1]
            self._arrivals.add(took * STEPS_MIN / self._given_steps)
            self._answers += 1
            self._between.append(max(0.0, took - seconds))

    def clock(self, peer: PeerId, steps: int, seconds: Seconds) -> None:
        """Note how long a peer's steps take."""
        self._paces.pop(peer, None)
        self._paces[peer] = max(0.0, seconds) / max(1, steps)
        if len(self._paces) > REMEMBERED:
            del self._paces[next(iter(self._paces))]

    def forgive(self, peer: PeerId) -> None:
        """A peer came back when its round had just ended: next time it is waited for."""
        self._late.pop(peer, None)

    def has(self, peer: PeerId) -> bool:
        """Say whether a peer came back in this round."""
        return peer in self._back

    def wait_s(self, now: Seconds) -> Seconds:
        """Return how long until the deadline; below 0 if it is over."""
        return self._since + self.deadline_s - now

    def _pace(self) -> Seconds:
        return median(self._paces.values()) if self._paces else 0.0

    def _least(self) -> int:
        """The block that fewest train; the first of them after as many as there were turns."""
        count = len(self._blocks)
        held = [0] * count
        for block, _ in self._given.values():
            held[block] += 1
        shift = self._number // self._turns
        return min(range(count), key=lambda block: (held[block], (block - shift) % count))


class Order(NamedTuple):
    """What a peer is to be told: to train a block of a base for so many steps; 0: that this is the base."""

    to: PeerId
    newest: Newest
    block: Block
    steps: int


class Stage(Enum):
    """Where a round stands."""

    OVER = auto()
    WORK = auto()
    JUDGE = auto()
    WRITE = auto()


class Rounds:
    """One term's.

    Args:
        tag: begins the tags of what is asked of the trainer, and no other's.
        newest: the weights to begin with, their loss as measured here.
        search, examples, tolerance: see `Joining`.
        quorum: at the deadline this share of the layers must have come.
        replicas: so many parts of one block are joined; others stand in.

    Attributes:
        orders: to be sent; whoever sends them takes them out.
        is_lost: weights are gone, or cannot be written: somebody has to begin anew.
        cannot_write: that was it.
    """

    def __init__(
        self,
        tag: str,
        layers: tuple[Layer, ...],
        roster: Roster,
        newest: Newest,
        *,
        search: bool,
        examples: int,
        tolerance: float,
        quorum: float,
        replicas: int,
    ) -> None:
        self.orders: list[Order] = []
        self.stage = Stage.OVER
        self.newest = newest
        self.is_lost = self.cannot_write = False
        self._tag, self._layers, self._roster = tag, layers, roster
        self._search, self._examples, self._tolerance = search, examples, tolerance
        self._quorum, self._replicas = quorum, replicas
        self._begun = 0
        self._joining = self._join()
        self._intake: DownloadQueue[Part] = DownloadQueue()
        self._spare: list[Part] = []
        self._awaits: list[Part] = []

    def begin(self, ctx: Context, left: dict[PeerId, int], ended: Iterable[PeerId] = ()) -> list[Effect]:
        """Give work out, by the steps that everybody has left. Who has done it already says so.

        ended: who has no steps left and awaits the base.
        """
        self._begun += 1
        self._joining = self._join()
        self._intake.clear()
        self._spare, self._awaits = [], []
        effects = self._joining.begin()
        self._roster.begin(ctx.now, self.newest.number, list(left))
        self.orders += [Order(peer, self.newest, (0, 0), 0) for peer in ended]
        if not left:
            return effects
        self.stage = Stage.WORK
        for peer in left:
            self.give(ctx, peer, left[peer])
        return effects

    def give(self, ctx: Context, peer: PeerId, left: int) -> None:
        """Tell a peer what to do in this round, once more if it was told."""
        if self.stage is Stage.WORK and left > 0 and not self._roster.has(peer):
            block, steps = self._roster.give(peer, ctx.now, left)
            self.orders.append(Order(peer, self.newest, block, steps))

    def tell(self, peer: PeerId) -> None:
        """Tell a peer the base only."""
        self.orders.append(Order(peer, self.newest, (0, 0), 0))

    def take(self, ctx: Context, part: Part, seconds: float) -> list[Effect]:
        """A part of this base is offered; training it took so long."""
        if self.stage is not Stage.WORK or self._roster.has(part.author):
            return []
        self._roster.take(part.author, ctx.now, part.steps, seconds)
        if part.author == ctx.me:
            return [*self._joining.add(part), *self._look(ctx)]
        if sum(part.block[0] in range(*one.block) for one in self._awaits) >= self._replicas:
            self._spare.append(part)
            return self._look(ctx)
        self._awaits.append(part)
        return [*self._intake.add(ctx, part.author, part.offer, part), *self._look(ctx)]

    def tick(self, ctx: Context) -> list[Effect]:
        """Time passed."""
        return [*self._intake.go_on(ctx), *self._look(ctx)]

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        """Take in what was fetched, measured or written."""
        match event:
            case Fetched(blob=blob):
                wanted = self._intake.take(blob)
                if wanted is None:
                    return []
                joined = self._joining.add(wanted.what) if self.stage is Stage.WORK else []
                return [*joined, *self._intake.go_on(ctx), *self._look(ctx)]
            case FetchFailed(blob=blob):
                lost = self._intake.fail(ctx, blob)
                return [*self._stand_in(ctx, lost.what), *self._look(ctx)] if lost else []
            case Evaluated() | LearnFailed() if event.tag.startswith(f"{self._name}:"):
                return self._on_answer(ctx, event)
            case Published() if event.tag == self._name and self.stage is Stage.WRITE:
                return self._on_written(event)
            case LearnFailed() if event.tag == self._name:
                self.is_lost = self.cannot_write = True
                return []
            case _:
                return []

    @property
    def _name(self) -> str:
        return f"{self._tag}:{self._begun}"

    def _join(self) -> Joining:
        return Joining(
            self._name,
            self._layers,
            self.newest.offer,
            search=self._search,
            examples=self._examples,
            tolerance=self._tolerance,
        )

    def _stand_in(self, ctx: Context, lost: Part) -> list[Effect]:
        """A part does not come: take another of the same layers."""
        for part in self._spare:
            if part.block == lost.block:
                self._spare.remove(part)
                return self._intake.add(ctx, part.author, part.offer, part)
        return []

    def _look(self, ctx: Context) -> list[Effect]:
        """Join if all are back, or enough of them at the deadline, or any after twice as long."""
        if self.stage is not Stage.WORK:
            return []
        out = [peer for peer in self._roster.out if peer == ctx.me or ctx.is_trusted_partner(peer)]
        joining, left_s = self._joining, self._roster.wait_s(ctx.now)
        awaited = any(not self._roster.was_late(peer) for peer in out) or not self._intake.is_empty
        if awaited or (out and not joining.parts):
            enough = left_s <= 0 and joining.covered >= self._quorum
            if not enough and left_s > -self._roster.deadline_s:
                return []
        if not joining.parts:
            self.stage = Stage.OVER
            return [Note("round_empty", {"round": self.newest.number})]
        self.stage = Stage.JUDGE
        self._intake.clear()
        return joining.judge()

    def _on_answer(self, ctx: Context, event: Evaluated | LearnFailed) -> list[Effect]:
        if self.stage is not Stage.JUDGE:
            return []
        effects = self._joining.answer(event)
        self.is_lost = self._joining.is_lost
        verdict = self._joining.verdict
        return effects if verdict is None else [*effects, *self._conclude(ctx, verdict)]

    def _conclude(self, ctx: Context, verdict: Verdict) -> list[Effect]:
        fields = {
            "round": self.newest.number,
            "parts": len(self._joining.parts),
            "covered": self._joining.covered,
            "share": verdict.share,
            "before": self.newest.offer.loss,
            "loss": verdict.loss,
        }
        effects: list[Effect] = [Note("joined", fields)]
        for false in verdict.false:
            effects += ctx.blame(*false)
        if verdict.share == 0:
            self.stage = Stage.OVER
            self.newest = Newest(self.newest.number + 1, self.newest.offer)
            return [*effects, Note("join_refused", {"blamed": [short(peer) for peer, *_ in verdict.false]})]
        self.stage = Stage.WRITE
        return [*effects, Publish(self._name, JOINT)]

    def _on_written(self, event: Published) -> list[Effect]:
        verdict = self._joining.verdict
        assert verdict is not None
        self.stage = Stage.OVER
        self.newest = Newest(self.newest.number + 1, Offer(event.blob, event.size_bytes, verdict.loss))
        return []
