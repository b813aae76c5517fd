"""Push-pull anti-entropy: periodically synchronises the directory with one neighbour.

The initiator sends a hash of each bucket (`Compare`), and the neighbour lists the buckets that differ
(`Tags`). The initiator then sends the records that the neighbour lacks and requests those it lacks itself
(`Want`). Equal directories cost one message. Replies are rate-limited per peer and in total.
"""

from collections.abc import Iterable, Iterator
from random import Random

from p2ptrain.membership.directory import ContactRecord, Directory
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.messages import BUCKETS_MAX, TAG_BYTES, Compare, Contacts, Tags, Want
from p2ptrain.protocol.rate_limit import Buckets, TokenBucket
from p2ptrain.protocol.types import PeerId, Seconds

TIMER = "repair"
EVERY_S: Seconds = 30.0
"""The interval between comparisons, before 20 % jitter."""

AGAIN_S: Seconds = 2.0
"""The interval while more records are missing than fit in one reply of half a MiB (guess)."""

REPLY_TIMEOUT_S: Seconds = 10.0
"""Later replies are ignored."""

RECORDS_PER_BUCKET = 4
"""Sets the number of buckets compared: 3 members cost 8 bytes, and 10,000 cost 2 KiB."""

REQUESTS_PER_S, REQUESTS_BURST = 0.5, 4.0
"""Enough for one request every `AGAIN_S`. A reply is up to ten times the size of its request."""

RECORDS_PER_S, RECORDS_BURST = 240.0, float(limits.WANTED_MAX)
"""Records sent to one peer: about 250 KiB/s."""

ALL_RECORDS_PER_S, ALL_RECORDS_BURST = 480.0, 2.0 * limits.WANTED_MAX
"""Records sent to all peers together: 4 Mbit/s (guess)."""

REQUESTERS_MAX = 1024
"""Peers whose rate limits are tracked: more than are ever connected."""


