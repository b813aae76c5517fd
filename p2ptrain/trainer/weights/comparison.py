"""Loads several weights into the model in turn to evaluate them, and then puts the local ones back."""

import math
from collections.abc import Callable

from torch import Tensor

from p2ptrain.protocol.effects import Evaluate
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.types import OWN, is_blob
from p2ptrain.trainer.task import first_line
from p2ptrain.trainer.training.memory import is_out_of_memory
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
    own_extras, scores, distances = vector.carried(), [], []
    try:
        for ref in effect.refs:
            values = own if ref == OWN else vector_ops.overlay_ranges(own, effect.ranges, store.refs.get(ref))
            extras = None if ref == OWN or effect.ranges else store.extras.of(ref)
            vector.load(values, own_extras if extras is None else extras)
            scores.append(_of_peer(score) if extras and is_blob(ref) else score())
            first = values if first is None else first
            distances.append(0.0 if values is first else distance(values, first))
    finally:
        vector.load(own, own_extras)
    return scores, distances


def _of_peer(score: Callable[[], Score]) -> Score:
    """A peer's extras may hold an index or a shape with which the model cannot run."""
    try:
        return score()
    except (RuntimeError, LookupError, TypeError, ValueError) as error:
        if is_out_of_memory(error):
            raise
        raise WeightsError(f"the model cannot run with these weights: {first_line(error)}") from None


def distance(one: Tensor, other: Tensor) -> float:
    parts = disk.chunks(one, other)
    return math.hypot(*(packing.norm(ours - theirs.to(ours.device)) for ours, theirs in parts))
