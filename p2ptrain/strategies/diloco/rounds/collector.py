"""Collects and tests the means of a leader's open rounds, and tells it when the next record is due."""

import math
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial

from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.messages import Aggregated, Mean, Recall, Record, Slice
from p2ptrain.strategies.diloco.rounds import schedule
from p2ptrain.strategies.diloco.rounds.auditor import Auditor, AuditResult
from p2ptrain.strategies.diloco.rounds.followers import Followers
from p2ptrain.strategies.diloco.state.member import Member

INHERIT_S: Seconds = 3.0
"""A new leader waits this long for the means of open rounds. They exist already, and all await it."""

AHEAD_MAX = 4
HOLD_MAX_S = 10.0
"""The leader waits, up to that long for each record, while it is this many ahead of every follower. It would
be the only source of the means, and if it were lost it could not undo what the others have dropped."""

PATIENCE_MAX = 64.0
"""Deadlines grow by up to this factor while contributions arrive too late."""


class RoundState(Enum):
    COLLECTING = auto()
    """Means are taken until the record's deadline."""
    CLOSING = auto()
    """Only a short wait is left: half of the means are here, or the round is inherited."""
    COMPLETE = auto()
    """The round waits for its turn to go into a record."""


class MeanState(Enum):
    AWAITED = auto()
    TESTING = auto()
    """Its aggregator has answered. The leader downloads and tests it."""


@dataclass
class OpenRound:
    """A round that no record has closed.

    pending: the slices that have no verdict yet.
    excused: the slices whose aggregators have left.
    late: how many aggregators said that half of the updates came too late.
    is_inherited: whether the last leader opened it.
    """

    record: Record
    began: Seconds
    pending: dict[Slice, MeanState]
    is_final: bool
    is_inherited: bool = False
    state: RoundState = RoundState.COLLECTING
    means: dict[Slice, Mean] = field(default_factory=dict)
    excused: list[Slice] = field(default_factory=list)
    late: int = 0


