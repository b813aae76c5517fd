"""Sets the stages of a swarm side by side, from what this computer has recorded of them."""

import math
from pathlib import Path

from msgspec import Struct

from p2ptrain.control.api import Point
from p2ptrain.display.scores import metrics_in
from p2ptrain.home import history, result, stages
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.operations.outputs import likeness
from p2ptrain.operations.outputs.guard import Outputs
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.experiment import merit
from p2ptrain.protocol.manifest import Manifest, Settings
from p2ptrain.trainer import file_tasks
from p2ptrain.trainer.task import suggest

TRAINING_LOSS = "train_loss"
EVENTS = "events.out.tfevents.*.p2ptrain"


class Sample(Struct, frozen=True, array_like=True):
    """A value after so many of this member's steps, at a Unix time."""

    step: int
    value: float
    time: float


class Run(Struct, frozen=True, kw_only=True):
    """One stage. Figures are by name: `loss`, `accuracy` and the task's own metrics.

    differs: its settings that are not those of all stages. `code` and `data` have a letter for each variant,
        and `from` names the stage whose weights it went on from.
    validation, test: of its result, or of the latest weights if it has not finished.
    curves: those of the validation figures, and of `train_loss`.
    """

    stage: int
    name: str
    differs: Settings
    is_finished: bool
    steps: int
    validation: dict[str, float]
    test: dict[str, float]
    curves: dict[str, list[Sample]]


class Comparison(Struct, frozen=True):
    """`best` is the finished stage that is best `by` a metric on the validation data; see `Task.best_by`."""

    by: str
    best: int | None
    runs: list[Run]


def compare(folder: SwarmFolder, by: str | None) -> Comparison:
    """Raises ConfigError if no stage has the metric."""
    manifests = stages.manifests(folder)
    differing = _differing(manifests)
    runs = [_run(folder, stage, manifest, differing[stage]) for stage, manifest in manifests.items()]
    by = by or folder.manifest().best_by or "loss"
    known = list(dict.fromkeys(name for run in runs for name in run.validation))
    if known and by.removeprefix("-") not in known:
        name = by.removeprefix("-")
        raise ConfigError(f"no stage has measured `{name}`", suggest(name, known))

    def rank(run: Run) -> float:
        figures = run.validation
        return merit(by, figures.get("loss", math.nan), figures.get("accuracy"), figures)

    best = max((run for run in runs if run.is_finished and rank(run) > -math.inf), key=rank, default=None)
    return Comparison(by, best.stage if best else None, runs)


def _differing(manifests: dict[int, Manifest]) -> dict[int, Settings]:
    variants: dict[str, list[object]] = {"code": [], "data": []}

    def letter(kind: str, value: object) -> str:
        if value not in variants[kind]:
            variants[kind].append(value)
        lap, at = divmod(variants[kind].index(value), 26)
        return chr(ord("A") + at) + str(lap or "")

    described: dict[int, Settings] = {}
    for stage, manifest in manifests.items():
        shared = file_tasks.about(manifest.task).shareable(manifest.task_config)
        settings = {name: one for name, one in shared.items() if len(str(one)) < 64}
        if (experiment := manifest.experiment) is not None:
            # How many examples were read depends on the clock, and so do the sums.
            data = {
                name: one if one.read == one.examples else one.examples
                for name, one in experiment.data.items()
            }
            settings |= {"code": letter("code", experiment.code), "data": letter("data", data)}
            settings |= {"seed": manifest.seed, "from": stage - 1 if experiment.start else None}
        described[stage] = settings
    names = dict.fromkeys(name for one in described.values() for name in one)
    varied = [name for name in names if len({repr(one.get(name)) for one in described.values()}) > 1]
    return {
        stage: {name: one[name] for name in varied if one.get(name) is not None}
        for stage, one in described.items()
    }


def _run(folder: SwarmFolder, stage: int, manifest: Manifest, differs: Settings) -> Run:
    place = stages.run_folder(folder, stage)
    points, stored = history.read(place, or_empty=True), result.read_in(place)
    record = stored.result if stored else None
    measured = [one for one in points if one.loss is not None]
    # A finished run reports its result, which was measured again.
    last = max(
        reversed(measured), key=lambda one: (one.loss == measured[-1].loss, bool(one.metrics)), default=None
    )
    test = {}
    if record is not None and record.test is not None:
        test = _figures(
            record.test.loss, record.test.accuracy, record.tested.metrics if record.tested else {}
        )
    return Run(
        stage=stage,
        name=(manifest.experiment.name if manifest.experiment else "")
        or (manifest.name if stage == 1 else ""),
        differs=differs,
        is_finished=record is not None and record.is_final,
        steps=max((one.step for one in points), default=0),
        validation=_figures_of(last) if last else {},
        test=test,
        curves=_curves(points),
    )


def _figures_of(point: Point) -> dict[str, float]:
    """Return the validation figures of a point of the history."""
    return _figures(point.loss, point.accuracy, metrics_in(point))


def _figures(loss: float | None, accuracy: float | None, metrics: dict[str, float]) -> dict[str, float]:
    found = {"loss": loss, "accuracy": accuracy, **metrics}
    return {name: one for name, one in found.items() if one is not None and math.isfinite(one)}


def _curves(points: list[Point]) -> dict[str, list[Sample]]:
    """Points repeat the last evaluation until there is another, and the result may be an earlier one."""
    curves: dict[str, dict[int, Sample]] = {}
    seen: set[float | None] = {None}
    for point in points:
        if point.train_loss is not None:
            curves.setdefault(TRAINING_LOSS, {})[point.step] = Sample(
                point.step, point.train_loss, point.time
            )
        if point.loss not in seen:
            seen.add(point.loss)
            step = point.step if point.measured_step is None else point.measured_step
            for name, value in _figures_of(point).items():
                curves.setdefault(name, {})[step] = Sample(step, value, point.time)
    return {name: [curve[step] for step in sorted(curve)] for name, curve in curves.items()}


def _events_folder(run: Run, out: Path) -> Path:
    name = "".join(one if one.isalnum() or one in "-_.=" else "-" for one in run.name).strip(".")
    return out / "-".join(filter(None, (f"{run.stage:02}", name)))


def check_tensorboard(outputs: Outputs, comparison: Comparison, out: Path) -> None:
    """Raise unless the curves that are there may be replaced."""
    if out.exists() and not out.is_dir():
        raise ConfigError(f"{out} already exists, and is no folder", "choose another name")
    old = [one for run in comparison.runs for one in _events_folder(run, out).glob(EVENTS)]
    outputs.check_all(old, likeness.curves)


def write_tensorboard(outputs: Outputs, comparison: Comparison, out: Path) -> None:
    """Write a folder for each stage, in place of the checked curves. Raises OSError."""
    from tensorboardX import SummaryWriter

    for run in comparison.runs:
        place = _events_folder(run, out)
        for old in place.glob(EVENTS):
            old.unlink()
        with SummaryWriter(str(place.absolute()), filename_suffix=".p2ptrain") as writer:
            for metric, curve in run.curves.items():
                tag = "train/loss" if metric == TRAINING_LOSS else f"validation/{metric}"
                for sample in curve:
                    writer.add_scalar(tag, sample.value, sample.step, sample.time)
            for metric, value in run.test.items():
                writer.add_scalar(f"test/{metric}", value, run.steps)
        for new in place.glob(EVENTS):
            outputs.note(new)
