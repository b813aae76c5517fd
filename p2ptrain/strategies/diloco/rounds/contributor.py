"""Sends a member's update as far as its uplink delivers it in time, and books what has become of it."""

import math
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from p2ptrain.coordination.budget import LINE_SHARE, UPLOAD_SHARE
from p2ptrain.coordination.delivery import Cause, Delivery
from p2ptrain.protocol.effects import Throttle
from p2ptrain.protocol.inputs import Encoded
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.shared_effects import WHOLE, Encode
from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.strategies.diloco.messages import (
    EXAMPLES_MAX,
    Contribution,
    Record,
    Slice,
    WorkClaim,
    has_bit,
    held_share,
)
from p2ptrain.strategies.diloco.rounds import allowance
from p2ptrain.strategies.diloco.rounds.ranges import Range
from p2ptrain.strategies.diloco.state.member import USUAL_RATE, Member
from p2ptrain.strategies.diloco.state.standings import WAIT_CYCLES

REVIEW_ROUNDS = 16
"""A member looks at what has arrived after this many rounds with others."""

EFFORT_MIN = 1 / 16
VERDICT_S: Seconds = 600.0

FETCH_S: Seconds = 1.0
"""For the message and the request before a piece."""


@dataclass
class Update:
    """A fragment's last update. `sent` are the slices whose aggregators were offered it."""

    claim: WorkClaim
    samples: int
    sent: list[Slice]


@dataclass
class Review:
    """Sums over rounds of the share of a fragment that had a mean, was also sent, and was in that mean."""

    rounds: int = 0
    covered: float = 0.0
    sent: float = 0.0
    held: float = 0.0


