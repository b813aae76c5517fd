"""`bench gpu`: runs `doctor` and `bench train --task text`, and prints one block for an issue."""

import platform
from typing import TYPE_CHECKING, Any

import click

from p2ptrain.cli.commands.bench.language_model import measure_text
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import parse_settings
from p2ptrain.cli.common.output import Exit, json_option, print_result, say
from p2ptrain.cli.common.progress import waiting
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

TURNS = 3


@click.command(epilog="\b\nExamples:\n  p2ptrain bench gpu\n  p2ptrain bench gpu --set size=40m")
@click.option("--set", "settings", multiple=True, metavar="NAME=VALUE", help="Change a setting of `text`.")
@click.option(
    "--seconds", type=click.FloatRange(1, 3600), default=10.0, show_default=True, help="Turn length."
)
@click.option("--steps", type=click.IntRange(0), help="Steps of the daemon; 0: none.  [default: 48]")
@json_option
@pass_home
def gpu(home: Home, /, settings: tuple[str, ...], json_file: str | None, **options: Any) -> None:
    """Check that your GPU trains rightly, and how fast.

    This trains a GPT on random text, with your settings for the device, the precision and compiling. It
    compares the results with the CPU's, and the speed with a plain PyTorch loop and with the plan. It prints
    one block to paste into an issue, also if a step fails. Nothing is sent anywhere.
    """
    from p2ptrain.daemon.doctor.diagnosis import diagnose
    from p2ptrain.system.server_install import require_torch

    require_torch()
    parse_settings(settings)
    training = load_config(home.config).training
    if daemon_status(home) is not None:
        raise ConfigError("p2ptrain is running, and would share the GPU", "run `p2ptrain stop` first")
    with waiting("waiting for torch and the GPU"):
        findings = _examine(training)
    figures = None
    if any(one.state == "failure" for one in findings):
        verdict = Finding("training", "failure", "not tried, because of the failure above")
    else:
        figures, verdict = _train(training, settings, options)

    shared = diagnose((*findings, verdict)).findings
    system = _system()
    result = {"system": system, "findings": shared, "training": figures}
    print_result(result, _block(system, shared, figures), json_file, is_costly=True)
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
    training: TrainingSettings, settings: tuple[str, ...], options: dict[str, Any]
) -> tuple[TextBenchmark | None, Finding]:
    """Return the figures, unless training failed, and what they say about the GPU."""
    with waiting("loading torch", at_once=True) as activity:
        try:
            from p2ptrain.trainer.device import choose_all

            device = choose_all(training.device)[0]
            own = {"device": str(device), "precision": training.precision, "no_compile": not training.compile}
            figures = measure_text(settings, options | own | {"members": 1, "rounds": TURNS}, activity)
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


def _block(system: str, findings: tuple[Finding, ...], figures: TextBenchmark | None) -> str:
    """Return a Markdown code block, without the user's folder or public addresses."""
    from p2ptrain.daemon.doctor.diagnosis import redact

    lines = [system]
    for one in findings:
        lines.append(f"{one.state:<8}{one.name:<9}{one.seen}")
        if one.repair:
            lines.append(f"{'':<17}fix: {one.repair}")
    if figures is not None:
        from p2ptrain.bench.text import format_result

        lines += ["", *redact(format_result(figures)).splitlines()]
    return "\n".join(["```text", *(clean(line, LINE_CHARS_MAX) for line in lines), "```"])
