"""Decides each example's split, so that a score counts only what is known never to have been trained on.

`splits.assign` goes by position, so one new example would move the others. These rules come first:

1. An example that the ledger knows stays where it was. So does an edited copy that can be recognised.
2. A new example goes with its group.
3. Once a trained example has gone, any other new one may be its edited copy, and is not held out.
4. A held-out example that has gone is forgotten if new ones are trained on, for the same reason.
5. If that leaves a split empty, trained examples stand in, and the score gets a caveat.
6. Where the newest examples are tested, those that no longer are the newest are trained on.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from p2ptrain.data.sources import groups as grouping
from p2ptrain.data.sources.groups import Groups
from p2ptrain.data.sources.ledger import CHANGED, NEW, Entries, Ledger
from p2ptrain.data.sources.reading_report import notify
from p2ptrain.data.sources.splits import LEFT_OUT, SPLITS, TEST, TRAIN, VALIDATION, Numbers, are_among
from p2ptrain.protocol.scorecard import TOO_GOOD

ON_NEW_DATA = "for a true one, run `p2ptrain evaluate --data` on new files"

LEFT_FEW = 10
"""A test that has shrunk to under half its share, and to fewer examples than this, gets a caveat."""


class Likeness(NamedTuple):
    """How to recognise edited copies. An example's *print* is a row of bytes that an edit changes little.

    prints: returns those of some examples, as uint8 of shape (examples, bytes).
    originals: takes old prints, their splits, and new prints. Returns for each new one the number of the
        old one that it is a copy of, or -1; and how far it is from that.
    stored_max: the ledger keeps the prints of so many held-out examples.
    """

    prints: Callable[[Numbers], Any]
    originals: Callable[[Any, Numbers, Any], tuple[Numbers, Any]]
    stored_max: int


@dataclass(frozen=True)
class Reading:
    """What a reader knows of its examples.

    keys: depend only on each one's content. found: the splits by `splits.assign`.
    given: the splits of which the user has given files. classes: a lasting number for each one's class.
    groups: takes the splits that are known so far, and returns the groups if there are any.
    is_by_time: the test data that was `found` is the newest.
    held_max: by split, how many examples are scored. The surplus of a draw is trained on.
    """

    keys: Numbers
    found: Numbers
    given: Any
    likeness: Likeness
    classes: Any = None
    groups: Callable[[Numbers], Groups | None] = lambda _: None
    is_by_time: bool = False
    held_max: Mapping[int, int] = field(default_factory=dict)


class Division(NamedTuple):
    """Each example's split or `LEFT_OUT`, and what whoever reads a score must know.

    groups: None unless they are held out whole. is_by_time: the test data is the newest.
    """

    splits: Numbers
    groups: Groups | None
    caveats: tuple[str, ...]
    is_by_time: bool = False


def divide(reading: Reading, ledger: Ledger | None, *, holds_groups: bool = True) -> Division:
    """Divide the examples, and enter them in the ledger. Without one, it is a first reading."""
    drawn = drawn_splits(reading.given)
    with ledger.changing() if ledger else nullcontext(Entries(holds_groups=holds_groups)) as entries:
        known = entries.splits_of(reading.keys)
        is_new = known == NEW
        is_in_doubt = bool(is_new.any()) and entries.lacks_trained(reading.keys)
        fixed = _with_copies(known, reading, entries, is_in_doubt=is_in_doubt)
        groups = reading.groups(fixed)
        whole = None
        if groups and entries.holds_groups:
            whole = grouping.drawn_whole(reading.found, groups, drawn, reading.classes)
        found = reading.found if whole is None else whole
        units = groups.numbers if groups and whole is not None else reading.keys
        for split in reading.held_max.keys() & drawn:
            found = grouping.thinned(found, split, reading.held_max[split], units, reading.classes)
        if groups and whole is not None and entries.table and is_new.any():
            _follow_groups(fixed, groups, np.isin(found, (TRAIN, *drawn)), is_new, is_in_doubt=is_in_doubt)
        is_by_time = reading.is_by_time and whole is None
        if is_by_time and (is_new & (found == TEST)).any() and not is_in_doubt:
            fixed = np.where(fixed == TEST, found, fixed)
        if is_in_doubt:
            fixed[(fixed == NEW) & _has_known_class(reading, entries)] = TRAIN
        splits, true = settled(found, fixed, drawn, units, reading.classes)
        if ledger and ((true != known).any() or not _is_entered(entries, reading)):
            _enter(entries, reading, splits, true, is_new)
    caveats = doubts(entries.lost, splits, true) or _about_shrinking(splits, found)
    if groups and not caveats:
        caveats = _about_groups(
            splits, groups, drawn, is_whole=whole is not None, is_old=not entries.holds_groups
        )
    return Division(splits, None if whole is None else groups, tuple(caveats), is_by_time)


def entered(keys: Numbers, found: Numbers, ledger: Ledger | None) -> Numbers:
    """Enter splits that are final. Return them without the held-out examples that were trained on before."""
    if ledger is None:
        return found
    with ledger.changing() as entries:
        found = np.where((found != TRAIN) & (entries.splits_of(keys) == TRAIN), LEFT_OUT, found)
        entries.add(keys, found)
        entries.forget_held_out(entries.known["key"])
    return found


def drawn_splits(given: Any) -> list[int]:
    """Return the held-out splits of which the user has given no files."""
    return [one for one in (VALIDATION, TEST) if one not in given]


def _with_copies(known: Numbers, reading: Reading, entries: Entries, *, is_in_doubt: bool) -> Numbers:
    """Give new examples the split of their original, which is still there or was held out.

    In doubt, what looks like a held-out example may as well be a trained one that has gone. So only the
    nearest copy of an original that has gone takes its place, and the others are left out.
    """
    new = np.flatnonzero((known == NEW) & _has_known_class(reading, entries))
    old = np.flatnonzero(known != NEW)
    if not (len(new) and entries.table):
        return known.copy()
    prints = reading.likeness.prints(new)
    stored = np.array([key for key, one in entries.prints.items() if len(one) == prints.shape[1]], np.int64)
    gone = stored[~are_among(stored, np.sort(reading.keys))]
    if not len(old) + len(gone):
        return known.copy()
    of_gone = np.frombuffer(b"".join(entries.prints[key] for key in gone.tolist()), np.uint8)
    before = np.concatenate([reading.likeness.prints(old), of_gone.reshape(-1, prints.shape[1])])
    splits = np.concatenate([known[old], entries.splits_of(gone)])
    originals, distances = reading.likeness.originals(before, splits, prints)
    copied = np.append(splits, NEW)[originals]
    if is_in_doubt:
        order = distances.argsort(kind="stable")
        is_heir = np.isin(np.arange(len(new)), order[np.unique(originals[order], return_index=True)[1]])
        copied[(copied > TRAIN) & ~(is_heir & (originals >= len(old)))] = LEFT_OUT
    result = known.copy()
    result[new] = copied
    return result


def _follow_groups(fixed: Numbers, groups: Groups, is_free: Any, is_new: Any, *, is_in_doubt: bool) -> None:
    """Give new examples the split of their group's known ones, or else that of its copies.

    One that would be held out is left out instead if it is in doubt, or is a copy from another split.
    """
    lowest = groups.lowest(fixed, is_free & ~is_new)
    lowest = np.where(lowest == LEFT_OUT, groups.lowest(fixed, is_free & (fixed != NEW)), lowest)
    is_unsure = (fixed != lowest) & (is_in_doubt | (fixed != NEW))
    follows = is_free & is_new & (lowest != LEFT_OUT)
    fixed[follows] = np.where(is_unsure & (lowest != TRAIN), LEFT_OUT, lowest)[follows]


def _has_known_class(reading: Reading, entries: Entries) -> Any:
    """The model has learnt no answer for an example of a class that is new."""
    if reading.classes is None or not entries.classes or entries.is_stale:
        return True
    return np.isin(reading.classes, entries.classes)


def settled(
    found: Numbers, fixed: Numbers, drawn: Sequence[int], units: Numbers, classes: Any = None
) -> tuple[Numbers, Numbers]:
    """Return the `fixed` split of each example that has one, and otherwise the one that was `found`.

    A class that lacks a `drawn` split gets it from its new examples, which move by `units`. The user's own
    splits stay, without their trained examples. The second result has `TRAIN` for those that stand in.
    """
    is_new = fixed == NEW
    if is_new.all():
        return found, found
    is_free = np.isin(found, (TRAIN, *drawn))
    kept = np.where(np.isin(fixed, (*drawn, LEFT_OUT)), fixed, TRAIN)
    result = np.where(is_free & ~is_new, kept, found)
    parts = [is_free] if classes is None else (is_free & (classes == one) for one in np.unique(classes))
    for part in parts if is_new.any() else ():
        for split in (one for one in drawn if one not in result[part]):
            if (spare := part & is_new & (result == TRAIN)).any():
                _hold_out(result, is_new & (units == units[spare][-1]), part, split)
    for split in (VALIDATION, TEST):
        is_spoilt = (result == split) & (fixed == TRAIN)
        if split not in result:
            _hold_out(result, is_free & (found == split), is_free, split)
        elif (is_spoilt != (result == split)).any():
            result[is_spoilt] = LEFT_OUT
    stands_in = (result != LEFT_OUT) & np.isin(fixed, (TRAIN, LEFT_OUT))
    return result, np.where(stands_in, TRAIN, result)


def _hold_out(result: Numbers, chosen: Any, part: Any, split: int) -> None:
    """Move examples to a split, unless their part would have none left to train on."""
    if (part & ~chosen & (result == TRAIN)).any():
        result[chosen] = split


def _is_entered(entries: Entries, reading: Reading) -> bool:
    """Return whether entering these known examples would change nothing. It saves time."""
    is_as_many = np.count_nonzero(entries.known["is_present"]) == len(reading.keys)
    return bool(is_as_many and entries.prints and not entries.is_stale)


def _enter(entries: Entries, reading: Reading, splits: Numbers, true: Numbers, is_new: Any) -> None:
    before = entries.table
    has_new = (true[is_new] != LEFT_OUT).any()
    entries.add(reading.keys, true)
    if before and (true[is_new] == TRAIN).any():
        entries.forget_held_out(entries.known["key"])
    if entries.table != before:
        tell_of_stand_ins(splits, true)
    if reading.classes is not None:
        entries.classes = np.union1d(np.array(entries.classes, np.int64), reading.classes).tolist()
    held = np.flatnonzero(np.isin(true, (VALIDATION, TEST)))
    held = held[reading.keys[held].argsort()[: reading.likeness.stored_max]]
    stored = np.array(list(entries.prints), np.int64)
    lacking = held[~are_among(reading.keys[held], np.sort(stored))]
    prints = dict(
        zip(reading.keys[lacking].tolist(), map(bytes, reading.likeness.prints(lacking)), strict=True)
    )
    may_return = (entries.splits_of(stored) > TRAIN) & ~are_among(stored, np.sort(reading.keys))
    gone = stored[may_return & (not has_new)]
    wanted = [*reading.keys[held].tolist(), *gone.tolist()][: reading.likeness.stored_max]
    entries.prints = {key: prints.get(key) or entries.prints[key] for key in wanted}


def tell_of_stand_ins(splits: Numbers, true: Numbers) -> None:
    for split in np.unique(splits[splits != true]):
        notify(f"no {SPLITS[split]} example is left, so trained ones stand in, and the scores are too good")


def doubts(lost: str, splits: Any = 0, true: Any = 0) -> list[str]:
    """Return a caveat if the ledger is `lost`, or if trained examples stand in; see `settled`."""
    cause = lost or (CHANGED if np.any(splits != true) else "")
    return [f"{TOO_GOOD}: {cause}; {ON_NEW_DATA}, or create a new swarm"] if cause else []


def trained_among(keys: Numbers, ledger: Ledger | None) -> tuple[str, ...]:
    """Return a caveat if a file that the user wants scored has trained examples."""
    count = np.count_nonzero(ledger.read().splits_of(keys) == TRAIN) if ledger else 0
    return (f"{TOO_GOOD}: {count:,} of these examples were trained on",) if count else ()


def _about_shrinking(splits: Numbers, found: Numbers) -> list[str]:
    count = np.count_nonzero(splits == TEST)
    if count >= min(LEFT_FEW, np.count_nonzero(found == TEST) / 2):
        return []
    return [f"the score is rough: since your files changed, the test data has only {count}; {ON_NEW_DATA}"]


def _about_groups(
    splits: Numbers, groups: Groups, drawn: Sequence[int], *, is_whole: bool, is_old: bool
) -> list[str]:
    is_drawn = is_whole and TEST in drawn
    if grouping.mixed_share(splits, groups) <= (
        grouping.MIXED_SHARE_DRAWN if is_drawn else grouping.MIXED_SHARE
    ):
        return grouping.rough(splits, groups)
    mixed = f"{TOO_GOOD}: the same {groups.plural} are in the training and the test data"
    if TEST not in drawn:
        return [f"{mixed} that you gave; {ON_NEW_DATA}"]
    if is_whole or (is_old and groups.are_enough):
        return [f"{mixed}; {ON_NEW_DATA}, or create a new swarm"]
    return [f"{mixed}, as {groups.total:,} are too few to hold some out; {ON_NEW_DATA}"]
