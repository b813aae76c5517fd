"""Runs a simulated swarm of a real task to its goal, and says what that has cost and reached."""

import gc
import math
from functools import partial
from statistics import fmean

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import Effect, Evaluate, Note, Split
from p2ptrain.protocol.inputs import Input, Trained
from p2ptrain.protocol.types import Seconds, short
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import OnProgress, Scenario, build, silent, time_limit
from p2ptrain.sim.torch_learner import SCORE, TorchLearner
from p2ptrain.sim.world import World

ENDING_STEPS, ENDING_SHARE = 20, 0.1
"""Gossip's ending may take the time of so many steps, or this share of the run. A longer plan is better."""

REPORT_EXAMPLES = 256
"""Validation examples per report. This cuts real time to a third and does not change virtual time."""

OWN_TEST_EXAMPLES = 16
"""A node's own final test decides nothing, and in full it would cost as much as 60 steps (measured)."""


class TimedRun(Struct, frozen=True):
    """One simulated run, until its first honest member has finished.

    steps: planned for each member.
    seconds: virtual time, with all waiting and the ending.
    loss: that member's, on test data; inf if training diverged.
    has_finished: false if the run was cut off, in an overlong ending or at the time limit.
    shown: the last speedup that the member's `status` displayed.
    busy: the share of the time that the honest members trained.
    sent_bytes: their mean. bits: the same in bits per parameter and planned step, with `like`.
    accused: the honest members that an honest member charged with an offence.
    alone_steps: the steps that one computer needs for the loss; None if it is off the curve.
    """

    seed: int
    steps: int
    seconds: Seconds
    loss: float
    has_finished: bool = True
    shown: float | None = None
    busy: float = 1.0
    sent_bytes: float = 0.0
    bits: float = 0.0
    accused: int = 0
    alone_steps: float | None = None
    speedup: float | None = None

    def rated(self, alone_steps: float | None, step_s: Seconds) -> TimedRun:
        speedup = alone_steps and alone_steps * step_s / self.seconds
        return replace(self, alone_steps=alone_steps, speedup=speedup)


class _Learner(TorchLearner):
    def perform(self, effect: Effect) -> Input | None:
        if isinstance(effect, Evaluate) and effect.tag != SCORE:
            is_test = effect.split is Split.TEST
            effect = replace(
                effect, examples_max=OWN_TEST_EXAMPLES if is_test else effect.examples_max or REPORT_EXAMPLES
            )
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
            ending_s = max(ENDING_STEPS * scenario.step_s, ENDING_SHARE * now)
            self._cut_off = min(self._cut_off, now + ending_s)
        return self.first.node.state is State.FINISHED or now >= self._cut_off


def run(scenario: Scenario, seed: int, progress: OnProgress = silent) -> TimedRun:
    manifest = replace(scenario.manifest, seed=seed)
    scenario = replace(scenario, manifest=manifest, seed=seed)
    gc.collect()  # the last run's world is a cycle that holds every member's weights
    world = build(scenario, partial(_Learner, manifest))
    watch = _Watch(world, scenario, progress)
    world.run_until(watch.has_ended, time_limit(scenario), scenario.step_s)
    loss, sent_bytes = watch.first.learner.score()[0], fmean(host.bytes_sent for host in watch.hosts)
    steps = manifest.steps or manifest.swarm_steps / scenario.peers
    return TimedRun(
        seed=seed,
        steps=round(steps),
        seconds=world.now,
        loss=loss if math.isfinite(loss) else math.inf,
        has_finished=watch.first.node.state is State.FINISHED,
        shown=watch.shown.get(watch.first),
        busy=watch.busy_s / (len(watch.hosts) * world.now),
        sent_bytes=sent_bytes,
        bits=8 * sent_bytes / scenario.like / steps if scenario.like else 0.0,
        accused=sum(short(host.peer) in watch.charged for host in watch.hosts),
    )
