"""Credit records: their signed receipts, what those prove, and the store of each member's newest.

A receipt states running totals, never increments, so repeating one adds nothing. The third-largest decides
each time, so two dishonest witnesses cannot lift it above what an honest one signed.
"""

import hashlib
from calendar import isleap
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from itertools import chain, islice
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta, Struct

from p2ptrain.membership.credit.table import CARDS, CreditRow, CreditTable, CreditTotals
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.messages import Natural, PeerName, decode
from p2ptrain.protocol.signed_envelope import Signer
from p2ptrain.protocol.types import PeerId, SwarmId, clean, peer_text

QUORUM = 3
RECEIPTS_MAX = 2 * QUORUM + 1
TRANSFERS_MAX = 8
WEEKS_MAX = 8
SIGNATURE_BYTES = 64
FIGURE_MAX = 2**53

RECEIPT_BYTES_MAX = 4 * limits.KIB
RECORD_BYTES_MAX = 44 * limits.KIB
"""Room for the most receipts, transfers and certificates, so that no witness can make a record too large."""

BOOTSTRAP_BYTES_MAX = 96 * limits.MIB
MEMBER_BYTES_MAX = limits.MIB
ENTRY_BYTES = limits.KIB
"""Charged for each record on top of its size."""

CHANGES_MAX = 512

TOTAL = 0
"""The period that covers all time. The others are week numbers."""

WEEK_S = 7 * 86_400
FIRST_MONDAY_S = -3 * 86_400
"""Unix time starts on a Thursday."""

Period = Annotated[int, Meta(ge=0, le=2**15)]
UnixTime = Annotated[int, Meta(ge=0, le=2**34)]
Label = Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)]
Chain = Annotated[bytes, Meta(max_length=limits.CERTIFICATE_BYTES_MAX)]


class Tally(NamedTuple):
    """One period's running totals. `allowed_ms` is how far `training_ms` may run, and is 0 for a week.

    `checked` counts the examples that passed spot checks. It is not sent while it is 0, so that members who
    do not know it can read the receipts of every swarm that they can join.
    """

    training_ms: Natural = 0
    online_ms: Natural = 0
    allowed_ms: Natural = 0
    served_bytes: Natural = 0
    checked: Natural = 0


SIGNERS = Tally(QUORUM, QUORUM, 1, 1, QUORUM)
"""The witnesses needed for each total. Under a coordinator, only one peer receives a member's weights."""

NOTHING = Tally()
Tallies = Annotated[dict[Period, Tally], Meta(max_length=1 + WEEKS_MAX)]
Counts = Annotated[dict[Period, Natural], Meta(max_length=1 + WEEKS_MAX)]


class CreditStatement(Struct, frozen=True, array_like=True):
    """`certificate` shows that the author was a member at the Unix time `at`."""

    author: PeerName
    certificate: Chain
    at: UnixTime


class Receipt(CreditStatement, frozen=True):
    """A witness's totals for the credit that began with the identity `origin`."""

    origin: PeerName
    tallies: Tallies


class CreditTransfer(CreditStatement, frozen=True):
    """Lets another identity continue a credit. That one consents by putting this in its record.

    The heir's receipts stay valid: with the origin, a member that is never a witness, it still takes four.
    """

    origin: PeerName
    heir: PeerName


class CreditRecord(CreditStatement, frozen=True):
    """A member's best receipts. The highest `serial` wins.

    trained, sent: its own counts of examples and uploaded bytes. The latter limit what peers can sign for.
    """

    serial: Natural
    transfers: Annotated[tuple[bytes, ...], Meta(max_length=TRANSFERS_MAX)] = ()
    hidden: bool = False
    name: Label = ""
    card: Label = ""
    trained: Counts = {}
    sent: Counts = {}
    receipts: Annotated[tuple[bytes, ...], Meta(max_length=RECEIPTS_MAX)] = ()


class ProvenRecord(NamedTuple):
    """A verified record, with the totals that each witness signed."""

    raw: bytes
    record: CreditRecord
    origin: PeerId
    signed: dict[PeerId, Tallies]


DOMAINS: dict[type[CreditStatement], bytes] = {
    Receipt: b"p2ptrain-receipt-v2\0",
    CreditTransfer: b"p2ptrain-transfer-v1\0",
    CreditRecord: b"p2ptrain-credit-v2\0",
}