class Collector:
    """Tracks a leader's open rounds.

    `offered` returns the examples behind this member's update for a round. `publish` sends a record.

    open: the rounds that no record has closed, by their number.
    patience: the factor on deadlines.
    """

    def __init__(
        self,
        member: Member,
        auditor: Auditor,
        followers: Followers,
        offered: Callable[[int], int],
        publish: Callable[[], None],
    ) -> None:
        self._member = member
        self._ctx = member.ctx
        self._out = member.out
        self._auditor = auditor
        self._followers = followers
        self._offered = offered
        self._publish_next = publish
        self.patience = 1.0
        self.clear()

    def clear(self) -> None:
        self.open: dict[int, OpenRound] = {}
        self.on_published(0)

    def on_published(self, round_: int) -> None:
        self._published = round_
        self._held_at: Seconds = math.inf

    def _can_test(self, record: Record) -> bool:
        """Return whether this member can test the means of a round that another leader opened.

        A server never has an update to compare with. It goes by length, and by its members' complaints.
        """
        return self._member.serves or self._offered(record.round) > 0

    def go_on(self) -> None:
        """Publish the next record if the round that it closes is complete."""
        tip = self._member.history.tip.round
        due = self.open.get(tip + 1 - self._member.overlap)
        # Rounds close in order, and each record names the one before as its parent.
        if not self.open or self._published != tip:
            return
        if due is not None and due.state is not RoundState.COMPLETE:
            return
        self._held_at = min(self._held_at, self._ctx.now)
        if tip - self._followers.furthest < AHEAD_MAX or self._ctx.now - self._held_at > HOLD_MAX_S:
            self._publish_next()

    def inherit(self, present: Collection[PeerId]) -> None:
        """Collect the means of the last leader's open rounds, or their fragments would miss a whole cycle."""
        member = self._member
        history = self._member.history
        self._published = history.tip.round
        for record in history.records[-member.overlap :]:
            awaited = {one: MeanState.AWAITED for one in record.slices if one.aggregator in present}
            if not awaited or not self._can_test(record):
                continue
            open_ = OpenRound(record, self._ctx.now, awaited, record.final > 0, is_inherited=True)
            open_.state = RoundState.CLOSING
            self.open[record.round] = open_
            self._complete_in(open_, INHERIT_S)
            for one in awaited:
                self._out.send(one.aggregator, Recall(record.round, history.digest(record.round) or b""))

    def begin(self, record: Record, before: OpenRound | None, *, is_final: bool) -> None:
        pending = dict.fromkeys(record.slices, MeanState.AWAITED)
        open_ = OpenRound(record, self._ctx.now + record.wait_s, pending, is_final)
        self.open[record.round] = open_
        # Aggregators may use up the deadline, and their means still have to travel.
        self._complete_in(open_, record.wait_s + 1.5 * record.deadline_s)
        if before is not None and len(record.members) > 1:
            self._member.rounds.on_round(open_.began - before.began)

    def on_aggregated(self, sender: PeerId, message: Aggregated) -> None:
        member = self._member
        open_ = self.open.get(message.round)
        if open_ is None or open_.state is RoundState.COMPLETE:
            return None
        slice_ = next((one for one in open_.pending if one.aggregator == sender), None)
        # Only the first answer counts, or an aggregator could try means until one passes the test.
        if slice_ is None or open_.pending[slice_] is MeanState.TESTING:
            return None
        open_.pending[slice_] = MeanState.TESTING
        if 2 * message.late >= len(open_.record.weighed):
            open_.late += 1
        if message.result is None or not member.fits(message.result, slice_):
            return self._on_verdict(open_, slice_, None, AuditResult.UNPROVEN)
        mean = Mean(slice_, message.result, message.holds, message.examples)
        judged = partial(self._on_verdict, open_, slice_, mean)

        def on_pulled(has_arrived: bool) -> None:
            if has_arrived and self._is_waiting(open_):
                self._auditor.screen(message.round, mean, self._offered(message.round), judged)
            else:
                judged(AuditResult.UNPROVEN)

        # A record names only means that the leader holds, so no aggregator can withhold one later.
        timeout_s = open_.record.deadline_s + 1
        return member.pieces.pull(mean.piece, [sender], timeout_s, member.proof_rounds, on_pulled)

    def on_left(self, peer: PeerId) -> None:
        """Wait no longer for a member that is gone, or that follows nobody now."""
        self._followers.forget(peer)
        for open_ in list(self.open.values()):
            for slice_ in [one for one in open_.pending if one.aggregator == peer]:
                open_.excused.append(slice_)
                self._on_verdict(open_, slice_, None, AuditResult.UNPROVEN)

    def _is_waiting(self, open_: OpenRound) -> bool:
        return self.open.get(open_.record.round) is open_ and open_.state is not RoundState.COMPLETE

    def _on_verdict(self, open_: OpenRound, slice_: Slice, mean: Mean | None, verdict: AuditResult) -> None:
        if not self._is_waiting(open_) or open_.pending.pop(slice_, None) is None:
            return
        if mean is not None and verdict is AuditResult.RIGHT:
            open_.means[slice_] = mean
        has_half = 2 * len(open_.means) >= len(open_.record.slices)
        if not open_.pending:
            self._complete(open_)
        elif has_half and open_.state is RoundState.COLLECTING:
            # Half of them show how long a round takes today, so the slowest cannot hold up the rest.
            open_.state = RoundState.CLOSING
            spent_s = self._ctx.now - open_.began
            self._complete_in(open_, schedule.cut_off_s(spent_s, open_.record.deadline_s, 0.75) - spent_s)

    def _complete_in(self, open_: OpenRound, delay_s: Seconds) -> None:
        key = f"close:{open_.record.round % self._member.overlap}"
        self._out.after(key, delay_s, partial(self._complete, open_))

    def _complete(self, open_: OpenRound) -> None:
        if not self._is_waiting(open_):
            return
        open_.state = RoundState.COMPLETE
        slices = open_.record.slices
        if not open_.is_inherited:
            # If half are late, the deadline is at fault and not the members.
            late = open_.late + sum(one is MeanState.TESTING for one in open_.pending.values())
            if 2 * late >= len(slices) or not open_.means:
                self.patience = min(1.3 * self.patience, PATIENCE_MAX)
            else:
                self.patience = max(0.8 * self.patience, 1.0)
            self._followers.judge([one for one in slices if one not in open_.excused], open_.means)
        self.go_on()
