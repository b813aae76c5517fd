"""Wire messages, as specified in PROTOCOL.md. Kinds and fields may only be appended.

A strategy's own messages are numbered from `STRATEGY_KIND_FIRST`.
"""

from typing import Annotated, ClassVar

import msgspec
from msgspec import Meta, Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.types import BlobId, PeerId

Natural = Annotated[int, Meta(ge=0, le=2**53)]
Number = Annotated[float, Meta(ge=-limits.ABSOLUTE_NUMBER_MAX, le=limits.ABSOLUTE_NUMBER_MAX)]
Share = Annotated[float, Meta(ge=0.0, le=1.0)]
Scale = Annotated[float, Meta(gt=0.0, le=1e6)]
BlobName = Annotated[BlobId, Meta(pattern=r"^[0-9a-f]{64}\Z")]  # `$` would allow a trailing newline
PeerName = Annotated[PeerId, Meta(min_length=32, max_length=32)]
Key = Annotated[bytes, Meta(min_length=32, max_length=32)]
Signature = Annotated[bytes, Meta(min_length=64, max_length=64)]
BlobBytes = Annotated[int, Meta(ge=1, le=limits.BLOB_BYTES_MAX)]
Address = Annotated[str, Meta(max_length=limits.ADDRESS_CHARS_MAX)]
SignedBytes = Annotated[bytes, Meta(max_length=limits.FRAME_BYTES_MAX)]

TAG_BYTES = 8
"""Identifies a record within its bucket. Only the record's author could gain from a collision."""

ID_BYTES = 16
"""Identifies a signed contact globally."""

BUCKETS_MAX = 256
"""One for each first byte of a peer id."""

TagBytes = Annotated[bytes, Meta(max_length=limits.TAGS_MAX * TAG_BYTES)]

ShortName = Annotated[bytes, Meta(min_length=TAG_BYTES, max_length=TAG_BYTES)]

STRATEGY_KIND_FIRST = 32


def decode[T](data: bytes, kind: type[T], what: str = "its message") -> T:
    """Decode a peer's msgpack that has no envelope. Raises RemoteProtocolError if it is malformed."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise RemoteProtocolError(Offence.MALFORMED, f"{what} cannot be read") from None


class Message(Struct, frozen=True, array_like=True, gc=False):
    """Base of all messages.

    is_forwarded: whether other messages may carry this one in its signed envelope.
    carries: the type of such messages that a strategy's message has in its field `carried`.
    """

    is_forwarded: ClassVar[bool] = False
    carries: ClassVar[type | None] = None


class Offer(Struct, frozen=True, array_like=True, gc=False):
    """Weights that a peer offers for download, with the loss that it claims for them."""

    blob: BlobName
    size_bytes: BlobBytes
    loss: Number
    lr_scale: Scale = 1.0


class Piece(Struct, frozen=True, array_like=True, gc=False):
    """A blob of a round: a slice in 2 bits, or a snapshot of the shared weights."""

    blob: BlobName
    size_bytes: BlobBytes


MOVES = ("restarted", "adopted", "moved")
"""The events by which a member's weights jump: to a new start, to a peer's, or through a chain's mean."""


class Move(Struct, frozen=True, array_like=True, gc=False):
    """One of `MOVES`, and the step at which it happened. Later versions may add kinds.

    source: the short id of the member whose weights were adopted; otherwise empty.
    """

    kind: Annotated[str, Meta(max_length=16)]
    step: Natural
    source: Annotated[str, Meta(max_length=8)] = ""


VERDICTS_MAX = 16
REFUSED_MAX = 8


def weights_name(blob: BlobId) -> bytes:
    """Return the name by which a verdict refers to weights."""
    return bytes.fromhex(blob[: 2 * TAG_BYTES])


class PeerEvaluation(Struct, frozen=True, array_like=True, gc=False):
    """The loss and accuracy of some offered weights on the author's held-out data."""

    weights: ShortName
    loss: Number
    accuracy: Share | None = None


class Score(Struct, frozen=True, array_like=True, gc=False):
    """All that a member tells about its own data. Fields may only be appended.

    examples: the size of its training data; 0 if it is not known.
    loss, accuracy: of the common model on its held-out data; None until it has evaluated that.
    has_stopped: it has stopped by the overall score, and offers its result.
    verdicts: on the weights that it and other members offer.
    """

    examples: Natural = 0
    loss: Number | None = None
    accuracy: Share | None = None
    has_stopped: bool = False
    verdicts: Annotated[tuple[PeerEvaluation, ...], Meta(max_length=VERDICTS_MAX)] = ()


JUDGES_MAX, ASKS_MAX, REASON_CHARS_MAX = 16, 5, 300


