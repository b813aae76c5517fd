"""Chooses the pictures of a summary, so that no sum or difference of a member's summaries is of only a few.

A *cohort* is the pictures that were together in every summary so far: in one class, or left out. Whatever is
worked out from the classes' sums counts all pictures of a cohort alike. So each cohort must keep `class_min`
pictures. New ones wait until they are as many, and one that leaves its class takes others out with it.

Pictures are known by their keys, so copies count once. The ledger stores the cohorts.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec import UNSET

from p2ptrain.data import other_members
from p2ptrain.data.sources.ledger import Ledger
from p2ptrain.data.sources.splits import TRAIN

Cohort = list[int]


class Choice(NamedTuple):
    """The pictures of the next summary, and the cohorts once that has left."""

    pictures: set[int]
    cohorts: list[Cohort]


def choose(cohorts: Sequence[Cohort], classes: Mapping[int, int], least: int) -> Choice:
    """`classes` has the class of each training picture that is there now."""
    known = {one for cohort in cohorts for one in cohort}
    used, unused = _by_class((one for one in classes if one not in known), classes, least), list[Cohort]()
    for cohort in cohorts:
        parts = _by_class(cohort, classes, least)
        staying = {one for part in parts for one in part}
        leaving = [one for one in cohort if one not in staying]
        if parts and 0 < len(leaving) < least:
            largest, lacking = parts.pop(), least - len(leaving)
            count = lacking if len(largest) - lacking >= least else len(largest)
            leaving += largest[:count]
            parts += filter(None, [largest[count:]])
        used += parts
        unused += filter(None, [leaving])
    return Choice({one for part in used for one in part}, used + unused)


def _by_class(pictures: Iterable[int], classes: Mapping[int, int], least: int) -> list[Cohort]:
    """Return those of each class that has enough of them. The largest part comes last."""
    parts: dict[int, Cohort] = {}
    for picture in sorted(one for one in pictures if one in classes):
        parts.setdefault(classes[picture], []).append(picture)
    return sorted((one for one in parts.values() if len(one) >= least), key=len)


def so_far(ledger: Ledger | None) -> list[Cohort]:
    """While a founder is alone, no summary has left."""
    return (ledger.read().cohorts or []) if ledger and not other_members.is_alone() else []


def store(ledger: Ledger | None, cohorts: list[Cohort]) -> None:
    """Call this before the summary leaves."""
    if ledger:
        with ledger.changing() as entries:
            entries.cohorts, entries.is_used = cohorts, True


def begin(ledger: Ledger, keys: Sequence[int], classes: Sequence[int], least: int) -> None:
    """Give a ledger cohorts if it has none. Call this before it gets a reading of these pictures.

    All that its last reading has trained on may have been summarised, copies too. The class of a picture that
    has gone since is not known, so every class is taken to have lost one.
    """
    with ledger.changing() as entries:
        if entries.cohorts is not UNSET:
            return
        last = entries.known[entries.known["is_present"] & (entries.known["split"] == TRAIN)]
        trained, copies = set(last["key"].tolist() if entries.is_used else ()), Counter(keys)
        has_lost = not trained <= copies.keys()
        entries.cohorts = [
            part + [~part[0]] * (has_lost or any(copies[one] > 1 for one in part))
            for part in _by_class(trained, dict(zip(keys, classes, strict=True)), max(1, least - has_lost))
        ]
