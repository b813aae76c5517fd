"""Holds out whole groups, such as the rows of one patient, and says what groups mean for a score."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from p2ptrain.data.sources.splits import GOLDEN, LEFT_OUT, SPLITS, TEST, TRAIN, VALIDATION, Numbers, spread

GROUPS_MIN = 5
"""With fewer, most of the data would be held out. A user who names the groups needs only three."""

TESTED_WANTED, SHARE_MIN, SHARE_MAX = 8, 0.1, 0.15
"""Validation and test each take a share of the groups that comes as near to the first figure as it may."""

TESTED_ENOUGH = 10
SPARED_MAX = 9
"""Two of so few groups would be more than the usual fifth of a class."""

MIXED_SHARE, MIXED_SHARE_DRAWN = 0.1, 0.5
"""A score is flattered if this share of the test data has trained relatives. Where whole groups were drawn,
added pictures can join a few of them, so it takes the second."""


class Groups(NamedTuple):
    """Each example's group, numbered from 0. `plural` names them, as in `12 bursts`.

    is_sparing: a class gives up only a fifth of its groups. If that is one, validation and test share it.
    """

    numbers: Numbers
    plural: str
    is_named: bool = False
    is_sparing: bool = False

    @property
    def total(self) -> int:
        return int(np.count_nonzero(np.bincount(self.numbers)))

    @property
    def are_enough(self) -> bool:
        return self.total >= (len(SPLITS) if self.is_named else GROUPS_MIN)

    def joined_by(self, keys: Numbers) -> Groups:
        """Return groups in which duplicates, whose keys are equal, are together too."""
        _, first, members = np.unique(keys, return_index=True, return_inverse=True)
        return self._replace(numbers=joined(self.numbers, np.arange(len(keys)), first[members]))

    def lowest(self, splits: Numbers, counts: Any) -> Numbers:
        """Return for each example the lowest split of those in its group that `counts`, or `LEFT_OUT`."""
        found: Numbers = np.full(self.numbers.max() + 1, LEFT_OUT)
        np.minimum.at(found, self.numbers[counts], splits[counts])
        return found[self.numbers]


def joined(numbers: Numbers, ones: Numbers, others: Numbers) -> Numbers:
    """Return the numbers of groups in which each of `ones` is together with its partner among `others`."""
    lowest, ones, others = np.arange(numbers.max() + 1), numbers[ones], numbers[others]
    while (lowest[ones] != lowest[others]).any():
        np.minimum.at(lowest, ones, lowest[others])
        np.minimum.at(lowest, others, lowest[ones])
        lowest = lowest[lowest]
    return lowest[numbers]


def drawn_whole(found: Numbers, groups: Groups, drawn: Sequence[int], classes: Any = None) -> Numbers | None:
    """Draw the `drawn` splits anew, by groups. Return None if there are too few for that.

    If each group has one class, every class is divided alike. One with under three groups is only trained on.
    """
    if not groups.are_enough:
        return None
    free = np.flatnonzero(np.isin(found, (TRAIN, *drawn)))
    numbers = groups.numbers[free]
    sizes = np.bincount(numbers)
    strata = np.zeros(len(sizes), np.int64)
    if classes is not None:
        strata[numbers] = classes[free]
        if (strata[numbers] != classes[free]).any():
            strata[:] = 0
    share = np.clip(TESTED_WANTED / groups.total, SHARE_MIN, SHARE_MAX)
    splits, is_shared = np.full(len(sizes), TRAIN), np.zeros(len(sizes), np.bool_)
    for stratum in np.unique(strata[sizes > 0]):
        some = np.flatnonzero((strata == stratum) & (sizes > 0))
        if groups.is_sparing and len(drawn) == 2 and len(SPLITS) <= len(some) <= SPARED_MAX:
            middling = some[sizes[some].argsort(kind="stable")[len(some) // 2]]
            splits[middling], is_shared[middling] = TEST, True
        elif groups.is_sparing and len(some) > SPARED_MAX:
            held = some[np.linspace(1, len(some) - 1, 2 * round(SHARE_MIN * len(some))).astype(np.int64)]
            splits[held[::2]], splits[held[1::2]] = VALIDATION, TEST
        elif len(some) >= len(SPLITS):  # the first is trained on, and so that is the largest
            splits[np.roll(some, -sizes[some].argmax())] = spread(len(some), share)
    result = found.copy()
    result[free] = np.where(np.isin(splits, drawn), splits, TRAIN)[numbers]
    result[free[is_shared[numbers]][1::2]] = VALIDATION
    return result if np.isin(drawn, result).all() else None


def thinned(found: Numbers, split: int, count_max: int, units: Numbers, classes: Any = None) -> Numbers:
    """Return the splits with those `units` trained on that a split has no room for.

    Every class keeps its share, and at least one unit if they all fit. Large units stay beyond the room while
    they are few. So does one that is in another split too.
    """
    held = np.flatnonzero(found == split)
    if len(held) <= count_max:
        return found
    numbers, firsts, sizes = np.unique(units[held], return_index=True, return_counts=True)
    strata = np.zeros_like(numbers) if classes is None else classes[held[firsts]]
    by_class = np.lexsort((firsts, strata))
    ranks = np.arange(len(numbers)) - strata[by_class].searchsorted(strata[by_class])
    is_shared = np.isin(numbers[by_class], units[(found != split) & (found != LEFT_OUT)])
    order = by_class[np.lexsort((ranks * GOLDEN % 1, ~is_shared))]  # any first few are evenly spread
    fitting = sizes[order].cumsum().searchsorted(count_max, "right")
    surplus = numbers[order[max(int(fitting), TESTED_ENOUGH, int(is_shared.sum())) :]]
    return np.where((found == split) & np.isin(units, surplus), TRAIN, found)


def mixed_share(splits: Numbers, groups: Groups) -> float:
    """Return the share of the test examples whose group has trained ones."""
    is_test = splits == TEST
    return float(np.mean(groups.lowest(splits, splits == TRAIN)[is_test] == TRAIN)) if is_test.any() else 0.0


def rough(splits: Numbers, groups: Groups) -> list[str]:
    """Return a caveat if few groups are tested."""
    count = len(np.unique(groups.numbers[splits == TEST]))
    if count >= TESTED_ENOUGH:
        return []
    return [f"the score is rough: the test data has only {count} of your {groups.total:,} {groups.plural}"]


def described(groups: Groups) -> str:
    """Say what was found, and how to do without it."""
    return (
        f"{groups.total:,} {groups.plural}, each trained on or held out whole; `--set groups=none` ends that"
    )
