"""Differences between weights.

A delta carries statistics, such as those of batch norm, as final values and not as differences: adding an old
difference to a newer variance could make it negative.
"""

from p2ptrain.coordination.bookkeeping import copy_to
from p2ptrain.protocol.effects import Combine, Effect
from p2ptrain.protocol.types import Ranges, Ref, Slot

RECEIVED = Slot(Ref("came"))


def untrained(ranges: Ranges, trained: int) -> Ranges:
    """Return the statistics within `ranges`. They follow the first `trained` values."""
    return tuple((max(begin, trained), end) for begin, end in ranges if end > trained)


def compute_delta(
    tag: str, out: Slot, start: Ref, end: Ref, statistics: Ranges, ranges: Ranges = ()
) -> list[Effect]:
    """Write the delta from `start` to `end` into a slot, optionally only for `ranges`."""
    way: list[Effect] = [Combine(tag, out, ((1.0, end), (-1.0, start)), ranges=ranges)]
    return [*way, copy_to(tag, out, end, statistics)] if statistics else way


def rebase_delta(tag: str, way: Ref, here: Ref, statistics: Ranges) -> tuple[Ref, list[Effect]]:
    """Make a received delta's statistics relative to `here`; return the result and its effects."""
    if not statistics:
        return way, []
    change = (1.0, way), (-1.0, here)
    return RECEIVED, [copy_to(tag, RECEIVED, way), Combine(tag, RECEIVED, change, ranges=statistics)]
