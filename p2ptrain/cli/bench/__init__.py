"""`bench`: how fast this computer is at what p2ptrain does, beside the best that is possible here.

`bench together`: how much faster a task gets with each computer that joins.
"""

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from msgspec import Struct

from p2ptrain.cli import plots
from p2ptrain.cli.context import completed, data_option, look_here, short_name
from p2ptrain.cli.options import DURATION, POSITIVE, RATE, SET_HELP, SHARE, make_manifest, settings_of
from p2ptrain.cli.output import human_bytes, json_option, number, percent, say, table, write_json
from p2ptrain.cli.progress import waiting

if TYPE_CHECKING:
    from p2ptrain.cli.bench.codecs import Speed
    from p2ptrain.cli.bench.training import Pace
    from p2ptrain.sim.scenario import Scenario
    from p2ptrain.sim.speedup import Figures

SYNTHETIC = "imagenet_synthetic"
"""It has nothing to learn, so images a second take the place of a loss."""

PEERS_MAX = 256
STEP_S = 0.1
MEASURE_S = 10.0

EPILOG = """\b
Examples:
  p2ptrain bench together mnist --peers 1,2,4,8,16 --upload 20Mbit --plot mnist.svg
  p2ptrain bench together digits --peers 1,4 --target-loss 0.4 --seeds 1
  p2ptrain bench together imagenet_synthetic --set model=vgg16 --upload 1Gbit
"""


class Throughput(Struct, frozen=True):
    """Images a second with an exchange after every step, by method, for each number of `peers`.

    step_s: measured here, unless it was given; the exchanges are those of the model in `cli/cost_model.py`.
    """

    model: str
    device: str
    step_s: float
    batch_size: int
    weights_bytes: int
    peers: list[int]
    images_per_s: dict[str, list[float]]


def _counts(_: click.Context, __: click.Parameter, text: str) -> list[int]:
    words = text.replace(",", " ").split()
    if not words or not all(
        word.isdecimal() and len(word) < 9 and 1 <= int(word) <= PEERS_MAX for word in words
    ):
        raise click.BadParameter(f"give numbers from 1 to {PEERS_MAX}, such as 1,2,4")
    return sorted(set(map(int, words)))


@click.command(epilog=EPILOG)
@click.argument("task")
@click.option("--peers", default="1,2,4,8,16", show_default=True, callback=_counts, help="Sizes of swarms.")
@click.option("--strategy", default="gossip", show_default=True, help="How to cooperate.")
@click.option("--target-loss", type=float, help="On test data.  [default: one computer's after --steps]")
@click.option("--steps", type=POSITIVE, default=3000, show_default=True, help="Of one computer alone.")
@click.option("--seeds", type=POSITIVE, default=3, show_default=True, help="Figures are medians of so many.")
@click.option("--upload", type=RATE, default="20Mbit", show_default=True, help="Of each peer; 0: unlimited.")
@click.option("--latency", type=DURATION, default="50ms", show_default=True, help="One way.")
@click.option("--step-time", type=DURATION, help="Of a step.  [default: 100ms; imagenet_synthetic: measured]")
@click.option("--churn", type=SHARE, default=0.0, help="Share of the time that each peer is off.")
@click.option("--slow", type=SHARE, default=0.0, help="Share of the peers that are ten times slower.")
@click.option("--set", "task_set", multiple=True, metavar="NAME=VALUE", help=SET_HELP)
@click.option("--strategy-set", multiple=True, metavar="NAME=VALUE", help="A setting of the strategy.")
@click.option("--synchronous", is_flag=True, help="Also measure one joint batch without a network.")
@click.option("--plot", type=click.Path(dir_okay=False, path_type=Path), help="Draw it into this file.")
@data_option
@json_option
def together(task: str, peers: list[int], plot: Path | None, json_file: str | None, **options: Any) -> None:
    """Measure the time to a loss against the number of computers, in virtual time.

    The baseline is one computer with all the data and the best of several learning rates. Swarms use the
    task's own rate. For imagenet_synthetic: images a second of parameter server and ring.
    """
    if plot is not None:
        plots.check(plot)
    scenario = _scenario(task, options)
    figures: Throughput | Figures
    lines: dict[str, Any]
    with waiting("measuring") as activity:
        if task == SYNTHETIC:
            figures = _throughput(scenario, peers, options["step_time"])
            text, lines = _throughput_table(figures), figures.images_per_s
            title, axis = f"{figures.model}, an exchange after every step", "images a second"
        else:
            from p2ptrain.sim.speedup import Benchmark

            def tell(words: str) -> None:
                activity.what = f"measuring: {words}"

            benchmark = Benchmark(scenario, options["seeds"], options["target_loss"], tell)
            figures = benchmark.measure(peers, synchronous=options["synchronous"])
            text = _speedup_table(figures)
            lines = {"ideal": peers, options["strategy"]: [row.speedup for row in figures.rows]}
            lines["synchronous, no network"] = [row.synchronous for row in figures.rows]
            title, axis = f"{task}: time to the same test loss", "times as fast as one computer"
    if json_file != "-":
        click.echo(text)
    if json_file is not None:
        write_json(figures, json_file)
    if plot is not None:
        plots.draw_scaling(plot, title, axis, peers, lines)


