"""One computer's test loss by the length of its run, measured once and kept in the user's cache.

The learning rate decays over a planned number of steps, so each point is a run of its own. The points are a
factor of 2 apart, and each is the best of a few learning rates. Muon has the settings that `diloco` gives it,
because those help one computer too.

A language model also gets its best batch and schedule. Its steps are always counted in the task's batches.
"""

import hashlib
import inspect
import math
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from filelock import FileLock
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.data.loaders import files
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.scenario import OnProgress, silent
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.system import caches
from p2ptrain.trainer import recipe
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.data.loader import load, summary
from p2ptrain.trainer.task import find, settings_of

VERSION = 2
"""Raise this when a change to training makes the cached losses wrong."""

SEED = 1

FIRST_STEPS = 750
"""Every point has this many steps times a power of 2, so runs of any length share their points."""

SEARCHED_STEPS = 3000
"""Up to here the rate is searched both ways. The best rate of a longer run is the same or lower."""

CLOSE = 0.005
"""A longer run also tries half the rate if that lost less than this share at the last point."""

RATES_MAX = 7
"""The most learning rates to try. They are a factor of 2 apart, and the search ends at a local minimum."""

REPORT_STEPS = 250

SCHEDULES: tuple[dict[str, float], ...] = (
    {},
    {"lr_final": 0.0, "warmup": 0.1},
    {"lr_final": 0.0, "warmup": 0.3},
)
"""Changes to a language model's own schedule. The warm-up is a share of the run."""


class Trial(NamedTuple):
    """A step takes so many of the task's `batches`. `schedule` is an index of `SCHEDULES`."""

    rate: float
    batches: int = 1
    schedule: int = 0


class Point(Struct, frozen=True):
    """The lowest test loss after `steps`, and its learning rate. `rates` has the loss of each rate tried.

    batches, schedule: see `Trial`.
    """

    steps: int
    loss: float
    rate: float
    rates: dict[float, float]
    batches: int = 1
    schedule: int = 0


