"""`bench together --like`: each swarm runs once, and its speedup is read off one computer's curve."""

import gc
import math
from collections.abc import Sequence
from functools import partial
from statistics import fmean, median

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import Effect, Evaluate, Note, Split
from p2ptrain.protocol.inputs import Input, Trained
from p2ptrain.protocol.types import Seconds, short
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import OnProgress, Scenario, build, silent, time_limit
from p2ptrain.sim.solo_curve import Point, SoloCurve
from p2ptrain.sim.speedup import ENDING_SHARE, LONGEST, POLL_STEPS
from p2ptrain.sim.torch_learner import SCORE, TorchLearner
from p2ptrain.sim.world import World

OWN_TEST_EXAMPLES = 16
"""A node's own final test decides nothing, and in full it would cost as much as 60 steps (measured)."""


class ScaleRun(Struct, frozen=True):
    """One simulated run, until its first honest member has finished.

    seconds: virtual time, with all waiting and the ending.
    loss: that member's, on test data; inf if training diverged.
    has_finished: false if the run was cut off, in an overlong ending or at the time limit.
    shown: the last speedup that the member's `status` displayed.
    busy: the share of the time that the honest members trained.
    sent_bytes: their mean. bits: the same in bits per parameter and planned step.
    accused: the honest members that an honest member charged with an offence.
    alone_steps: the steps that one computer needs for the loss; None if it is off the curve.
    """

    seed: int
    seconds: Seconds
    loss: float
    has_finished: bool
    shown: float | None
    busy: float
    sent_bytes: float
    bits: float
    accused: int
    alone_steps: float | None = None
    speedup: float | None = None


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
    runs: list[ScaleRun]


class ScaleResults(Struct, frozen=True):
    """`scenario` has the steps per member. `curve` has the points of one computer that were needed."""

    scenario: Scenario
    curve: list[Point]
    rows: list[ScaleRow]


class _Learner(TorchLearner):
    def perform(self, effect: Effect) -> Input | None:
        if isinstance(effect, Evaluate) and effect.tag != SCORE and effect.split is Split.TEST:
            effect = replace(effect, examples_max=OWN_TEST_EXAMPLES)
        return super().perform(effect)


class _Watch:
    """Follows the honest members of a run, across their restarts."""

    def __init__(self, world: World, scenario: Scenario, progress: OnProgress) -> None:
        self._world, self._scenario, self._progress = world, scenario, progress
        self.hosts = [host for host in world.hosts.values() if not host.lies]
        self.first = self.hosts[0]
        self.shown: dict[Host, float] = {}
        self.busy_s: Seconds = 0.0
        self.charged: dict[str, None] = {}
        self._cut_off: Seconds = math.inf
        world.observers.append(self._observe)

    def _observe(self, host: Host, _: Seconds) -> None:
        if host.lies:
            return
        if isinstance(host.event, Trained):
            self.busy_s += host.event.seconds
        notes = (one for one in host.effects if isinstance(one, Note))
        self.charged |= {note.fields["peer"]: None for note in notes if note.event == "peer_charged"}

    def has_ended(self) -> bool:
        """Choose the member that is furthest, and return whether it has finished or has had long enough."""
        now, scenario, manifest = self._world.now, self._scenario, self._scenario.manifest
        views = {host: host.node.view(now, with_peers=False) for host in self._world.honest}
        if not views:
            return False
        self.shown |= {host: view.together.speedup for host, view in views.items() if view.together.speedup}
        steps = {host: view.swarm_step if manifest.tokens else view.step for host, view in views.items()}
        self.first = max(views, key=lambda host: (host.node.state is State.FINISHED, steps[host]))
        done = steps[self.first] / (manifest.steps or manifest.swarm_steps)
        self._progress(f"{scenario.peers} together, seed {scenario.seed}, {now:.0f} s, {done:.0%}")
        if done >= 1 and manifest.strategy == "gossip":  # its ending is optional: the weights are good
            ending_s = max(POLL_STEPS * scenario.step_s, ENDING_SHARE * now)
            self._cut_off = min(self._cut_off, now + ending_s)
        return self.first.node.state is State.FINISHED or now >= self._cut_off


def run(scenario: Scenario, seed: int, progress: OnProgress = silent) -> ScaleRun:
    """Run a swarm with `like` to its goal."""
    manifest = replace(scenario.manifest, seed=seed)
    scenario = replace(scenario, manifest=manifest, seed=seed)
    gc.collect()  # the last run's world is a cycle that holds every member's weights
    world = build(scenario, partial(_Learner, manifest))
    watch = _Watch(world, scenario, progress)
    world.run_until(watch.has_ended, time_limit(scenario), scenario.step_s)
    loss, sent_bytes = watch.first.learner.score()[0], fmean(host.bytes_sent for host in watch.hosts)
    return ScaleRun(
        seed=seed,
        seconds=world.now,
        loss=loss if math.isfinite(loss) else math.inf,
        has_finished=watch.first.node.state is State.FINISHED,
        shown=watch.shown.get(watch.first),
        busy=watch.busy_s / (len(watch.hosts) * world.now),
        sent_bytes=sent_bytes,
        bits=8 * sent_bytes / scenario.like / (manifest.steps or manifest.swarm_steps / scenario.peers),
        accused=sum(short(host.peer) in watch.charged for host in watch.hosts),
    )


def row_of(scenario: Scenario, runs: Sequence[ScaleRun], curve: SoloCurve) -> ScaleRow:
    """Read the speedups of a swarm's runs off the curve, which is extended as far as they need."""
    manifest, rated = scenario.manifest, []
    most = LONGEST * (manifest.swarm_steps or manifest.steps * scenario.peers)
    for one in runs:
        steps = curve.steps_for(one.loss, most)
        speedup = None if steps is None else steps * scenario.step_s / one.seconds
        rated.append(replace(one, alone_steps=steps, speedup=speedup))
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
