"""Reputation: the one place that decides whether a peer is refused or distrusted.

Penalties for offences expire. A ban by the user lasts until it is lifted.
"""

from math import inf

from msgspec import Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect, Hangup, Note
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import PeerId, Seconds, short

DISTRUST_S = 120.0
"""How long a peer's reports are ignored after its first offence. Doubles with each offence (guess)."""

REFUSE_S = 30.0
"""How long a peer's connections are refused after its first offence. Doubles with each offence (guess)."""

DOUBLINGS_MAX = 7
"""The longest penalty is 128 times the first: about four hours."""

CLOSES: dict[Offence, bool] = {
    Offence.MALFORMED: True,
    Offence.OVERSIZED: True,
    Offence.FORGED: True,
    Offence.FOREIGN: True,
    Offence.OUT_OF_RANGE: True,
    Offence.FLOODING: True,
    Offence.WRONG_BYTES: True,
    Offence.REPLAYED: False,
    Offence.BAD_WEIGHTS: False,
    Offence.FALSE_CLAIM: False,
}
"""Whether an offence closes the connection. Duplicate frames and honest evaluation errors must not."""

DISTRUSTS = (Offence.BAD_WEIGHTS, Offence.FALSE_CLAIM, Offence.WRONG_BYTES, Offence.FOREIGN)
"""Offences after which a peer's last report is discarded and its new ones are ignored for a while."""

BANNED = "banned by the user"


class OffenceRecord(Struct, frozen=True):
    """One peer's offences so far."""

    strikes: int = 0
    distrusted_until: Seconds = 0.0
    refused_until: Seconds = 0.0
    last: str = ""

    @property
    def is_banned(self) -> bool:
        """Whether the user banned the peer."""
        return self.refused_until == inf


CLEAN = OffenceRecord()


class Reputation:
    """Strikes and bans by peer."""

    __slots__ = ("_records",)

    def __init__(self) -> None:
        self._records: dict[PeerId, OffenceRecord] = {}

    def charge(self, peer: PeerId, offence: Offence, detail: str, now: Seconds) -> list[Effect]:
        """Record an offence and return the resulting effects."""
        old = self._records.pop(peer, CLEAN)
        factor = backoff(old.strikes, 1.0, 2.0**DOUBLINGS_MAX)
        closes = CLOSES[offence]
        distrust_s = DISTRUST_S * factor if offence in DISTRUSTS else 0.0
        refuse_s = REFUSE_S * factor if closes else 0.0
        self._records[peer] = OffenceRecord(
            strikes=old.strikes + (closes or offence in DISTRUSTS),
            distrusted_until=max(old.distrusted_until, now + distrust_s),
            refused_until=max(old.refused_until, now + refuse_s),
            last=str(offence),
        )
        if len(self._records) > limits.PEERS_MAX and not old.is_banned:  # bans are never evicted
            del self._records[next(key for key, record in self._records.items() if not record.is_banned)]
        note = Note(
            "peer_charged",
            {"peer": short(peer), "offence": str(offence), "detail": detail[:200], "refused_s": refuse_s},
        )
        return [note, Hangup(peer, str(offence))] if closes else [note]

    def ban(self, peer: PeerId) -> list[Effect]:
        """Refuse and distrust a peer until `pardon` is called."""
        strikes = self._records.pop(peer, CLEAN).strikes
        self._records[peer] = OffenceRecord(max(1, strikes), inf, inf, BANNED)
        return [Note("banned", {"peer": short(peer)}), Hangup(peer, BANNED)]

    def pardon(self, peer: PeerId) -> list[Effect]:
        """Clear a peer's ban and offences."""
        self._records.pop(peer, None)
        return [Note("pardoned", {"peer": short(peer)})]

    def believes(self, peer: PeerId, now: Seconds) -> bool:
        """Return whether the peer's reports are trusted."""
        record = self._records.get(peer)
        return record is None or now >= max(record.distrusted_until, record.refused_until)

    def admits(self, peer: PeerId, now: Seconds) -> bool:
        """Return whether the peer may connect."""
        record = self._records.get(peer)
        return record is None or now >= record.refused_until

    def of(self, peer: PeerId) -> OffenceRecord:
        return self._records.get(peer, CLEAN)
