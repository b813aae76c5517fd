"""`bench`: compare p2ptrain's speed with plain baselines on this computer, and measure how it scales."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2ptrain.bench.tables import speedup_table, throughput_table
from p2ptrain.bench.throughput import STEP_S, SYNTHETIC, ImageThroughput, throughput
from p2ptrain.cli.commands.bench.gpu_report import gpu
from p2ptrain.cli.commands.bench.language_model import measure_text
from p2ptrain.cli.common import plots, simulated
from p2ptrain.cli.common.context import simulation_manifest
from p2ptrain.cli.common.options import (
    DURATION,
    NATURAL,
    POSITIVE,
    RATE,
    any_set_option,
    data_option,
    strategy_option,
    strategy_set_option,
)
from p2ptrain.cli.common.output import json_option, outputs, print_result
from p2ptrain.cli.common.progress import waiting
from p2ptrain.node import strategies
from p2ptrain.protocol.manifest import AUTO
from p2ptrain.sim.scenario import TOY, Scenario

if TYPE_CHECKING:
    from p2ptrain.sim.scale_speedup import ScaleResults
    from p2ptrain.sim.speedup import SpeedupResults


PEERS_MAX = 256
SPEEDUP_AXIS = "times as fast as one computer"

EPILOG = """\b
Examples:
  p2ptrain bench together mnist --peers 1,2,4,8,16 --upload 20Mbit --plot mnist.svg
  p2ptrain bench together text --data book.txt --like 125M --peers 8 --steps 1500
  p2ptrain bench together digits --peers 1,4 --target-loss 0.4 --seeds 1
  p2ptrain bench together imagenet_synthetic --set model=vgg16 --upload 1Gbit