def _scenario(task: str, options: dict[str, Any]) -> "Scenario":
    from p2ptrain import strategies
    from p2ptrain.protocol.manifest import AUTO
    from p2ptrain.sim.faults import Faults
    from p2ptrain.sim.scenario import Scenario

    strategy = options["strategy"]
    look_here(task)
    look_here(strategy)
    task_config, strategy_config = settings_of(task, options["task_set"], strategy, options["strategy_set"])
    task_config = completed(task, task_config, options["data"])
    named = {"name": short_name(task)[:40], "task": task, "strategy": strategy, "codec": AUTO}
    manifest = make_manifest(
        **named, task_config=task_config, strategy_config=strategy_config, steps=options["steps"]
    )
    strategies.settings(strategies.load(strategy), manifest)  # a typo should not wait for the baseline
    weather = {name: options[name] for name in ("upload", "churn", "slow")}
    faults = Faults(latency_s=options["latency"], **weather)
    step_s = options["step_time"] or STEP_S
    return Scenario(manifest=manifest, peers=1, faults=faults, for_s=0.0, step_s=step_s, checks=False)


def _speedup_table(figures: "Figures") -> str:
    from statistics import median

    def times(factor: float | None) -> str:
        return "—" if factor is None else f"{factor:.2f}"

    rows = [["PEERS", "TIME", "SPEEDUP", "BY SEED", "STATUS SHOWS", "TRAINING", "SENT", "SYNCHRONOUS"]]
    for row in figures.rows:
        runs = [run for run in row.runs if run is not None]
        busy = percent(median(run.busy for run in runs)) if runs else "—"
        sent = human_bytes(median(run.sent_bytes for run in runs)) if runs else "—"
        took = "not reached" if row.seconds is None else f"{row.seconds:.1f} s"
        speeds = [times(row.speedup), " ".join(map(times, row.speedups)), times(row.shown)]
        rows.append([str(row.peers), took, *speeds, busy, sent, times(row.synchronous)])
    if not any(row.synchronous for row in figures.rows):
        rows = [row[:-1] for row in rows]
    return (
        f"virtual time to a test loss of {number(median(figures.target_losses))}; one computer at the rate "
        f"{figures.best_rate:g}, the best of {', '.join(f'{rate:g}' for rate in figures.rates)}\n"
        + table(rows, right="r" * len(rows[0]))
    )


def _throughput(scenario: "Scenario", peers: list[int], step_s: float | None) -> Throughput:
    from p2ptrain.cli import cost_model
    from p2ptrain.trainer.process.messages import Setup
    from p2ptrain.trainer.solo import measure
    from p2ptrain.trainer.task import find

    settings, faults = scenario.manifest.task_config, scenario.faults
    cfg = find(SYNTHETIC).configure(settings)
    expense = measure(Setup(task=SYNTHETIC, task_config=settings), STEP_S if step_s else MEASURE_S)
    step_s, line, size = step_s or expense.step_s, faults.upload or float("inf"), expense.weights_bytes
    rates: dict[str, list[float]] = {}
    for count in peers:
        now = cost_model.Situation(
            weights_bytes=size, peers=count, up=line, down=line, latency_s=faults.latency_s, step_s=step_s
        )
        rounds = {
            "ideal": step_s,
            "ring": cost_model.ring(now).round_s,
            "server, synchronous": cost_model.parameter_server(now).round_s,
            "server, asynchronous": cost_model.parameter_server(now, waits=False).round_s,
        }
        for name, round_s in rounds.items():
            rates.setdefault(name, []).append(count * cfg.batch_size / round_s)
    return Throughput(cfg.model, expense.device, step_s, cfg.batch_size, size, peers, rates)


