"""The messages that only the first protocol sends. Their fields are explained at today's `_messages.py`."""

import hashlib
from typing import Annotated

import msgspec
from msgspec import Meta

from p2ptrain.protocol.messages import Message, Natural, Piece, Share
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.diloco import _messages as today
from p2ptrain.strategies.diloco._messages import SLICES_MAX, Digest, Duration, Mean, Peers, Position, Slice


class FirstRecord(Message, frozen=True):
    """A record of the first protocol. Its first member is its leader, and `final` is not hashed."""

    round: Natural
    parent: Digest
    means: Annotated[tuple[Mean, ...], Meta(max_length=SLICES_MAX)]
    rate: Annotated[float, Meta(ge=0, le=2)]
    momentum: Share
    work: Natural
    ended: Natural
    members: Peers
    slices: Annotated[tuple[Slice, ...], Meta(max_length=SLICES_MAX)]
    wait_s: Duration
    deadline_s: Duration
    step_s: Duration
    step: Natural
    checked: Natural
    check: Digest
    wants_snapshot: bool
    final: Natural = 0

    @property
    def leader(self) -> PeerId:
        return self.members[0]

    @property
    def planned_examples(self) -> int:
        return 0

    def position(self) -> Position:
        hashed = msgspec.msgpack.encode(msgspec.structs.astuple(self)[:-1])
        return Position(self.round, hashlib.sha256(hashed).digest(), self.work, self.ended)

    @property
    def is_sound(self) -> bool:
        """Whether no member is named twice and no slices overlap."""
        spans = [one.span for one in self.slices], [one.slice.span for one in self.means]
        cuts = [[cut for span in some for cut in span] for some in spans]
        return len(dict.fromkeys(self.members)) == len(self.members) > 0 and all(
            one == sorted(one) for one in cuts
        )

    def as_record(self) -> today.Record:
        """Convert it for the parts that both protocols use."""
        return ConvertedRecord(**msgspec.structs.asdict(self))

    @classmethod
    def of(cls, record: today.Record) -> "FirstRecord":
        """Convert a record back, for the wire or a checkpoint."""
        return cls(**{name: getattr(record, name) for name in cls.__struct_fields__})


class ConvertedRecord(today.Record, frozen=True):
    """A `FirstRecord` with today's fields. It keeps its hash and its rules, and is never sent."""

    @property
    def leader(self) -> PeerId:
        return self.members[0]

    @property
    def planned_examples(self) -> int:
        return 0

    def position(self) -> Position:
        return FirstRecord.of(self).position()

    @property
    def is_sound(self) -> bool:
        return FirstRecord.of(self).is_sound


class FirstBid(Message, frozen=True):
    """The sender follows nobody. Of two such members, the one with less work follows the other.

    rank: its seniority in its last round, which decides a tie.
    is_reply: a reply gets no reply.
    """

    work: Natural
    round: Natural
    rank: Natural
    is_reply: bool


class FirstReady(Message, frozen=True):
    round: Natural
    digest: Digest
    applied: Natural
    wants: bool
    is_trying: bool
    rate: Annotated[float, Meta(ge=0, le=1e12)]
    step_s: Duration
    step: Natural
    is_done: bool

    def as_ready(self) -> today.Ready:
        """Convert it for the parts that both protocols use, which read none of the added fields."""
        return today.Ready(
            **msgspec.structs.asdict(self),
            line=self.rate,
            trains=True,
            is_leaving=False,
            left_s=0.0,
            wants_snapshot=False,
            work=0,
            snapshot=b"",
            parts=b"",
        )

    @classmethod
    def of(cls, ready: today.Ready) -> "FirstReady":
        return cls(**{name: getattr(ready, name) for name in cls.__struct_fields__})


class Snapshot(Message, frozen=True):
    """The leader offers the shared weights to a member that cannot replay its history."""

    snapshot: Piece
    position: Position
    sources: Peers


MESSAGES = (
    FirstRecord,
    FirstBid,
    today.Redirect,
    FirstReady,
    Snapshot,
    today.Contribution,
    today.Aggregated,
    today.Challenge,
    today.Proof,
    today.Complaint,
    today.Recall,
)
