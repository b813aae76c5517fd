"""One node's part in credit: when it asks whom for receipts, and how it replies to others.

The caller carries the bytes: over HTTP in the daemon, and directly in simulations.

This node's own receipts, and the record that it makes of them.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from typing import Annotated

import msgspec
from msgspec import Meta, Struct, field

from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.inputs import Input, PeerDown
from p2ptrain.protocol.messages import Natural
from p2ptrain.protocol.types import PeerId, Seconds, peer_text, remember, short
from p2ptrain.swarm.credit import OwnCredit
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
from p2ptrain.swarm.credit.store import CreditStore
from p2ptrain.swarm.credit.witness import TRACKED_MAX, Debt, Pace, Witness, WorkMeter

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


WITNESSES_MAX = 8
"""As many as a node has overlay links."""

DEBTORS_MAX = 28
"""Peers asked in one round because they received something: all gossip partners in the largest swarm."""

FIRST_S: Seconds = 2.0
ROUND_S: Seconds = 300.0
IDLE_S: Seconds = 1800.0
"""The time between rounds triples from the first value to the second, or to the third without exchanges."""


class ReceiptReply(Struct, frozen=True, array_like=True):
    """Holds a receipt, or the requester's own record if the witness knows a newer one."""

    receipt: bytes = b""
    newer: bytes = b""


