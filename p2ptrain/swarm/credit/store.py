"""Stores each member's newest credit record. The table does not depend on the order of arrival."""

import hashlib
from calendar import isleap
from collections.abc import Callable, Iterable
from functools import lru_cache
from itertools import islice
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import Natural, PeerName
from p2ptrain.protocol.types import PeerId, clean, peer_text
from p2ptrain.swarm.credit import CARDS, CreditRow, CreditTable, Figures
from p2ptrain.swarm.credit.receipts import (
    NOTHING,
    TOTAL,
    ProvenRecord,
    confirmed_by,
    is_kept,
    largest,
    week_of,
)

BOOTSTRAP_BYTES_MAX = 96 * limits.MIB
MEMBER_BYTES_MAX = limits.MIB
ENTRY_BYTES = limits.KIB
"""Charged for each record on top of its size."""

CHANGES_MAX = 512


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


def row_of(proven: ProvenRecord, *, confirmed: bool) -> CreditRow:
    record, signed = proven.record, proven.signed.values()
    furthest = largest(*(one.get(TOTAL, NOTHING) for one in signed))
    claimed_s = furthest.training_ms // 1000 if furthest.allowed_ms else 0

    def figures(period: int, training_s_max: int) -> Figures:
        tallies = (one.get(period, NOTHING) for one in signed)
        tally = confirmed_by(signed, period) if confirmed else largest(*tallies)
        return Figures(
            examples=record.trained.get(period, 0),
            online_s=tally.online_ms // 1000,
            served_bytes=min(tally.served_bytes, record.sent.get(period, 0)),
            training_s=min(tally.training_ms // 1000, training_s_max),
        )

    total, weeks = figures(TOTAL, claimed_s), {}
    for week in sorted({period for one in signed for period in one}):
        if week != TOTAL and is_kept(week, week_of(record.at)):
            weeks[week_name(week)] = figures(week, total.training_s)
    more = claimed_s - total.training_s
    card = record.card if record.card in CARDS else "none"
    origin, peer = peer_text(proven.origin), peer_text(record.author)
    return CreditRow(origin, peer, clean(record.name) or peer[:8], card, total, weeks, confirmed, more)


class CreditStore:
    """Records by author, in the order of their last change. `cursor` counts the changes."""

    def __init__(self, bytes_max: int, boot: int = 0, saved: Iterable[StoredRecord] = ()) -> None:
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
            rows = row_of(proven, confirmed=True), row_of(proven, confirmed=False)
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
        return CreditTable(week_name(week_of(unix_s)), tuple(sorted(rows, key=_rank)))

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
        ranked = sorted(self.records.values(), key=lambda one: (one.hidden == hidden, _rank(one.confirmed)))
        while self.size_bytes > 0.95 * self._bytes_max:
            self._remove(ranked.pop().version.author)


def _rank(row: CreditRow) -> tuple[int, int, str]:
    return -row.total.training_s, -row.total.online_s, row.id
