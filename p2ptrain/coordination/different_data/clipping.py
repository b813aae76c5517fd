"""The defence of a swarm whose members have different data: no update counts for much more than a usual one.

An honest partner's weights can be useless on this member's data, so no loss can tell it from a liar. The
length of its update can. This is clipping to the median length (Karimireddy 2021, arXiv 2012.10333). Nobody
is accused.
"""

import math
from collections.abc import Callable
from statistics import median_high

from p2ptrain.protocol.types import PeerId, remember

FACTOR = 2.0
"""Updates up to this multiple of the median length count fully, so that one member can balance two."""

MEMBERS_MAX = 16
"""The median is over the members that were measured last."""

QUORUM = 5
"""So many lengths give a median that two liars cannot raise."""

ABSURD = 5.0
"""An update is refused beyond this multiple of the highest limit so far. The present limit would not do: a
newcomer with other data takes long steps, as all did at first, while the others hardly move any more."""


class Clipping:
    """The length of each member's last update. A member has one vote, however often it sends."""

    def __init__(self) -> None:
        self._lengths: dict[PeerId, float] = {}
        self._highest = 0.0

    def __len__(self) -> int:
        return len(self._lengths)

    def record(self, peer: PeerId, length: float) -> None:
        if math.isfinite(length):
            remember(self._lengths, peer, length, MEMBERS_MAX)

    def keep_only(self, is_present: Callable[[PeerId], bool]) -> None:
        self._lengths = {peer: length for peer, length in self._lengths.items() if is_present(peer)}

    def scale(self, length: float, members: int = 0, unmeasured: float = 0.0) -> float:
        """Return the factor for an update, from 0 to 1. A pair has no majority, and clips nothing.

        Until a quorum of the `members` has been measured, the others vote with the length `unmeasured`.
        """
        if not math.isfinite(length):
            return 0.0
        votes = list(self._lengths.values())
        votes += [unmeasured] * (min(members, QUORUM) - len(votes))
        limit = FACTOR * median_high(votes or [length])
        self._highest = max(self._highest, limit)
        if length > ABSURD * self._highest:
            return 0.0
        return 1.0 if length <= limit else limit / length
