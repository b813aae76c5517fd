"""One node's part in credit: when it asks whom for receipts, and how it replies to others.

The caller carries the bytes: over HTTP in the daemon, and directly in simulations.
"""

import math
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from p2ptrain.membership.credit.records import (
    NOTHING,
    QUORUM,
    RECEIPTS_MAX,
    SIGNERS,
    TOTAL,
    TRANSFERS_MAX,
    WEEKS_MAX,
    Counts,
    CreditCodec,
    CreditRecord,
    CreditStore,
    CreditTransfer,
    ProvenRecord,
    Receipt,
    Tallies,
    baseline,
    is_kept,
    week_of,
)
from p2ptrain.membership.credit.table import OwnCredit
from p2ptrain.membership.credit.witness import TRACKED_MAX, Debt, Witness, WorkMeter
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.inputs import Input, PeerDown
from p2ptrain.protocol.messages import Natural
from p2ptrain.protocol.types import PeerId, Seconds, peer_text, remember, short

HELD_MAX = 16
"""Receipts kept. One that proves nothing yet may do so when two more agree."""

WITNESSES_MAX = 8
"""As many as a node has overlay links."""

DEBTORS_MAX = 28
"""Peers asked in one round because they received something: all gossip partners in the largest swarm."""

FIRST_S: Seconds = 2.0
BUSY_S: Seconds = 75.0
IDLE_S: Seconds = 1800.0
"""The time between rounds grows from the first value to the second, or to the third without exchanges.
A crash loses the time since the last round, which a member could otherwise gain by asking more often."""

ROUND_S: Seconds = 300.0
"""The time between full rounds. Those in between ask only the deciding witnesses and new ones."""


class SavedCredit(Struct):
    """What survives a restart. `held` has the receipts, oldest first. See `CreditRecord`."""

    serial: Natural = 0
    card: str = "none"
    trained: Counts = {}
    sent: Counts = {}
    transfers: Annotated[tuple[bytes, ...], Meta(max_length=TRANSFERS_MAX)] = ()
    held: Annotated[tuple[bytes, ...], Meta(max_length=HELD_MAX)] = ()


class ReceiptBook:
    """Keeps `saved` up to date. Anything that is invalid raises RemoteProtocolError."""

    def __init__(self, codec: CreditCodec, saved: SavedCredit) -> None:
        self.codec, self.saved = codec, saved
        self.holders = codec.holders(saved.transfers, codec.me)
        self._held: dict[bytes, Receipt] = {}
        self._best: list[bytes] = []
        self._add(saved.held)

    def count(self, unix_s: float, *, examples: int = 0, sent_bytes: int = 0) -> None:
        """Add to this node's own counts."""
        for counts, more in ((self.saved.trained, examples), (self.saved.sent, sent_bytes)):
            if more:
                _raise(counts, {one: counts.get(one, 0) + more for one in (TOTAL, week_of(unix_s))})

    def add_receipt(self, witness: PeerId, raw: bytes, unix_s: float) -> None:
        """Keep a witness's new receipt, unless it takes back what is already proven."""
        receipt = self.codec.open_receipt(raw)
        pairs = zip(receipt.tallies.get(TOTAL, NOTHING), baseline(self.signed(), witness, TOTAL), strict=True)
        if receipt.author != witness or any(new < old for new, old in pairs):
            raise RemoteProtocolError(Offence.MALFORMED, "the receipt ignores earlier ones")
        if not is_kept(max(receipt.tallies, default=TOTAL), week_of(unix_s) + 1):
            raise RemoteProtocolError(Offence.MALFORMED, "the witness has another date")
        self._add([raw])

    def recover(self, raw: bytes) -> None:
        """Catch up with a newer record of this identity, as after restoring an old backup."""
        record, saved = self.codec.open_record(raw).record, self.saved
        if record.author != self.codec.me or record.serial < saved.serial:
            return
        saved.serial = record.serial
        if len(record.transfers) > len(saved.transfers):
            saved.transfers, saved.trained, saved.sent = record.transfers, {}, {}
            self.holders = self.codec.holders(record.transfers, record.author)
        if record.transfers == saved.transfers:
            _raise(saved.trained, record.trained)
            _raise(saved.sent, record.sent)
            self._add(record.receipts)

    def record(self, certificate: bytes, unix_s: float, name: str, *, hidden: bool = False) -> ProvenRecord:
        """Sign a new record. A hidden one has no name and no figures."""
        saved = self.saved
        saved.serial += 1
        head = self.codec.me, certificate, int(unix_s), saved.serial, saved.transfers, hidden
        shown = name, saved.card, dict(saved.trained), dict(saved.sent), tuple(self._best)
        record, signed = (CreditRecord(*head), {}) if hidden else (CreditRecord(*head, *shown), self.signed())
        return ProvenRecord(self.codec.sign(record), record, self.holders[0], signed)

    def transfer(self, heir: PeerId, certificate: bytes, unix_s: float) -> SavedCredit:
        """Return the state from which only `heir` can continue this credit."""
        consent = self.codec.sign(
            CreditTransfer(self.codec.me, certificate, int(unix_s), self.holders[0], heir)
        )
        return msgspec.structs.replace(self.saved, transfers=(*self.saved.transfers, consent))

    def signed(self) -> dict[PeerId, Tallies]:
        """Return the totals in the best receipts, by witness."""
        return {self._held[raw].author: self._held[raw].tallies for raw in self._best}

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
        self.saved.held = tuple(self._held)


