"""What all parts of one member share."""

import hashlib
import math
from dataclasses import KW_ONLY, dataclass, field
from enum import IntEnum
from functools import cached_property
from typing import Protocol

from msgspec.structs import asdict

from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.effects import StoreCatalogue
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.shared_effects import WHOLE
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.strategies.diloco.messages import Record, Slice
from p2ptrain.strategies.diloco.state.ancestry import LONG_AGO, Label
from p2ptrain.strategies.diloco.state.catalogue import Catalogue, KeptSnapshot, StoredCatalogue
from p2ptrain.strategies.diloco.state.health import HealthState
from p2ptrain.strategies.diloco.state.history import RecordLog
from p2ptrain.strategies.diloco.state.outbox import Outbox
from p2ptrain.strategies.diloco.state.pieces import Pieces
from p2ptrain.strategies.diloco.state.rises import Measured, has_rate_risen, has_risen
from p2ptrain.strategies.diloco.state.round_stats import RoundStats
from p2ptrain.strategies.diloco.state.sent_work import SentWork
from p2ptrain.strategies.diloco.state.standings import Standings

REPLAY_CYCLES = 32
"""Means are kept this long: 8 bytes per parameter, a little more than a snapshot."""

PROOF_CYCLES = 1
"""Contributions are kept this long, so that members can check the means."""

FRAGMENT_VALUES_MIN = 4
OVERLAP = 3

NEAR_END = 0.75
"""A member that has this share of its steps when the run ends takes the shared result (guess)."""

USUAL_RATE = 0.85 * 20e6 / 8
"""Bytes a second that a deadline assumes of members that do not know their uplink."""

LONG_CYCLES = 2
LONG_MIN_S = 5.0
"""More work alone than this is too much for one update of 2 bits. The time covers a change of leader."""

SNAPSHOT_CYCLES = 8
"""The means of this many cycles take about as long as a snapshot and the replay after it."""

STALLED_CYCLES = 3

LATELY_S: Seconds = 600.0
"""Work in a round gives a vote for this long, beside the time to the next round."""


