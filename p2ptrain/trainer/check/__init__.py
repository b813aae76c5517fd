"""`task check`: finds what is wrong with a task and measures what it costs."""

from collections.abc import Callable
from typing import NamedTuple

from msgspec import Struct

from p2ptrain import __version__
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.trainer.check import definition, learning, reproducibility
from p2ptrain.trainer.check.context import Bench
from p2ptrain.trainer.check.context import Finding as Finding
from p2ptrain.trainer.device import choose, describe
from p2ptrain.trainer.task import package_of

UNUSABLE = ("broken", "skipped")
"""Checks that depend on a check in one of these states are skipped."""


class Part(NamedTuple):
    """One check. `needs` names the checks that must pass first."""

    name: str
    run: Callable[[Bench], str]
    needs: tuple[str, ...] = ()


PARTS = (
    Part("task", definition.check_task),
    Part("config", definition.check_config, ("task",)),
    Part("model", definition.check_model, ("config",)),
    Part("size", definition.check_travel, ("model",)),
    Part("train data", definition.check_train_data, ("config",)),
    Part("test data", definition.check_test_data, ("config",)),
    Part("division", definition.check_division, ("train data", "test data")),
    Part("loss", learning.check_loss, ("model", "division")),
    Part("layers", learning.check_layers, ("loss",)),
    Part("gradient", learning.check_gradient, ("loss",)),
    Part("optimizer", learning.check_optimizer, ("gradient",)),
    Part("learning", learning.check_learning, ("optimizer",)),
    Part("evaluation", reproducibility.check_evaluation, ("loss",)),
    Part("seed", reproducibility.check_seed, ("size", "optimizer", "evaluation")),
    Part("resume", reproducibility.check_resume, ("seed",)),
    Part("weights", reproducibility.check_weights, ("learning", "seed")),
    Part("sample", reproducibility.check_sample, ("model",)),
    Part("speed", reproducibility.check_speed, ("seed",)),
)


class Figures(Struct, frozen=True, kw_only=True):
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


class Checked(Struct, frozen=True):
    reference: str
    findings: tuple[Finding, ...]
    figures: Figures

    @property
    def broken(self) -> bool:
        return any(finding.state == "broken" for finding in self.findings)


def check(
    reference: str,
    settings: Settings | None = None,
    device: str = "auto",
    on_finding: Callable[[Finding], None] = lambda _: None,
) -> Checked:
    """Run all checks on a task, which takes a few seconds.

    Args:
        reference: the task's name, or `package.module:attribute`.
        settings: overrides of its config.
        device: as in the user's settings. Raises ConfigError if it is unavailable.
        on_finding: called with each finding as soon as it is made.
    """
    ctx = Bench(reference, settings or {}, choose(device))
    findings: list[Finding] = []
    with ctx.randomness.borrowed():
        for step in PARTS:
            for finding in _look(step, ctx, {one.name for one in findings if one.state in UNUSABLE}):
                findings.append(finding)
                on_finding(finding)
    return Checked(reference, tuple(findings), _figures(ctx))


def _look(step: Part, ctx: Bench, unusable: set[str]) -> list[Finding]:
    missing = [need for need in step.needs if need in unusable]
    if missing:
        return [Finding(step.name, "skipped", f"skipped: `{missing[0]}` must pass first")]
    ctx.notes.clear()
    try:
        found = Finding(step.name, "ok", step.run(ctx))
    except P2PTrainError as error:
        return [Finding(step.name, "broken", error.message, error.hint)]
    return [found, *(Finding(step.name, "note", message, fix) for message, fix in ctx.notes)]


def _figures(ctx: Bench) -> Figures:
    known = ctx.figures
    shown = {name: known[name] for name in Figures.__struct_fields__ if name in known}
    if hasattr(ctx, "task"):
        package = package_of(ctx.reference)
        shown |= {
            "task": ctx.task.name,
            "version": ctx.task.version,
            "package": package.name,
            "package_version": package.version,
            "package_sha256": package.sha256,
        }
    return Figures(device=describe(ctx.device), **shown)
