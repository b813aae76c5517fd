"""Inputs for `doctor`'s checks, and assertions on its findings."""

from p2ptrain.control.api import Finding
from p2ptrain.trainer.process.hardware import ProbeResult, ProbeStep

CPU = "CPU, 2 threads"

WITHOUT = ProbeResult(ProbeStep.DATA, "2.13.0+cpu", chosen=CPU)

CUDA = ProbeResult(ProbeStep.DATA, "2.13.0", cuda="12.8", chosen=CPU)


def of(findings: tuple[Finding, ...], name: str) -> Finding:
    return next(one for one in findings if one.name == name)


def assert_problem(finding: Finding, state: str, seen: str, repair: str = "") -> None:
    """Assert a finding's state and key terms, and that it suggests a repair."""
    assert finding.state == state
    assert seen in finding.seen
    assert finding.repair
    assert repair in finding.repair
