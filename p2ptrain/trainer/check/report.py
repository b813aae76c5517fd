"""`task check`: finds what is wrong with a task and measures what it costs."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from msgspec import Struct

from p2ptrain import __version__
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.trainer.check import definition, training
from p2ptrain.trainer.check.context import CheckContext, TaskFinding
from p2ptrain.trainer.device import choose, describe
from p2ptrain.trainer.task import package_of

UNUSABLE = ("broken", "skipped")
"""Checks that depend on a check in one of these states are skipped."""


class TaskCheck(NamedTuple):
    """One check. `needs` names the checks that must pass first."""

    name: str
    run: Callable[[CheckContext], str]
    needs: tuple[str, ...] = ()


CHECKS = (
    TaskCheck("task", definition.check_task),
    TaskCheck("config", definition.check_config, ("task",)),
    TaskCheck("model", definition.check_model, ("config",)),
    TaskCheck("size", definition.check_size, ("model",)),
    TaskCheck("train data", partial(definition.check_split, split="train"), ("config",)),
    TaskCheck("test data", partial(definition.check_split, split="test"), ("config",)),
    TaskCheck("division", definition.check_partition, ("train data", "test data")),
    TaskCheck("loss", training.check_loss, ("model", "division")),
    TaskCheck("layers", training.check_layers, ("loss",)),
    TaskCheck("gradient", training.check_gradient, ("loss",)),
    TaskCheck("optimizer", training.check_optimizer, ("gradient",)),
    TaskCheck("learning", training.check_learning, ("optimizer",)),
    TaskCheck("evaluation", training.check_evaluation, ("loss",)),
    TaskCheck("seed", training.check_seed, ("size", "optimizer", "evaluation")),
    TaskCheck("resume", training.check_resume, ("seed",)),
    TaskCheck("weights", training.check_weights, ("learning", "seed")),
    TaskCheck("sample", training.check_sample, ("model",)),
    TaskCheck("speed", training.check_speed, ("seed",)),
)


class TaskProfile(Struct, frozen=True, kw_only=True):
    """What a task costs on this computer, and the values that must match between peers.

    megabytes: sent per round by each codec (10^6 bytes).
    memory_bytes: used by this process, or on the GPU if there is one.
    train_digest, test_digest: digests of a sample of each split.
    """

    device: str
    parameters: int = 0
    layers: int = 0
    megabytes: dict[str, float] = {}
    samples_per_s: float | None = None
    memory_bytes: int | None = None
    task: str = ""
    version: str = ""
    package: str = ""
    package_version: str = ""
    package_sha256: str = ""
    p2ptrain: str = __version__
    train_examples: int = 0
    train_digest: str = ""
    test_examples: int = 0
    test_digest: str = ""


class CheckReport(Struct, frozen=True):
    reference: str
    findings: tuple[TaskFinding, ...]
    figures: TaskProfile

    @property
    def broken(self) -> bool:
        return any(finding.state == "broken" for finding in self.findings)


def check(
    reference: str,
    settings: Settings | None = None,
    device: str = "auto",
    on_finding: Callable[[TaskFinding], None] = lambda _: None,
) -> CheckReport:
    """Run all checks on a task, which takes a few seconds.

    Args:
        reference: the task's name, or `package.module:attribute`.
        settings: overrides of its config.
        device: as in the user's settings. Raises ConfigError if it is unavailable.
        on_finding: called with each finding as soon as it is made.
    """
    ctx = CheckContext(reference, settings or {}, choose(device))
    findings: list[TaskFinding] = []
    with ctx.randomness.borrowed():
        for step in CHECKS:
            for finding in _run_check(step, ctx, {one.name for one in findings if one.state in UNUSABLE}):
                findings.append(finding)
                on_finding(finding)
    return CheckReport(reference, tuple(findings), _profile(ctx))


def _run_check(step: TaskCheck, ctx: CheckContext, unusable: set[str]) -> list[TaskFinding]:
    missing = [need for need in step.needs if need in unusable]
    if missing:
        return [TaskFinding(step.name, "skipped", f"skipped: `{missing[0]}` must pass first")]
    ctx.notes.clear()
    try:
        found = TaskFinding(step.name, "ok", step.run(ctx))
    except P2PTrainError as error:
        return [TaskFinding(step.name, "broken", error.message, error.hint)]
    return [found, *(TaskFinding(step.name, "note", message, fix) for message, fix in ctx.notes)]


def _profile(ctx: CheckContext) -> TaskProfile:
    known = ctx.figures
    shown = {name: known[name] for name in TaskProfile.__struct_fields__ if name in known}
    if hasattr(ctx, "task"):
        package = package_of(ctx.reference)
        shown |= {
            "task": ctx.task.name,
            "version": ctx.task.version,
            "package": package.name,
            "package_version": package.version,
            "package_sha256": package.sha256,
        }
    return TaskProfile(device=describe(ctx.device), **shown)
