"""`simulate`: run nodes in virtual time."""

import os
import secrets
import sys
from typing import Any

import click

from p2ptrain.cli.common import simulated
from p2ptrain.cli.common.context import simulation_manifest
from p2ptrain.cli.common.options import (
    DURATION,
    NATURAL,
    POSITIVE,
    RATE,
    SHARE,
    any_set_option,
    codec_option,
    data_option,
    manifest_fields,
    objective_option,
    partition_options,
    spread_set_option,
    strategy_option,
    strategy_set_option,
    warn_if_judged_by_own_data,
    with_steps,
)
from p2ptrain.cli.common.output import json_option, print_result, say
from p2ptrain.cli.common.progress import waiting
from p2ptrain.display.formatting import human_bytes, number, percent
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import TOY, Scenario, SimSummary, describe_lineage, run

TOY_DURATION_S = 60.0
TOY_STEP_S = 0.2
TASK_STEP_S = 0.1
"""Virtual seconds per step, about the speed of an old laptop."""

TASK_STEPS = 500
CHECKED_PEERS = 200
"""Larger swarms are run for measurements, where invariant checks would take a tenth of the time."""

EPILOG = """\b
Examples:
  p2ptrain simulate toy --peers 1000 --strategy restart --loss 20% --for 60s
  p2ptrain simulate digits --peers 8 --strategy gossip --churn 30% --seed 7
  p2ptrain simulate text --data book.txt --like 125M --upload 20Mbit --native
"""


PORTABLE = {"ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE", "ONEDNN_MAX_CPU_ISA": "SSE41"}
"""Selects kernels that every x86-64 CPU has, so that rounding is the same everywhere."""


@click.command(epilog=EPILOG)
@click.argument("task")
@click.option("--peers", type=click.IntRange(1, 10_000), default=8, show_default=True, help="Swarm size.")
@strategy_option
@click.option("--for", "for_s", type=DURATION, help="Virtual time to run.  [default: until all finish]")
@click.option("--steps", type=NATURAL, help="Steps per peer; 0: no limit.  [default: 500; 0 with --for]")
@click.option("--parts", type=POSITIVE, help="Parts to split the data into.  [default: one per peer]")
@partition_options
@click.option("--seed", type=NATURAL, help="Random seed.  [default: random]")
@click.option("--latency", type=DURATION, default=0.05, help="One-way latency.  [default: 50ms]")
@click.option("--upload", type=RATE, default=0.0, help="Each peer's upload speed.  [default: unlimited]")
@click.option("--loss", type=SHARE, default=0.0, help="Share of messages and transfers that are lost.")
@click.option("--duplicate", type=SHARE, default=0.0, help="Share of messages that arrive twice.")
@click.option("--reorder", type=SHARE, default=0.0, help="Share of messages that arrive out of order.")
@click.option("--partition", type=SHARE, default=0.0, help="Share of the time that the network is split.")
@simulated.member_options
@click.option("--clock-jumps", type=SHARE, default=0.0, help="Share of inputs at which a clock jumps.")
@click.option("--step-time", type=DURATION, help="Virtual time per step.  [default: 100ms; toy: 200ms]")
@simulated.like_options
@any_set_option
@strategy_set_option
@spread_set_option
@click.option("--target-loss", type=float, help="Stop when a peer reaches this loss.")
@objective_option
@codec_option
@click.option("--alone/--no-alone", default=True, help="Also train each peer alone, for comparison.")
@click.option(
    "--checks/--no-checks",
    default=None,
    help="Check the invariants after each input.  [default: up to 200 peers]",
)
@click.option("--native", is_flag=True, help="Use this CPU's fastest kernels; results then vary by CPU.")
@data_option
@json_option
def simulate(task: str, json_file: str | None, **options: Any) -> None:
    """Simulate a swarm that trains TASK (or `toy`) in virtual time. The same seed gives the same run."""
    if not options["native"] and "torch" not in sys.modules:  # torch reads these variables on import
        os.environ.update(PORTABLE)
    seed = options["seed"] if options["seed"] is not None else secrets.randbits(32)
    say(f"seed {seed}")
    scenario = _scenario(task, seed, options)
    with waiting(f"simulating {scenario.peers} peers") as activity:
        summary = run(scenario, lambda text: setattr(activity, "what", f"simulating: {text}"))
    print_result(summary, _format_summary(summary), json_file)


def _scenario(task: str, seed: int, options: dict[str, Any]) -> Scenario:
    toy = task == TOY
    for_s, steps = options["for_s"], options["steps"]
    simulated.check_members(options, options["peers"])
    options = simulated.with_defaults(task, options)
    if for_s is None and steps is None and options["epochs"] is None:
        for_s, steps = (TOY_DURATION_S, 0) if toy else (0.0, TASK_STEPS)
    fields = manifest_fields(options) | {"parts": options["parts"] or options["peers"]}
    manifest = simulation_manifest(task, options, seed=seed, steps=steps or 0, **fields)
    manifest = with_steps(manifest, options["epochs"])
    warn_if_judged_by_own_data(manifest)
    shares = ("loss", "duplicate", "reorder", "partition", "clock_jumps")
    scenario = Scenario(
        manifest=manifest,
        peers=options["peers"],
        faults=Faults(**{name: options[name] for name in shares}),
        seed=seed,
        for_s=for_s or 0.0,
        step_s=options["step_time"] or (TOY_STEP_S if toy else TASK_STEP_S),
        alone=options["alone"],
        checks=options["checks"] if options["checks"] is not None else options["peers"] <= CHECKED_PEERS,
    )
    return simulated.swarm_of(simulated.with_members(scenario, options), scenario.peers)


def _format_summary(summary: SimSummary) -> str:
    speed = summary.virtual_s / summary.cpu_s if summary.cpu_s else float("inf")
    lines = [
        f"{summary.peers} peers using {summary.strategy}: {summary.virtual_s:.1f} virtual seconds "
        f"in {summary.cpu_s:.1f} CPU seconds ({speed:.0f} times real time)",
        f"  loss       {number(summary.loss)} on average"
        + (f"; alone {number(summary.alone_loss)}" if summary.alone_loss is not None else "")
        + f"; lowest reported {number(summary.best_loss)}",
    ]
    if summary.accuracy is not None:
        alone = f"; alone {percent(summary.alone_accuracy)}" if summary.alone_accuracy is not None else ""
        lines.append(
            f"  accuracy   {percent(summary.accuracy)} on test data on average, "
            f"worst {percent(summary.accuracy_worst)}{alone}"
        )
    if summary.is_personal:
        lines.append("             each peer is tested on data with the class mix of its own part")
    if summary.balance is not None:
        lines.append(f"  balance    {summary.balance:.2f} (1: each part has the class mix of the whole data)")
    if any(step.event != "result" for step in summary.lineage):
        lines.append(f"  lineage    {describe_lineage(summary.lineage, summary.peers)}")
    lines += [
        f"  messages   {summary.messages_per_peer:.1f} per peer, {human_bytes(summary.bytes_per_peer)} sent",
        f"  informed   {percent(summary.informed_share)} know the best result from 15 s before the end",
        f"  finished   {percent(summary.finished_share)} of the peers online at the end",
        "  notes      " + ", ".join(f"{name} {count}" for name, count in summary.notes.items()),
        f"  trace      {summary.trace_digest}",
    ]
    if "rate_too_high" in summary.notes and "race_ended" not in summary.notes:
        from p2ptrain.strategies.gossip.race.hint import HINT

        lines.append(f"  warning    {HINT}")
    return "\n".join(lines)
