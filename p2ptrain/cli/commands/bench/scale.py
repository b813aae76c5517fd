"""`bench together --like`: runs the swarms, and words the result."""

from typing import Any

from p2ptrain.cli.common.output import say
from p2ptrain.cli.common.simulated import swarm_of
from p2ptrain.display.formatting import percent, table
from p2ptrain.protocol.validation import Count
from p2ptrain.sim.scale_speedup import ScaleResults, row_of
from p2ptrain.sim.scenario import OnProgress, Scenario
from p2ptrain.sim.solo_curve import SoloCurve
from p2ptrain.sim.timed_run import run

HEAD = ["PEERS", "TIME", "SPEEDUP", "BY SEED", "LOSS", "STATUS SHOWS", "TRAINING", "BITS", "ACCUSED"]


def measure(
    scenario: Scenario, peers: list[int], options: dict[str, Any], progress: OnProgress
) -> ScaleResults:
    """Run each swarm once per seed. Each loss is shown at once, since a new curve can take an hour."""
    seeds = range(1, options["seeds"] + 1) if options["seed"] is None else [options["seed"]]
    curve, rows = SoloCurve(scenario.manifest, progress), []
    for count in peers:
        swarm, runs = swarm_of(scenario, count), []
        for seed in seeds:
            runs.append(one := run(swarm, seed, progress))
            say(f"{count} together, seed {seed}: loss {one.loss:.4f} after {one.seconds:.0f} s")
        rows.append(row_of(swarm, runs, curve))
    return ScaleResults(scenario, curve.points, rows)


def title(task: str, like: int, upload: float) -> str:
    line = f"{upload * 8e-6:g} Mbit/s" if upload else "an unlimited uplink"
    return f"{task} like {Count(like)} parameters on {line}"


def describe(figures: ScaleResults) -> str:
    def times(factor: float | None) -> str:
        return "—" if factor is None else f"{factor:.2f}"

    rows, scenario, manifest = [HEAD], figures.scenario, figures.scenario.manifest
    for row in figures.rows:
        speeds = [times(row.speedup), " ".join(map(times, row.speedups))]
        costs = [percent(row.busy), f"{row.bits:.3g}", str(row.accused)]
        rows.append(
            [str(row.peers), f"{row.seconds:.0f} s", *speeds, f"{row.loss:.3f}", times(row.shown), *costs]
        )
    runs = [one for row in figures.rows for one in row.runs]
    lines = [
        f"{title(manifest.task, scenario.like, scenario.faults.upload)}: "
        f"{manifest.strategy}, {manifest.steps} steps per peer",
        table(rows, right="r" * len(HEAD)),
        "BITS: sent per parameter and step. ACCUSED: honest peers charged with an offence.",
        "one computer's loss by steps: " + ", ".join(f"{one.steps} {one.loss:.3f}" for one in figures.curve),
    ]
    if cut_off := sum(not one.has_finished for one in runs):
        lines.append(f"cut off before a peer had finished: {cut_off} of {len(runs)} runs")
    if off_curve := sum(one.speedup is None for one in runs):
        lines.append(f"no speedup, since the loss is off the curve: {off_curve} of {len(runs)} runs")
    return "\n".join(lines)