def _raise(counts: Counts, to: Counts) -> None:
    for period, count in to.items():
        counts[period] = max(count, counts.get(period, 0))
    for week in sorted(filter(None, counts))[:-WEEKS_MAX]:
        del counts[week]


def _best_of(newest_first: dict[bytes, Receipt]) -> list[bytes]:
    """Choose few receipts that prove as much as all. Later ones carry past weeks along."""
    raws, receipts = list(newest_first), list(newest_first.values())
    chosen = [0] if raws else []  # the newest continues every total that needs one signer
    week = max((period for receipt in receipts for period in receipt.tallies), default=TOTAL)
    for period in (TOTAL, week, week - 1):
        columns = zip(*[receipt.tallies.get(period, NOTHING) for receipt in receipts], strict=True)
        *rest, checked = list(zip(columns, SIGNERS, strict=False)) or [((0,), 0)]
        for values, signers in (checked, *rest):  # the first is sure to find room
            needed = min(signers, len(values) - values.count(0))
            least = sorted(values)[-needed]
            if (missing := needed - sum(values[one] >= least for one in chosen)) > 0:
                others = [one for one, value in enumerate(values) if value >= least and one not in chosen]
                chosen += others[:missing]
    return [raws[one] for one in chosen[:RECEIPTS_MAX]]


class ReceiptReply(Struct, frozen=True, array_like=True):
    """Holds a receipt, or the requester's own record if the witness knows a newer one."""

    receipt: bytes = b""
    newer: bytes = b""


