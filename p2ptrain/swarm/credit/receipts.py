"""The signed statements behind credit, and what a set of them proves.

A receipt states running totals, never increments, so repeating one adds nothing. The third-largest decides
each figure, so two dishonest witnesses cannot lift it above what an honest one signed.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Annotated, NamedTuple, TypeVar

import msgspec
from msgspec import Meta, Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.messages import Natural, PeerName
from p2ptrain.protocol.signed_envelope import Signer
from p2ptrain.protocol.types import PeerId, SwarmId

QUORUM = 3
RECEIPTS_MAX = 2 * QUORUM
TRANSFERS_MAX = 8
WEEKS_MAX = 8
SIGNATURE_BYTES = 64
FIGURE_MAX = 2**53

RECEIPT_BYTES_MAX = 4 * limits.KIB
RECORD_BYTES_MAX = 40 * limits.KIB
"""Room for the most receipts, transfers and certificates, so that no witness can make a record too large."""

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
    """Running totals. The ceilings are what witnesses managed themselves while the member was online."""

    examples: Natural = 0
    online_ms: Natural = 0
    served_bytes: Natural = 0
    examples_ceiling: Natural = 0
    served_ceiling: Natural = 0


class Standing(NamedTuple):
    """One period's totals, continued from what three witnesses signed and from what any one signed."""

    confirmed: Tally = Tally()
    unconfirmed: Tally = Tally()


NOTHING = Standing()
Standings = Annotated[dict[Period, Standing], Meta(max_length=1 + WEEKS_MAX)]
Counts = Annotated[dict[Period, Natural], Meta(max_length=1 + WEEKS_MAX)]


class CreditStatement(Struct, frozen=True, array_like=True):
    """`certificate` shows that the author was a member at the Unix time `at`."""

    author: PeerName
    certificate: Chain
    at: UnixTime


class Receipt(CreditStatement, frozen=True):
    """A witness's totals for the credit that began with the identity `origin`."""

    origin: PeerName
    standings: Standings


class CreditTransfer(CreditStatement, frozen=True):
    """Lets another identity continue a credit. That one consents by putting this in its record.

    The heir's receipts stay valid: with the origin, a member that is never a witness, it still takes four.
    """

    origin: PeerName
    heir: PeerName


class CreditRecord(CreditStatement, frozen=True):
    """A member's best receipts. The highest `serial` wins. `trained` is the member's own count."""

    serial: Natural
    transfers: Annotated[tuple[bytes, ...], Meta(max_length=TRANSFERS_MAX)] = ()
    hidden: bool = False
    name: Label = ""
    card: Label = ""
    trained: Counts = {}
    receipts: Annotated[tuple[bytes, ...], Meta(max_length=RECEIPTS_MAX)] = ()


class ProvenRecord(NamedTuple):
    """A verified record, with the totals that its receipts prove."""

    raw: bytes
    record: CreditRecord
    origin: PeerId
    standings: Standings


DOMAINS: dict[type[CreditStatement], bytes] = {
    Receipt: b"p2ptrain-receipt-v1\0",
    CreditTransfer: b"p2ptrain-transfer-v1\0",
    CreditRecord: b"p2ptrain-credit-v1\0",
}

T = TypeVar("T")
S = TypeVar("S", bound=CreditStatement)


def week_of(unix_s: float) -> int:
    """Return the number of a week. Weeks start on Monday at 00:00 UTC."""
    return max(1, int(unix_s - FIRST_MONDAY_S) // WEEK_S)


def is_kept(period: int, week: int) -> bool:
    return period == TOTAL or week - WEEKS_MAX < period <= week


def decode_as(data: bytes, kind: type[T]) -> T:
    """Decode untrusted msgpack, or raise RemoteProtocolError."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise RemoteProtocolError(Offence.MALFORMED, "it is damaged") from None


def largest(tallies: Sequence[Tally], place: int = 1) -> Tally:
    """Return each figure's largest value, or its second-largest and so on. Missing tallies count as zero."""
    if len(tallies) < place:
        return Tally()
    return Tally(*[sorted(column)[-place] for column in zip(*tallies, strict=True)])


def proven_by(receipts: Iterable[Receipt]) -> Standings:
    """Return the totals that the receipts of distinct witnesses prove."""
    periods: dict[int, list[Standing]] = {}
    for receipt in receipts:
        for period, standing in receipt.standings.items():
            periods.setdefault(period, []).append(standing)
    return {
        period: Standing(
            largest([one.confirmed for one in signed], QUORUM), largest([one.unconfirmed for one in signed])
        )
        for period, signed in sorted(periods.items())
    }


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
        body = msgspec.msgpack.encode(statement)
        return self._signer.sign(DOMAINS[type(statement)] + self._swarm + body) + body

    def open_record(self, raw: bytes) -> ProvenRecord:
        record = self._open(raw, CreditRecord, RECORD_BYTES_MAX)
        holders = self.holders(record.transfers, record.author)
        receipts = {receipt.author: receipt for receipt in map(self.open_receipt, record.receipts)}
        if any(one.origin != holders[0] or one.author == holders[0] for one in receipts.values()):
            raise RemoteProtocolError(Offence.MALFORMED, "a receipt is self-signed or another member's")
        return ProvenRecord(raw, record, holders[0], proven_by(receipts.values()))

    def holders(self, transfers: Sequence[bytes], last: PeerId) -> list[PeerId]:
        """Return the identities that have held a credit, from its origin to `last`."""
        steps = [self._open(raw, CreditTransfer, RECEIPT_BYTES_MAX) for raw in transfers]
        holders = [*(step.author for step in steps), last]
        if [(step.origin, step.heir) for step in steps] != [(holders[0], heir) for heir in holders[1:]]:
            raise RemoteProtocolError(Offence.MALFORMED, "it is meant for another computer")
        return holders

    def _open_receipt(self, raw: bytes) -> Receipt:
        return self._open(raw, Receipt, RECEIPT_BYTES_MAX)

    def _open(self, raw: bytes, kind: type[S], bytes_max: int) -> S:
        if len(raw) > bytes_max:
            raise RemoteProtocolError(Offence.OVERSIZED, "it is too large")
        signature, body = raw[:SIGNATURE_BYTES], raw[SIGNATURE_BYTES:]
        found = decode_as(body, kind)
        if not self._verify(found.author, signature, DOMAINS[kind] + self._swarm + body):
            raise RemoteProtocolError(Offence.FOREIGN, "it was altered, or signed for another swarm")
        if not self._was_member(found.author, found.certificate, found.at):
            raise RemoteProtocolError(Offence.FOREIGN, "its author was not a member")
        return found
