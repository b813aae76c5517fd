"""The messages that keep one history. Those within a round are in `_rounds/messages.py`."""

import hashlib
from typing import Annotated, ClassVar

import msgspec
from msgspec import Meta, Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import Message, Natural, Number, PeerName, Piece, SignedBytes
from p2ptrain.protocol.shared_effects import WHOLE
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.diloco._rounds.messages import MEMBERS_MAX, Digest, Duration, Position, Ready, Record

TERMS_MAX = 256
"""Weeks of leaders. Histories that parted earlier count as unrelated."""

PARTS_MAX = 64
"""A snapshot has a part for each fragment."""

HOLDERS_MAX = 16

EXAMPLES_MAX = 2**32

CLAIM_BYTES_MAX = 192
"""An envelope that is padded beyond this is refused, or a record could outgrow its frame."""

TermId = Annotated[bytes, Meta(max_length=8)]
Examples = Annotated[int, Meta(ge=0, le=EXAMPLES_MAX)]
PartBits = Annotated[bytes, Meta(max_length=PARTS_MAX // 8)]
Claims = Annotated[tuple[SignedBytes, ...], Meta(max_length=MEMBERS_MAX)]


class Term(Struct, frozen=True, array_like=True, gc=False):
    """A stretch of a history that one leader wrote: its first round, and the work before that."""

    id: TermId
    round: Natural
    work: Natural


class WorkClaim(Message, frozen=True):
    """A member tells its leader the examples behind its update. The record that counts them carries this.

    round, digest, work: of the record that opened the round. The member so bears witness to that work.
    """

    is_forwarded: ClassVar[bool] = True

    round: Natural
    digest: Digest
    work: Natural
    examples: Examples


class Entry(Record, frozen=True):
    """A `Record` that members can check. Its `members` are only those that train, and may be none.

    author, term: its leader, and that leader's `Term`.
    is_keyframe: all round their shared weights after it.
    carried, counted: the claims for the round that it closes, and how much of each is in its means.
    own: the same count for the author's update.
    voices, interval: the members, and a cycle's share of the run, from which its rate and momentum follow.
    planned: the examples that the plan expects behind an update for the round that it opens.
    round_s: the usual time between rounds.
    servers: how many download that round's means beside its members.
    """

    carries: ClassVar[type | None] = WorkClaim

    author: PeerName = PeerId(bytes(32))
    term: TermId = b""
    is_keyframe: bool = False
    carried: Claims = ()
    counted: Annotated[tuple[Examples, ...], Meta(max_length=MEMBERS_MAX)] = ()
    own: Examples = 0
    voices: Annotated[int, Meta(ge=1, le=MEMBERS_MAX)] = 1
    interval: Annotated[float, Meta(ge=0, le=1e12)] = 0.0
    planned: Examples = 0
    round_s: Duration = 0.0
    servers: Annotated[int, Meta(ge=0, le=MEMBERS_MAX)] = 0

    @property
    def leader(self) -> PeerId:
        return self.author

    @property
    def _planned(self) -> int:
        return max(1, self.planned)

    def position(self) -> Position:
        digest = hashlib.sha256(msgspec.msgpack.encode(self)).digest()
        return Position(self.round, digest, self.work, self.ended)

    @property
    def is_sound(self) -> bool:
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


class Candidacy(Message, frozen=True):
    """The sender follows nobody. It is only a hint: records or a snapshot must bear its work out.

    has_weights: false for a server that has none yet.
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


class Attendance(Ready, frozen=True):
    """A `Ready`, with what a member needs to arrive and to leave.

    line: its `rate` without a daily budget, which delays rounds but does not slow their transfers.
    trains: it wants a place in the rounds.
    is_leaving: it has stopped training, and waits until its work is sent.
    left_s: the time until it is done, or the longest that fits.
    wants_snapshot, work: it asks for a snapshot with at least this work.
    snapshot, parts: the position's digest of a snapshot, and a bit for each part of it that it holds.
    relayed: how many members of its last round it reaches only through a relay.
    kept: it asks for this kept snapshot instead, to compare its own weights with.
    """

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
    """The leader tells a member that downloads a snapshot where its parts are."""

    snapshot: Digest
    holders: Annotated[tuple[Holder, ...], Meta(max_length=HOLDERS_MAX)]


class Referral(Message, frozen=True):
    """A server cannot evaluate, so it asks one of its followers to test this member's history.

    is_believed: there was time for that history's work, so its loss need only be no worse.
    """

    peer: PeerName
    is_believed: bool = False


class Objection(Struct, frozen=True, array_like=True, gc=False):
    """The weights at this position are spoilt. `loss` is theirs, or None if it is not finite."""

    term: TermId
    round: Natural
    loss: Number | None


class Ruling(Message, frozen=True):
    """The sender has tested this member's history, with this work.

    With an `objection`, anybody may send it: a member then measures for itself, and a server counts the
    objectors. Without one, it is an order to follow the sender, who must be trusted; or a referee's answer.

    is_unproven: the referee has found it neither good nor spoilt.
    """

    peer: PeerName
    is_good: bool
    work: Natural = 0
    objection: Objection | None = None
    is_unproven: bool = False


class Appraise(Message, frozen=True):
    """The keeper asks a member of its rounds for the validation loss of the next keyframe."""


class Appraisal(Message, frozen=True):
    """The validation loss that the sender has measured for the snapshot with this position's digest."""

    snapshot: Digest
    loss: Number


MESSAGES = (Entry, WorkClaim, Candidacy, Attendance, SnapshotOffer, Holders, Referral, Ruling)
"""New kinds go at the end of the list in `_strategy.py`."""
