"""The baseline of `layerwise` and `parallelism`: the time that one computer needs for an accuracy.

The learning rate decays, so a run is only good at its end. The computer therefore runs once for each of
several lengths, each time with the best of three learning rates.
"""

import math
from collections.abc import Iterator, Sequence
from functools import cache, partial
from itertools import pairwise

from benchmarks.methods.common import Row, Run, mean_of, select, values_of
from benchmarks.methods.swarms import LAN, finish, result, swarm
from p2ptrain.protocol.effects import Split
from p2ptrain.protocol.manifest import Settings
from p2ptrain.sim.world import World

METHOD = "one computer"
RATES = (0.02, 0.05, 0.12)
POOL = 500
"""The validation examples, which are the same for all members."""


def runs(
    names: Row, task: str, settings: Settings, lengths: Sequence[int], seeds: range, device: str
) -> Iterator[Run]:
    def world(steps: int, lr: float, seed: int) -> World:
        config = settings | {"lr": lr}
        return swarm(1, LAN, device, task=task, task_config=config, steps=steps, pool=POOL, seed=seed)

    @cache
    def best_rate(steps: int) -> float:
        """Chosen by the validation loss, with a seed of its own."""
        return min(RATES, key=lambda lr: finish(world(steps, lr, 0)).learner.score(Split.VALIDATION)[0])

    def measure(steps: int, seed: int) -> Row:
        return {"lr": best_rate(steps), **result(world(steps, best_rate(steps), seed))}

    for seed in seeds:
        for steps in lengths:
            yield Run(names | {"method": METHOD, "steps": steps, "seed": seed}, partial(measure, steps, seed))


def curve(rows: list[Row]) -> list[tuple[float, float]]:
    """Return the mean seconds and accuracy for each length, shortest first."""
    alone = select(rows, method=METHOD)
    by_length = [select(alone, steps=steps) for steps in sorted(values_of(alone, "steps"))]
    return [(mean_of(some, "seconds"), mean_of(some, "accuracy")) for some in by_length]


def seconds_for(accuracy: float, points: list[tuple[float, float]]) -> tuple[str, float]:
    """Return one computer's time for an accuracy, after "", or after "under" or "over" if off its curve.

    Between two lengths, the error rate is taken to fall as a power of the time.
    """
    if accuracy < points[0][1]:
        return "under", points[0][0]
    for (short_s, low), (long_s, high) in pairwise(points):
        if low <= accuracy < high:
            share = math.log((1 - low) / (1 - accuracy)) / math.log((1 - low) / max(1 - high, 1e-9))
            return "", short_s * (long_s / short_s) ** share
    return "over", points[-1][0]


def speedup(swarm_rows: list[Row], rows: list[Row]) -> tuple[str, float]:
    """Return how many times sooner than one computer a swarm reached its accuracy; see `seconds_for`."""
    bound, alone_s = seconds_for(mean_of(swarm_rows, "accuracy"), curve(rows))
    return bound, alone_s / mean_of(swarm_rows, "seconds")