def _throughput_table(figures: Throughput) -> str:
    columns = zip(figures.peers, *figures.images_per_s.values(), strict=True)
    rows = [[str(count), *(f"{rate:.1f}" for rate in rates)] for count, *rates in columns]
    return (
        f"images a second of {figures.model}: {figures.step_s:.3g} s a step of {figures.batch_size}, "
        f"{human_bytes(figures.weights_bytes)} exchanged after each over modelled links\n"
        + table([["PEERS", *map(str.upper, figures.images_per_s)], *rows], right="rrrrr")
    )


MB = 1_000_000
NETS = ("cnn", "resnet20", "resnet50")


@click.group()
def bench() -> None:
    """Measure this computer, and what more of them would bring."""


bench.add_command(together)


@bench.command(epilog="\b\nExample:\n  p2ptrain bench transfer --size 10 --rounds 1")
@click.option("--size", type=click.IntRange(1, 4096), default=100, show_default=True, help="MB a transfer.")
@click.option("--rounds", type=click.IntRange(1, 1000), default=5, show_default=True, help="Counted rounds.")
@json_option
def transfer(size: int, rounds: int, json_file: str | None) -> None:
    """Fetch weights from another process, also through a relay, in turns with a plain TLS 1.3 socket."""
    from p2ptrain.cli.bench.transfer import measure

    with waiting("measuring"), tempfile.TemporaryDirectory(prefix="p2ptrain-bench-") as folder:
        figures = measure(Path(folder), size * MB, rounds)
    if json_file is not None:
        write_json(figures, json_file)
    if json_file == "-":
        return
    say(f"{rounds} rounds of {size} MB between processes, medians:")
    click.echo(f"plain socket  {figures.blocking_tls_mb_s:.0f} MB/s, TLS 1.3, thrown away")
    click.echo(
        f"GET           {figures.get_mb_s:.0f} MB/s, thrown away; {figures.cpu_s_per_gb:.2f} CPU s a GB"
    )
    click.echo(f"ratio         {figures.get_over_blocking_tls:.2f}")
    click.echo(f"fetch         {figures.fetch_mb_s:.0f} MB/s, checked chunk by chunk and on the disk")
    click.echo(f"relay         {figures.relay_mb_s:.0f} MB/s, a GET through a relay in a third process")
    click.echo(f"ratio         {figures.relay_splice_over_blocking_tls:.2f}")


@bench.command(epilog="\b\nExample:\n  p2ptrain bench ring --size 1 --rounds 1")
@click.option("--peers", type=click.IntRange(2, 16), default=4, show_default=True, help="In the ring.")
@click.option("--size", type=click.IntRange(1, 4096), default=10, show_default=True, help="MB of weights.")
@click.option("--mbit", type=click.FloatRange(0, 100_000), default=50.0, show_default=True, help="Of a line.")
@click.option("--rounds", type=click.IntRange(1, 1000), default=3, show_default=True, help="Counted rounds.")
@json_option
def ring(peers: int, size: int, mbit: float, rounds: int, json_file: str | None) -> None:
    """Average weights by a ring, in turns with a parameter server, on lines of a given speed."""
    from p2ptrain.cli.bench.ring import measure

    with waiting("measuring"):
        figures = measure(peers, size * MB, mbit, rounds)
    if json_file is not None:
        write_json(figures, json_file)
    if json_file == "-":
        return
    say(f"{rounds} rounds of {size} MB among {peers} peers, medians:")
    click.echo(f"ring      {figures.ring_s:.2f} s, {figures.bytes_over_least:.4f} of the least bytes")
    click.echo(f"server    {figures.server_s:.2f} s, {figures.ring_over_server:.2f} times as long")
    click.echo(f"streamed  {figures.streamed_s:.2f} s, {figures.ring_over_streamed:.2f} times as long")
    click.echo(f"same bits everywhere: {'yes' if figures.identical else 'NO'}")


