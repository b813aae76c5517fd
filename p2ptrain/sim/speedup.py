"""`p2ptrain bench together`: the virtual time to reach a test loss, by number of computers.

The learning rate decays over a planned number of steps, so a run is only good near its end. A swarm's plan is
therefore lengthened until it reaches the target, and its speedup is read off one computer's curve.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median, median_high

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.types import Seconds
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import OnProgress, Scenario, silent
from p2ptrain.sim.solo_curve import SoloCurve, best_rate
from p2ptrain.sim.timed_run import TimedRun, run
from p2ptrain.trainer import recipe
from p2ptrain.trainer.task import find

MARGIN = 1.06
"""A plan that has missed the target grows by this factor more than the curve suggests."""

LONGEST = 2
"""A swarm has missed the target if it needs this many times the steps of one computer."""

SYNCHRONOUS_WARMUP = 100
"""Warm-up steps, which a large batch with a high learning rate needs (Goyal 2017)."""


class SpeedupRow(Struct, frozen=True):
    """Medians over the seeds for one swarm size. None means not reached or not requested.

    seconds: the time to the target, at that speedup.
    speedups, runs: one per seed.
    synchronous: the speedup with one combined batch, the best learning rate and no network.
    """

    peers: int
    speedup: float | None
    seconds: Seconds | None
    shown: float | None
    speedups: list[float | None]
    runs: list[TimedRun | None]
    synchronous: float | None = None


class SpeedupResults(Struct, frozen=True):
    """`alone` and `target_losses` are per seed. `rates` maps learning rates to one computer's loss."""

    scenario: Scenario
    best_rate: float
    rates: dict[float, float]
    target_losses: list[float]
    alone: list[TimedRun]
    rows: list[SpeedupRow]


def reaching(attempt: Callable[[int], TimedRun], target: float, wanted: float, guess: int) -> TimedRun | None:
    """Return the first run that reaches a target for which one computer needs `wanted` steps, if any."""
    most = math.ceil(LONGEST * wanted)
    steps = max(1, min(guess, most))
    while (found := attempt(steps)).loss > target:
        if steps >= most:
            return None
        steps = min(math.ceil(steps * MARGIN * min(2.0, wanted / (found.alone_steps or 1))), most)
    return found


class Benchmark:
    """Compares swarms that use the task's settings with one computer that has all data and a tuned rate.

    Args:
        scenario: its manifest's `steps` apply to the single computer.
        seeds: the number of seeds, starting at 1.
        target: a test loss. Defaults to the loss that the single computer reaches.

    Raises:
        ConfigError: the single computer does not reach the target.
    """

    def __init__(
        self, scenario: Scenario, seeds: int, target: float | None, progress: OnProgress = silent
    ) -> None:
        self._scenario, self._progress = scenario, progress
        # Each seed has its own curve: with one for all, the speedups of seeds lie twice as far apart.
        self._curves = {seed: SoloCurve(scenario.manifest, progress, seed) for seed in range(1, seeds + 1)}
        self._alone = [self._baseline(seed, target) for seed in self._curves]
        steps = self._alone[0].steps
        self._point = min(self._curves[1].points, key=lambda point: abs(math.log(point.steps / steps)))

    def _baseline(self, seed: int, target: float | None) -> TimedRun:
        curve, steps, step_s = self._curves[seed], self._scenario.manifest.steps, self._scenario.step_s
        loss = curve.loss_after(steps) if target is None else target
        wanted = steps if target is None else curve.steps_for(target, 8 * steps)
        if wanted is None or not math.isfinite(loss):
            raise ConfigError(
                "one computer does not reach the target loss", "raise `--target-loss` or `--steps`"
            )
        return TimedRun(seed, round(wanted), wanted * step_s, loss).rated(wanted, step_s)

    def measure(self, peers: Sequence[int], *, synchronous: bool = False) -> SpeedupResults:
        """Measure swarms of these sizes, smallest first."""
        alone, before, rows = self._alone, 1, []
        steps = median_high(one.steps for one in alone)
        for count in sorted(peers):
            runs = list[TimedRun | None](alone)
            if count > 1:
                runs = self._runs(replace(self._scenario, peers=count), steps * (before / count) ** 0.7)
            steps, before = median_high([one.steps for one in runs if one] or [steps]), count
            speedups = [one.speedup if one else None for one in runs]
            speedup = _median(speedups)
            row = SpeedupRow(
                peers=count,
                speedup=speedup,
                seconds=speedup and median(one.seconds for one in alone) / speedup,
                shown=_median([one.shown for one in runs if one and one.shown]),
                speedups=speedups,
                runs=runs,
                synchronous=self._synchronous(count, steps) if synchronous and count > 1 else None,
            )
            rows.append(row)
        targets = [one.loss for one in alone]
        return SpeedupResults(self._scenario, self._point.rate, self._point.rates, targets, alone, rows)

    def _runs(self, scenario: Scenario, guess: float) -> list[TimedRun | None]:
        return [
            reaching(partial(self._rated, scenario, alone), alone.loss, alone.steps, round(guess))
            for alone in self._alone
        ]

    def _rated(self, scenario: Scenario, alone: TimedRun, steps: int) -> TimedRun:
        """A loss below the end of the curve is worth at least the target's steps."""
        planned = replace(scenario, manifest=replace(scenario.manifest, steps=steps))
        found = run(planned, alone.seed, self._progress)
        worth = self._curves[alone.seed].steps_for(found.loss, LONGEST * alone.steps)
        return found.rated(worth or (alone.steps if found.loss <= alone.loss else None), scenario.step_s)

    def _synchronous(self, count: int, guess: int) -> float | None:
        manifest = self._scenario.manifest
        task = find(manifest.task)
        cfg = task.configure(manifest.task_config)
        if not hasattr(cfg, "batch_size"):
            return None
        usual = recipe.of(task, cfg)
        warmup = usual.warmup or min(SYNCHRONOUS_WARMUP, guess // 4)

        def joint(rate: float) -> Scenario:
            settings: Settings = {"batch_size": count * usual.batch_size, "warmup": warmup, "lr": rate}
            known = manifest.task_config | {name: one for name, one in settings.items() if hasattr(cfg, name)}
            alone = replace(manifest, task_config=known, strategy="gossip", strategy_config={}, steps=guess)
            return replace(self._scenario, manifest=alone, peers=1, faults=Faults(), speeds=())

        first = self._point.rate * math.sqrt(count)
        rate, _ = best_rate(lambda rate: run(joint(rate), 1, self._progress).loss, first)
        return _median([one.speedup if one else None for one in self._runs(joint(rate), guess)])


def _median(values: Sequence[float | None]) -> float | None:
    """Return the median, counting None as the worst value."""
    return median([value or 0.0 for value in values] or [0.0]) or None