class CreditCollector:
    """Joins the receipt book, the witness and the store.

    Args:
        steps, settings: the planned steps per member, and the strategy's settings.
        clock: returns the Unix time.

    Attributes:
        certificate, name, enabled: the caller keeps them up to date.
        notices: the peers to tell that a receipt is waiting, and whether their work was taken in.
    """

    def __init__(
        self, book: ReceiptBook, store: CreditStore, steps: int, settings: object, clock: Callable[[], float]
    ) -> None:
        self.book, self.store, self._clock = book, store, clock
        self.certificate, self.name, self.enabled = b"", "", True
        self.notices: dict[PeerId, bool] = {}
        is_search = bool(getattr(settings, "is_search", False))
        self._meter = WorkMeter(
            book.codec.me,
            book.saved.pace,
            steps,
            is_search,
            lambda count: book.count(count, clock()),
            self._owe,
        )
        self._witness = Witness(self._meter)
        self._asked: dict[PeerId, bool] = {}
        """Whether each peer that has stayed connected gave a receipt when it was last asked."""
        self._debtors: dict[PeerId, None] = {}
        self._round_at, self._wait_s = -math.inf, FIRST_S
        self._taken_in, self._taken_by, self._taken_at = 0, "", 0.0

    def observe(self, now: Seconds, event: Input, effects: list[Effect]) -> None:
        self._meter.observe(now, event, effects)
        if type(event) is PeerDown:
            self._witness.forget(event.peer)
            self._asked.pop(event.peer, None)
        if self._meter.finished_at == now:
            self._wait_s = FIRST_S

    def view(self, now: Seconds) -> OwnCredit:
        row, age_s = self.store.row(peer_text(self.book.holders[0])), now - self._taken_at
        taken = self._taken_in, self._taken_by, age_s if self._taken_in else None
        return OwnCredit(self.enabled, row, self.book.saved.trained.get(TOTAL, 0), *taken, self.moved_to)

    @property
    def moved_to(self) -> str:
        """The id of the computer that continues this credit, if that is another one."""
        holder = self.store.holder(peer_text(self.book.holders[0]))
        return holder.confirmed.peer if holder and holder.transfers > len(self.book.saved.transfers) else ""

    # -- as a witness --------------------------------------------------------------------------------

    def reply(self, now: Seconds, peer: PeerId, raw: bytes, *, is_connected: bool) -> ReceiptReply:
        """Store a peer's record and sign its next receipt. Raises RemoteProtocolError if it is invalid."""
        codec, unix_s = self.book.codec, self._clock()
        proven = codec.open_record(raw)
        if proven.record.author != peer:
            raise RemoteProtocolError(Offence.MALFORMED, "the record is another member's")
        self.store.learn(proven)
        if (known := self.store.records.get(peer)) and known.raw != raw:
            return ReceiptReply(newer=known.raw)
        if proven.record.hidden:
            self._witness.forget(peer)
            return ReceiptReply()
        standings = self._witness.count(now, unix_s, proven)
        if not is_connected:
            self._witness.forget(peer)
        return ReceiptReply(
            codec.sign(Receipt(codec.me, self.certificate, int(unix_s), proven.origin, standings))
        )

    def _owe(self, peer: PeerId, debt: Debt) -> None:
        if self._meter.now - debt.told_at >= ROUND_S:
            debt.told_at = self._meter.now
            remember(self.notices, peer, debt.is_taken_in, TRACKED_MAX)

    # -- as a member ---------------------------------------------------------------------------------

    def on_notice(self, now: Seconds, peer: PeerId, is_taken_in: bool) -> None:
        """Note that a peer has received weights from this node."""
        remember(self._debtors, peer, None, DEBTORS_MAX)
        if is_taken_in:
            self._wait_s = self._wait_s if self._taken_in else FIRST_S
            self._taken_in, self._taken_by, self._taken_at = self._taken_in + 1, short(peer), now

    def has_replied(self, peer: PeerId) -> bool:
        return self._asked.get(peer, False)

    def is_due(self, now: Seconds, connected: Collection[PeerId]) -> bool:
        """Return whether to start a round. Only watched time counts, so new witnesses are asked early."""
        wait_s = min(self._wait_s, ROUND_S) if self._debtors else self._wait_s
        if sum(self._asked.values()) <= QUORUM + 1 and any(peer not in self._asked for peer in connected):
            wait_s = min(wait_s, FIRST_S if len(self._asked) <= QUORUM else ROUND_S / 10)
        return now - self._round_at >= wait_s

    def round(self, now: Seconds, connected: Collection[PeerId]) -> Iterator[PeerId]:
        """Yield the peers to ask. Send each one `record()`, and call `on_reply` before taking the next.

        Witnesses that have been watching come first, so that the others start from current totals.
        """
        self._round_at, self._wait_s = now, min(3 * self._wait_s, IDLE_S)
        watching = [peer for peer, replied in self._asked.items() if replied]
        if len(watching) < QUORUM and any(peer not in self._asked for peer in connected):
            self._wait_s = 3 * FIRST_S  # show the first figures, or the first confirmed ones, soon
        others = sorted(connected, key=lambda peer: peer in self._asked)
        witnesses = list(dict.fromkeys([*watching, *others]))[:WITNESSES_MAX]
        debtors, self._debtors = self._debtors if self.enabled else {}, {}
        self._asked = {peer: False for peer in (*witnesses, *self._asked) if peer in connected}
        if self.moved_to:
            return
        yield from dict.fromkeys([*witnesses, *debtors])
        replied = [peer for peer in witnesses if self._asked.get(peer)]
        if debtors and len(replied) >= QUORUM:
            yield from replied[:QUORUM]  # to confirm what the later ones added

    def record(self) -> bytes:
        """Sign and store this node's current record."""
        known = self.store.records.get(self.book.codec.me)
        if known and known.version.serial > self.book.saved.serial:
            with suppress(RemoteProtocolError):  # it was signed while the clock was wrong
                self.book.recover(known.raw)
            self.book.saved.serial = known.version.serial
        proven = self.book.record(self.certificate, self._clock(), self.name, hidden=not self.enabled)
        self.store.learn(proven)
        return proven.raw

    def on_reply(self, peer: PeerId, reply: ReceiptReply) -> None:
        """Take a witness's reply. Raises RemoteProtocolError if it is invalid."""
        if reply.newer:
            self.book.recover(reply.newer)
        elif reply.receipt:
            self.book.take(peer, reply.receipt, self._clock())
        if peer in self._asked:
            self._asked[peer] = True