class Judgement(Struct, frozen=True, array_like=True, gc=False):
    """A member's figure for some weights. Unless it `is_exact`, it was measured on similar ones."""

    member: ShortName
    loss: Number
    accuracy: Share | None
    is_exact: bool


class Candidate(Struct, frozen=True, array_like=True, gc=False):
    """Weights that may become the result of a run.

    is_last: training has ended with them. Otherwise they are the best of an earlier moment.
    work: the steps in them.
    judgements: what is known of them, if members' data differ.
    """

    offer: Offer
    is_last: bool
    work: Natural
    judgements: Annotated[tuple[Judgement, ...], Meta(max_length=JUDGES_MAX)] = ()


class End(Struct, frozen=True, array_like=True, gc=False):
    """What a member says once it has stopped training; see `node/ending`. Fields may only be appended.

    goal: a digest of the goal for which it has ended.
    chooser: the member that it expects to choose the result, or that has chosen it. It is all zeros until
        the author's candidates are ready.
    reason: why the run has ended.
    asks: the weights on which a chooser wants verdicts.
    result: set once it is settled. The author then holds these weights.
    refused: the results of other members that it does not take in their place.
    rollbacks: how often the swarm had gone back to a snapshot when it settled.
    """

    goal: ShortName
    chooser: ShortName
    reason: Annotated[str, Meta(max_length=REASON_CHARS_MAX, pattern=r"^[ -~]*\Z")]
    candidates: Annotated[tuple[Candidate, ...], Meta(max_length=2)] = ()
    asks: Annotated[tuple[Piece, ...], Meta(max_length=ASKS_MAX)] = ()
    verdicts: Annotated[tuple[PeerEvaluation, ...], Meta(max_length=VERDICTS_MAX)] = ()
    result: Candidate | None = None
    refused: Annotated[tuple[ShortName, ...], Meta(max_length=REFUSED_MAX)] = ()
    rollbacks: Natural = 0


class Report(Message, frozen=True):
    """A peer's statement of its progress. Other peers forward it unchanged.

    loss: the loss of the author's current weights on its validation data.
    offer: its best weights so far. The loss is only a claim until the receiver has evaluated them.
    finished, paused: the author has stopped training, for good or for now. Its offer remains valid.
    step_us: microseconds per step, without waiting for peers; 0 if not known, or if its strategy never waits.
    last_move: only for display.
    score: if the swarm learns from all members' data.
    end: once the author has stopped training, if members end with one model.
    """

    step: Natural
    samples: Natural
    loss: Number
    accuracy: Share | None = None
    offer: Offer | None = None
    finished: bool = False
    paused: bool = False
    step_us: Natural = 0
    last_move: Move | None = None
    score: Score | None = None
    end: End | None = None


class News(Message, frozen=True):
    """A batch of reports from the sender and other peers.

    carried: the reports, each in its author's signed envelope.
    held: for each report, whether the sender also holds the offered weights.
    reply: whether this responds to news with a worse loss. A reply never triggers another.
    hops: how many more times an improvement may be forwarded immediately.
    """

    carried: Annotated[tuple[SignedBytes, ...], Meta(max_length=limits.REPORTS_PER_NEWS_MAX)]
    held: Annotated[tuple[bool, ...], Meta(max_length=limits.REPORTS_PER_NEWS_MAX)] = ()
    reply: bool = False
    hops: Annotated[int, Meta(ge=0, le=16)] = 0


REFUSED_MAX = 24


class RefusedMember(Struct, frozen=True, array_like=True, gc=False):
    """A member that the author has refused, and the number of that member's protocol."""

    member: ShortName
    protocol: Natural


MISMATCHES = ("no_task", "other_task", "other_code", "other_data", "other_code_data")
CANNOT_TRAIN = ("unagreed", *MISMATCHES)
NOT_BEGUN = ("paused", "no_traffic", "disk_full", "no_device", "no_memory", "gpu_fault", "crashed")
"""Nobody waits for a member in one of the first states, nor in the others if it has never reported."""


class MemberStatus(Struct, frozen=True, array_like=True, gc=False):
    """What a member says about itself, mostly for display. Fields may only be appended.

    state: a code from the fixed list in `display/roster.py`, so that no path or program's name can leak.
    device: the model of its GPU, or `CPU`.
    kept_percent, lost_to: how much of its recent work is in the model, if known; and if that is low, a code
        from `coordination/delivery.py`.
    protocol: the author's number. A saved contact may be from before an update.
    refused: the members with another number, so that those who cannot reach them learn who must update.
    caveats: codes from `caveats.py`, for the scores in its reports.
    """

    state: Annotated[str, Meta(max_length=16)]
    device: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    examples_per_s: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    kept_percent: Annotated[int, Meta(ge=0, le=100)] | None = None
    lost_to: Annotated[str, Meta(max_length=16)] = ""
    protocol: Natural = 0
    refused: Annotated[tuple[RefusedMember, ...], Meta(max_length=REFUSED_MAX)] = ()
    caveats: Annotated[tuple[Annotated[str, Meta(max_length=16)], ...], Meta(max_length=16)] = ()


