"""`bench`: compare p2ptrain's speed with plain baselines on this computer, and measure how it scales."""

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from msgspec import Struct

from p2ptrain import strategies
from p2ptrain._bench.tables import codec_table, speedup_table, throughput_table, training_table
from p2ptrain._bench.throughput import STEP_S, SYNTHETIC, ImageThroughput, throughput
from p2ptrain.cli._common import plots
from p2ptrain.cli._common.context import simulation_manifest
from p2ptrain.cli._common.options import (
    DURATION,
    NATURAL,
    POSITIVE,
    RATE,
    any_set_option,
    data_option,
    strategy_option,
    strategy_set_option,
)
from p2ptrain.cli._common.output import json_option, print_result, say
from p2ptrain.cli._common.output import table as table
from p2ptrain.cli._common.progress import waiting
from p2ptrain.cli._computer.bench.gpu_report import gpu
from p2ptrain.cli._computer.bench.language_model import measure_text
from p2ptrain.cli._tasks import simulated
from p2ptrain.control.formatting import human_bytes as human_bytes
from p2ptrain.control.formatting import number as number
from p2ptrain.control.formatting import percent as percent
from p2ptrain.planning import cost_model as cost_model
from p2ptrain.protocol.manifest import AUTO
from p2ptrain.protocol.types import plural
from p2ptrain.sim.scenario import TOY, Scenario
from p2ptrain.trainer.process.messages import Setup as Setup
from p2ptrain.trainer.task import find as find

if TYPE_CHECKING:
    from p2ptrain._bench.codecs import CodecSpeed as CodecSpeed
    from p2ptrain._bench.training import TrainingSpeed as TrainingSpeed
    from p2ptrain.sim.scale_speedup import ScaleResults
    from p2ptrain.sim.speedup import SpeedupResults


