"""A set of positions in the swarm's order of examples, as sorted ranges that do not touch."""

from collections.abc import Iterable

RANGES_MAX = 256
"""Ranges grow together, so there is about one for each member. Beyond this, the shortest gaps are closed."""

Range = tuple[int, int]
"""The first position, and the one after the last."""

Ranges = tuple[Range, ...]


def union(ranges: Iterable[Range]) -> Ranges:
    joined: list[Range] = []
    for begin, end in sorted(one for one in ranges if one[0] < one[1]):
        if joined and begin <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(joined[-1][1], end)
        else:
            joined.append((begin, end))
    if len(joined) <= RANGES_MAX:
        return tuple(joined)
    between = sorted(gaps(tuple(joined), (joined[0][0], joined[-1][1])), key=length)
    return union(joined + between[: len(joined) - RANGES_MAX])


def gaps(ranges: Ranges, within: Range) -> list[Range]:
    """Return the parts of `within` that no range covers."""
    position, stop = within
    found = []
    for begin, end in (*ranges, (stop, stop)):
        if position < min(begin, stop):
            found.append((position, min(begin, stop)))
        position = max(position, end)
    return found


def length(one: Range) -> int:
    return one[1] - one[0]


def size(ranges: Iterable[Range]) -> int:
    return sum(map(length, ranges))
