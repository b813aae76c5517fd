"""The messages of rounds. DILOCO.md follows one round through them."""

import hashlib
from typing import Annotated, ClassVar

import msgspec
from msgspec import Meta, Struct

from p2ptrain.protocol.messages import Message, Natural, PeerName, Piece, Share, SignedBytes
from p2ptrain.protocol.shared_effects import WHOLE, Span
from p2ptrain.protocol.types import PeerId

MEMBERS_MAX = 128
"""Members of one round. The proof of a mean then fills two thirds of a frame."""

SLICES_MAX = 32
"""More aggregators would add messages and hardly save time."""

CONTRIBUTION_BYTES_MAX = 360
"""An envelope that is padded beyond this is refused, or an aggregator could not forward it."""

WAIT_MAX_S = 3600.0

Digest = Annotated[bytes, Meta(max_length=32)]
Duration = Annotated[float, Meta(ge=0, le=WAIT_MAX_S)]
Index = Annotated[int, Meta(ge=0, lt=MEMBERS_MAX)]
Cut = Annotated[int, Meta(ge=0, le=WHOLE)]
Peers = Annotated[tuple[PeerName, ...], Meta(max_length=MEMBERS_MAX)]
MemberBits = Annotated[bytes, Meta(max_length=MEMBERS_MAX // 8)]


class Position(Struct, frozen=True, array_like=True, gc=False):
    """A point in a history: a record's round and digest, or round 0 and the digest of the first weights.

    work: the examples behind the shared weights.
    ended: the goal in steps, if the history has reached it here.
    """

    round: Natural = 0
    digest: Digest = b""
    work: Natural = 0
    ended: Natural = 0


class Slice(Struct, frozen=True, array_like=True, gc=False):
    """A span of a fragment, and the member that averages it."""

    aggregator: PeerName
    begin: Cut
    end: Cut

    @property
    def span(self) -> Span:
        return self.begin, self.end


class Mean(Struct, frozen=True, array_like=True, gc=False):
    """A slice's mean. `holds` has a bit for each member of its round whose contribution is in it."""

    slice: Slice
    piece: Piece
    holds: MemberBits
    examples: Natural


class Record(Message, frozen=True):
    """The leader opens a round and closes an earlier one. Each record names the one before it by hash.

    round: the round that it opens, for the fragment `round % fragments`.
    means: the result of the round that it closes; see `Member.closed_by`.
    rate, momentum: of the outer step on them.
    work, ended: see `Position`.
    members: who takes part, the leader first and then by seniority.
    slices: empty if no round is opened, because the leader is alone or the run has ended.
    wait_s, deadline_s: members send their contributions after the first time, and within the second.
    step_s: members size their batches so that a step takes this long; 0 if not known.
    step: the steps of the median member, which a latecomer's learning rate follows.
    checked, check: a recent round, and the hash of the shared weights after its record.
    wants_snapshot: the first members write a snapshot after this record.
    final: the rounds of the run's last cycle so far, so that a new leader can finish it. It is not hashed.
    """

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
    def _planned(self) -> int:
        """See `Aggregate.planned`."""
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


class Bid(Message, frozen=True):
    """The sender follows nobody. Of two such members, the one with less work follows the other.

    rank: its seniority in its last round, which decides a tie.
    is_reply: a reply gets no reply.
    """

    work: Natural
    round: Natural
    rank: Natural
    is_reply: bool


class Redirect(Message, frozen=True):
    """The sender does not lead. It follows this member."""

    leader: PeerName


class Ready(Message, frozen=True):
    """A member tells its leader where it is, whenever it applies a record and when one is overdue.

    round, digest: its last record.
    applied: the last record that is in its weights.
    wants: it asks for the records that follow.
    is_trying: it does not follow this leader yet, and would take a snapshot to do so.
    rate: the bytes a second that it can send; 0 if it does not know.
    step_s: its time for a step with the task's batch; 0 if it does not know.
    is_done: it is ready for the last cycle.
    """

    round: Natural
    digest: Digest
    applied: Natural
    wants: bool
    is_trying: bool
    rate: Annotated[float, Meta(ge=0, le=1e12)]
    step_s: Duration
    step: Natural
    is_done: bool


class Snapshot(Message, frozen=True):
    """The leader offers the shared weights to a member that cannot replay its history."""

    snapshot: Piece
    position: Position
    sources: Peers


class Contribution(Message, frozen=True):
    """A member's update of one slice, for its aggregator, who can forward it as proof.

    digest: of the record that opened the round.
    update: None if the member has nothing for this slice.
    examples: behind the update.
    samples: the member's running total, so the update comes from the examples just before this position.
    stretch: if members divide the data, the positions that it has read since its last jump.
    """

    is_forwarded: ClassVar[bool] = True

    round: Natural
    digest: Digest
    index: Index
    update: Piece | None
    examples: Natural
    samples: Natural
    stretch: tuple[Natural, Natural] | None = None


class Aggregated(Message, frozen=True):
    """An aggregator tells the leader its slice's mean, or None.

    holds, examples: the contributions in it, and the examples behind them.
    late: how many were still downloading at the deadline.
    """

    round: Natural
    result: Piece | None
    holds: MemberBits
    examples: Natural
    late: Natural


class Recall(Message, frozen=True):
    """A new leader asks an aggregator to repeat its `Aggregated`, for the record with this digest."""

    round: Natural
    digest: Digest


class Challenge(Message, frozen=True):
    """A member asks an aggregator to prove its mean of a recent round."""

    round: Natural


class Proof(Message, frozen=True):
    """An aggregator's mean, and the signed contributions that it was computed from.

    update, examples: its own contribution, if any.
    """

    carries: ClassVar[type | None] = Contribution

    round: Natural
    result: Piece | None
    update: Piece | None
    examples: Natural
    carried: Annotated[tuple[SignedBytes, ...], Meta(max_length=MEMBERS_MAX)]


class Complaint(Message, frozen=True):
    """A member has found an aggregator's mean to be wrong, and asks the leader to check it too."""

    round: Natural
    aggregator: PeerName


MESSAGES = (
    Record,
    Bid,
    Redirect,
    Ready,
    Snapshot,
    Contribution,
    Aggregated,
    Challenge,
    Proof,
    Complaint,
    Recall,
)


def bits_of(indices: list[int]) -> bytes:
    number = sum(1 << index for index in indices)
    return number.to_bytes((number.bit_length() + 7) // 8, "little")


def has_bit(bits: bytes, index: int) -> bool:
    return bool(int.from_bytes(bits, "little") >> index & 1)
