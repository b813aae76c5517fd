"""Divides examples into training, validation and test data. The user's own division comes first."""

import hashlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from p2ptrain.data.sources.packed import unpacked_name

SPLITS = ("train", "validation", "test")
GOLDEN = 0.6180339887498949
TRAIN, VALIDATION, TEST, LEFT_OUT = range(4)

WORDS = {
    **dict.fromkeys(("train", "training"), TRAIN),
    **dict.fromkeys(("validation", "validate", "valid", "val", "dev", "eval", "evaluation"), VALIDATION),
    **dict.fromkeys(("test", "testing"), TEST),
}
FILLERS = ("set", "data", "dataset", "images", "split", "of", "")

LEAKED = "your validation or test data has the same"
REPEATED = "duplicates, which stay in one split"
DUPLICATE = "exact duplicates"
DOUBTFUL = "it belongs with held-out data, but may have been trained on before your files changed"

KEYS_AT_ONCE = 1 << 20

MIX = np.uint64(0x9E3779B97F4A7C15)
"""Multiplying by this stirs the bits of a hash."""

Numbers = npt.NDArray[np.int64]


def split_named(name: str) -> int | None:
    """Return the split that a name such as `Training`, `seg_test` or `val-0001` stands for."""
    words = re.split(r"[^a-z]+", re.sub(r"(?<=[a-z])(?=[A-Z]|set$)", " ", name).lower())
    words = [one for one in words if one not in FILLERS]
    return next((WORDS[one] for one in words[-1:] + words[:1] if one in WORDS), None)


def splits_of_files(root: Path, files: Sequence[Path]) -> list[int | None]:
    """Return the split that each file's path names. `test-plan.md` counts only beside a `train` file.

    Texts heed these only if all files have one; see `records/collection.py`.
    """
    paths = [Path(unpacked_name(str(one))) for one in (file.relative_to(root) for file in files)]
    names = [(one.stem, *reversed(one.parent.parts)) for one in paths]
    found = [next((at for at in map(split_named, one) if at is not None), None) for one in names]
    if TRAIN not in found:
        found = [next((WORDS[at] for at in map(str.lower, one) if at in WORDS), None) for one in names]
    return [None] * len(files) if all(found) else found


def key_of(content: bytes) -> int:
    """Hash an example to an int64."""
    return int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), signed=True)


def are_among(keys: Any, ordered: Any) -> Any:
    """Mark the keys that are among sorted ones. This is many times quicker than `np.isin`."""
    if not len(ordered):
        return np.zeros(len(keys), np.bool_)
    return ordered[np.searchsorted(ordered, keys).clip(max=len(ordered) - 1)] == keys


def numbered(keys: Numbers) -> Numbers:
    """Return keys that tell equal ones apart by their order. The first of each keeps its key."""
    order = keys.argsort(kind="stable")
    ordered = keys[order]
    places = np.arange(len(keys))
    firsts = np.maximum.accumulate(np.where(np.append(True, ordered[1:] != ordered[:-1]), places, 0))
    ranks = np.empty_like(order)
    ranks[order] = places - firsts
    return (keys.view(np.uint64) + ranks.astype(np.uint64) * MIX).view(np.int64)


def assign(keys: Numbers, given: Any, share: float = 0.1, classes: Any = None) -> tuple[Numbers, Numbers]:
    """Return each example's split or `LEFT_OUT`, and the indices of the duplicates that are kept.

    Args:
        keys: equal for duplicates. These share a split, unless there are too few distinct ones for three.
        given: the user's split of each example, or `TRAIN`.
        share: what validation and test each take from the training data, if the user has none.
        classes: a number for each example, so that every class is divided alike.
    """
    if classes is None and not np.any(given) and np.diff(np.sort(keys)).all():
        return spread(len(keys), share), np.zeros(0, np.int64)  # the same result, ten times sooner
    given = np.asarray(given, np.int64)
    everyone = np.arange(len(keys))
    _, first, group, counts = np.unique(keys, return_index=True, return_inverse=True, return_counts=True)
    if len(first) < len(SPLITS):
        first = everyone
        group = everyone
        counts = np.ones_like(everyone)
    highest = np.zeros(len(first), np.int64)
    np.maximum.at(highest, group, given)
    is_leaked = given < highest[group]
    # A very frequent example would be most of the held-out data.
    count_max = max(share * len(keys) / 2, int(np.sort(counts)[: max(3, len(counts) // 2)].max(initial=0)))
    free = np.sort(first[(highest == TRAIN) & (counts <= count_max)])
    lacking = [one for one in (VALIDATION, TEST) if one not in highest]
    for some in [free] if classes is None else [free[classes[free] == one] for one in np.unique(classes)]:
        drawn = spread(len(some), share)
        highest[group[some]] = drawn * np.isin(drawn, lacking)
    is_repeated = (first[group] != everyone) & ~is_leaked & ~is_leaked[first[group]]
    return np.where(is_leaked, LEFT_OUT, highest[group]), np.flatnonzero(is_repeated)


def duplicates(keys: Numbers, given: Numbers, seen: Numbers) -> npt.NDArray[np.bool_]:
    """Mark the examples whose key is in `seen`, or came earlier in the same `given` split.

    The keys are sorted in groups of about `KEYS_AT_ONCE`, which leaves three bytes for each example.
    """
    found = np.zeros(len(keys), np.bool_)
    mask = min(255, (1 << ((len(keys) + len(seen)) // KEYS_AT_ONCE).bit_length()) - 1)
    groups = keys.astype(np.uint8) & mask
    seen_groups = seen.astype(np.uint8) & mask
    for group in range(mask + 1):
        places = np.flatnonzero(groups == group)
        found[places] = True
        firsts = places[np.unique(keys[places] ^ given[places], return_index=True)[1]]
        found[firsts] = np.isin(keys[firsts], seen[seen_groups == group])
    return found


def spread(count: int, share: float = 0.1) -> Numbers:
    """Return the splits of so many things in a row. The first three get one each."""
    shares = np.arange(count) * GOLDEN
    shares -= np.floor(shares)
    kinds: Numbers = (shares < share) + 2 * ((shares > 0.5) & (shares < 0.5 + share))
    kinds[:3] = range(min(3, count))
    return kinds


def split_of(number: int) -> str:
    """Return the split of the n-th example. Validation and test each get a tenth, with no fixed period."""
    if number < 3:
        return SPLITS[number]
    share = number * GOLDEN % 1
    return "validation" if share < 0.1 else "test" if 0.5 < share < 0.6 else "train"


def summary(splits: Numbers) -> str:
    train, validation, test = np.bincount(splits, minlength=3)[:3]
    return f"{train:,} for training, {validation:,} for validation, {test:,} for testing"