class SoloCurve:
    """The curve of a manifest's task, with all its data. Its strategy, goal and seed do not matter.

    A curve for another `seed` takes the settings that are best for the usual one.
    """

    def __init__(self, manifest: Manifest, progress: OnProgress = silent, seed: int = SEED) -> None:
        self._seed, self._tuned_curve = seed, None if seed == SEED else SoloCurve(manifest, progress)
        task = find(manifest.task)
        cfg = task.configure(manifest.task_config)
        self._manifest, self._progress = manifest, progress
        self._has_rate = hasattr(cfg, "lr")
        self._usual = getattr(cfg, "lr", 0.0) or recipe.of(task, cfg).rate
        settings = {name: one for name, one in settings_of(cfg).items() if name not in ("lr", "about")}
        facts = [VERSION, seed, manifest.task, task.version, settings, summary(load(task, cfg, "train"))]
        if ":" in manifest.task:  # the user's own code changes without a new version
            with suppress(OSError, TypeError):
                facts.append(Path(inspect.getfile(task.model)).read_bytes())
        is_named = settings.get("shards") or (settings.get("digest") and not manifest.has_own_data)
        if task.inspect and not is_named:
            found = files.walk(folders.user_data())
            facts.append([(str(one), one.stat().st_size, one.stat().st_mtime_ns) for one in found])
        key = hashlib.sha256(msgspec.json.encode(facts, order="sorted")).hexdigest()[:24]
        self.folder = files.cache().with_name("curves") / key
        self._points: dict[int, Point] = {}

    @property
    def points(self) -> list[Point]:
        """The points used so far, shortest first."""
        return [self._points[level] for level in sorted(self._points)]

    def loss_after(self, steps: int) -> float:
        """Return the loss of a run of this length, interpolated as in `steps_for`."""
        level = math.floor(math.log2(steps / FIRST_STEPS))
        short = self.point(level)
        if short.steps >= steps:
            return short.loss
        long = self.point(level + 1)
        return short.loss + (long.loss - short.loss) * math.log(steps / short.steps, long.steps / short.steps)

    def steps_for(self, loss: float, most: float) -> float | None:
        """Return the steps that reach `loss`, interpolated on a logarithmic scale.

        None if the loss is not finite, worse than after one step, or not reached within `most` steps.
        """
        if not math.isfinite(loss):
            return None
        level = min(0, math.floor(math.log2(most / FIRST_STEPS)))
        while self.point(level).loss <= loss:
            if _steps_at(level) == 1:
                return None
            level -= 1
        while self.point(level + 1).loss > loss:
            level += 1
            if _steps_at(level) >= most:
                return None
        short, long = self.point(level), self.point(level + 1)
        share = (short.loss - loss) / (short.loss - long.loss) if math.isfinite(short.loss) else 1.0
        return float(short.steps * (long.steps / short.steps) ** share)

    def point(self, level: int) -> Point:
        """Return the point at `FIRST_STEPS * 2 ** level`, measuring what the cache lacks."""
        if level not in self._points:
            self._points[level] = self._measured(level)
        return self._points[level]

    def _measured(self, level: int) -> Point:
        steps = _steps_at(level)
        if self._tuned_curve is not None:
            best = self._tuned_curve.point(level)
            loss = self._loss(steps, best.rate, best.batches, best.schedule)
            return replace(best, loss=loss, rates={best.rate: loss})
        before = self.point(level - 1) if level > 0 else None
        if self._manifest.step_tokens:
            return self._tuned(steps, before)
        rates = self._rates(steps, before)
        rate = min(rates, key=rates.__getitem__)
        return Point(steps, rates[rate], rate, rates)

    def _tuned(self, steps: int, before: Point | None) -> Point:
        """Go from the shorter run's settings to a better neighbour, until there is none."""
        best = Trial(before.rate, before.batches, before.schedule) if before else Trial(self._usual)
        losses = {best: self._loss(steps, *best)}
        while untried := _neighbours(best, steps, losses):
            losses[untried[0]] = self._loss(steps, *untried[0])
            best = min(losses, key=losses.__getitem__)
        rates = {one.rate: loss for one, loss in sorted(losses.items()) if one[1:] == best[1:]}
        return Point(steps, losses[best], best.rate, rates, best.batches, best.schedule)

    def _rates(self, steps: int, before: Point | None) -> dict[float, float]:
        rate = before.rate if before else self._usual
        if self._has_rate and (before is None or steps <= SEARCHED_STEPS):
            return best_rate(lambda rate: self._loss(steps, rate), rate)[1]
        tried = [rate]
        if self._has_rate and before and before.rates.get(rate / 2, math.inf) < (1 + CLOSE) * before.loss:
            tried.append(rate / 2)
        return {one: self._loss(steps, one) for one in sorted(tried)}

    def _loss(self, steps: int, rate: float, *rest: int) -> float:
        """Return a run's test loss. If another process is measuring it, wait for that.

        `rest` are the other fields of a `Trial`.
        """
        file = self.folder / "-".join(map(str, (steps, f"{rate:g}", *rest)))
        self._progress(f"one computer at the learning rate {rate:g}, {steps} steps")
        with ExitStack() as locked:
            with suppress(OSError):  # without a cache, the next benchmark only takes longer
                self.folder.mkdir(parents=True, exist_ok=True)
                locked.enter_context(FileLock(f"{file}.lock"))
            if known := caches.load(file):
                return float(known)
            loss = self._train(steps, rate, *rest)
            with suppress(OSError):
                caches.store(file, repr(loss).encode())
        return loss

    def _train(self, steps: int, rate: float, batches: int = 1, schedule: int = 0) -> float:
        swarm = self._manifest
        settings = swarm.task_config | ({"lr": rate} if self._has_rate else {})
        steps = round(steps / batches)
        settings |= SCHEDULES[schedule]
        if share := SCHEDULES[schedule].get("warmup"):
            settings["warmup"] = round(share * steps)
        if batches > 1:
            settings["batch_size"] = batches * int(settings["batch_size"] or 0)
        alone = Manifest(name=swarm.name, task=swarm.task, task_config=settings, seed=self._seed, steps=steps)
        learner = TorchLearner(alone, 0)
        for done in range(0, steps, REPORT_STEPS):
            self._progress(f"one computer at the learning rate {rate:g}, step {done} of {steps}")
            learner.perform(Train(min(REPORT_STEPS, steps - done), members=1))
        loss = learner.score()[0]
        return loss if math.isfinite(loss) else math.inf


def best_rate(loss_at: Callable[[float], float], usual: float) -> tuple[float, dict[float, float]]:
    """Return the learning rate with the lowest loss, and the losses of all that were tried."""
    losses = {usual: loss_at(usual)}
    while True:
        best = min(sorted(losses), key=losses.__getitem__)
        untried = [rate for rate in (best / 2, best * 2) if rate not in losses]
        if not untried or len(losses) >= RATES_MAX:
            return best, dict(sorted(losses.items()))
        losses[untried[0]] = loss_at(untried[0])


def _neighbours(trial: Trial, steps: int, tried: Collection[Trial]) -> list[Trial]:
    """The best batch only grows with the run. Long runs keep the schedule of the shorter ones."""
    found = [trial._replace(batches=2 * trial.batches)] if 2 * trial.batches <= steps else []
    if steps <= SEARCHED_STEPS:
        found += [trial._replace(schedule=at) for at in range(len(SCHEDULES))]
    if len(dict.fromkeys(one.rate for one in tried)) < RATES_MAX:
        found += [trial._replace(rate=2 * trial.rate), trial._replace(rate=trial.rate / 2)]
    return [one for one in found if one not in tried]


def _steps_at(level: int) -> int:
    return math.ceil(FIRST_STEPS * 2.0**level)
