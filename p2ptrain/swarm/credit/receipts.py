"""The signed statements behind credit, and what a set of them proves.

A receipt states running totals, never increments, so repeating one adds nothing. The third-largest decides
each time, so two dishonest witnesses cannot lift it above what an honest one signed.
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
RECEIPTS_MAX = 2 * QUORUM + 1
TRANSFERS_MAX = 8
WEEKS_MAX = 8
SIGNATURE_BYTES = 64
FIGURE_MAX = 2**53

RECEIPT_BYTES_MAX = 4 * limits.KIB
RECORD_BYTES_MAX = 44 * limits.KIB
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
    """One period's running totals. `allowed_ms` is how far `training_ms` may run, and is 0 for a week."""

    training_ms: Natural = 0
    online_ms: Natural = 0
    allowed_ms: Natural = 0
    served_bytes: Natural = 0


SIGNERS = Tally(QUORUM, QUORUM, 1, 1)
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
