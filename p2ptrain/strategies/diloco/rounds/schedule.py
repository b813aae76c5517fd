"""The leader's arithmetic: who gets which slice, how long a round takes and when it is cut off."""

from collections.abc import Mapping, Sequence
from itertools import accumulate
from random import Random
from statistics import median_low

from p2ptrain.protocol.shared_effects import WHOLE
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.messages import SLICES_MAX, Slice

OVERHEAD = 1.04
"""For magnitudes, audits and headers. Rounds that come faster than the uplink carries them only queue up."""

SHARE_MAX = 8.0
"""Rates are claims, so no slice is larger than this many usual ones."""

DRIFT_STEPS = 150
"""With this many steps in a cycle, averaging removes half of the noise (fitted to the scale model)."""

UNLIKE_MAX = 8.0
"""Step times are claims too, and batches differ from the task's by at most this factor."""

CROWD = 4

ROUND_MIN_S = 0.25
CYCLE_S_PER_MEMBER = 1.0
"""Each round costs a member a few messages for every other member. These bound their rate."""


def usual(claims: Sequence[float]) -> float:
    """Return the median of the claims that are not 0, or 0."""
    return median_low([claim for claim in claims if claim] or [0.0])


def shares(rates: Mapping[PeerId, float]) -> dict[PeerId, float]:
    """Return each member's share of the slices, relative to that of a member with the usual rate.

    Everyone sends its update, which takes half of a usual uplink. Slices go by what is left.
    """
    middle = usual(list(rates.values()))
    return {peer: min(2 * rate / middle - 1, SHARE_MAX) if rate else 1.0 for peer, rate in rates.items()}


def cut_slices(weights: Mapping[PeerId, float], most: int, rng: Random) -> tuple[Slice, ...]:
    """Cut a fragment by these weights. The order is random, so that no member stays with the same values."""
    peers = [peer for peer, weight in weights.items() if weight > 0]
    rng.shuffle(peers)
    peers = peers[: max(1, min(most, SLICES_MAX))]
    sums = list(accumulate(weights[peer] for peer in peers))
    ends = [round(WHOLE * so_far / sums[-1]) for so_far in sums]
    spans = zip(peers, [0, *ends], ends, strict=False)
    return tuple(Slice(peer, begin, end) for peer, begin, end in spans if begin < end)


def is_crowded(members: int, weighed: int, servers: int) -> bool:
    """Return whether those who wait get their means from a server and each other, not from aggregators."""
    return servers > 0 and members > CROWD * weighed


def sent_bytes(fragment_bytes: float, members: int, slices: int) -> float:
    """Return what an aggregator uploads in a round: its update, and its mean to all others."""
    return OVERHEAD * fragment_bytes * (max(slices, 1) - 1 + max(members - 1, 1)) / max(slices, 1)


def cut_off_s(quorum_s: Seconds, deadline_s: Seconds, least: float) -> Seconds:
    """Return when to stop waiting, once enough have delivered after `quorum_s`.

    The wait is at least the share `least` of the deadline, or a few fast uplinks would cut off the rest.
    """
    return min(max(1.5 * quorum_s, least * deadline_s), 2 * least * deadline_s)
