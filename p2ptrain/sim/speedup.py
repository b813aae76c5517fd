"""`p2ptrain bench together`: the virtual time to reach a test loss, by number of computers.

The learning rate decays over a planned number of steps, so a run is only good near its end. Each figure is
therefore the time of the shortest plan found to reach the loss. Nothing is interpolated.
"""

import gc
import math
from collections.abc import Callable, Sequence
from functools import partial
from statistics import fmean, median, median_high
from typing import cast

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import Effect, Evaluate, Train
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.types import Seconds
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import OnProgress, Scenario, build, silent, time_limit
from p2ptrain.sim.torch_learner import SCORE, TorchLearner
from p2ptrain.trainer import recipe
from p2ptrain.trainer.task import find

PRECISION = 1.06
"""The search ends when a plan that is shorter by this factor misses the target."""

LONGEST = 2
"""A swarm has missed the target if it needs this many times the steps of one computer."""

RATES_MAX = 7
"""The most learning rates to try. They are a factor of 2 apart, and the search ends at a local minimum."""

POLL_STEPS = 20
"""The final averaging is first checked after the time of this many steps. The interval then doubles."""

ENDING_SHARE = 0.1
"""The final averaging may add this share to a run's time. Beyond that, a longer plan would be faster."""

REPORT_EXAMPLES = 256
"""Validation examples per report. This cuts real time to a third and does not change virtual time."""

SYNCHRONOUS_WARMUP = 100
"""Warm-up steps, which a large batch with a high learning rate needs (Goyal 2017)."""


class TimedRun(Struct, frozen=True):
    """One simulated run, as seen by the first member to complete its steps.

    steps: planned per member.
    seconds: virtual time.
    loss: on test data; inf if training diverged.
    shown: the speedup that its `status` displays.
    busy: the fraction of time spent training.
    sent_bytes: the mean over all members.
    """

    seed: int
    steps: int
    seconds: Seconds
    loss: float
    shown: float | None
    busy: float
    sent_bytes: float


