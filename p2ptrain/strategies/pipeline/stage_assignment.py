"""Arranges peers into pipelines and assigns their layers and steps.

Pipelines have equal lengths and group peers of similar speed, as SWARM (2301.11913) does. Peers rotate by one
position per round, so that each supplies the examples equally often. Layers are split to make the slowest
stage as fast as possible, within each peer's memory. Pipelines get longer where that is too little.
"""

from collections.abc import Sequence
from math import ceil, inf, log2
from statistics import median
from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.coordination.bookkeeping import split_evenly
from p2ptrain.coordination.layer_blocks import Block
from p2ptrain.protocol.inputs import Layer, Staged
from p2ptrain.protocol.messages import Natural, PeerName
from p2ptrain.protocol.types import PeerId, Seconds

PACE_STEP = 1.0
"""Speeds within a factor of two count as similar (guess)."""

SHARE_MIN = 0.2
"""The share of a round's steps for the slowest pipelines and for those of unknown speed (guess)."""

BISECTIONS = 40
PACE_MAX = 1e6

STAGES_MAX = 8
"""The coordinator must hold all stages of a pipeline at once (`limits.HELD_BLOBS_MAX`)."""


class IdlePeer(Struct, frozen=True):
    """An idle peer, and its remaining steps. See `Ready` for the rest."""

    peer: PeerId
    left: int
    pace: Seconds = 0.0
    room: int = 0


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
    workers: Sequence[IdlePeer],
    costs: Sequence[float],
    stages: int,
    steps: int,
    turn: int,
    sizes: Sequence[int] = (),
) -> list[Pipeline]:
    """Arrange peers into pipelines.

    Args:
        workers: sorted by peer, each with steps left.
        costs: the cost of each layer.
        stages: the most peers in a pipeline.
        steps: the most steps. Slow pipelines take fewer, so that all finish at about the same time.
        turn: the round number.
        sizes: the memory that each layer needs, if the model is split.
    """
    shift = turn % max(1, len(workers))
    rotated = [*workers[shift:], *workers[:shift]]
    usual = median([worker.pace for worker in rotated if worker.pace] or [0.0])
    rotated.sort(key=lambda worker: (min(worker.left, steps), _speed_class(worker.pace or usual)))
    groups: Sequence[Sequence[IdlePeer]] = split_evenly(rotated, ceil(len(rotated) / min(stages, len(costs))))
    if sizes and not all(_can_hold(group, sizes) for group in groups):
        groups = _by_memory(rotated, sizes, stages)
    paces = [[worker.pace or usual or 1.0 for worker in group] for group in groups]
    cuts = [
        cut(costs, pace, sizes, [one.room for one in group])
        for pace, group in zip(paces, groups, strict=True)
    ]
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


def _can_hold(group: Sequence[IdlePeer], sizes: Sequence[int]) -> bool:
    return 0 < len(group) <= len(sizes) and bool(
        _filled(sizes, [0.0] * len(group), inf, sizes, [one.room for one in group])
    )


def _by_memory(workers: Sequence[IdlePeer], sizes: Sequence[int], stages: int) -> list[Sequence[IdlePeer]]:
    """Form as many pipelines as can hold the model. A peer that fits into none sits the round out."""
    longest, groups, waiting = min(STAGES_MAX, len(sizes)), list[Sequence[IdlePeer]](), list[IdlePeer]()

    def arranged(group: Sequence[IdlePeer]) -> Sequence[IdlePeer]:
        """Layers differ in size, so the order matters. The largest are often at both ends."""
        by_room = sorted(group, key=lambda one: -(one.room or inf))
        subsets = [group, *(by_room[:count] for count in range(len(group), 0, -1))]
        orders = ([*one[at:], *one[:at]] for one in subsets for at in range(len(one)))
        return next((order for order in orders if len(order) <= longest and _can_hold(order, sizes)), [])

    for worker in workers:
        waiting.append(worker)
        if len(waiting) > longest:
            waiting.remove(min(waiting, key=lambda one: one.room or inf))
        if (len(waiting) >= min(stages, longest) or worker is workers[-1]) and (group := arranged(waiting)):
            groups.append(group)
            waiting = [one for one in waiting if one not in group]
    for worker in waiting if groups else ():
        groups.sort(key=len)
        groups[0] = max(groups[0], arranged([*groups[0], worker]), key=len)
    return groups


def pace_of(layers: Sequence[Layer], block: Block, staged: Staged) -> Seconds:
    """Extrapolate a stage's time per step to all layers; 0 if unknown."""
    costs = [layer.cost for layer in layers]
    share = sum(costs[block[0] : block[1]]) / (sum(costs) or 1.0)
    if not (staged.taken and share and staged.seconds > 0):
        return 0.0
    return min(staged.seconds / staged.taken / share, PACE_MAX)


def cut(
    costs: Sequence[float], paces: Sequence[float], sizes: Sequence[int] = (), rooms: Sequence[int] = ()
) -> list[tuple[int, int]]:
    """Split layers into one stage per pace, in order, minimising the slowest stage's time.

    Args:
        costs: the cost of each layer; at least as many as there are paces.
        paces: each peer's time for a layer of cost 1.
        sizes: the memory that each layer needs.
        rooms: each peer's memory, which must suffice; 0 always does.
    """
    low, high = 0.0, max(paces) * sum(costs)
    for _ in range(BISECTIONS):
        middle = (low + high) / 2
        if _filled(costs, paces, middle, sizes, rooms) is None:
            low = middle
        else:
            high = middle
    ends = _filled(costs, paces, high, sizes, rooms) or _filled(costs, paces, inf, sizes, rooms)
    assert ends is not None
    return list(zip([0, *ends[:-1]], ends, strict=True))


def _filled(
    costs: Sequence[float], paces: Sequence[float], most: float, sizes: Sequence[int], rooms: Sequence[int]
) -> list[int] | None:
    """Fill the stages greedily up to time `most`. Return their ends, or None if layers remain."""
    ends: list[int] = []
    at = 0
    for number, pace in enumerate(paces):
        later, load = len(paces) - 1 - number, 0.0
        begin, room = at, (rooms[number] if sizes else 0) or inf
        while at < len(costs) - later and (at == begin or load + costs[at] * pace <= most):
            if sizes and (room := room - sizes[at]) < 0:
                break
            load += costs[at] * pace
            at += 1
        if load > most or at == begin:
            return None
        ends.append(at)
    return ends if at == len(costs) else None


def _slowest(costs: Sequence[float], paces: Sequence[float], ends: list[tuple[int, int]]) -> float:
    return max(sum(costs[first:last]) * pace for (first, last), pace in zip(ends, paces, strict=True))


def _speed_class(pace: Seconds) -> float:
    return round(log2(pace) / PACE_STEP) if 0 < pace < inf else 0.0
