"""Recognises edited copies of rows and of conversations, by the fields that an edit has left alone.

A print has up to `FIELDS` hashes of 16 bits. Two examples are compared if some of their fields agree, and
if those fields tell nearly all other examples apart.
"""

from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import numpy as np

from p2ptrain.data.sources.dividing import Likeness
from p2ptrain.data.sources.splits import MIX, Numbers, are_among

FIELDS = 48
STORED_MAX = 8192
RANDOM_CHOICES = 24
VERSIONS_MAX = 8

AGREEING_MIN = 1 / 3
"""A copy has over this share of its original's fields."""

ABOVE_CHANCE = 5
"""A choice of fields counts only if it pairs so many times more examples than it would by chance."""


def likeness(hashes: Callable[[Numbers], Any]) -> Likeness:
    """`hashes` returns the fields of some examples, as uint64 of shape (examples, fields)."""

    def prints(some: Numbers) -> Any:
        return np.ascontiguousarray((hashes(some) * MIX) >> np.uint64(48), "<u2").view(np.uint8)

    return Likeness(prints, originals, STORED_MAX)


def originals(old: Any, splits: Numbers, new: Any) -> tuple[Numbers, Any]:
    """See `Likeness`. The distance is the number of fields that differ."""
    old, new = (np.ascontiguousarray(one.view("<u2").T) for one in (old, new))
    found, distances = np.full(new.shape[1], -1), np.full(new.shape[1], len(old) * (1 - AGREEING_MIN))
    for chosen in _choices(len(old)):
        before, after = _pairs(_keys(old, chosen), splits, _keys(new, chosen))
        differing = np.count_nonzero(old[:, before] != new[:, after], axis=0)
        is_nearer = differing < distances[after]
        found[after[is_nearer]], distances[after[is_nearer]] = before[is_nearer], differing[is_nearer]
    return found, distances


def _choices(count: int) -> Iterator[list[int]]:
    """Yield, within each half of the fields: each alone, all but each, and some other choices."""
    rng = Random(0)
    for half in (range(count // 2), range(count // 2, count)):
        for field in half:
            yield [field]
            yield [one for one in half if one != field]
        for _ in range(RANDOM_CHOICES if len(half) > 3 else 0):
            yield rng.sample(half, rng.randint(2, len(half) // 2))


def _keys(fields: Any, chosen: list[int]) -> Any:
    keys = np.zeros(fields.shape[1], np.uint64)
    for field in chosen:
        keys += fields[field]
        keys *= MIX
    return keys


def _pairs(old: Any, splits: Numbers, new: Any) -> tuple[Numbers, Numbers]:
    """Return the numbers of old and new examples with the same key, if that is the key of one example."""
    if not len(new) or not are_among(old, np.sort(new)).any():
        return np.zeros(0, np.int64), np.zeros(0, np.int64)
    keys, first, members, counts = np.unique(old, return_index=True, return_inverse=True, return_counts=True)
    is_mixed = np.bincount(members, splits != splits[first][members]) > 0
    at = np.searchsorted(keys, new).clip(max=len(keys) - 1)
    paired = np.flatnonzero((keys[at] == new) & (counts[at] <= VERSIONS_MAX) & ~is_mixed[at])
    # Versions of one example share a split, and about half of all strangers that meet by chance do not.
    chance = 2 * counts[is_mixed & (counts <= 2 * VERSIONS_MAX)].sum() / len(old)
    paired = paired if len(paired) >= ABOVE_CHANCE * chance * min(len(old), len(new)) else paired[:0]
    return first[at[paired]], paired
