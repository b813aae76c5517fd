"""`bench gpu`: runs `doctor` and a short benchmark, and prints one block for an issue, line by line."""

import platform
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import parse_settings
from p2ptrain.cli.common.output import Exit, json_option, say, write_json
from p2ptrain.cli.common.progress import status_line_hidden, waiting
from p2ptrain.control.api import Finding
from p2ptrain.home.config import TrainingSettings, load_config
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import LINE_CHARS_MAX
from p2ptrain.operations.home import daemon_status
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean
from p2ptrain.system.installation import source_url
from p2ptrain.trainer.process.hardware import ProbeRequest

if TYPE_CHECKING:
    from p2ptrain.bench.text import TextBenchmark


@click.command(epilog="\b\nExamples:\n  p2ptrain bench gpu\n  p2ptrain bench gpu --set size=40m")
@click.option("--set", "settings", multiple=True, metavar="NAME=VALUE", help="Change a setting of `text`.")
@click.option(
    "--seconds", type=click.FloatRange(1, 3600), default=10.0, show_default=True, help="Of each timing."
)
@click.option("--steps", type=click.IntRange(0), default=0, help="Then also time so many steps of a daemon.")
@json_option
@pass_home
def gpu(home: Home, /, settings: tuple[str, ...], json_file: str | None, **options: Any) -> None:
    """Check that your GPU trains rightly, and how fast.

    This trains the GPT that a group's plan would choose, on random text and within the memory of an 8 GB GPU.
    It compares the results with the CPU's, and the speed with a plain PyTorch loop and with the plan. It ends
    within five minutes, and prints one block to paste into an issue, also if a step fails. Nothing is sent.
    """
    from p2ptrain.daemon.doctor.diagnosis import diagnose, redact
    from p2ptrain.system.server_install import require_torch

    began = time.monotonic()
    require_torch()
    parse_settings(settings)
    training = load_config(home.config).training
    if daemon_status(home) is not None:
        raise ConfigError("p2ptrain is running, and would share the GPU", "run `p2ptrain stop` first")

    def show(text: str, *, is_own: bool = False) -> None:
        """Print lines of the block, without the user's folder or public addresses."""
        if json_file != "-":
            with status_line_hidden():
                for line in (text if is_own else redact(text)).splitlines():
                    click.echo(clean(line, LINE_CHARS_MAX))

    show("```text")
    show(system := _system(), is_own=True)  # a driver's version looks like an address
    with waiting("waiting for torch and the GPU"):
        findings = diagnose(tuple(_examine(training))).findings
    show("\n".join(map(_described, findings)), is_own=True)
    figures = None
    if any(one.state == "failure" for one in findings):
        verdict = Finding("training", "failure", "not tried, because of the failure above")
    else:
        figures, verdict = _train(training, options | {"settings": settings}, began, show)
    (verdict,) = diagnose((verdict,)).findings
    show(f"{_described(verdict)}\n```", is_own=True)

    if json_file is not None:
        write_json({"system": system, "findings": (*findings, verdict), "training": figures}, json_file)
    say(f"please paste this into a new issue, as a `GPU report`, at {source_url() or 'the repository'}")
    if verdict.state == "failure":
        raise click.exceptions.Exit(Exit.FAILED)


def _examine(training: TrainingSettings) -> list[Finding]:
    """Run the checks of `doctor` that bear on training. The others name the user's swarms and network."""
    from p2ptrain.daemon.doctor import computer
    from p2ptrain.daemon.doctor import gpu as graphics

    probed = graphics.TorchProbe(ProbeRequest(training.device)).finish()
    found = graphics.gpu(graphics.find_cards(), probed, training.device)
    return [computer.versions(), computer.memory(), found]


def _train(
    training: TrainingSettings, options: dict[str, Any], began: float, show: Callable[[str], None]
) -> tuple[TextBenchmark | None, Finding]:
    """Return the figures, unless training failed, and what they say about the GPU."""
    with waiting("loading torch", at_once=True) as activity:
        try:
            from p2ptrain.bench import gpu as benchmark
            from p2ptrain.bench.text import TextWorkload
            from p2ptrain.trainer.device import choose_all

            device = choose_all(training.device)[0]
            workload = TextWorkload(
                data=None,
                strategy=None,
                device=str(device),
                precision=training.precision,
                members=1,
                rounds=1,
                no_compile=not training.compile,
                **options,
            )
            with tempfile.TemporaryDirectory(prefix="p2ptrain-bench-") as folder:
                figures = benchmark.measure(
                    Path(folder), workload, began, show, lambda what: setattr(activity, "what", what)
                )
        except Exception as error:  # noqa: BLE001 - what goes wrong on an untried GPU is the report
            stage = activity.what.partition(",")[0]
            return None, Finding(
                "training", "failure", f"while {stage}: {'; '.join(str(error).splitlines())}"
            )
    if not figures.agrees_with_cpu:
        return figures, Finding("training", "failure", "its results differ from float32 on the CPU")
    if device.type == "cpu":
        return figures, Finding("training", "warning", "no GPU was checked: these figures are the CPU's")
    return figures, Finding("training", "ok", "the GPU trains, and its results agree with the CPU's")


def _system() -> str:
    from p2ptrain.cli.commands.version import package_version
    from p2ptrain.daemon.doctor.gpu import find_cards

    cards = find_cards()
    triton = package_version("triton") or package_version("triton-windows")
    driver = f"NVIDIA driver {cards.driver} for CUDA {cards.cuda}" if cards.driver else "no NVIDIA driver"
    return f"{platform.platform()}; {driver}; {f'Triton {triton}' if triton else 'no Triton'}"


def _described(finding: Finding) -> str:
    line = f"{finding.state:<8}{finding.name:<9}{finding.seen}"
    return f"{line}\n{'':<17}fix: {finding.repair}" if finding.repair else line
