"""What the founder signs of a run of an own task, beside its settings. Each stage is an *experiment*."""

import math
from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import Natural

FILES_MAX = 400
"""With their digests, so many paths fill a third of a swarm's state."""

DEFAULTS_MAX = 100
PARTS_MAX = 16
PROJECTIONS = 4

Finite = Annotated[float, Meta(ge=-1e300, le=1e300)]
SourceFile = Annotated[str, Meta(pattern=r"^\w+(/\w+)*\.py\Z", max_length=200)]
Digest = Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]


class Sums(Struct, frozen=True, array_like=True):
    """One part of the examples, such as their labels: its weighted sums, and by how much those may differ."""

    values: Natural
    sums: Annotated[tuple[Finite, ...], Meta(min_length=PROJECTIONS, max_length=PROJECTIONS)]
    tolerance: Finite


class Sketch(Struct, frozen=True, array_like=True):
    """A digest of a dataset that bears rounding; see `trainer/data/sketch.py`.

    read: the examples that went into `parts`; 0 if they are not the same twice.
    """

    examples: Natural
    read: Natural = 0
    parts: Annotated[dict[str, Sums], Meta(max_length=PARTS_MAX)] = {}


class Experiment(Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A member trains only while its code and its data match these.

    name: for comparisons; may be empty.
    code: the digest of each source file, by its path from the folder that it is imported from.
    defaults: the settings, as `Class.name`, whose defaults the digests leave out. Their values are signed.
    data: by split; empty if members bring their own, or the founder could not read it.
    start: the file with the weights that it goes on from; empty for fresh ones.
    best_by: see `Task.best_by`.
    """

    name: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    code: Annotated[dict[SourceFile, Digest], Meta(max_length=FILES_MAX)] = {}
    defaults: Annotated[tuple[Annotated[str, Meta(max_length=200)], ...], Meta(max_length=DEFAULTS_MAX)] = ()
    data: Annotated[dict[str, Sketch], Meta(max_length=3)] = {}
    start: Annotated[str, Meta(max_length=100)] = ""
    best_by: Annotated[str, Meta(max_length=41)] = ""


def merit(best_by: str, loss: float, accuracy: float | None, metrics: Mapping[str, float]) -> float:
    """Return how good an evaluation is by a metric: the more the better, and -inf if it lacks that."""
    name = best_by.removeprefix("-")
    value = {"loss": loss, "accuracy": accuracy}.get(name, metrics.get(name))
    if value is None or not (math.isfinite(value) and math.isfinite(loss)):
        return -math.inf
    return -value if best_by.startswith("-") or name == "loss" else value
