"""The messages of `diloco`. `strategy.py` lists them in the order that gives each its kind on the wire."""

import hashlib
from collections.abc import Sequence
from enum import IntEnum
from functools import lru_cache
from typing import Annotated, ClassVar

import msgspec
from msgspec import Meta, Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import Message, Natural, Number, PeerName, Piece, Share, SignedBytes
from p2ptrain.protocol.shared_effects import WHOLE, Span
from p2ptrain.protocol.types import PeerId

MEMBERS_MAX = 256
"""Members of one round. The proof of a mean then fills two thirds of a frame."""

SLICES_MAX = 32
"""More aggregators would add messages and hardly save time."""

BUSY_MAX = 4

TRIALS_PER_SLICE = 16
"""A lone judge must download the whole update of each member that waits for it."""

CONTRIBUTION_BYTES_MAX = 360
"""An envelope that is padded beyond this is refused, or an aggregator could not forward it."""

WAIT_MAX_S = 3600.0

TERMS_MAX = 256
"""Weeks of leaders. Histories that parted earlier count as unrelated."""

PARTS_MAX = 64
"""A snapshot has a part for each fragment."""

WRITERS = 12
"""Without a server, or beside more members than this, so many write a snapshot too. It is the same on all."""

HOLDERS_MAX = 16

EXAMPLES_MAX = 2**32

CLAIM_BYTES_MAX = 192
"""An envelope that is padded beyond this is refused, or a record could outgrow its frame."""

