"""How often large weights may be written to disk. The node keeps to it, and the plan states the sum."""

from p2ptrain.coordination.budget import DAY_S
from p2ptrain.protocol.types import Seconds

CHECKPOINT_BYTES = 15
"""For each parameter: the weights, the optimiser's state and the shared weights (measured)."""

BEST_BYTES = 4

CHECKPOINTS_PER_DAY = 45e9
"""Bytes. At 125 million parameters that is one an hour."""

APART_MAX_S: Seconds = 3600.0
"""A power cut must not cost more work than this, however large the model."""

SHARED_FACTOR = 2
"""While other members hold its work, a power cut costs a member only its optimiser's state and its place in
the data. They keep best weights too, and rounds take their part of the day's writes."""

SNAPSHOT_BYTES = 5.5
"""For each parameter: a dated snapshot, and the copy whose loss is measured."""

SNAPSHOTS_APART_MIN_S: Seconds = 300.0

SNAPSHOTS_ROOM = 4
"""Kept snapshots take at most this many times the size of the largest that a server may keep."""


def snapshots_apart_s(parameters: int) -> Seconds:
    """Return the time between kept snapshots, which is the most work that a rollback costs."""
    return max(SNAPSHOTS_APART_MIN_S, apart_s(parameters) / 2)


def apart_s(parameters: int, *, is_shared: bool = False) -> Seconds:
    """Return the least time between two checkpoints, and between two sets of best weights."""
    alone_s = min(DAY_S * CHECKPOINT_BYTES * parameters / CHECKPOINTS_PER_DAY, APART_MAX_S)
    return alone_s * SHARED_FACTOR if is_shared else alone_s


def bytes_per_s(parameters: int, *, is_shared: bool) -> float:
    """Return the most that checkpoints and best weights write, on average."""
    return (CHECKPOINT_BYTES + BEST_BYTES) * parameters / apart_s(parameters, is_shared=is_shared)