def week_of(unix_s: float) -> int:
    """Return the number of a week. Weeks start on Monday at 00:00 UTC."""
    return max(1, int(unix_s - FIRST_MONDAY_S) // WEEK_S)


def is_kept(period: int, week: int) -> bool:
    return period == TOTAL or week - WEEKS_MAX < period <= week


def largest(*tallies: Tally) -> Tally:
    return Tally(*map(max, zip(*tallies, strict=True)))


def confirmed_by(signed: Iterable[Tallies], period: int) -> Tally:
    """Return the totals that have enough signers among distinct witnesses."""
    columns = zip(*[NOTHING] * QUORUM, *[one.get(period, NOTHING) for one in signed], strict=True)
    return Tally(*[sorted(column)[-place] for column, place in zip(columns, SIGNERS, strict=True)])


def baseline(signed: dict[PeerId, Tallies], witness: PeerId, period: int) -> Tally:
    """Return the totals that a witness continues from: what is confirmed, or what it signed itself."""
    return largest(confirmed_by(signed.values(), period), signed.get(witness, {}).get(period, NOTHING))


class CreditCodec:
    """Signs and verifies one swarm's statements. Invalid ones raise RemoteProtocolError.

    Args:
        verify: whether a key signed some data, given the key, the signature and the data.
        was_member: whether a certificate made a peer a member at a Unix time. Receipts outlive certificates.
    """

    def __init__(
        self,
        swarm: SwarmId,
        signer: Signer,
        verify: Callable[[PeerId, bytes, bytes], bool],
        was_member: Callable[[PeerId, bytes, int], bool],
    ) -> None:
        self.me = signer.peer
        self._swarm, self._signer, self._verify, self._was_member = swarm, signer, verify, was_member
        self.open_receipt = lru_cache(maxsize=128)(self._open_receipt)

    def sign(self, statement: CreditStatement) -> bytes:
        if isinstance(statement, Receipt):
            sent = {period: one if one.checked else one[:-1] for period, one in statement.tallies.items()}
            statement = msgspec.structs.replace(statement, tallies=sent)
        body = msgspec.msgpack.encode(statement)
        return self._signer.sign(DOMAINS[type(statement)] + self._swarm + body) + body

    def open_record(self, raw: bytes) -> ProvenRecord:
        record = self._open(raw, CreditRecord, RECORD_BYTES_MAX)
        holders = self.holders(record.transfers, record.author)
        receipts = list(map(self.open_receipt, record.receipts))
        if any(one.origin != holders[0] or one.author == holders[0] for one in receipts):
            raise RemoteProtocolError(Offence.MALFORMED, "a receipt is self-signed or another member's")
        return ProvenRecord(raw, record, holders[0], {one.author: one.tallies for one in receipts})

    def holders(self, transfers: Sequence[bytes], last: PeerId) -> list[PeerId]:
        """Return the identities that have held a credit, from its origin to `last`."""
        steps = [self._open(raw, CreditTransfer, RECEIPT_BYTES_MAX) for raw in transfers]
        holders = [*(step.author for step in steps), last]
        if [(step.origin, step.heir) for step in steps] != [(holders[0], heir) for heir in holders[1:]]:
            raise RemoteProtocolError(Offence.MALFORMED, "it is meant for another computer")
        return holders

    def _open_receipt(self, raw: bytes) -> Receipt:
        return self._open(raw, Receipt, RECEIPT_BYTES_MAX)

    def _open[S: CreditStatement](self, raw: bytes, kind: type[S], bytes_max: int) -> S:
        if len(raw) > bytes_max:
            raise RemoteProtocolError(Offence.OVERSIZED, "it is too large")
        signature, body = raw[:SIGNATURE_BYTES], raw[SIGNATURE_BYTES:]
        found = decode(body, kind, "it")
        if not self._verify(found.author, signature, DOMAINS[kind] + self._swarm + body):
            raise RemoteProtocolError(Offence.FOREIGN, "it was altered, or signed for another swarm")
        if not self._was_member(found.author, found.certificate, found.at):
            raise RemoteProtocolError(Offence.FOREIGN, "its author was not a member")
        return found


class RecordVersion(NamedTuple):
    """An author could sign two records with one serial. The digest makes all nodes keep the same one."""

    author: PeerName
    serial: Natural
    digest: bytes


class StoreChanges(Struct, frozen=True, array_like=True):
    """The records stored since an earlier `cursor`. A cursor is valid within one `boot` of its store."""

    boot: Natural = 0
    cursor: Natural = 0
    versions: Annotated[tuple[RecordVersion, ...], Meta(max_length=CHANGES_MAX)] = ()


class StoredRecord(Struct, frozen=True, array_like=True, gc=False):
    """A verified record, and its rows for a large and a small swarm."""

    version: RecordVersion
    transfers: int
    hidden: bool
    confirmed: CreditRow
    unconfirmed: CreditRow
    raw: bytes


@lru_cache(maxsize=256)
def week_name(week: int) -> str:
    """Return the ISO name of a week, which belongs to the year of its Thursday."""
    year, day = 1970, 7 * week
    while day >= (days := 365 + isleap(year)):
        year, day = year + 1, day - days
    return f"{year}-W{day // 7 + 1:02}"


def row_of(proven: ProvenRecord, *, confirmed: bool, example_tokens: int = 0) -> CreditRow:
    record, signed = proven.record, proven.signed.values()
    furthest = largest(*(one.get(TOTAL, NOTHING) for one in signed))
    claimed_s = furthest.training_ms // 1000 if furthest.allowed_ms else 0

    def figures(period: int, training_s_max: int, checked_max: int) -> CreditTotals:
        tallies = (one.get(period, NOTHING) for one in signed)
        tally = confirmed_by(signed, period) if confirmed else largest(*tallies)
        checked = min(tally.checked, checked_max)
        return CreditTotals(
            examples=record.trained.get(period, 0),
            online_s=tally.online_ms // 1000,
            served_bytes=min(tally.served_bytes, record.sent.get(period, 0)),
            training_s=min(tally.training_ms // 1000, training_s_max),
            checked=checked,
            checked_tokens=min(FIGURE_MAX, checked * example_tokens),
        )

    total, weeks = figures(TOTAL, claimed_s, FIGURE_MAX), {}
    for week in sorted(dict.fromkeys(chain(*signed))):
        if week != TOTAL and is_kept(week, week_of(record.at)):
            weeks[week_name(week)] = figures(week, total.training_s, total.checked)
    more = claimed_s - total.training_s
    card = record.card if record.card in CARDS else "none"
    origin, peer = peer_text(proven.origin), peer_text(record.author)
    return CreditRow(origin, peer, clean(record.name) or peer[:8], card, total, weeks, confirmed, more)


class CreditStore:
    """Records by author. `cursor` counts the changes, whose order does not affect the table."""

    def __init__(
        self, bytes_max: int, boot: int = 0, saved: Iterable[StoredRecord] = (), example_tokens: int = 0
    ) -> None:
        self._row_of = partial(row_of, example_tokens=example_tokens)
        self.cursor = self.size_bytes = 0
        self.records: dict[PeerId, StoredRecord] = {}
        self._bytes_max, self._boot = bytes_max, boot
        self._changed: dict[PeerId, int] = {}
        self._holders: dict[str, dict[PeerId, StoredRecord]] = {}
        self._confirmed = 0
        for stored in saved:
            self._put(stored)

    def lacks(self, version: RecordVersion) -> bool:
        known = self.records.get(version.author)
        return known is None or known.version < version

    def learn(self, proven: ProvenRecord) -> None:
        """Store a record if it is its author's newest."""
        record, digest = proven.record, hashlib.blake2b(proven.raw, digest_size=16).digest()
        if self.lacks(version := RecordVersion(record.author, record.serial, digest)):
            rows = self._row_of(proven, confirmed=True), self._row_of(proven, confirmed=False)
            self._put(StoredRecord(version, len(record.transfers), record.hidden, *rows, proven.raw))

    def changes(self, last: StoreChanges) -> StoreChanges:
        """Return the changes that follow an earlier reply."""
        cursor = last.cursor if last.boot == self._boot else 0
        authors = list(islice((peer for peer, at in self._changed.items() if at > cursor), CHANGES_MAX))
        versions = tuple(self.records[author].version for author in authors)
        return StoreChanges(self._boot, self._changed[authors[-1]] if authors else cursor, versions)

    def holder(self, origin: str) -> StoredRecord | None:
        """Return the record of a credit's last heir. A credit has one row, even if it was given to two."""
        found = self._holders.get(origin, {}).values()
        return max(found, key=lambda one: (one.transfers, one.version.serial, one.version), default=None)

    def row(self, origin: str, revoked: Callable[[PeerId], bool] = lambda _: False) -> CreditRow | None:
        """Return a credit's row. Once any credit is confirmed, avoiding honest witnesses earns nothing."""
        stored = self.holder(origin)
        if stored is None or stored.hidden or revoked(stored.version.author):
            return None
        return stored.confirmed if self._confirmed else stored.unconfirmed

    def table(self, unix_s: float, revoked: Callable[[PeerId], bool] = lambda _: False) -> CreditTable:
        rows = [row for origin in self._holders if (row := self.row(origin, revoked))]
        return CreditTable(week_name(week_of(unix_s)), tuple(sorted(rows, key=rank)))

    def _put(self, stored: StoredRecord) -> None:
        author = stored.version.author
        if author in self.records:
            self._remove(author)
        self.cursor += 1
        self.records[author], self._changed[author] = stored, self.cursor
        self._holders.setdefault(stored.confirmed.id, {})[author] = stored
        self.size_bytes += len(stored.raw) + ENTRY_BYTES
        self._confirmed += stored.confirmed.total.training_s > 0
        if self.size_bytes > self._bytes_max:
            self._shrink()

    def _remove(self, author: PeerId) -> None:
        stored = self.records.pop(author)
        origin = stored.confirmed.id
        del self._changed[author], self._holders[origin][author]
        if not self._holders[origin]:
            del self._holders[origin]
        self.size_bytes -= len(stored.raw) + ENTRY_BYTES
        self._confirmed -= stored.confirmed.total.training_s > 0

    def _shrink(self) -> None:
        """Evict those with the least credit. Opt-outs have none, so they get half the room to themselves."""
        opt_outs = sum(len(one.raw) + ENTRY_BYTES for one in self.records.values() if one.hidden)
        hidden = 2 * opt_outs > self.size_bytes
        ranked = sorted(self.records.values(), key=lambda one: (one.hidden == hidden, rank(one.confirmed)))
        while self.size_bytes > 0.95 * self._bytes_max:
            self._remove(ranked.pop().version.author)


def rank(row: CreditRow) -> tuple[list[int], str]:
    return [-figure for figure in row.total.merit], row.id
