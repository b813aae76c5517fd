"""What peers that hold different columns say to each other, and what each knows of every other."""

import math
import zlib

import msgspec
from msgspec.structs import replace

from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, Offer
from p2ptrain.protocol.types import BlobId, Seconds


class Columns(Message, frozen=True):
    """Where a holder of columns stands. It says all of it each time: so no message is missed that gets lost.

    part: which columns the speaker holds.
    matched: it has found its rows among the reader's.
    names, names_bytes: of its rows, blinded by its secret.
    yours, yours_bytes: those of the reader's rows, blinded by both.
    round: so often it trained.
    given, given_bytes: what its net says of each of its rows since then.
    last: it takes no more steps.
    heard: a checksum of what it last heard from the reader: without its own `heard`.
    """

    part: Natural
    matched: bool = False
    names: BlobName | None = None
    names_bytes: BlobBytes = 1
    yours: BlobName | None = None
    yours_bytes: BlobBytes = 1
    round: Natural = 0
    given: BlobName | None = None
    given_bytes: BlobBytes = 1
    last: bool = False
    heard: Natural = 0


def checksum(word: Columns | None) -> int:
    """Return what an answer confirms; 0: nothing was heard."""
    return 0 if word is None else zlib.crc32(msgspec.msgpack.encode(replace(word, heard=0)))


class Other:
    """One other holder of columns.

    said: its last word.
    since: when it last said something new.
    confirmed: the checksum that it returned.
    told: when it was last spoken to.
    is_waiting: whether it said something new since then.
    asked: its names, for which `ours` was asked.
    both: its names, blinded by this peer too.
    ours: this peer's names, blinded by the other too, once they are here.
    taken: the newest round whose outcome was looked at here.
    is_fresh: whether that was since the own last steps began.
    is_late: it let a deadline pass, and is not awaited.
    """

    __slots__ = (
        "asked",
        "both",
        "confirmed",
        "is_fresh",
        "is_late",
        "is_waiting",
        "ours",
        "said",
        "since",
        "taken",
        "told",
    )

    def __init__(self, now: Seconds) -> None:
        self.said: Columns | None = None
        self.since = now
        self.confirmed = 0
        self.asked: BlobId | None = None
        self.both: Offer | None = None
        self.ours: BlobId | None = None
        self.taken = 0
        self.told: Seconds = -math.inf
        self.is_fresh = self.is_late = self.is_waiting = False

    def hear(self, now: Seconds, word: Columns) -> bool:
        """Take a word in; say whether it is another than the last."""
        is_new = checksum(word) != checksum(self.said)
        if is_new:
            self.since, self.is_waiting = now, True
        if self.said is not None and word.round < self.said.round and word.round < self.taken:
            self.taken = 0  # it began anew
        self.said, self.confirmed = word, word.heard
        return is_new


def offered(blob: BlobId | None, size_bytes: int) -> Offer | None:
    """Return what a message names, in the form in which blobs are fetched."""
    return None if blob is None else Offer(blob, min(size_bytes, limits.BLOB_BYTES_MAX), 0.0)
