"""The arithmetic of the race. Its constants were tuned on MNIST at 8x8 pixels."""

from collections.abc import Iterable
from math import prod
from statistics import median_low

from p2ptrain.protocol.manifest import Manifest

HEATS = 3
CANDIDATES = 4

WIDTH = 30.0
"""The first heat covers this factor each way. Each further heat is half as wide, and twice as long."""

FIRST_SHARE = 0.015
FIRST_STEPS_MAX = 200
UNPLANNED_STEPS = 2000
"""The first heat takes that share of the run. One without a planned length counts as this long."""

AVERAGED = 4
"""A candidate is judged by the mean of so many snapshots of its second half. Noise would favour low rates."""

LONG_RUN = 0.6
"""A whole run wants a lower rate than a heat does."""

PULL_MAX = 3.0
"""Others' results move a member's rate by at most this factor from its own."""

Path = tuple[int, ...]
"""The number of one candidate for each heat so far, from 0 for the lowest rate."""


def scale_of(path: Path) -> float:
    """Return the factor on the task's learning rate with which a path's last candidate trains."""
    return float(prod(WIDTH ** (((2 * one + 1) / CANDIDATES - 1) / 2**heat) for heat, one in enumerate(path)))


def agreed_scale(own: Path, others: Iterable[Path]) -> float:
    """Return the factor for the run, from the results of this member and of others."""
    mine = scale_of(own)
    median = median_low([mine, *map(scale_of, others)])
    return LONG_RUN * min(max(median, mine / PULL_MAX), mine * PULL_MAX)


def heat_steps(manifest: Manifest, heat: int) -> int:
    """Return a candidate's steps. A goal in tokens counts those of all candidates."""
    planned = manifest.steps or manifest.swarm_steps / CANDIDATES or UNPLANNED_STEPS
    return min(max(1, round(FIRST_SHARE * planned)), FIRST_STEPS_MAX) << heat


def snapshot_steps(steps: int) -> list[int]:
    """Return after how many of a candidate's steps its weights go into the mean."""
    return sorted(dict.fromkeys(steps - at * steps // (2 * AVERAGED) for at in range(AVERAGED)))
