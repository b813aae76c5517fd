"""What all parts of one member's rounds share."""

import math
from dataclasses import dataclass, field
from typing import Protocol

from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.shared_effects import WHOLE
from p2ptrain.protocol.types import BlobId, Seconds
from p2ptrain.strategies.diloco._rounds.history import History
from p2ptrain.strategies.diloco._rounds.messages import Record, Slice
from p2ptrain.strategies.diloco._rounds.outbox import Outbox
from p2ptrain.strategies.diloco._rounds.pieces import Pieces
from p2ptrain.strategies.diloco._rounds.schedule import USUAL_RATE

REPLAY_CYCLES = 32
"""Means are kept this long: 8 bytes per parameter, a little more than a snapshot."""

PROOF_CYCLES = 1
"""Contributions are kept this long, so that members can check the means."""

FRAGMENT_VALUES_MIN = 4
OVERLAP = 3

NEAR_END = 0.75
"""A member that has this share of its steps when the run ends takes the shared result (guess)."""


class Rule(Protocol):
    """What a strategy decides about its rounds.

    fragments: the model is cut into this many. A *cycle* has a round for each.
    interval: the fewest steps in a cycle.
    """

    @property
    def fragments(self) -> int: ...

    @property
    def interval(self) -> int: ...

    def outer(self, members: int, interval: float, steps: float) -> tuple[float, float]:
        """Return the outer rate and momentum, given the steps in a cycle and in the whole run."""


@dataclass
class Work:
    """The member's own training, which the strategy keeps current.

    batch: the task's examples per step.
    step_s: the time of a step with that batch; 0 if not known.
    is_done: whether its last steps take no longer than a last cycle would.
    done_at: when that is expected; inf if it is not known.
    """

    step: int = 0
    samples: int = 0
    batch: int = 1
    step_s: Seconds = 0.0
    is_done: bool = False
    done_at: Seconds = math.inf

    def expect_end(self, now: Seconds, left_s: Seconds) -> None:
        """`left_s` is the time until a last cycle must begin."""
        self.is_done = left_s <= 0
        self.done_at = now + left_s


@dataclass
class Member:
    """One member's state.

    since: for each fragment, `Work.samples` when it was last sent or replaced.
    moved: for each fragment, the digest of the last record that has moved its local weights.
    followed: `Work.samples` when the last record of another leader came.
    round_s: the time between rounds while this member led.
    has_borrowed_slot: whether other weights have replaced those of the last `Progress.evaluate`.
    kept_branches: how many of the board's changes only made a dated snapshot of the local weights.
    pass_examples: the examples in a pass if members divide the data, or else 0.
    """

    ctx: Context
    rule: Rule
    parameters: int
    fragments: int
    out: Outbox
    pieces: Pieces
    history: History
    work: Work = field(default_factory=Work)
    since: list[int] = field(default_factory=list)
    moved: dict[int, bytes] = field(default_factory=dict)
    followed: int = 0
    round_s: Seconds = 0.0
    has_borrowed_slot: bool = False
    can_check: bool = False
    bits: float = 2.0
    own_means: dict[BlobId, None] = field(default_factory=dict)
    kept_branches: int = field(default=0, kw_only=True)
    pass_examples: int = field(default=0, kw_only=True)

    @classmethod
    def of(cls, ctx: Context, rule: Rule, ready: TrainerReady) -> "Member":
        fragments = max(1, min(rule.fragments, ready.parameters // FRAGMENT_VALUES_MIN))
        out = Outbox(ctx.me)
        history = History(REPLAY_CYCLES * fragments)
        return cls(
            ctx,
            rule,
            ready.parameters,
            fragments,
            out,
            Pieces(ctx, out),
            history,
            since=[0] * fragments,
            can_check=ready.can_check,
        )

    @property
    def overlap(self) -> int:
        """The rounds that are open at once, so that the line is busy while members compute and wait."""
        return min(OVERLAP, max(2, self.fragments // 4), self.fragments)

    def is_open(self, record: Record) -> bool:
        """Return whether a record is in the history and its round has not been closed."""
        return (
            self.history.record(record.round) is record
            and record.round > self.history.tip.round - self.overlap
        )

    def closed_by(self, record: Record) -> int:
        """Return the round whose means a record lists."""
        return record.round - self.overlap

    @property
    def goal(self) -> int:
        """The planned steps, of each member or of all; 0 if there is no plan."""
        return self.ctx.manifest.steps or self.ctx.manifest.swarm_steps

    @property
    def is_near_end(self) -> bool:
        """Whether this member can see for itself that a leader who ends the run takes little from it."""
        count = self.ctx.count
        return self.work.is_done or 0 < NEAR_END * self.goal <= (
            count.total if count.goal else self.work.step
        )

    @property
    def fragment_bytes(self) -> float:
        """The size of an encoded fragment."""
        return self.parameters / self.fragments * self.bits / 8

    @property
    def proof_rounds(self) -> int:
        return PROOF_CYCLES * max(self.fragments, 8)

    @property
    def cycle_examples(self) -> float:
        """What this member trains on in a cycle."""
        round_s = max(self.round_s, 2 * self.fragment_bytes / USUAL_RATE)
        steps = round_s * self.fragments / self.work.step_s if self.work.step_s else 0.0
        return max(steps, self.rule.interval) * self.work.batch

    @property
    def unsent(self) -> int:
        """Examples that the member has trained on alone, since its last round."""
        return max(0, self.work.samples - max(self.followed, *self.since))

    def fits(self, piece: Piece, slice_: Slice) -> bool:
        """Return whether a piece is about the size of its slice, so that a peer cannot clog the line."""
        return piece.size_bytes <= self.fragment_bytes * (2 * (slice_.end - slice_.begin) / WHOLE + 0.05) + 64