"""


def _parse_sizes(_: click.Context, __: click.Parameter, text: str) -> list[int]:
    words = text.replace(",", " ").split()
    if not words or not all(
        word.isdecimal() and len(word) < 9 and 1 <= int(word) <= PEERS_MAX for word in words
    ):
        raise click.BadParameter(f"give numbers from 1 to {PEERS_MAX}, such as 1,2,4")
    return sorted(set(map(int, words)))


@click.group(commands=[gpu])
def bench() -> None:
    """Benchmark this computer, and measure the speedup from adding more."""


@bench.command(epilog=EPILOG)
@click.argument("task")
@click.option("--peers", default="1,2,4,8,16", show_default=True, callback=_parse_sizes, help="Swarm sizes.")
@strategy_option
@click.option(
    "--target-loss", type=float, help="Test loss to reach.  [default: the baseline's after --steps]"
)
@click.option(
    "--steps",
    type=POSITIVE,
    default=3000,
    show_default=True,
    help="Steps for the baseline; with --like, per peer.",
)
@click.option("--seeds", type=POSITIVE, default=3, show_default=True, help="Runs to take the median of.")
@click.option("--seed", type=NATURAL, help="With --like: run only this seed.")
@click.option(
    "--upload", type=RATE, default="20Mbit", show_default=True, help="Upload speed per peer; 0: unlimited."
)
@click.option("--latency", type=DURATION, default="50ms", show_default=True, help="One-way latency.")
@click.option(
    "--step-time", type=DURATION, help="Time per step.  [default: 100ms; imagenet_synthetic: measured]"
)
@simulated.member_options
@simulated.like_options
@any_set_option
@strategy_set_option
@click.option("--synchronous", is_flag=True, help="Also measure synchronous training with no network cost.")
@click.option("--plot", type=click.Path(dir_okay=False, path_type=Path), help="Plot the result to this file.")
@data_option
@json_option
def together(task: str, peers: list[int], plot: Path | None, json_file: str | None, **options: Any) -> None:
    """Measure the speedup for several swarm sizes, as the virtual time to reach a target loss.

    The baseline is one computer with all the data and the best of several learning rates. Swarms use the
    task's own learning rate. For imagenet_synthetic, this compares the images per second of a parameter
    server and a ring instead.

    A speedup is read off one computer's curve of test losses, which is measured once and cached. With --like,
    there is no target, and each swarm runs once per seed.
    """
    if plot is not None:
        plots.claim(plot)
    _check_together(task, peers, options)
    options = simulated.with_defaults(task, options)
    scenario = _scenario(task, options)
    figures: ImageThroughput | SpeedupResults | ScaleResults
    lines: dict[str, Any]
    with waiting("measuring") as activity:

        def on_progress(words: str) -> None:
            activity.what = f"measuring: {words}"

        if options["like"]:
            from p2ptrain.cli.commands.bench import scale

            figures = scale.measure(scenario, peers, options, on_progress)
            text, axis = scale.describe(figures), SPEEDUP_AXIS
            title = scale.title(task, scenario.like, scenario.faults.upload)
            lines = {"ideal": peers, options["strategy"]: [row.speedup for row in figures.rows]}
        elif task == SYNTHETIC:
            figures = throughput(scenario, peers, options["step_time"])
            text, lines = throughput_table(figures), figures.images_per_s
            title, axis = f"{figures.model}, an exchange after every step", "images per second"
        else:
            from p2ptrain.sim.speedup import Benchmark

            benchmark = Benchmark(scenario, options["seeds"], options["target_loss"], on_progress)
            figures = benchmark.measure(peers, synchronous=options["synchronous"])
            text = speedup_table(figures)
            lines = {"ideal": peers, options["strategy"]: [row.speedup for row in figures.rows]}
            lines["synchronous, no network"] = [row.synchronous for row in figures.rows]
            title, axis = f"{task}: time to the same test loss", SPEEDUP_AXIS
    print_result(figures, text, json_file, is_costly=True)
    if plot is not None:
        with outputs().writing(plot):
            plots.draw_scaling(plot, title, axis, peers, lines)


def _check_together(task: str, peers: list[int], options: dict[str, Any]) -> None:
    for count in peers:
        simulated.check_members(options, count)
    if not options["like"] and options["seed"] is not None:
        raise click.BadParameter("needs --like; use --seeds", param_hint="--seed")
    if options["like"] and (options["synchronous"] or options["target_loss"] is not None):
        raise click.BadParameter("leave out --synchronous and --target-loss", param_hint="--like")
    if options["like"] and task in (SYNTHETIC, TOY):
        raise click.BadParameter(f"`{task}` has no curve of losses; try `text`", param_hint="--like")


def _scenario(task: str, options: dict[str, Any]) -> Scenario:
    manifest = simulation_manifest(task, options, codec=AUTO, steps=options["steps"])
    strategies.settings(strategies.load(manifest.strategy), manifest)  # report typos before the baseline runs
    step_s = options["step_time"] or STEP_S
    scenario = Scenario(manifest=manifest, peers=1, for_s=0.0, step_s=step_s, checks=False)
    return simulated.with_members(scenario, options)


@bench.command(epilog="\b\nExample:\n  p2ptrain bench train --task text")
@click.option(
    "--task", type=click.Choice(["text"]), default="text", expose_value=False, help="What to train."
)
@click.option("--set", "settings", multiple=True, metavar="NAME=VALUE", help="Change a setting of `text`.")
@click.option("--data", type=click.Path(exists=True, resolve_path=True), help="[default: random text]")
@click.option("--strategy", help="[default: as the plan chooses]")
@click.option("--no-compile", is_flag=True, default=None, help="Compile neither loop.")
@click.option("--members", type=click.IntRange(1, 16), help="[default: 2; 1 on a GPU]")
@click.option("--steps", type=click.IntRange(0), help="Of the daemons; 0: none.  [default: 48]")
@click.option(
    "--seconds", type=click.FloatRange(1, 3600), default=20.0, show_default=True, help="Turn length."
)
@click.option("--rounds", type=click.IntRange(1, 1000), default=3, show_default=True, help="Number of turns.")
@click.option("--device", default="auto", show_default=True, help="Device to train on.")
@click.option("--precision", type=click.Choice(["f32", "bf16"]), help="[default: the fastest]")
@json_option
def train(json_file: str | None, settings: tuple[str, ...], **options: Any) -> None:
    """Compare a language model's training speed with a plain PyTorch loop's.

    It also prints peak memory, and checks the device's results against the CPU's. The size is 125m on a
    GPU, and 5m on a CPU.
    """
    from p2ptrain.bench.text import format_result

    with waiting("measuring") as activity:
        figures = measure_text(settings, options, activity)
    print_result(figures, format_result(figures), json_file, is_costly=True)
