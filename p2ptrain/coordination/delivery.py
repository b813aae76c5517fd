"""How much of a member's recent work went into the model, and where the rest was lost."""

from collections import Counter, deque
from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

from p2ptrain.protocol.types import Seconds

RECENT_ROUNDS = 32
RECENT_S: Seconds = 300.0
"""The figure covers the longer of the two."""

ROUNDS_MIN = 12
SPAN_MIN_S: Seconds = 30.0
"""There is no figure before both have passed. A newcomer's first rounds are often missed."""

LOW_PERCENT = 80
"""A member that leaves without notice costs the others its slice of two rounds, which is far less."""


class Cause(StrEnum):
    """Why an update is not in a mean. Members send these codes to each other."""

    UPLOAD = "upload"
    UNREACHED = "unreached"
    RELAY = "relay"
    LATE = "late"
    BEHIND = "behind"
    OTHERS = "others"
    SLOW = "slow"
    UNCHECKED = "unchecked"


class Advice(NamedTuple):
    """`reason` fits behind "because", for this member and for any other."""

    reason: str
    remedy: str


OPEN_PORT = "open p2ptrain's port in your router (see `p2ptrain doctor`)"

ADVICE = {
    Cause.UPLOAD: Advice(
        "its upload is too slow for the rounds", "raise `limits.upload` if you set it, or stop other uploads"
    ),
    Cause.UNREACHED: Advice("it cannot reach some members", f"see why in `p2ptrain peers`, or {OPEN_PORT}"),
    Cause.RELAY: Advice(
        "its updates come too late through a relay",
        f"{OPEN_PORT}, or ask the founder to raise the server's `limits.relay`",
    ),
    Cause.LATE: Advice(
        "its updates arrive too late, or are left out as unlike the others'",
        "use a cable instead of Wi-Fi, stop other uploads, and run `p2ptrain doctor`",
    ),
    Cause.BEHIND: Advice(
        "it gets the others' results too late to take part",
        "raise `limits.download` if you set it, stop other downloads, and run `p2ptrain doctor`",
    ),
    Cause.SLOW: Advice(
        "its steps are too slow for the rounds", "raise `limits.duty` if you set it, or close other programs"
    ),
    Cause.UNCHECKED: Advice(
        "no member has checked its work yet",
        "keep p2ptrain running, and if that lasts, run `p2ptrain doctor`",
    ),
    Cause.OTHERS: Advice(
        "other members do not finish their part of the rounds", "see who has trouble in `p2ptrain peers`"
    ),
}


class Kept(NamedTuple):
    """The per cent of recent updates that are in the model, and the largest cause of loss if that is low."""

    percent: int
    cause: Cause | None


class Delivery:
    """The fate of a member's updates in its last rounds with others."""

    def __init__(self) -> None:
        self._rounds: deque[tuple[Seconds, Mapping[Cause, float]]] = deque()

    def add(self, now: Seconds, lost: Mapping[Cause, float]) -> None:
        """Book a round. `lost` holds shares of the update, from 0 to 1."""
        self._rounds.append((now, lost))
        while len(self._rounds) > RECENT_ROUNDS and now - self._rounds[0][0] > RECENT_S:
            self._rounds.popleft()

    def clear(self) -> None:
        self._rounds.clear()

    def kept(self) -> Kept | None:
        """Return None while there are too few rounds to tell."""
        if len(self._rounds) < ROUNDS_MIN or self._rounds[-1][0] - self._rounds[0][0] < SPAN_MIN_S:
            return None
        lost: Counter[Cause] = Counter()
        for _, shares in self._rounds:
            lost.update(shares)
        percent = max(0, round(100 * (1 - lost.total() / len(self._rounds))))
        return Kept(percent, lost.most_common(1)[0][0] if percent < LOW_PERCENT else None)
