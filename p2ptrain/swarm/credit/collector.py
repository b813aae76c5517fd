"""One node's part in credit: when it asks whom for receipts, and how it replies to others.

The caller carries the bytes: over HTTP in the daemon, and directly in simulations.
"""

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress

from msgspec import Struct

from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.inputs import Input, PeerDown
from p2ptrain.protocol.types import PeerId, Seconds, peer_text, remember, short
from p2ptrain.swarm.credit.book import ReceiptBook
from p2ptrain.swarm.credit.meter import TRACKED_MAX, Debt, WorkMeter
from p2ptrain.swarm.credit.receipts import QUORUM, TOTAL, Receipt
from p2ptrain.swarm.credit.store import CreditStore
from p2ptrain.swarm.credit.views import OwnCredit
from p2ptrain.swarm.credit.witness import Witness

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
