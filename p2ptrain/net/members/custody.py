"""Decides which members hold the standby key, and which weights a bootstrap keeps. It does no I/O."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from msgspec import Struct

from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import PeerId, Seconds

BOOTSTRAP_STEWARDS = 2
"""Bootstraps that get the key besides the other stewards: they stay when all trainers leave."""

COPIES_MAX, COPIES_PER_NETWORK = 5, 2
"""It takes liars in three networks to displace every honest copy."""


class OnlineMember(Struct, frozen=True):
    """A member that seems to be online. `expires` is the Unix time at which its certificate ends."""

    peer: PeerId
    expires: float
    trains: bool = True


class Seniority:
    """Ranks members by how long this node has seen them online, which no peer can forge.

    The older certificate breaks ties, so that a newcomer arrives at nearly the same order as the others.
    """

    def __init__(self) -> None:
        self._since: dict[PeerId, Seconds] = {}

    def rank(self, online: Collection[OnlineMember], now: Seconds) -> list[OnlineMember]:
        """Record who is online, and return them, the longest-serving first."""
        self._since = since = {one.peer: self._since.get(one.peer, now) for one in online}
        return sorted(online, key=lambda one: (since[one.peer], one.expires, one.peer))


def choose_stewards(ranked: Sequence[OnlineMember], owners: Collection[PeerId], count: int) -> list[PeerId]:
    """Return the members that should hold the standby key. With a `count` of 0, only owners do."""
    chosen = [one for one in ranked if one.peer in owners]
    chosen += [one for one in ranked if not one.trains][: min(count, BOOTSTRAP_STEWARDS)]
    chosen += [one for one in ranked if one.trains][:count]
    return list(dict.fromkeys(one.peer for one in chosen))


class KeptCopy(Struct, frozen=True):
    """Weights that `sponsor`, a member in `network`, called the best. Local weights have no sponsor."""

    offer: Offer
    sponsor: bytes = b""
    network: str = ""
    is_evaluated: bool = False


def with_copy(copies: Iterable[KeptCopy], new: KeptCopy) -> list[KeptCopy]:
    """Return the copies for a bootstrap to keep, oldest first.

    A bootstrap cannot evaluate weights, so a claimed loss never displaces anything. A member replaces only
    its own copy. When room runs out, a network that has more than its share gives way, or else the oldest.
    """
    kept = [one for one in copies if one.sponsor != new.sponsor]
    if len(kept) >= COPIES_MAX:
        shares = Counter(one.network for one in (*kept, new))
        spare = [one for one in kept if shares[one.network] > COPIES_PER_NETWORK] or kept
        best = min(reversed(kept), key=lambda one: one.offer.loss)
        kept.remove(next(one for one in spare if one is not best))
    return [*kept, new]