Digest = Annotated[bytes, Meta(max_length=32)]
Duration = Annotated[float, Meta(ge=0, le=WAIT_MAX_S)]
Index = Annotated[int, Meta(ge=0, lt=MEMBERS_MAX)]
Cut = Annotated[int, Meta(ge=0, le=WHOLE)]
Peers = Annotated[tuple[PeerName, ...], Meta(max_length=MEMBERS_MAX)]
MemberBits = Annotated[bytes, Meta(max_length=MEMBERS_MAX // 8)]
TermId = Annotated[bytes, Meta(max_length=8)]
Examples = Annotated[int, Meta(ge=0, le=EXAMPLES_MAX)]
PartBits = Annotated[bytes, Meta(max_length=PARTS_MAX // 8)]
Claims = Annotated[tuple[SignedBytes, ...], Meta(max_length=MEMBERS_MAX)]


class Position(Struct, frozen=True, array_like=True, gc=False):
    """A point in a history: a record's round and digest, or round 0 and the digest of the first weights.

    work: the examples behind the shared weights.
    ended: the goal in steps, if the history has reached it here.
    surplus: the part of the work that was beyond the planned pace; see `history/surplus.py`.
    """

    round: Natural = 0
    digest: Digest = b""
    work: Natural = 0
    ended: Natural = 0
    surplus: Natural = 0

    @property
    def progress(self) -> int:
        """The work that counts towards the goal, and that sets the learning rate."""
        return self.work - self.surplus


class Term(Struct, frozen=True, array_like=True, gc=False):
    """A stretch of a history that one leader wrote: its first round, and the work before that."""

    id: TermId
    round: Natural
    work: Natural


# -- one round -------------------------------------------------------------------------------------------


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


class WorkClaim(Message, frozen=True):
    """A member tells its leader the examples behind its update. The record that counts them carries this.

    round, digest, work: of the record that opened the round. The member so bears witness to that work.
    """

    is_forwarded: ClassVar[bool] = True

    round: Natural
    digest: Digest
    work: Natural
    examples: Examples


class Record(Message, frozen=True):
    """The leader opens a round and closes an earlier one. Each record names the one before it by hash.

    round: the round that it opens, for the fragment `round % fragments`.
    means: the result of the round that it closes; see `Member.closed_by`.
    rate, momentum: of the outer step on them.
    work, ended, surplus: see `Position`.
    members: who takes part, the leader first and then by seniority. A server is not among them.
    slices: empty if no round is opened, because the leader is alone or the run has ended.
    wait_s, deadline_s: members send their contributions after the first time, and within the second.
    step_s: members size their batches so that a step takes this long; 0 if not known.
    step: the steps of the median member, which a latecomer's learning rate follows.
    checked, check: a recent round, and the hash of the shared weights after its record.
    wants_snapshot: the last `WRITERS` that are weighed write a snapshot after this record.
    final: the rounds of the run's last cycle so far, so that a new leader can finish it.
    author, term: its leader, and that leader's `Term`.
    is_keyframe: all round their shared weights after it.
    carried, counted: the claims for the round that it closes, and how much of each is in its means.
    own: the same count for the author's update.
    effective_members: the members, of which one with half the usual examples counts half.
    interval: a cycle's share of the run. The outer learning rate and momentum follow from these two.
    planned: the examples that the plan expects behind an update for the round that it opens.
    round_s: the usual time between rounds.
    servers: how many have this history, and download that round's means beside its members.
    unproven: its members without standing; see `state/standings.py`.
    waiting, failing: those of them whose updates weigh nothing, and those of these that have failed a check.
    """

    carries: ClassVar[type | None] = WorkClaim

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
    author: PeerName = PeerId(bytes(32))
    term: TermId = b""
    is_keyframe: bool = False
    carried: Claims = ()
    counted: Annotated[tuple[Examples, ...], Meta(max_length=MEMBERS_MAX)] = ()
    own: Examples = 0
    effective_members: Annotated[int, Meta(ge=1, le=MEMBERS_MAX)] = 1
    interval: Annotated[float, Meta(ge=0, le=1e12)] = 0.0
    planned: Examples = 0
    round_s: Duration = 0.0
    servers: Annotated[int, Meta(ge=0, le=MEMBERS_MAX)] = 0
    surplus: Natural = 0
    unproven: MemberBits = b""
    waiting: MemberBits = b""
    failing: MemberBits = b""

    @property
    def with_standing(self) -> tuple[PeerId, ...]:
        return self._without(self.unproven)

    @property
    def weighed(self) -> tuple[PeerId, ...]:
        """The members whose updates may go into the means."""
        return self._without(self.waiting)

    @property
    def on_trial(self) -> list[PeerId]:
        """The waiting members that send their updates, to have them checked."""
        return self.named_by(self.waiting)[: TRIALS_PER_SLICE * len(self.slices)]

    @property
    def busy(self) -> list[PeerId]:
        """The aggregators, if they are so few that a round fills their uplinks and a server can stand in."""
        return (
            [one.aggregator for one in self.slices] if self.servers and len(self.slices) <= BUSY_MAX else []
        )

    def unproven_among(self, peers: Sequence[PeerId]) -> tuple[int, ...]:
        """Return the indices of those that have no standing, if any of the others has."""
        unproven = dict.fromkeys(self.named_by(self.unproven))
        found = tuple(at for at, peer in enumerate(peers) if peer in unproven)
        return found if len(found) < len(peers) else ()

    def named_by(self, bits: bytes) -> list[PeerId]:
        return list(_divided(self.members, bits)[0]) if bits else []

    def _without(self, bits: bytes) -> tuple[PeerId, ...]:
        return _divided(self.members, bits)[1] if bits else self.members

    @property
    def leader(self) -> PeerId:
        return self.author

    @property
    def planned_examples(self) -> int:
        """The examples that the plan expects behind an update; at least 1."""
        return max(1, self.planned)

    def position(self) -> Position:
        # Checkpoints hold records from before the last fields, and their digests must stay.
        fields = msgspec.structs.astuple(self)
        if not (self.unproven or self.waiting or self.failing):
            fields = fields[: -3 if self.surplus else -4]
        digest = hashlib.sha256(msgspec.msgpack.encode(fields)).digest()
        return Position(self.round, digest, self.work, self.ended, self.surplus)

    @property
    def is_sound(self) -> bool:
        """Whether no member is named twice, no slices overlap, and each has a member as its aggregator."""
        for slices in (self.slices, [mean.slice for mean in self.means]):
            cuts = [cut for one in slices for cut in one.span]
            if cuts != sorted(cuts):
                return False
        members = dict.fromkeys(self.members)
        return len(members) == len(self.members) and all(one.aggregator in members for one in self.slices)

    @property
    def covered(self) -> float:
        """The share of a fragment that its means cover."""
        return sum(mean.slice.end - mean.slice.begin for mean in self.means) / WHOLE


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


class SpotVerdict(Struct, frozen=True, array_like=True, gc=False):
    """What a judge has found of a member.

    is_full: it has passed with updates that are large enough for standing.
    examples_per_s: its speed, if it has passed.
    """

    peer: PeerName
    passes: bool
    is_full: bool
    examples_per_s: Annotated[float, Meta(ge=0, le=1e12)]


class SpotVerdicts(Message, frozen=True):
    """A judge tells its leader its latest verdicts on visitors."""

    verdicts: Annotated[tuple[SpotVerdict, ...], Meta(max_length=MEMBERS_MAX)]


class Complaint(Message, frozen=True):
    """A member has found an aggregator's mean to be wrong, and asks the leader to check it too."""

    round: Natural
    aggregator: PeerName


# -- who leads, and how a member catches up --------------------------------------------------------------


class Candidacy(Message, frozen=True):
    """A member that follows nobody announces its work. Records or a snapshot must bear that out.

    has_weights: false for a server that has none yet, and for a newcomer that waits for the swarm's.
    is_active: it runs rounds.
    is_over: its run has ended, so it serves the result but leads no more.
    seniority: its place in its last round.
    is_reply: a reply gets no reply.
    """

    has_weights: bool
    work: Natural
    round: Natural
    is_active: bool
    is_over: bool
    seniority: Natural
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
    line: its `rate` without a daily budget, which delays rounds but does not slow their transfers.
    trains: it wants a place in the rounds.
    is_leaving: it has stopped training, and waits until its work is sent.
    left_s: the time until it is done, or the longest that fits.
    wants_snapshot, work: it asks for a snapshot with at least this work.
    snapshot, parts: the position's digest of a snapshot, and a bit for each part of it that it holds.
    relayed: how many members of its last round it reaches only through a relay.
    kept: it asks for this kept snapshot instead, to compare its own weights with.
    judges: its spot checks work, so members without standing should wait for them.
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
    line: Annotated[float, Meta(ge=0, le=1e12)]
    trains: bool
    is_leaving: bool
    left_s: Duration
    wants_snapshot: bool
    work: Natural
    snapshot: Digest
    parts: PartBits
    relayed: Natural = 0
    kept: Digest = b""
    judges: bool = False


class WaitFor(IntEnum):
    PLACE = 0
    RATION = 1
    """Too many snapshots have brought no work."""
    SERVER = 2
    """That gets the first weights before any newcomer."""
    JUDGE = 3
    """The member has failed its spot checks, and nobody is there to check again."""


class Wait(Message, frozen=True):
    """A leader turns a member away for now. It rests for so long, and then asks again."""

    what: WaitFor
    rest_s: Duration


class SnapshotOffer(Message, frozen=True):
    """The shared weights with their ancestry, for a member that cannot replay the sender's records.

    parts: empty if no snapshot is ready or wanted. The position is then the sender's latest.
    carried: the latest claims of the sender's members.
    """

    carries: ClassVar[type | None] = WorkClaim

    position: Position
    terms: Annotated[tuple[Term, ...], Meta(max_length=TERMS_MAX)]
    parameters: Annotated[int, Meta(ge=1, le=limits.BLOB_BYTES_MAX)]
    parts: Annotated[tuple[Piece, ...], Meta(max_length=PARTS_MAX)]
    carried: Claims


class Holder(Struct, frozen=True, array_like=True, gc=False):
    peer: PeerName
    parts: PartBits


class Holders(Message, frozen=True):
    """The leader tells a member which parts of a snapshot to fetch now, and from whom."""

    snapshot: Digest
    holders: Annotated[tuple[Holder, ...], Meta(max_length=HOLDERS_MAX)]


# -- judging weights -------------------------------------------------------------------------------------


class VerifyRequest(Message, frozen=True):
    """A server asks one of its followers to test this member's history, since it cannot evaluate.

    is_believed: there was time for that history's work, so its loss need only be no worse.
    had_time: there was, but it is so much more than the server's that its loss must be lower.
    """

    peer: PeerName
    is_believed: bool = False
    had_time: bool = False


class Objection(Struct, frozen=True, array_like=True, gc=False):
    """The weights at this position are spoilt. `loss` is theirs, or None if it is not finite."""

    term: TermId
    round: Natural
    loss: Number | None


class HistoryResult(Message, frozen=True):
    """The sender has tested this member's history, with this work.

    With an `objection`, anybody may send it: a member then measures for itself, and a server counts the
    objectors. Without one, it is an order to follow the sender, who must be trusted; or a verifier's answer.

    is_unproven: the sender has found it neither good nor spoilt. Unless that answers a server, it calls the
        members of that history over to the sender's.
    """

    peer: PeerName
    is_good: bool
    work: Natural = 0
    objection: Objection | None = None
    is_unproven: bool = False


class LossRequest(Message, frozen=True):
    """The archiver asks a member of its rounds for the validation loss of the next keyframe."""


class LossReport(Message, frozen=True):
    """The validation loss that the sender has measured for the snapshot with this position's digest."""

    snapshot: Digest
    loss: Number


class ConfirmRequest(Message, frozen=True):
    """The archiver asks a member with standing to judge the work beyond this, which is provisional."""

    work: Natural


class Confirmation(Message, frozen=True):
    """The answer to a `ConfirmRequest`: whether the loss is as low as it was with that work."""

    work: Natural
    is_good: bool


@lru_cache(32)  # each piece of a round asks again
def _divided(members: tuple[PeerId, ...], bits: bytes) -> tuple[tuple[PeerId, ...], tuple[PeerId, ...]]:
    """Return the members whose bit is set, and the others."""
    number = int.from_bytes(bits, "little")
    named = dict.fromkeys(peer for at, peer in enumerate(members) if number >> at & 1)
    return tuple(named), tuple(peer for peer in members if peer not in named)


def bits_of(indices: list[int]) -> bytes:
    number = sum(1 << index for index in indices)
    return number.to_bytes((number.bit_length() + 7) // 8, "little")


def has_bit(bits: bytes, index: int) -> bool:
    return bool(int.from_bytes(bits, "little") >> index & 1)


def held_share(means: Sequence[Mean], index: int) -> float:
    """Return the share of a fragment whose means hold the update of a round's member."""
    return sum(one.slice.end - one.slice.begin for one in means if has_bit(one.holds, index)) / WHOLE
