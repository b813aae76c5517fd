"""`bench together --like`: each swarm runs once, and its speedup is read off one computer's curve."""

from collections.abc import Sequence
from statistics import median

from msgspec import Struct

from p2ptrain.protocol.types import Seconds
from p2ptrain.sim.scenario import Scenario
from p2ptrain.sim.solo_curve import Point, SoloCurve
from p2ptrain.sim.speedup import LONGEST
from p2ptrain.sim.timed_run import TimedRun


class ScaleRow(Struct, frozen=True):
    """Medians over the seeds for one swarm size, except that `accused` is the most in any run.

    tokens: the swarm's goal; 0 if each member had a goal in steps.
    """

    peers: int
    tokens: int
    speedup: float | None
    seconds: Seconds
    loss: float
    shown: float | None
    busy: float
    bits: float
    accused: int
    speedups: list[float | None]
    runs: list[TimedRun]


class ScaleResults(Struct, frozen=True):
    """`scenario` has the steps per member. `curve` has the points of one computer that were needed."""

    scenario: Scenario
    curve: list[Point]
    rows: list[ScaleRow]


def row_of(scenario: Scenario, runs: Sequence[TimedRun], curve: SoloCurve) -> ScaleRow:
    """Read the speedups of a swarm's runs off the curve, which is extended as far as they need."""
    manifest = scenario.manifest
    most = LONGEST * (manifest.swarm_steps or manifest.steps * scenario.peers)
    rated = [one.rated(curve.steps_for(one.loss, most), scenario.step_s) for one in runs]
    return ScaleRow(
        peers=scenario.peers,
        tokens=manifest.tokens,
        speedup=median(one.speedup or 0.0 for one in rated) or None,
        seconds=median(one.seconds for one in runs),
        loss=median(one.loss for one in runs),
        shown=median([one.shown for one in runs if one.shown] or [0.0]) or None,
        busy=median(one.busy for one in runs),
        bits=median(one.bits for one in runs),
        accused=max(one.accused for one in runs),
        speedups=[one.speedup for one in rated],
        runs=rated,
    )
