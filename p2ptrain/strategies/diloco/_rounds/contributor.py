"""Sends a member's update to the aggregators, as far as its line and its budget allow."""

import math
from functools import partial

from p2ptrain.protocol.effects import Throttle
from p2ptrain.protocol.inputs import Encoded
from p2ptrain.protocol.shared_effects import WHOLE, Encode
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco._rounds.member import Member
from p2ptrain.strategies.diloco._rounds.messages import Contribution, Record

LINE_SHARE = 0.85
"""Uploads stay below this share of the measured line, so the router's queue stays empty for a video call."""

SAVED_ROUNDS = 4
"""The allowance that a member may save up, in rounds at their largest size."""


class Contributor:
    """A member that cannot send everything leaves slices out, so that nobody waits for it."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._ctx = member.ctx
        self._out = member.out
        self._sent: dict[int, bytes] = {}
        self._offered: dict[int, tuple[bytes, int]] = {}
        self._upto: dict[int, int] = {}
        self._due: list[Record] = []
        self._throttle = 0.0
        self._allowance = self._allowance_max = SAVED_ROUNDS * 2.1 * member.fragment_bytes
        self._allowed_at: Seconds = member.ctx.now

    @property
    def rate(self) -> float:
        """The bytes a second that this member can send in the long run; 0 if it knows no limit."""
        budget = self._ctx.pacing.budget
        return min(filter(None, (LINE_SHARE * budget.line, budget.rate)), default=0.0)

    def has_sent(self, round_: int, digest: bytes | None) -> bool:
        """Return whether the last update of a round's fragment was for the record with this digest."""
        return digest is not None and self._sent.get(round_ % self._member.fragments) == digest

    def offered(self, round_: int, digest: bytes | None) -> int:
        """Return the examples behind that update if it went to all aggregators, or else 0."""
        sent, examples = self._offered.get(round_ % self._member.fragments, (None, 0))
        return examples if self.has_sent(round_, digest) and sent == digest else 0

    def on_averaged(self, fragment: int) -> None:
        """Count the last update's examples as sent. Those of a lost round are in the next update again."""
        self._member.since[fragment] = self._upto.pop(fragment, self._member.since[fragment])

    def forget(self) -> None:
        self._sent = {}
        self._upto = {}
        self._due = []

    def on_record(self, record: Record) -> None:
        if record.slices and self._ctx.me in record.members:
            key = f"contribute:{record.round % self._member.overlap}"
            self._out.after(key, record.wait_s, partial(self._on_due, record))
        if (throttle := LINE_SHARE * self._ctx.pacing.budget.line) != self._throttle:
            self._throttle = throttle
            self._out.add(Throttle(throttle))

    def _on_due(self, record: Record) -> None:
        self._due.append(record)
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
                self._out.ask(effect, Encoded, partial(self._on_encoded, record, digest))

    def _on_encoded(self, record: Record, digest: bytes, reply: Encoded | None) -> None:
        member = self._member
        ctx = self._ctx
        fragment = record.round % self._member.fragments
        pieces = reply.pieces if reply else ()
        samples = reply.samples if reply else member.since[fragment]
        examples = max(0, samples - member.since[fragment])
        self._upto[fragment] = samples
        own = sum(one.end - one.begin for one in record.slices if one.aggregator == ctx.me) / WHOLE
        # Its own mean comes first, because everybody waits for that.
        spent = own * member.fragment_bytes * (len(record.members) - 1)
        allowance = self._refilled()
        self._offered[fragment] = (digest, examples)
        in_time = self._throttle * record.deadline_s / (1 + member.overlap) or math.inf
        for index, one in enumerate(record.slices):
            update = pieces[index] if index < len(pieces) else None
            if update is not None:
                member.pieces.keep(update.blob, member.proof_rounds)
                size_bytes = 0 if one.aggregator == ctx.me else update.size_bytes
                # At the end there is no later round to save for.
                most = in_time if member.work.is_done else min(in_time, allowance)
                is_affordable = not size_bytes or spent + size_bytes <= most
                if is_affordable and (examples or len(record.members) == 1):
                    spent += size_bytes
                else:
                    update = None
            if update is None:
                self._offered.pop(fragment, None)
            # Even without an update, so that the aggregator does not wait for one.
            contribution = Contribution(record.round, digest, index, update, examples, samples)
            self._out.send(one.aggregator, contribution)
        self._allowance = max(allowance - spent, -self._allowance_max)
        ctx.pacing.budget.spend(ctx.now, spent)

    def _refilled(self) -> float:
        elapsed_s = self._ctx.now - self._allowed_at
        self._allowed_at = self._ctx.now
        gained = self.rate * elapsed_s if self.rate else 2 * self._allowance_max
        return min(self._allowance + gained, self._allowance_max)