class Contributor:
    """Encodes and sends a member's updates.

    `stretch` gives the positions in the data that it has read, up to a count of its examples.

    delivered: the share of its work that got into the means, at each of the last few reviews.

    delivery: the same round by round, with the causes of loss, for the user.

    settled: the rounds in a row that have taken in all that the member had trained.
    """

    def __init__(self, member: Member, stretch: Callable[[int], Range | None]) -> None:
        self._member = member
        self._ctx = member.ctx
        self._out = member.out
        self._stretch = stretch
        self._sent: dict[int, bytes] = {}
        self._offered: dict[int, tuple[bytes, int]] = {}
        self._due: list[Record] = []
        self._throttle = 0.0
        self.settled = 0
        self._updates: dict[int, Update] = {}
        self._waiting: list[Record] = []
        self._line_free_at: Seconds = 0.0
        self._fetched_at: Seconds = 0.0
        self._encoding = 0
        self._samples_at: dict[int, int] = {}
        self._left_out = 0
        self._unproven_since: Seconds = math.inf
        self._waits: Counter[int] = Counter()
        self._counted: dict[int, tuple[int, int]] = {}  # by fragment, its own examples and those of all
        self.delivery = Delivery()
        self.forget_delivery()

    @property
    def line(self) -> float:
        """The bytes a second at which it sends; 0 if that is not known."""
        budget = self._ctx.pacing.budget
        return min(filter(None, (LINE_SHARE * budget.line, budget.upload)), default=0.0)

    @property
    def rate(self) -> float:
        budget = self._ctx.pacing.budget
        limits = self.line, UPLOAD_SHARE * budget.upload, allowance.rate(self._member)
        return min(filter(None, limits), default=0.0)

    @property
    def sends_until(self) -> Seconds:
        """When the aggregators should have fetched all that is due. They send no receipt."""
        return math.inf if self._encoding or self._due else self._fetched_at + FETCH_S

    @property
    def group_work(self) -> float:
        """The examples that all members have trained on and not sent yet, to judge by this one's.

        It errs low by a step, since a goal that is just missed would cost another cycle.
        """
        own, total = map(sum, zip((0, 0), *self._counted.values(), strict=True))
        unsent = max(0, self._member.local_work - self._member.work.batch)
        return unsent * max(1.0, total / own if own else 1.0)

    def has_sent(self, round_: int, digest: bytes | None) -> bool:
        """Return whether the last update of a round's fragment was for the record with this digest."""
        return digest is not None and self._sent.get(round_ % self._member.fragments) == digest

    def offered(self, round_: int, digest: bytes | None) -> int:
        """Return the examples behind that update if it went to all aggregators, or else 0."""
        sent, examples = self._offered.get(round_ % self._member.fragments, (None, 0))
        return examples if self.has_sent(round_, digest) and sent == digest else 0

    def forget(self) -> None:
        self._sent = {}
        self._due = []

    def forget_delivery(self) -> None:
        self.delivered: list[float] = []
        self._review = Review()
        self._effort = 1.0

    def spare_the_line(self) -> None:
        """Throttle uploads even before a first round, since a newcomer serves parts of a snapshot."""
        throttle = LINE_SHARE * self._ctx.pacing.budget.line
        if throttle != self._throttle and not self._member.serves:
            self._throttle = throttle
            self._out.add(Throttle(throttle))

    def on_record(self, record: Record) -> None:
        remember(self._samples_at, record.round, self._member.work.samples, self._member.history.length)
        self._waiting = list(filter(self._member.is_open, self._waiting))
        if record.slices and self._ctx.me in record.members:
            self._waiting.append(record)
            key = f"contribute:{record.round % self._member.overlap}"
            self._out.after(key, record.wait_s, partial(self._on_due, record))
        if (throttle := LINE_SHARE * self._ctx.pacing.budget.line) != self._throttle:
            self._throttle = throttle
            self._out.add(Throttle(throttle))

    def hurry(self) -> None:
        """Send now what is not due yet, in rounds that nobody else is in."""
        for record in [one for one in self._waiting if len(one.members) == 1 and one.wait_s > 1]:
            self._on_due(record)

    def send_early(self) -> None:
        """Send now what is not due yet, in all rounds."""
        if self._waiting:
            self._on_due(self._waiting[-1])

    def repeat_claims(self, leader: PeerId) -> None:
        """Send the claims of open rounds to a new leader, which will close and count them."""
        for update in self._updates.values():
            if update.claim.round > self._member.history.tip.round - self._member.overlap:
                self._out.send(leader, update.claim)

    def _on_due(self, record: Record) -> None:
        """Contribute to a round that is due, and to the earlier ones, since rounds close in order."""
        self._due += [one for one in self._waiting if one.round <= record.round]
        self._waiting = [one for one in self._waiting if one.round > record.round]
        self.contribute()

    def contribute(self) -> None:
        """Encode each update that is due, once the fragment's last round has been applied."""
        member = self._member
        history = self._member.history
        due = self._due
        self._due = []
        for record in filter(member.is_open, [] if self._ctx.paused else due):
            fragment = record.round % member.fragments
            digest = history.digest(record.round) or b""
            missing = record.round - member.fragments + member.overlap - history.applied.round
            if missing > member.overlap:  # the aggregators should not wait
                self._on_encoded(record, digest, None)
            elif missing > 0:
                self._due.append(record)
            else:
                self._sent[fragment] = digest
                effect = Encode("", fragment, tuple(one.span for one in record.slices))
                self._encoding += 1
                self._out.ask(effect, Encoded, partial(self._on_replied, record, digest))

    def _on_replied(self, record: Record, digest: bytes, reply: Encoded | None) -> None:
        self._encoding -= 1
        self._on_encoded(record, digest, reply)

    def _on_encoded(self, record: Record, digest: bytes, reply: Encoded | None) -> None:
        member = self._member
        fragment = record.round % member.fragments
        samples = reply.samples if reply else member.sent.since[fragment]
        examples = min(max(0, samples - member.sent.since[fragment]), EXAMPLES_MAX)
        pieces = dict(zip(record.slices, reply.pieces if reply else (), strict=False))
        for piece in pieces.values():
            member.pieces.keep(piece.blob, member.proof_rounds)
        # Without new examples, an update is only what 2 bits have left over. It would dilute the others'.
        has_news = examples > 0 or len(record.members) == 1
        is_heard = self._ctx.me in record.weighed or self._ctx.me in record.on_trial
        sends = has_news and is_heard and not allowance.is_spent(member)
        sent = self._affordable(record, pieces if sends else {})
        size_bytes = sum(pieces[one].size_bytes for one in sent if one.aggregator != self._ctx.me)
        self._fetched_at = max(self._fetched_at, self._ctx.now) + size_bytes / (self.line or USUAL_RATE)

        claim = WorkClaim(record.round, digest, record.work, examples)
        if reply is not None:
            self._updates[fragment] = Update(claim, samples, sent)
            self._out.send(record.leader, claim)
        self._offered.pop(fragment, None)
        if len(sent) == len(record.slices):
            self._offered[fragment] = digest, examples
        stretch = self._stretch(samples)
        if weights := self._ctx.scores.weights():  # a mean counts by examples, and a small file for less
            examples = math.ceil(examples * weights[self._ctx.me] / max(weights.values()))
        for index, one in enumerate(record.slices):
            update = pieces[one] if one in sent else None
            self._out.send(
                one.aggregator, Contribution(record.round, digest, index, update, examples, samples, stretch)
            )

    def _affordable(self, record: Record, pieces: dict[Slice, Piece]) -> list[Slice]:
        """Choose the slices that the uplink delivers in time."""
        member = self._member
        ctx = self._ctx
        own = sum(one.end - one.begin for one in record.slices if one.aggregator == ctx.me) / WHOLE
        spent = own * member.fragment_bytes * (len(record.members) - 1 + record.servers)
        most = self._in_time(record, has_slice=own > 0)
        chosen = []
        for one in ctx.rng.sample(list(pieces), len(pieces)):  # or the same values would always be left out
            if one.aggregator == ctx.me:
                chosen.append(one)
            elif spent + pieces[one].size_bytes <= most and ctx.rng.random() < self._effort:
                chosen.append(one)
                spent += pieces[one].size_bytes
        if self.line and not own:
            self._line_free_at = max(self._line_free_at, ctx.now) + spent / self.line
        return chosen

    def _in_time(self, record: Record, *, has_slice: bool) -> float:
        """Return the bytes that the uplink can send for a round.

        An uplink that cannot keep up sends only what arrives as soon as the others' pieces, so nobody waits.
        """
        if not self.line:
            return math.inf
        if has_slice or self._member.fragment_bytes <= self.line * record.round_s:
            return self.line * record.deadline_s / (1 + self._member.overlap)
        queued_s = max(0.0, self._line_free_at - self._ctx.now)
        return self.line * (min(record.round_s, record.deadline_s / 3) - queued_s)

    # -- the books -------------------------------------------------------------------------------------

    def keeps(self, closing: Record) -> bool:
        """Return whether this member's update stays for the next cycle: it has never been in a mean yet."""
        member, me = self._member, self._ctx.me
        opening = member.history.record(member.closed_by(closing))
        fragment = member.closed_by(closing) % member.fragments
        if opening is None or me not in opening.members:
            return False
        is_held = held_share(closing.means, opening.members.index(me)) > 0
        if me in opening.weighed and (is_held or not 0 < self._waits[fragment] < WAIT_CYCLES):
            self._waits[fragment] = 0
            return False
        self._waits[fragment] += 1
        return self._waits[fragment] % (WAIT_CYCLES + 1) > 0

    def on_closed(self, record: Record, *, is_kept: bool) -> None:
        """Book a round for which the member has encoded. Where a slice has no mean, the work stays unsent."""
        member = self._member
        opening = member.history.record(member.closed_by(record))
        fragment = member.closed_by(record) % member.fragments
        update = self._updates.pop(fragment, None)
        if opening is None or update is None or update.claim.round != opening.round:
            return self.on_missed(record)  # the round was closed before the update was ready
        self._left_out = 0
        examples = update.claim.examples
        held = held_share(record.means, opening.members.index(self._ctx.me))
        if not is_kept:
            self._counted[fragment] = round(held * examples), record.own + sum(record.counted)
            member.sent.on_sent(fragment, examples, record.covered, held)
        self.settled = self.settled + 1 if member.sent.since[fragment] >= member.work.samples else 0
        if len(opening.members) == 1:
            self.forget_delivery()
            self.delivery.clear()
        elif examples and self._ctx.me not in opening.weighed:
            self._on_waited(opening, record, update)
        elif examples and not is_kept:
            self.delivery.add(self._ctx.now, self._losses(opening, record, update))
            sent = _share(record, update.sent)
            self._add_to_review(record.covered, sent, sent if self._awaits_verdict(opening) else held)
        return None

    def _awaits_verdict(self, opening: Record) -> bool:
        """Return whether to go on sending what is left out, so that a judge can find out why."""
        judges = opening.with_standing
        if not judges or self._ctx.me in judges:
            return False
        self._unproven_since = min(self._unproven_since, self._ctx.now)
        return self._ctx.now - self._unproven_since < VERDICT_S

    def _on_waited(self, opening: Record, closing: Record, update: Update) -> None:
        """Book a round in which this member's update had no weight. It may never have got to a judge."""
        me = self._ctx.me
        is_short = me in opening.on_trial and len(update.sent) < len(opening.slices)
        if self._waits[opening.round % self._member.fragments] > WAIT_CYCLES and me not in opening.named_by(
            opening.failing
        ):
            self.delivery.add(self._ctx.now, {Cause.UPLOAD if is_short else Cause.UNCHECKED: 1.0})
        if me in opening.on_trial:
            sent = _share(closing, update.sent)
            self._add_to_review(closing.covered, sent, sent)

    def _losses(self, opening: Record, closing: Record, update: Update) -> dict[Cause, float]:
        """Return the shares of an update that are in no mean, by their likely cause."""
        ctx = self._ctx
        index = opening.members.index(ctx.me)
        means = {mean.slice: mean for mean in closing.means}
        lost: dict[Cause, float] = defaultdict(float)
        for one in opening.slices:
            if one not in means:
                cause = Cause.OTHERS
            elif has_bit(means[one].holds, index):
                continue
            elif self._is_slow(opening):
                cause = Cause.SLOW
            elif one not in update.sent:
                cause = Cause.UPLOAD if self._effort == 1 else self._late_cause(one.aggregator)
            else:
                cause = self._late_cause(one.aggregator)
            lost[cause] += (one.end - one.begin) / WHOLE
        return lost

    def _is_slow(self, record: Record) -> bool:
        """Return whether a step uses up most of a round's time. An update waits for the end of one."""
        return self._member.work.taken_s > record.deadline_s / 2

    def _late_cause(self, aggregator: PeerId) -> Cause:
        ctx = self._ctx
        if aggregator != ctx.me and not ctx.membership.connected(aggregator):
            return Cause.UNREACHED
        return Cause.RELAY if aggregator in ctx.shared_state.brief.relayed else Cause.LATE

    def on_missed(self, record: Record) -> None:
        """Book a round that a record has closed without an update from this member."""
        member = self._member
        round_ = member.closed_by(record)
        opening = member.history.record(round_)
        # Who only replays old rounds has not trained meanwhile, and loses nothing.
        if opening is not None and member.work.samples > self._samples_at.get(round_, math.inf):
            self._left_out += 1
            # The rounds that were open when a member arrived close without it.
            if self._ctx.me in opening.members or self._left_out > 2 * member.overlap:
                self.delivery.add(
                    self._ctx.now, {Cause.SLOW if self._is_slow(opening) else Cause.BEHIND: 1.0}
                )
        self.on_dropped(round_ % member.fragments)

    def on_dropped(self, fragment: int) -> None:
        """Book a round that has gone on without this member's work."""
        self._member.sent.on_dropped(fragment, self._member.work.samples)

    def drop_all(self) -> None:
        """Book that the local weights have gone back to the shared ones."""
        self._updates = {}
        for fragment in range(self._member.fragments):
            self.on_dropped(fragment)

    def _add_to_review(self, covered: float, sent: float, held: float) -> None:
        """Count what has arrived of a round, and adjust how much the member sends.

        An uplink can be slower than measured. If most pieces come too late, fewer may be in time.
        """
        review = self._review
        review.rounds += 1
        review.covered += covered
        review.sent += sent
        review.held += held
        if review.rounds < REVIEW_ROUNDS or not review.covered:
            return
        if review.held < review.sent / 2:
            self._effort = max(self._effort / 2, EFFORT_MIN)
        else:
            self._effort = min(self._effort * 1.25, 1.0)
        self.delivered = [*self.delivered[-7:], review.held / review.covered]
        self._review = Review()


def _share(closing: Record, sent: list[Slice]) -> float:
    """Return the share of a fragment that was sent, and has a mean."""
    return sum(one.slice.end - one.slice.begin for one in closing.means if one.slice in sent) / WHOLE