class SpeedupRow(Struct, frozen=True):
    """Medians over the seeds for one swarm size. None means not reached or not requested.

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
    """`alone` and `target_losses` are per seed. `rates` maps learning rates to the median loss alone."""

    scenario: Scenario
    best_rate: float
    rates: dict[float, float]
    target_losses: list[float]
    alone: list[TimedRun]
    rows: list[SpeedupRow]


class _Learner(TorchLearner):
    ahead = 0

    def perform(self, effect: Effect) -> Input | None:
        if isinstance(effect, Train):
            self.ahead = effect.ahead
        if isinstance(effect, Evaluate) and effect.tag != SCORE and not effect.examples_max:
            effect = replace(effect, examples_max=REPORT_EXAMPLES)
        return super().perform(effect)


def _position(host: Host) -> int:
    """Return how far a member is in the learning rate schedule, in steps."""
    return host.learner.step + cast("_Learner", host.learner).ahead


def run(scenario: Scenario, seed: int, steps: int, target: float = -math.inf) -> TimedRun:
    """Train for `steps`. The final averaging and its time count only if the target is not yet reached."""
    manifest = replace(scenario.manifest, seed=seed, steps=steps)
    scenario = replace(scenario, manifest=manifest, seed=seed)
    gc.collect()  # the last run's world is a cycle that holds every member's data
    world = build(scenario, partial(_Learner, manifest))
    hosts = [host for host in world.hosts.values() if not host.lies]
    world.run_until(lambda: max(map(_position, hosts)) >= steps, time_limit(scenario), scenario.step_s)
    first, wait_s = max(hosts, key=_position), POLL_STEPS * scenario.step_s
    most_s = world.now + max(wait_s, ENDING_SHARE * world.now)

    def has_ended() -> bool:
        return first.node.state is State.FINISHED or world.now >= most_s

    loss, busy = first.learner.score()[0], first.learner.step * first.step_s / world.now
    shown = first.node.view(world.now, with_peers=False).together.speedup
    while len(hosts) > 1 and not (loss <= target or has_ended()):
        world.run_until(has_ended, world.now + wait_s, scenario.step_s)
        loss, wait_s = first.learner.score()[0], 2 * wait_s
    sent = fmean(host.bytes_sent for host in hosts)
    return TimedRun(seed, steps, world.now, loss if math.isfinite(loss) else math.inf, shown, busy, sent)


def shortest(attempt: Callable[[int], TimedRun], target: float, guess: int, most: int) -> TimedRun | None:
    """Search plans of up to `most` steps, starting at `guess`, for the fastest to reach the target."""
    reached, missed, steps, stride = list[TimedRun](), 0, max(1, min(guess, most)), PRECISION
    while True:
        found = attempt(steps)
        if found.loss <= target:
            reached.append(found)
        else:
            missed = steps
        if missed >= most or (reached and reached[-1].steps <= missed * PRECISION + 2):
            return min(reached, key=lambda one: one.seconds, default=None)
        if reached and missed:
            steps = round(math.sqrt(missed * reached[-1].steps))
        else:
            steps = max(1, int(steps / stride)) if reached else min(math.ceil(steps * stride), most)
            stride *= stride


def best_rate(loss_at: Callable[[float], float], usual: float) -> tuple[float, dict[float, float]]:
    """Return the learning rate with the lowest loss, and the losses of all that were tried."""
    losses = {usual: loss_at(usual)}
    while True:
        best = min(sorted(losses), key=losses.__getitem__)
        untried = [rate for rate in (best / 2, best * 2) if rate not in losses]
        if not untried or len(losses) >= RATES_MAX:
            return best, dict(sorted(losses.items()))
        losses[untried[0]] = loss_at(untried[0])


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
        self._scenario, self._progress, self._seeds = scenario, progress, range(1, seeds + 1)
        task, steps = find(scenario.manifest.task), scenario.manifest.steps
        self._cfg = task.configure(scenario.manifest.task_config)
        self._recipe = recipe.of(task, self._cfg)
        self._runs: dict[float, list[TimedRun]] = {}
        usual = getattr(self._cfg, "lr", 0.0) or self._recipe.rate
        if target is not None:  # the best rate depends on the length of the plan
            near = self._search(self._single({}), [target], steps, 8 * steps)[0]
            steps = near.steps if near else steps
        self._rate, self._rates = best_rate(lambda rate: self._loss_alone(rate, steps), usual)
        found: Sequence[TimedRun | None] = self._runs[self._rate]
        self._targets = [one.loss if target is None else target for one in self._runs[self._rate]]
        if target is not None:
            found = self._search(self._single({"lr": self._rate}), self._targets, steps, 8 * steps)
        self._alone = [one for one in found if one is not None and math.isfinite(one.loss)]
        if len(self._alone) < seeds:
            raise ConfigError(
                "one computer does not reach the target loss", "raise `--target-loss` or `--steps`"
            )
        self._steps = median_high(one.steps for one in self._alone)

    def measure(self, peers: Sequence[int], *, synchronous: bool = False) -> SpeedupResults:
        """Measure swarms of these sizes, smallest first."""
        rows, steps, before = list[SpeedupRow](), self._steps, 1
        for count in sorted(peers):
            guess = round(steps * (before / count) ** 0.7)
            swarm, runs = replace(self._scenario, peers=count), list[TimedRun | None](self._alone)
            if count > 1:
                runs = self._search(swarm, self._targets, guess, LONGEST * self._steps)
            steps, before = median_high([one.steps for one in runs if one] or [steps]), count
            speedups, shown = self._speedups(runs), [one.shown for one in runs if one and one.shown]
            seconds = median(one.seconds if one else math.inf for one in runs)
            row = SpeedupRow(
                peers=count,
                speedup=_median(speedups),
                seconds=seconds if math.isfinite(seconds) else None,
                shown=_median(shown),
                speedups=speedups,
                runs=runs,
                synchronous=self._synchronous(count, steps) if synchronous else None,
            )
            rows.append(row)
        return SpeedupResults(self._scenario, self._rate, self._rates, self._targets, self._alone, rows)

    def _single(self, settings: Settings) -> Scenario:
        """Return a single-computer scenario, ignoring any settings that the task does not have."""
        manifest = self._scenario.manifest
        known = {name: value for name, value in settings.items() if hasattr(self._cfg, name)}
        manifest = replace(
            manifest, task_config=manifest.task_config | known, strategy="gossip", strategy_config={}
        )
        return replace(self._scenario, manifest=manifest, peers=1, faults=Faults(), speeds=())

    def _run(self, scenario: Scenario, seed: int, steps: int, target: float = -math.inf) -> TimedRun:
        self._progress(f"{scenario.peers} together, seed {seed}, {steps} steps")
        return run(scenario, seed, steps, target)

    def _loss_alone(self, rate: float, steps: int) -> float:
        self._runs[rate] = [self._run(self._single({"lr": rate}), seed, steps) for seed in self._seeds]
        return median(one.loss for one in self._runs[rate])

    def _search(
        self, scenario: Scenario, targets: list[float], guess: int, most: int
    ) -> list[TimedRun | None]:
        runs = []
        for seed, target in enumerate(targets, 1):
            runs.append(
                found := shortest(partial(self._run, scenario, seed, target=target), target, guess, most)
            )
            guess = found.steps if found else guess
        return runs

    def _speedups(self, runs: list[TimedRun | None]) -> list[float | None]:
        pairs = zip(self._alone, runs, strict=True)
        return [alone.seconds / together.seconds if together else None for alone, together in pairs]

    def _synchronous(self, count: int, guess: int) -> float | None:
        if count == 1 or not hasattr(self._cfg, "batch_size"):
            return None
        warmup = self._recipe.warmup or min(SYNCHRONOUS_WARMUP, guess // 4)

        def joint(rate: float) -> Scenario:
            return self._single({"batch_size": count * self._recipe.batch_size, "warmup": warmup, "lr": rate})

        rate, _ = best_rate(lambda rate: self._run(joint(rate), 1, guess).loss, self._rate * math.sqrt(count))
        return _median(self._speedups(self._search(joint(rate), self._targets, guess, LONGEST * self._steps)))


def _median(values: Sequence[float | None]) -> float | None:
    """Return the median, counting None as the worst value."""
    return median([value or 0.0 for value in values] or [0.0]) or None
