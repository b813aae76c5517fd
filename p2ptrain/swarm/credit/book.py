"""This node's own receipts, and the record that it makes of them."""

from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta, Struct, field

from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.messages import Natural
from p2ptrain.protocol.types import PeerId
from p2ptrain.swarm.credit.meter import Pace
from p2ptrain.swarm.credit.receipts import (
    NOTHING,
    QUORUM,
    RECEIPTS_MAX,
    TOTAL,
    TRANSFERS_MAX,
    WEEKS_MAX,
    Counts,
    CreditCodec,
    CreditRecord,
    CreditTransfer,
    ProvenRecord,
    Receipt,
    Tally,
    is_kept,
    proven_by,
    week_of,
)

HELD_MAX = 16
"""Receipts kept. One that proves nothing yet may do so when two more agree."""


class SavedCredit(Struct):
    """What survives a restart. `receipts` are oldest first."""

    serial: Natural = 0
    card: str = "none"
    trained: Counts = {}
    transfers: Annotated[tuple[bytes, ...], Meta(max_length=TRANSFERS_MAX)] = ()
    receipts: Annotated[tuple[bytes, ...], Meta(max_length=HELD_MAX)] = ()
    pace: Pace = field(default_factory=Pace)


class ReceiptBook:
    """Keeps `saved` up to date. Anything that is invalid raises RemoteProtocolError."""

    def __init__(self, codec: CreditCodec, saved: SavedCredit) -> None:
        self.codec, self.saved = codec, saved
        self.holders = codec.holders(saved.transfers, codec.me)
        self._held: dict[bytes, Receipt] = {}
        self._best: list[bytes] = []
        self._add(saved.receipts)

    def count(self, examples: int, unix_s: float) -> None:
        """Add to this node's own count, which witnesses take as an upper limit."""
        trained = self.saved.trained
        self._raise_counts({one: trained.get(one, 0) + examples for one in (TOTAL, week_of(unix_s))})

    def take(self, witness: PeerId, raw: bytes, unix_s: float) -> None:
        """Keep a witness's new receipt, unless it takes back what is already proven."""
        receipt = self.codec.open_receipt(raw)
        proven = proven_by(self._held[one] for one in self._best).get(TOTAL, NOTHING)
        pairs = zip(_figures(receipt, TOTAL), (*proven.confirmed, *proven.unconfirmed), strict=True)
        if receipt.author != witness or any(new < old for new, old in pairs):
            raise RemoteProtocolError(Offence.MALFORMED, "the receipt ignores earlier ones")
        if not is_kept(max(receipt.standings, default=TOTAL), week_of(unix_s) + 1):
            raise RemoteProtocolError(Offence.MALFORMED, "the witness has another date")
        self._add([raw])

    def recover(self, raw: bytes) -> None:
        """Catch up with a newer record of this identity, as after restoring an old backup."""
        record, saved = self.codec.open_record(raw).record, self.saved
        if record.author != self.codec.me or record.serial < saved.serial:
            return
        saved.serial = record.serial
        if len(record.transfers) > len(saved.transfers):
            saved.transfers, saved.trained = record.transfers, {}
            self.holders = self.codec.holders(record.transfers, record.author)
        if record.transfers == saved.transfers:
            self._raise_counts(record.trained)
            self._add(record.receipts)

    def record(self, certificate: bytes, unix_s: float, name: str, *, hidden: bool = False) -> ProvenRecord:
        """Sign a new record. A hidden one has no name and no figures."""
        saved = self.saved
        saved.serial += 1
        record = CreditRecord(self.codec.me, certificate, int(unix_s), saved.serial, saved.transfers, hidden)
        if not hidden:
            record = msgspec.structs.replace(
                record, name=name, card=saved.card, trained=dict(saved.trained), receipts=tuple(self._best)
            )
        standings = proven_by(self._held[raw] for raw in record.receipts)
        return ProvenRecord(self.codec.sign(record), record, self.holders[0], standings)

    def transfer(self, heir: PeerId, certificate: bytes, unix_s: float) -> SavedCredit:
        """Return the state from which only `heir` can continue this credit."""
        consent = self.codec.sign(
            CreditTransfer(self.codec.me, certificate, int(unix_s), self.holders[0], heir)
        )
        return msgspec.structs.replace(self.saved, transfers=(*self.saved.transfers, consent), pace=Pace())

    def _raise_counts(self, counts: Counts) -> None:
        trained = self.saved.trained
        for period, examples in counts.items():
            trained[period] = max(examples, trained.get(period, 0))
        for week in sorted(filter(None, trained))[:-WEEKS_MAX]:
            del trained[week]

    def _add(self, raws: Iterable[bytes]) -> None:
        newest: dict[PeerId, tuple[bytes, Receipt]] = {}
        for raw, receipt in reversed(
            [*self._held.items(), *((one, self.codec.open_receipt(one)) for one in raws)]
        ):
            if receipt.origin == self.holders[0] and receipt.author != receipt.origin:
                newest.setdefault(receipt.author, (raw, receipt))
        held = dict(newest.values())
        self._best = _best_of(held)
        kept = list(dict.fromkeys([*self._best, *held]))[:HELD_MAX]
        self._held = {raw: held[raw] for raw in reversed(held) if raw in kept}
        self.saved.receipts = tuple(self._held)


def _figures(receipt: Receipt, period: int) -> tuple[int, ...]:
    confirmed, unconfirmed = receipt.standings.get(period, NOTHING)
    return (*confirmed, *unconfirmed)


def _best_of(newest_first: dict[bytes, Receipt]) -> list[bytes]:
    """Choose few receipts that prove as much as all. Later ones carry past weeks along."""
    raws, receipts = list(newest_first), list(newest_first.values())
    chosen: list[int] = []
    week = max((period for receipt in receipts for period in receipt.standings), default=TOTAL)
    for period in (TOTAL, week, week - 1):
        for at, values in enumerate(zip(*[_figures(receipt, period) for receipt in receipts], strict=True)):
            needed = min(len(values), QUORUM if at < len(Tally._fields) else 1)
            least = sorted(values)[-needed]
            if (missing := needed - sum(values[one] >= least for one in chosen)) > 0:
                others = [one for one, value in enumerate(values) if value >= least and one not in chosen]
                chosen += others[:missing]
    return [raws[one] for one in chosen[:RECEIPTS_MAX]]