class Rank(IntEnum):
    """How far a member is trusted.

    Of members with the same weights, the highest leads. A server is the least likely to leave.
    """

    STRANGER = 0
    TRUSTED = 1
    TRUSTED_SERVER = 2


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
    taken_s: the time of one of its last steps, whatever their batch, with the rests of a duty cycle.
    """

    step: int = 0
    samples: int = 0
    batch: int = 1
    step_s: Seconds = 0.0
    is_done: bool = False
    done_at: Seconds = math.inf
    taken_s: Seconds = 0.0

    def expect_end(self, now: Seconds, left_s: Seconds) -> None:
        """Note that a last cycle must begin in `left_s`."""
        self.is_done = left_s <= 0
        self.done_at = now + left_s


@dataclass
class Member:
    """One member's state. Each field has one owner, the only file that writes it; the others only read.

    `history`, `standings`, `pieces`, `sent`, `rounds` and `health` change only through their own methods.

    This file:
        serves: it is a server.
        has_buffers: its model has statistics that are not shared, and that fit only weights like its own.
        has_borrowed_slot: whether other weights have replaced those of the last `Progress.evaluate`.
        accounted: like that of `Label`, at `history.tip`.
    rounds/replica.py:
        label: of the shared weights, at `history.applied`.
        bits: that a value takes in an update.
    rounds/aggregator.py:
        own_means: the latest means that it has made.
    rounds/judge.py:
        judges: see `Ready`.
    history/archiver.py:
        catalogue: its own if it is the archiver, and otherwise the last that the archiver has sent.
        retained: see `StoredCatalogue`.
        kept_branches: how many changes of the weights only made a dated snapshot of the local ones.
    history/provisional.py:
        confirmed: see `StoredCatalogue`.
    history/evidence.py:
        believed_until: the Unix time up to which other branches have been believed for the time they had.
    history/reading.py:
        pass_examples: the examples in a pass if members divide the data, or else 0.
    """

    ctx: Context
    rule: Rule
    parameters: int
    fragments: int
    out: Outbox
    pieces: Pieces
    history: RecordLog
    standings: Standings
    sent: SentWork
    health: HealthState
    _: KW_ONLY
    rounds: RoundStats = field(default_factory=RoundStats)
    work: Work = field(default_factory=Work)
    can_check: bool = False
    serves: bool = False
    has_buffers: bool = False
    has_borrowed_slot: bool = False
    accounted: Seconds = LONG_AGO
    label: Label = field(default_factory=Label)
    bits: float = 2.0
    own_means: dict[BlobId, None] = field(default_factory=dict)
    judges: bool = False
    catalogue: Catalogue = field(default_factory=Catalogue)
    retained: tuple[KeptSnapshot, ...] = ()
    kept_branches: int = 0
    confirmed: int | None = None
    believed_until: Seconds = LONG_AGO
    pass_examples: int = 0

    @classmethod
    def of(
        cls,
        ctx: Context,
        rule: Rule,
        ready: TrainerReady,
        *,
        serves: bool = False,
        has_buffers: bool = False,
        stored: bytes = b"",
    ) -> Member:
        fragments = max(1, min(rule.fragments, ready.parameters // FRAGMENT_VALUES_MIN))
        out = Outbox(ctx.me)
        history = RecordLog(REPLAY_CYCLES * fragments)
        kept = StoredCatalogue.decode(stored)
        return cls(
            ctx,
            rule,
            ready.parameters,
            fragments,
            out,
            Pieces(ctx, out),
            history,
            Standings(ctx, kept.standing),
            SentWork([0] * fragments),
            HealthState(ctx, out),
            can_check=ready.can_check,
            serves=serves,
            has_buffers=has_buffers,
            catalogue=Catalogue.decode(stored),
            retained=kept.retained,
            confirmed=kept.confirmed,
        )

    @property
    def overlap(self) -> int:
        """The rounds that are open at once, so that the uplink is busy while members compute and wait."""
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

    @cached_property
    def goal(self) -> int:
        """The planned steps, of each member or of all; 0 without a plan. A new goal restarts the node."""
        return self.ctx.manifest.steps or self.ctx.manifest.swarm_steps

    @property
    def is_near_end(self) -> bool:
        """Whether this member can see for itself that a leader who ends the run takes little from it."""
        count = self.ctx.count
        return self.work.is_done or 0 < NEAR_END * self.goal <= (
            count.total if count.planned else self.work.step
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
        round_s = max(self.rounds.round_s, 2 * self.fragment_bytes / USUAL_RATE)
        steps = round_s * self.fragments / self.work.step_s if self.work.step_s else 0.0
        return max(steps, self.rule.interval) * self.work.batch

    @property
    def unsent(self) -> int:
        """Examples that the member has trained on alone, since its last round."""
        return max(0, self.work.samples - max(self.sent.followed, *self.sent.since))

    def fits(self, piece: Piece, slice_: Slice) -> bool:
        """Return whether a piece is about the size of its slice, so that a peer cannot clog the uplink."""
        return piece.size_bytes <= self.fragment_bytes * (2 * (slice_.end - slice_.begin) / WHOLE + 0.05) + 64

    def borrow_slot(self) -> None:
        self.has_borrowed_slot = True

    def return_slot(self) -> None:
        self.has_borrowed_slot = False

    def account_until(self, unix_time: Seconds) -> None:
        self.accounted = unix_time

    # -- the shared weights ------------------------------------------------------------------------------

    @property
    def is_abandoned(self) -> bool:
        """Whether a rollback has given up the shared weights here."""
        return self.catalogue.abandons(self.label)

    @property
    def settled_work(self) -> int:
        """The work of the first snapshot since which the learning rate has not risen; 0 if there is none."""
        manifest, now = self.ctx.manifest, self.label.position.progress
        settled = (one for one in self.catalogue.usable() if not has_rate_risen(manifest, one.progress, now))
        return min((one.work for one in settled), default=0)

    def better_snapshot(self, loss: float, since: int = 0) -> KeptSnapshot | None:
        """Return the best snapshot with at least that work, if this loss is spoilt beside it."""
        best = self.catalogue.best(max(since, self.settled_work))
        found = Measured(loss, self.label.position.progress)
        if best is None or best.work > self.label.position.work:
            return None
        return best if has_risen(self.ctx.manifest, found, Measured(best.loss, best.progress)) else None

    def store(self) -> None:
        """Have the catalogue written, with the standings, if either has changed."""
        shared_state = self.ctx.shared_state
        stored = self.catalogue
        if self.retained or self.standings.held or self.confirmed is not None:
            standing = tuple(self.standings.held)
            stored = StoredCatalogue(
                **asdict(stored), retained=self.retained, standing=standing, confirmed=self.confirmed
            )
        if (data := stored.encode()) != shared_state.catalogue and (
            shared_state.catalogue or stored != Catalogue()
        ):
            shared_state.set_catalogue(data)
            self.out.add(StoreCatalogue(data))

    @property
    def has_weights(self) -> bool:
        return bool(self.label.terms)

    @property
    def unix_time(self) -> Seconds:
        return self.ctx.now + self.ctx.shared_state.brief.clock_s

    def fragments_for(self, parameters: int) -> int:
        return max(1, min(self.rule.fragments, parameters // FRAGMENT_VALUES_MIN))

    def resize(self, parameters: int) -> None:
        """Set the model's size. A server builds no model, so it learns that from the weights."""
        self.parameters = parameters
        self.fragments = self.fragments_for(parameters)
        self.sent.count_from(0, self.fragments)
        self.history.length = REPLAY_CYCLES * self.fragments

    def unique_digest(self) -> bytes:
        seed = f"{self.ctx.now} {self.ctx.rng.getrandbits(64)}".encode()
        return hashlib.sha256(self.ctx.me + self.history.tip.digest + seed).digest()

    # -- work, in examples -----------------------------------------------------------------------------

    @property
    def goal_work(self) -> int:
        """The progress that reaches a goal in tokens; 0 without one."""
        return self.ctx.count.planned * self.work.batch

    @property
    def least_share(self) -> float:
        """The share of new work that must count as progress, or the text would be read too often."""
        dates = self.ctx.manifest.dates
        tip = self.history.tip
        left = self.goal_work - tip.progress
        room = dates.tokens_max / self.ctx.manifest.example_tokens - tip.work if dates else 0.0
        return left / room if 0 < left < room else 1.0

    def advancing(self, members: int) -> float:
        """Return how many of so many members bring the end nearer. The others enlarge the batch."""
        plan = self.ctx.manifest.plan
        return max(min(members, plan.people if plan else 0), members * self.least_share)

    @property
    def has_ended(self) -> bool:
        return 0 < self.goal == self.history.applied.ended

    def is_overdue(self, slack_s: Seconds = 0.0) -> bool:
        """Return whether the founder's date has come, at which the run ends with whatever work it has."""
        return 0 < self.ctx.manifest.ends_at <= self.unix_time + slack_s

    @property
    def is_stalled(self) -> bool:
        """Whether rounds go on, and nothing gets into them."""
        return self.rounds.empty > STALLED_CYCLES * max(self.fragments, 8)

    @property
    def is_done(self) -> bool:
        """Whether it is ready for the last cycle."""
        if self.goal_work:
            return self.history.applied.progress + self.local_work >= self.goal_work
        return self.work.is_done

    @property
    def local_work(self) -> int:
        """What is in the local weights and not in the shared ones, on average over the fragments."""
        return max(0, self.work.samples - sum(self.sent.since) // self.fragments)

    @property
    def long_work(self) -> int:
        """The local work if it is so much that the local weights are a branch of their own; usually 0.

        It is rounded down, so that two members who both train can agree on who has more.
        """
        work = self.work
        least = LONG_MIN_S / work.step_s * work.batch if work.step_s else 0.0
        unit = math.ceil(max(LONG_CYCLES * self.cycle_examples, least))
        return self.local_work // unit * unit if self.unsent >= unit else 0

    @property
    def campaign_work(self) -> int:
        """The work with which this member campaigns."""
        return 0 if self.is_abandoned else self.history.tip.work + self.long_work

    @property
    def has_stake(self) -> bool:
        """Whether it has trained alone for so long that only a tested snapshot may replace its weights."""
        return self.long_work > SNAPSHOT_CYCLES * self.cycle_examples

    # -- other members ---------------------------------------------------------------------------------

    def is_server(self, peer: PeerId) -> bool:
        return not self.ctx.membership.trains(peer)

    def rank(self, peer: PeerId) -> Rank:
        if peer not in self.ctx.shared_state.brief.trusted:
            return Rank.STRANGER
        return Rank.TRUSTED_SERVER if self.is_server(peer) else Rank.TRUSTED

    def is_visitor(self, peer: PeerId) -> bool:
        return peer != self.ctx.me and self.ctx.shared_state.brief.is_visitor(peer)

    def believed_step_s(self, peer: PeerId, claimed_s: Seconds) -> Seconds:
        """Return a member's time for a step. A visitor's is no shorter than was planned or checked."""
        plan = self.ctx.manifest.plan
        if plan is None or not claimed_s or not self.is_visitor(peer):
            return claimed_s
        speed = self.standings.speed(peer)
        return max(claimed_s, min(plan.step_s, self.work.batch / speed if speed else math.inf))

    def is_present(self, peer: PeerId) -> bool:
        """Return whether another member would answer now."""
        ctx = self.ctx
        if self.is_server(peer):
            return peer != ctx.me and ctx.membership.reachable(peer, ctx.now) and ctx.trusts(peer)
        return ctx.is_trusted_partner(peer)

    def has_worked_lately(self, peer: PeerId) -> bool:
        round_s = self.history.latest.round_s if self.history.latest else 0.0
        return self.ctx.now - self.rounds.worked_at.get(peer, -math.inf) < LATELY_S + round_s

    def has_say(self, peer: PeerId) -> bool:
        """Return whether the archiver heeds what a member says about losses."""
        members = self.history.latest.members if self.history.latest else ()
        is_voter = peer in self.standings.voters([peer, *filter(self.ctx.is_available, members)])
        return bool(self.rank(peer)) or (is_voter and self.has_worked_lately(peer))

    def authority(self, peer: PeerId) -> tuple[Rank, bool]:
        """Return by what to choose among members, for a judgement of weights."""
        return self.rank(peer), self.standings.has(peer)

    @property
    def has_trusted_server(self) -> bool:
        """Whether a trusted server is in reach."""
        return Rank.TRUSTED_SERVER in map(self.rank, self.present())

    def present(self) -> list[PeerId]:
        return list(filter(self.is_present, self.ctx.membership.members))

    def servers(self) -> list[PeerId]:
        """Return the other members without a trainer, online or not, the trusted ones first."""
        others = (peer for peer in self.ctx.membership.members if peer != self.ctx.me)
        return sorted(filter(self.is_server, others), key=self.rank, reverse=True)