class AntiEntropy:
    """Both sides of the exchange. Handlers raise RemoteProtocolError for an invalid message."""

    def __init__(self, directory: Directory, rng: Random) -> None:
        self._directory = directory
        self._rng = rng
        self._compare_sent_at: dict[PeerId, Seconds] = {}
        self._tags_sent_at: dict[PeerId, Seconds] = {}
        self._requests = Buckets(REQUESTS_PER_S, REQUESTS_BURST, REQUESTERS_MAX)
        self._records = Buckets(RECORDS_PER_S, RECORDS_BURST, REQUESTERS_MAX)
        self._all_records = TokenBucket(ALL_RECORDS_PER_S, ALL_RECORDS_BURST)

    def ask(self, peer: PeerId, now: Seconds) -> list[Effect]:
        """Start a comparison with a peer."""
        self._compare_sent_at[peer] = now
        count = bucket_count(len(self._directory))
        return [Send(peer, Compare(b"".join(self._directory.hashes(count))))]

    def forget(self, peer: PeerId) -> None:
        """Cancel exchanges with a disconnected peer. Reconnecting must not reset its rate limits."""
        self._compare_sent_at.pop(peer, None)
        self._tags_sent_at.pop(peer, None)

    def on_compare(self, peer: PeerId, request: Compare, now: Seconds) -> list[Effect]:
        """List the contents of the buckets that differ."""
        count, rest = divmod(len(request.hashes), TAG_BYTES)
        if rest or count & (count - 1):
            raise RemoteProtocolError(Offence.OUT_OF_RANGE, f"invalid hash length {len(request.hashes)}")
        if not self._requests.take(peer, now):
            return []
        directory, finer = self._directory, max(count, bucket_count(len(self._directory)))
        width = finer // count
        differing = [
            number * width + part
            for number, hash_ in enumerate(directory.hashes(count))
            if hash_ != request.hashes[number * TAG_BYTES : (number + 1) * TAG_BYTES]
            for part in range(width)
        ]
        if not differing:
            return []
        self._tags_sent_at[peer] = now
        return [Send(peer, self._tags(finer, differing))]

    def on_tags(self, peer: PeerId, reply: Tags, now: Seconds) -> list[Effect]:
        """Send the records that the peer lacks, and request those that this node lacks."""
        count, numbers = reply.count, reply.numbers
        if count & (count - 1) or len(numbers) != len(reply.tags) or max(numbers, default=0) >= count:
            raise RemoteProtocolError(Offence.OUT_OF_RANGE, "tags for buckets that do not exist")
        if len(dict.fromkeys(numbers)) < len(numbers):
            raise RemoteProtocolError(Offence.OUT_OF_RANGE, "a bucket is listed twice")
        listed = [dict.fromkeys(split(tags, TAG_BYTES)) for tags in reply.tags]
        if now - self._compare_sent_at.pop(peer, -REPLY_TIMEOUT_S) >= REPLY_TIMEOUT_S:
            return []
        lacking: dict[bytes, None] = {}
        surplus: list[ContactRecord] = []
        for number, remote in zip(numbers, listed, strict=True):
            local = {record.tag: record for record in self._records_in(count, number)}
            lacking.update((tag, None) for tag in remote if tag not in local)
            surplus += [record for tag, record in local.items() if tag not in remote]
        effects = self._send_records(peer, surplus, now)
        if lacking:
            wanted = self._rng.sample(list(lacking), min(len(lacking), limits.WANTED_MAX))
            effects.append(Send(peer, Want(b"".join(wanted))))
        if len(lacking) > limits.WANTED_MAX:
            effects.append(SetTimer(TIMER, AGAIN_S))
        return effects

    def on_want(self, peer: PeerId, request: Want, now: Seconds) -> list[Effect]:
        """Send the requested records. The search is slow, so each `Tags` allows only one request."""
        wanted = dict.fromkeys(split(request.tags, TAG_BYTES))
        if now - self._tags_sent_at.pop(peer, -REPLY_TIMEOUT_S) >= REPLY_TIMEOUT_S:
            return []
        return self._send_records(peer, [record for record in self._directory if record.tag in wanted], now)

    def allow(self, peer: PeerId, records: list[ContactRecord], now: Seconds) -> list[ContactRecord]:
        """Return as many of the records as the rate limits allow, and count them against the limits."""
        bucket = self._records.of(peer)
        most = int(min(bucket.available(now), self._all_records.available(now)))
        if len(records) > most:
            records = self._rng.sample(records, most)
        bucket.take(now, len(records))
        self._all_records.take(now, len(records))
        return records

    def _records_in(self, count: int, number: int) -> Iterator[ContactRecord]:
        for bucket in self._directory.group(count, number):
            yield from bucket.records.values()

    def _tags(self, count: int, differing: list[int]) -> Tags:
        """List the buckets' contents, or a random subset if they do not fit in one message."""
        room, page = limits.TAGS_MAX, {}
        for number in self._rng.sample(differing, len(differing)):
            tags = [record.tag for record in self._records_in(count, number)][: limits.TAGS_MAX]
            if len(tags) > room:
                break
            room -= len(tags)
            page[number] = b"".join(tags)
        return Tags(count, bytes(page), tuple(page.values()))

    def _send_records(self, peer: PeerId, records: list[ContactRecord], now: Seconds) -> list[Effect]:
        return [Send(peer, page) for page in pages(self.allow(peer, records, now), now)]


def bucket_count(count: int) -> int:
    """Return the number of buckets to compare for `count` records. It is a power of two."""
    needed = -(-count // RECORDS_PER_BUCKET)
    return min(BUCKETS_MAX, 1 << max(0, needed - 1).bit_length())


def split(data: bytes, size: int) -> list[bytes]:
    """Split concatenated ids or tags. Raises RemoteProtocolError if the last is incomplete."""
    if len(data) % size:
        raise RemoteProtocolError(Offence.OUT_OF_RANGE, "truncated id or tag")
    return [data[at : at + size] for at in range(0, len(data), size)]


def pages(records: Iterable[ContactRecord], now: Seconds) -> Iterator[Contacts]:
    """Pack records into messages, limiting both their number and their total size."""
    page: list[ContactRecord] = []
    free = limits.FRAME_BYTES_MAX // 4
    for record in records:
        size = len(record.contact.raw)
        if page and (size > free or len(page) == limits.CONTACTS_PER_MESSAGE_MAX):
            yield _contacts(page, now)
            page, free = [], limits.FRAME_BYTES_MAX // 4
        page.append(record)
        free -= size
    if page:
        yield _contacts(page, now)


def _contacts(page: list[ContactRecord], now: Seconds) -> Contacts:
    ages = tuple(max(0, int(now - record.seen)) for record in page)
    return Contacts(tuple(record.contact.raw for record in page), ages)