class Contact(Message, frozen=True):
    """A member's statement of its addresses, with its membership certificate.

    trains: false for a server, which only introduces and relays.
    data: a digest and a short description of its training data; empty if not known yet.
    allows_public: anyone may get what the model learns from its files.
    """

    certificate: Annotated[bytes, Meta(max_length=limits.CERTIFICATE_BYTES_MAX)]
    addresses: Annotated[tuple[Address, ...], Meta(max_length=limits.ADDRESSES_MAX)] = ()
    name: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    version: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    trains: bool = True
    data: Annotated[str, Meta(max_length=limits.SUMMARY_CHARS_MAX)] = ""
    status: MemberStatus | None = None
    allows_public: bool = False


class Contacts(Message, frozen=True):
    """Contacts that the sender knows, each in its author's signed envelope.

    ages: how long the sender has known each contact, in seconds.
    """

    carried: Annotated[tuple[SignedBytes, ...], Meta(max_length=limits.CONTACTS_PER_MESSAGE_MAX)]
    ages: Annotated[tuple[Natural, ...], Meta(max_length=limits.CONTACTS_PER_MESSAGE_MAX)] = ()


class Leave(Message, frozen=True):
    """The sender is leaving. It may return later."""

    reason: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = ""


class Compare(Message, frozen=True):
    """A summary of the sender's directory. A receiver whose directory differs replies with `Tags`.

    hashes: 8 bytes per bucket. The number of buckets is a power of two, up to 256.
    """

    hashes: Annotated[bytes, Meta(min_length=TAG_BYTES, max_length=BUCKETS_MAX * TAG_BYTES)]


class Tags(Message, frozen=True):
    """The contents of the buckets that differ.

    count: the total number of buckets.
    numbers: the indices of the buckets listed, one byte each.
    tags: for each of those buckets, the 8-byte tags of its records.
    """

    count: Annotated[int, Meta(ge=1, le=BUCKETS_MAX)]
    numbers: Annotated[bytes, Meta(max_length=BUCKETS_MAX)]
    tags: Annotated[tuple[TagBytes, ...], Meta(max_length=BUCKETS_MAX)]


class Want(Message, frozen=True):
    """A request for missing records, by their 8-byte tags."""

    tags: Annotated[bytes, Meta(max_length=limits.WANTED_MAX * TAG_BYTES)]


class Link(Message, frozen=True):
    """Whether the sender wants this connection as one of its overlay links."""

    wanted: bool


class Push(Message, frozen=True):
    """A broadcast of contacts that just changed, each in its author's signed envelope."""

    carried: Annotated[tuple[SignedBytes, ...], Meta(max_length=limits.CONTACTS_PER_MESSAGE_MAX)]


class Have(Message, frozen=True):
    """An announcement of new contacts, by their 16-byte ids."""

    ids: Annotated[bytes, Meta(max_length=limits.IDS_PER_MESSAGE_MAX * ID_BYTES)]


class Graft(Message, frozen=True):
    """A request for announced contacts, by their 16-byte ids, and for future contacts to be pushed."""

    ids: Annotated[bytes, Meta(max_length=limits.IDS_PER_MESSAGE_MAX * ID_BYTES)]


class Prune(Message, frozen=True):
    """A request to announce future contacts instead of pushing them, sent after a redundant `Push`."""


class Steps(Message, frozen=True):
    """The steps that the sender counts for each member. Only swarms with a goal in tokens send it.

    table: the first 8 bytes of a member's id, and its steps.
    """

    table: Annotated[tuple[tuple[ShortName, Natural], ...], Meta(max_length=limits.COUNTED_MAX)]


Signable = Report | Contact

KINDS: dict[int, type[Message]] = {
    1: Report,
    2: News,
    3: Contact,
    4: Contacts,
    5: Leave,
    6: Compare,
    7: Tags,
    8: Want,
    9: Link,
    10: Push,
    11: Have,
    12: Graft,
    13: Prune,
    14: Steps,
}
"""Append only: a kind is never reused."""

CARRIES: dict[type[Message], type[Message]] = {News: Report, Contacts: Contact, Push: Contact}
"""The type of signed statement that each container message carries."""

STATEMENTS = dict.fromkeys(CARRIES.values())
"""Types that are only valid inside a container message."""
