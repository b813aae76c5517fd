"""Trains a task alone with several settings, and scores each."""

from math import isnan
from statistics import mean, stdev
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.display.formatting import number, percent
from p2ptrain.operations.frontend import say, waiting
from p2ptrain.protocol.manifest import Settings
from p2ptrain.trainer.process.messages import Setup

if TYPE_CHECKING:
    from p2ptrain.trainer.solo import StudyResult


class TaskVariant(Struct, frozen=True):
    """One combination of settings. `label` is the first varied setting's value; `panel` names the rest."""

    label: str
    panel: str
    settings: Settings


class VariantResult(Struct, frozen=True, kw_only=True):
    """A variant's runs, one per seed, and their means."""

    label: str
    panel: str
    lr: float | None
    held_out_accuracy: float
    held_out_loss: float
    test_accuracy: float
    train_accuracy: float
    test_loss: float
    train_loss: float
    samples_per_s: float
    runs: list[StudyResult]


def train_variants(
    task: str, variants: list[TaskVariant], steps: int | None, epochs: int, seeds: int, **hardware: Any
) -> list[VariantResult]:
    """Check all variants, then train each with every seed. Equivalent variants are trained only once."""
    from p2ptrain.trainer import solo

    cache: dict[Any, StudyResult] = {}

    def run(variant: TaskVariant, seed: int) -> StudyResult:
        rate = solo.check(task, variant.settings)
        effective = variant.settings if rate is None else variant.settings | {"lr": rate}
        key = (seed, *sorted(effective.items()))
        if key not in cache:
            setup = Setup(task=task, task_config=variant.settings, seed=seed, steps=steps or 0, **hardware)
            cache[key] = solo.train(setup, epochs)
        return replace(cache[key], settings=variant.settings)

    for variant in variants:
        solo.check(task, variant.settings)
    results: list[VariantResult] = []
    for count, variant in enumerate(variants, 1):
        what = " ".join(part for part in (variant.label, variant.panel) if part)
        try:
            with waiting(f"training {count} of {len(variants)}: {what}"):
                results.append(_summary(variant, [run(variant, seed) for seed in range(seeds)]))
        except KeyboardInterrupt:
            if not results:
                raise
            say(f"interrupted: {len(results)} of {len(variants)} were trained")
            break
        say(f"{count} of {len(variants)}: {what}: {score_text(results[-1])}")
    return results


def _summary(variant: TaskVariant, runs: list[StudyResult]) -> VariantResult:
    return VariantResult(
        label=variant.label,
        panel=variant.panel,
        lr=runs[0].lr,
        held_out_accuracy=mean(run.held_out_accuracy for run in runs),
        held_out_loss=mean(run.held_out_loss for run in runs),
        test_accuracy=mean(run.test_accuracy for run in runs),
        train_accuracy=mean(run.train_accuracy for run in runs),
        test_loss=mean(run.test_loss for run in runs),
        train_loss=mean(run.train_loss for run in runs),
        samples_per_s=mean(run.samples_per_s for run in runs),
        runs=runs,
    )


def score_text(summary: VariantResult) -> str:
    """Format the validation accuracy and its spread over seeds, or the loss if there is no accuracy."""
    accuracies = [run.held_out_accuracy for run in summary.runs]
    if isnan(summary.held_out_accuracy):
        return f"loss {number(summary.held_out_loss)}"
    spread = f" ± {100 * stdev(accuracies):.1f}" if len(accuracies) > 1 else ""
    return f"{percent(summary.held_out_accuracy)}{spread}"
