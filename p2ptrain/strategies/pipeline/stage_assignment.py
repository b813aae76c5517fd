"""Arranges peers into pipelines and assigns their layers and steps.

Pipelines have equal lengths and group peers of similar speed, as SWARM (2301.11913) does. Peers rotate by one
position per round, so that each supplies the examples equally often. Layers are split to make the slowest
stage as fast as possible.
"""

from collections.abc import Sequence
from math import ceil, inf, log2
from statistics import median
from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.protocol.inputs import Layer, Staged
from p2ptrain.protocol.messages import Natural, PeerName
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategy.bookkeeping import split_evenly
from p2ptrain.strategy.layer_blocks import Block

PACE_STEP = 1.0
"""Speeds within a factor of two count as similar (guess)."""

SHARE_MIN = 0.2
"""The share of a round's steps for the slowest pipelines and for those of unknown speed (guess)."""

BISECTIONS = 40
PACE_MAX = 1e6

STAGES_MAX = 8
"""The coordinator must hold all stages of a pipeline at once (`limits.HELD_BLOBS_MAX`)."""


class IdlePeer(Struct, frozen=True):
    """An idle peer, its remaining steps, and its seconds per step with all layers (0 if unknown)."""

    peer: PeerId
    left: int
    pace: Seconds = 0.0


class PipelineMember(Struct, frozen=True, array_like=True):
    """A peer and its half-open range of layers."""

    peer: PeerName
    first: Natural
    last: Natural


class Pipeline(Struct, frozen=True, array_like=True):
    """The stages in order, and the steps that they take together."""

    steps: Annotated[int, Meta(ge=1, le=2**53)]
    places: Annotated[tuple[PipelineMember, ...], Meta(min_length=1, max_length=STAGES_MAX)]


def assign_stages(
    workers: Sequence[IdlePeer], costs: Sequence[float], stages: int, steps: int, turn: int
) -> list[Pipeline]:
    """Arrange peers into pipelines.

    Args:
        workers: sorted by peer, each with steps left.
        costs: the cost of each layer.
        stages: the most peers in a pipeline.
        steps: the most steps. Slow pipelines take fewer, so that all finish at about the same time.
        turn: the round number.
    """
    shift = turn % max(1, len(workers))
    rotated = [*workers[shift:], *workers[:shift]]
    usual = median([worker.pace for worker in rotated if worker.pace] or [0.0])
    rotated.sort(key=lambda worker: (min(worker.left, steps), _speed_class(worker.pace or usual)))
    groups = split_evenly(rotated, ceil(len(rotated) / min(stages, len(costs))))
    paces = [[worker.pace or usual or 1.0 for worker in group] for group in groups]
    cuts = [cut(costs, pace) for pace in paces]
    times = [_slowest(costs, pace, ends) for pace, ends in zip(paces, cuts, strict=True)]
    usual_time = median(times) if times else 0.0
    pipelines = []
    for group, ends, time in zip(groups, cuts, times, strict=True):
        share = 1.0 if time <= 2**PACE_STEP * usual_time else max(usual_time / time, SHARE_MIN)
        share = share if all(worker.pace for worker in group) else SHARE_MIN
        most = min(worker.left for worker in group)
        places = [PipelineMember(worker.peer, *end) for worker, end in zip(group, ends, strict=True)]
        pipelines.append(Pipeline(max(1, min(most, round(steps * share))), tuple(places)))
    return pipelines


def pace_of(layers: Sequence[Layer], block: Block, staged: Staged) -> Seconds:
    """Extrapolate a stage's time per step to all layers; 0 if unknown."""
    costs = [layer.cost for layer in layers]
    share = sum(costs[block[0] : block[1]]) / (sum(costs) or 1.0)
    if not (staged.taken and share and staged.seconds > 0):
        return 0.0
    return min(staged.seconds / staged.taken / share, PACE_MAX)


def cut(costs: Sequence[float], paces: Sequence[float]) -> list[tuple[int, int]]:
    """Split layers into one stage per pace, in order, minimising the slowest stage's time.

    Args:
        costs: the cost of each layer; at least as many as there are paces.
        paces: each peer's time for a layer of cost 1.
    """
    low, high = 0.0, max(paces) * sum(costs)
    for _ in range(BISECTIONS):
        middle = (low + high) / 2
        if _filled(costs, paces, middle) is None:
            low = middle
        else:
            high = middle
    ends = _filled(costs, paces, high) or [*range(1, len(paces)), len(costs)]
    return list(zip([0, *ends[:-1]], ends, strict=True))


def _filled(costs: Sequence[float], paces: Sequence[float], most: float) -> list[int] | None:
    """Fill the stages greedily up to time `most`. Return their ends, or None if layers remain."""
    ends: list[int] = []
    at = 0
    for number, pace in enumerate(paces):
        later, load = len(paces) - 1 - number, 0.0
        begin = at
        while at < len(costs) - later and (at == begin or load + costs[at] * pace <= most):
            load += costs[at] * pace
            at += 1
        if load > most:
            return None
        ends.append(at)
    return ends if at == len(costs) else None


def _slowest(costs: Sequence[float], paces: Sequence[float], ends: list[tuple[int, int]]) -> float:
    return max(sum(costs[first:last]) * pace for (first, last), pace in zip(ends, paces, strict=True))


def _speed_class(pace: Seconds) -> float:
    return round(log2(pace) / PACE_STEP) if 0 < pace < inf else 0.0