class CreditCollector:
    """Joins the receipt book, the witness and the store.

    Args:
        settings: the strategy's settings.
        clock: returns the Unix time.

    Attributes:
        certificate, name, enabled: the caller keeps them up to date.
        notices: the peers to tell that a receipt is waiting, and whether their work was taken in.
    """

    def __init__(
        self, book: ReceiptBook, store: CreditStore, settings: object, clock: Callable[[], float]
    ) -> None:
        self.book, self.store, self._clock = book, store, clock
        self.certificate, self.name, self.enabled = b"", "", True
        self.notices: dict[PeerId, bool] = {}
        is_search = bool(getattr(settings, "is_search", False))
        self.meter = WorkMeter(book.codec.me, is_search, lambda n: book.count(clock(), examples=n), self._owe)
        self._witness = Witness(self.meter)
        self._asked: dict[PeerId, bool] = {}
        """Whether each peer that has stayed connected gave a receipt when it was last asked."""
        self._debtors: dict[PeerId, None] = {}
        self._round_at, self._full_at, self._wait_s = -math.inf, -math.inf, FIRST_S
        self._taken_in, self._taken_by, self._taken_at = 0, "", 0.0

    def observe(self, now: Seconds, event: Input, effects: list[Effect]) -> None:
        self.meter.observe(now, event, effects)
        if type(event) is PeerDown:
            self._witness.forget(event.peer)
            self._asked.pop(event.peer, None)
        if self.meter.finished_at == now:
            self._full_at, self._wait_s = -math.inf, FIRST_S

    def view(self, now: Seconds) -> OwnCredit:
        row, age_s = self.store.row(peer_text(self.book.holders[0])), now - self._taken_at
        taken = self._taken_in, self._taken_by, age_s if self._taken_in else None
        return OwnCredit(self.enabled, row, *taken, self.moved_to)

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
        tallies = self._witness.count(now, unix_s, proven)
        if not is_connected:
            self._witness.forget(peer)
        return ReceiptReply(
            codec.sign(Receipt(codec.me, self.certificate, int(unix_s), proven.origin, tallies))
        )

    def _owe(self, peer: PeerId, debt: Debt) -> None:
        if self.meter.now - debt.told_at >= ROUND_S:
            debt.told_at = self.meter.now
            remember(self.notices, peer, debt.is_taken_in, TRACKED_MAX)

    # -- as a member ---------------------------------------------------------------------------------

    def on_notice(self, now: Seconds, peer: PeerId, is_taken_in: bool) -> None:
        """Note that a peer has received weights from this node."""
        remember(self._debtors, peer, None, DEBTORS_MAX)
        if is_taken_in:
            if not self._taken_in:
                self._full_at, self._wait_s = -math.inf, FIRST_S
            self._taken_in, self._taken_by, self._taken_at = self._taken_in + 1, short(peer), now

    def has_replied(self, peer: PeerId) -> bool:
        return self._asked.get(peer, False)

    def is_due(self, now: Seconds, connected: Collection[PeerId]) -> bool:
        """Return whether to start a round. Only watched time counts, so new witnesses are asked early."""
        wait_s = min(self._wait_s, BUSY_S) if self._debtors else self._wait_s
        if sum(self._asked.values()) <= QUORUM + 1 and any(peer not in self._asked for peer in connected):
            wait_s = min(wait_s, FIRST_S if len(self._asked) <= QUORUM else ROUND_S / 10)
        return now - self._round_at >= wait_s

    def round(self, now: Seconds, connected: Collection[PeerId], *, is_full: bool = False) -> list[PeerId]:
        """Return the peers to ask. Send each one `sign()`, and call `on_reply` before taking the next.

        Witnesses that have been watching come first, so that the others start from current totals.
        """
        self._round_at, self._wait_s = now, min(5 * self._wait_s, IDLE_S)
        watching = [peer for peer, replied in self._asked.items() if replied]
        if len(watching) < QUORUM and any(peer not in self._asked for peer in connected):
            self._wait_s = 3 * FIRST_S  # show the first figures, or the first confirmed ones, soon
        others = sorted(connected, key=lambda peer: peer in self._asked)
        witnesses = list(dict.fromkeys([*watching, *others]))[:WITNESSES_MAX]
        signed = self.book.signed()
        deciding = [peer for peer in watching if signed.get(peer, {}).get(TOTAL, NOTHING).training_ms]
        if is_full or len(deciding) < QUORUM or now - self._full_at >= ROUND_S:
            peers = list(dict.fromkeys([*witnesses, *(self._debtors if self.enabled else ())]))
            self._full_at, self._debtors, resting = now, {}, []
        else:
            peers = [peer for peer in witnesses if peer in deciding or peer not in self._asked]
            resting = [peer for peer in watching if peer not in peers]
        self._asked = {peer: peer in resting for peer in (*witnesses, *self._asked) if peer in connected}
        return [] if self.moved_to else peers

    def record(self) -> bytes:
        """Sign this node's current record, and show it in the local table."""
        self.store.learn(proven := self.sign())
        return proven.raw

    def sign(self) -> ProvenRecord:
        known = self.store.records.get(self.book.codec.me)
        if known and known.version.serial > self.book.saved.serial:
            with suppress(RemoteProtocolError):  # it was signed while the clock was wrong
                self.book.recover(known.raw)
            self.book.saved.serial = known.version.serial
        return self.book.record(self.certificate, self._clock(), self.name, hidden=not self.enabled)

    def on_reply(self, peer: PeerId, reply: ReceiptReply) -> None:
        """Take a witness's reply. Raises RemoteProtocolError if it is invalid."""
        if reply.newer:
            self.book.recover(reply.newer)
        elif reply.receipt:
            self.book.add_receipt(peer, reply.receipt, self._clock())
        if peer in self._asked:
            self._asked[peer] = True
