"""The baseline of `layerwise` and `parallelism`: the time that one computer needs for an accuracy.

The learning rate decays, so a run is only good at its end. The computer therefore runs once for each of
several lengths.
"""

import math
from collections.abc import Iterator, Sequence
from functools import cached_property, partial
from itertools import pairwise

from benchmarks.methods.common import Row, Run, mean_of, select, values_of
from benchmarks.methods.swarms import LAN, finish, result, swarm, train
from p2ptrain.protocol.effects import Evaluate, Split
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.types import OWN
from p2ptrain.sim.host import Host
from p2ptrain.sim.solo_curve import best_rate

METHOD = "one computer"
POOL = 500
"""The validation examples, which are the same for all members."""

TUNING_POOL = 3000
FIRST_RATE = 0.025


class OneComputer:
    """Trains a task by backpropagation. Its learning rate is tuned for `steps`, and swarms use it too."""

    def __init__(self, task: str, settings: Settings, steps: int, device: str) -> None:
        self.task, self.steps, self.device = task, steps, device
        self._settings = settings

    @cached_property
    def tuned(self) -> Settings:
        """The task's settings with the rate that gives the lowest validation loss, for a seed of its own."""

        def loss_at(lr: float) -> float:
            host = self._train(self._settings | {"lr": lr}, self.steps, 0, TUNING_POOL)
            found = host.learner.perform(Evaluate("tuning", (OWN,), Split.VALIDATION))
            assert isinstance(found, Evaluated)
            return found.losses[0] if math.isfinite(found.losses[0]) else math.inf

        return self._settings | {"lr": best_rate(loss_at, FIRST_RATE)[0]}

    def runs(self, names: Row, lengths: Sequence[int], seeds: range) -> Iterator[Run]:
        def measure(steps: int, seed: int) -> Row:
            return {"lr": self.tuned["lr"], **result(self._train(self.tuned, steps, seed, POOL))}

        for seed in seeds:
            for steps in lengths:
                own = {"method": METHOD, "steps": steps, "seed": seed}
                yield Run(names | own, partial(measure, steps, seed))

    def together(
        self,
        peers: int,
        strategy: str,
        settings: Settings,
        steps: int,
        seed: int,
        speeds: tuple[float, ...] = (),
    ) -> Row:
        """Train the same task with a swarm on a LAN, for so many steps of each member."""
        world = swarm(
            peers,
            LAN,
            self.device,
            speeds,
            task=self.task,
            task_config=self.tuned,
            strategy=strategy,
            strategy_config=settings,
            steps=steps,
            pool=POOL,
            seed=seed,
        )
        return {"steps": steps, **result(train(world, steps))}

    def _train(self, settings: Settings, steps: int, seed: int, pool: int) -> Host:
        world = swarm(
            1, LAN, self.device, task=self.task, task_config=settings, steps=steps, pool=pool, seed=seed
        )
        return finish(world)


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