@bench.command(epilog="\b\nExample:\n  p2ptrain bench train --model cnn --seconds 10 --rounds 1")
@click.option(
    "--model",
    "models",
    multiple=True,
    type=click.Choice(NETS),
    help="Which nets.  [default: cnn and resnet20; on a GPU resnet50]",
)
@click.option("--seconds", type=click.FloatRange(1, 3600), default=20.0, show_default=True, help="Of a turn.")
@click.option("--rounds", type=click.IntRange(1, 1000), default=3, show_default=True, help="Turns.")
@click.option("--device", default="auto", show_default=True, help="What to train on.")
@click.option("--precision", type=click.Choice(["f32", "bf16"]), help="[default: bf16 on a GPU, else f32]")
@json_option
def train(json_file: str | None, models: tuple[str, ...], **options: Any) -> None:
    """Train in two daemons that exchange weights, in turns with plain PyTorch loops.

    Pictures are random: only how many a second are trained on counts.
    """
    from p2ptrain.cli.bench.training import Figures as PaceFigures
    from p2ptrain.cli.bench.training import measure, workloads

    done = {}
    for workload in workloads(models, **options):
        say(f"{workload.name}: {workload.rounds} turns of {workload.seconds:.0f} s for daemons and for loops")
        with waiting("measuring"), tempfile.TemporaryDirectory(prefix="p2ptrain-bench-") as folder:
            done[workload.name] = measure(Path(folder), workload)
    if json_file is not None:
        write_json(PaceFigures(min(pace.over_plain_loop for pace in done.values()), done), json_file)
    if json_file != "-":
        click.echo(_paces(done))


def _paces(done: "dict[str, Pace]") -> str:
    """Write how fast nets were trained, for people."""
    head = ["NET", "SAMPLES/S", "PLAIN LOOP", "RATIO", "OF PEAK", "PLAIN", "EXCHANGES", "SENT"]
    rows = [
        [
            name,
            f"{pace.samples_per_s:.1f}",
            f"{pace.plain_samples_per_s:.1f}",
            f"{pace.over_plain_loop:.3f}",
            percent(pace.utilisation),
            percent(pace.plain_utilisation),
            f"{pace.exchanges} in {pace.rounds_trained:.1f} rounds",
            human_bytes(pace.bytes_sent),
        ]
        for name, pace in done.items()
    ]
    any_ = next(iter(done.values()))
    return f"{table([head, *rows], right=' rrrrr')}\non {any_.device}, {any_.precision}, medians"


@bench.command(epilog="\b\nExample:\n  p2ptrain bench codecs --size 20 --rounds 1")
@click.option("--size", type=click.IntRange(1, 65536), default=100, show_default=True, help="MB of weights.")
@click.option("--rounds", type=click.IntRange(1, 1000), default=5, show_default=True, help="Counted rounds.")
@click.option("--device", default="auto", show_default=True, help="Where the weights are.")
@json_option
def codecs(size: int, rounds: int, device: str, json_file: str | None) -> None:
    """Write weights by each codec and read them again, in turns with plain copies of memory."""
    from p2ptrain.cli.bench.codecs import measure
    from p2ptrain.trainer.device import choose

    with waiting("measuring"):
        figures = measure(size * MB // 4, choose(device), rounds)
    if json_file is not None:
        write_json(figures, json_file)
    if json_file != "-":
        say(f"{rounds} rounds of {size} MB of f32 on {figures.device}, medians:")
        click.echo(_codec_table(figures.codecs))
        click.echo(f"copy    {figures.copy_gb_s:.2f} GB/s, {figures.new_copy_gb_s:.2f} GB/s into new memory")


def _codec_table(speeds: "dict[str, Speed]") -> str:
    """Write how fast codecs are, for people."""
    rows = [["CODEC", "ENCODE", "DECODE", "BYTES", "LOST", "PAYS"]]
    for name, speed in speeds.items():
        line = speed.pays_below_mbit_s
        pays = "always" if line is None else f"below {line:.0f} Mbit/s" if line else "never"
        pace = [f"{rate:.2f} GB/s" for rate in (speed.encode_gb_s, speed.decode_gb_s)]
        rows.append([name, *pace, f"{speed.bytes_per_number:.3f} a number", percent(speed.error), pays])
    return table(rows, right=" rrrr")
