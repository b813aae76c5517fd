"""Loads several weights into the model in turn to evaluate them, and then puts the local ones back."""

import math
from collections.abc import Callable

from torch import Tensor

from p2ptrain.protocol.effects import Evaluate
from p2ptrain.protocol.types import OWN
from p2ptrain.trainer.weights import disk, packing
from p2ptrain.trainer.weights import vector as vector_ops
from p2ptrain.trainer.weights.evaluate import Score
from p2ptrain.trainer.weights.store import WeightStore
from p2ptrain.trainer.weights.vector import Vector


def compare(
    effect: Evaluate, vector: Vector, store: WeightStore, score: Callable[[], Score], *, is_mid_step: bool
) -> tuple[list[Score], list[float]]:
    """Return the score of each of `effect.refs`, and its distance from the origin. Raises WeightsError."""
    vector_ops.check_ranges(effect.ranges, vector.spec.count)
    # No step needs the last one's gradient, so the local weights can wait in its place.
    has_place = len(vector.gradient) == len(vector.flat) and not is_mid_step
    own = vector.gradient.copy_(vector.flat) if has_place else store.own()
    first = None if effect.origin is None else own if effect.origin == OWN else store.refs.get(effect.origin)
    scores, distances = [], []
    try:
        for ref in effect.refs:
            values = own if ref == OWN else vector_ops.overlay_ranges(own, effect.ranges, store.refs.get(ref))
            vector.load(values)
            scores.append(score())
            first = values if first is None else first
            distances.append(0.0 if values is first else distance(values, first))
    finally:
        vector.load(own)
    return scores, distances


def distance(one: Tensor, other: Tensor) -> float:
    parts = disk.chunks(one, other)
    return math.hypot(*(packing.norm(ours - theirs.to(ours.device)) for ours, theirs in parts))