MB = 1_000_000
MODELS = ("cnn", "resnet20", "resnet50")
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

    With --like, each swarm runs once per seed, and its speedup is read off one computer's curve of test
    losses, which is measured once and cached.
    """
    if plot is not None:
        plots.check(plot)
    _check_together(task, peers, options)
    options = simulated.with_defaults(task, options)
    scenario = _scenario(task, options)
    figures: ImageThroughput | SpeedupResults | ScaleResults
    lines: dict[str, Any]
    with waiting("measuring") as activity:

        def on_progress(words: str) -> None:
            activity.what = f"measuring: {words}"

        if options["like"]:
            from p2ptrain.cli._computer.bench import scale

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


@bench.command("transfer", epilog="\b\nExample:\n  p2ptrain bench transfer --size 10 --rounds 1")
@click.option("--size", type=click.IntRange(1, 4096), default=100, show_default=True, help="MB per transfer.")
@click.option("--rounds", type=click.IntRange(1, 1000), default=5, show_default=True, help="Timed rounds.")
@json_option
def bench_transfer(size: int, rounds: int, json_file: str | None) -> None:
    """Compare weight transfers with a plain TLS 1.3 socket, directly and through a relay."""
    from p2ptrain._bench.transfer import measure

    with waiting("measuring"), tempfile.TemporaryDirectory(prefix="p2ptrain-bench-") as folder:
        figures = measure(Path(folder), size * MB, rounds)
    lines = [
        f"plain socket  {figures.blocking_tls_mb_s:.0f} MB/s, TLS 1.3, data discarded",
        f"GET           {figures.get_mb_s:.0f} MB/s, discarded; {figures.cpu_s_per_gb:.2f} CPU s/GB",
        f"ratio         {figures.get_over_blocking_tls:.2f}",
        f"fetch         {figures.fetch_mb_s:.0f} MB/s, verified chunk by chunk and written to disk",
        f"relay         {figures.relay_mb_s:.0f} MB/s, a GET through a relay in a third process",
        f"ratio         {figures.relay_splice_over_blocking_tls:.2f}",
    ]
    _print_medians(figures, rounds, f"{size} MB between processes", lines, json_file)


def _print_medians(figures: Struct, rounds: int, what: str, lines: list[str], json_file: str | None) -> None:
    if json_file != "-":
        say(f"{plural(rounds, 'round')} of {what}, medians:")
    print_result(figures, "\n".join(lines), json_file, is_costly=True)


@bench.command("ring", epilog="\b\nExample:\n  p2ptrain bench ring --size 1 --rounds 1")
@click.option("--peers", type=click.IntRange(2, 16), default=4, show_default=True, help="Ring size.")
@click.option("--size", type=click.IntRange(1, 4096), default=10, show_default=True, help="MB of weights.")
@click.option(
    "--mbit",
    type=click.FloatRange(0, 100_000),
    default=50.0,
    show_default=True,
    help="Link speed in Mbit/s; 0: unlimited.",
)
@click.option("--rounds", type=click.IntRange(1, 1000), default=3, show_default=True, help="Timed rounds.")
@json_option
def bench_ring(peers: int, size: int, mbit: float, rounds: int, json_file: str | None) -> None:
    """Compare ring all-reduce with a parameter server, at a given link speed."""
    from p2ptrain._bench.ring import measure

    with waiting("measuring"):
        figures = measure(peers, size * MB, mbit, rounds)
    lines = [
        f"ring      {figures.ring_s:.2f} s, {figures.bytes_over_least:.4f} times the minimum traffic",
        f"server    {figures.server_s:.2f} s, {figures.ring_over_server:.2f} times as long",
        f"streamed  {figures.streamed_s:.2f} s, {figures.ring_over_streamed:.2f} times as long",
        f"bit-identical results: {'yes' if figures.identical else 'NO'}",
    ]
    _print_medians(figures, rounds, f"{size} MB among {peers} peers", lines, json_file)


@bench.command(
    epilog="\b\nExamples:\n  p2ptrain bench train --task text\n"
    "  p2ptrain bench train --model cnn --seconds 10 --rounds 1"
)
@click.option("--task", type=click.Choice(["text"]), help="Train a language model instead of image models.")
@click.option("--set", "settings", multiple=True, metavar="NAME=VALUE", help="Change a setting of `text`.")
@click.option("--data", type=click.Path(exists=True, resolve_path=True), help="[default: random text]")
@click.option("--strategy", help="For `text`.  [default: as the plan chooses]")
@click.option("--no-compile", is_flag=True, default=None, help="For `text`: compile neither loop.")
@click.option("--members", type=click.IntRange(1, 16), help="For `text`.  [default: 2; 1 on a GPU]")
@click.option("--steps", type=click.IntRange(0), help="Of the daemons, for `text`; 0: none.  [default: 48]")
@click.option(
    "--model",
    "models",
    multiple=True,
    type=click.Choice(MODELS),
    help="Models to train.  [default: cnn and resnet20; resnet50 on a GPU]",
)
@click.option(
    "--seconds", type=click.FloatRange(1, 3600), default=20.0, show_default=True, help="Turn length."
)
@click.option("--rounds", type=click.IntRange(1, 1000), default=3, show_default=True, help="Number of turns.")
@click.option("--device", default="auto", show_default=True, help="Device to train on.")
@click.option(
    "--precision",
    type=click.Choice(["f32", "bf16"]),
    help="[default: for text the fastest; else bf16 on a GPU]",
)
@json_option
def train(json_file: str | None, task: str | None, models: tuple[str, ...], **options: Any) -> None:
    """Compare training speed with plain PyTorch loops.

    Two daemons that exchange weights take turns with two plain loops. The images are random, so only
    throughput is measured.

    With --task text it also prints peak memory, and checks the device's results against the CPU's. The
    size is 125m on a GPU, and 5m on a CPU.
    """
    from p2ptrain._bench.training import TrainingBenchmark, measure, workloads

    names = "settings", "data", "strategy", "members", "steps", "no_compile"
    of_text = {name: options.pop(name) for name in names}
    if task and not models:
        return _train_text(json_file, **of_text, **options)
    if task or any(value not in (None, ()) for value in of_text.values()):
        raise click.UsageError("--model is for images; --set, --data and their like need --task text")
    done = {}
    for workload in workloads(models, **options):
        say(f"{workload.name}: {workload.rounds} turns of {workload.seconds:.0f} s for daemons and for loops")
        with waiting("measuring"), tempfile.TemporaryDirectory(prefix="p2ptrain-bench-") as folder:
            done[workload.name] = measure(Path(folder), workload)
    figures = TrainingBenchmark(min(speed.over_plain_loop for speed in done.values()), done)
    print_result(figures, training_table(done), json_file, is_costly=True)
    return None


def _train_text(json_file: str | None, settings: tuple[str, ...], **options: Any) -> None:
    from p2ptrain._bench.text import format_result

    with waiting("measuring") as activity:
        figures = measure_text(settings, options, activity)
    print_result(figures, format_result(figures), json_file, is_costly=True)


@bench.command("codecs", epilog="\b\nExample:\n  p2ptrain bench codecs --size 20 --rounds 1")
@click.option("--size", type=click.IntRange(1, 65536), default=100, show_default=True, help="MB of weights.")
@click.option("--rounds", type=click.IntRange(1, 1000), default=5, show_default=True, help="Timed rounds.")
@click.option("--device", default="auto", show_default=True, help="Device that holds the weights.")
@json_option
def bench_codecs(size: int, rounds: int, device: str, json_file: str | None) -> None:
    """Compare each codec's speed with plain memory copies."""
    from p2ptrain._bench.codecs import measure
    from p2ptrain.trainer.device import choose

    with waiting("measuring"):
        figures = measure(size * MB // 4, choose(device), rounds)
    copy = f"copy    {figures.copy_gb_s:.2f} GB/s, {figures.new_copy_gb_s:.2f} GB/s into new memory"
    lines = [codec_table(figures.codecs), copy]
    _print_medians(figures, rounds, f"{size} MB of f32 on {figures.device}", lines, json_file)
