"""Runs a swarm of real nodes and trainers in the simulator."""

from functools import partial
from typing import Any

from msgspec.structs import replace

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import (
    Adopt,
    Checkpoint,
    Combine,
    Effect,
    Evaluate,
    OptimizerState,
    Publish,
    Split,
    Train,
)
from p2ptrain.protocol.inputs import Input, Published, Saved
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import OWN, BlobId
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, build
from p2ptrain.sim.torch_learner import SCORE, TorchLearner
from p2ptrain.sim.world import World
from p2ptrain.strategies.federated.client import DELTA

TASKS = "benchmarks.methods.tasks"

STEP_S = 0.1
"""The virtual time of one step of backpropagation. A step on some of the layers is charged by its FLOPs."""

LAN = Faults(latency_s=0.001, upload=1e9 / 8)
INTERNET = Faults(latency_s=0.05, upload=20e6 / 8)

LONGEST_S = 1e7
ENDING_SHARE, ENDING_S = 0.1, 3.0


class _Learner(TorchLearner):
    """Leaves out what serves only a member's owner: checkpoints, and the test of its result.

    With 50 members, these would take more memory and time than training.
    """

    def perform(self, effect: Effect) -> Input | None:
        if isinstance(effect, Checkpoint):
            return Saved(self.step, 0.0)
        if isinstance(effect, Evaluate) and not effect.examples_max and self._is_for_owner(effect):
            effect = replace(effect, examples_max=2)
        return super().perform(effect)

    def _is_for_owner(self, effect: Evaluate) -> bool:
        return effect.split is Split.TEST and effect.tag != SCORE


class _Client(_Learner):
    """A member of `federated`. It frees what its next round does not need, so that 50 VGG-16 fit."""

    _delta: BlobId | None = None

    def perform(self, effect: Effect) -> Input | None:
        reply = super().perform(effect)
        if isinstance(effect, Train):
            self._engine.perform(Adopt("idle", OWN, OptimizerState.RESET))  # each round begins so anyway
        elif isinstance(effect, Publish) and effect.ref == DELTA and isinstance(reply, Published):
            if self._delta not in (None, reply.blob):
                self.blobs.drop(self._delta)
            self._delta = reply.blob
            del self._engine.weights.refs.slots[DELTA]
        if isinstance(effect, Adopt | Combine | Evaluate):
            self._engine.weights.refs.forget_decoded()
        return reply

    def _is_for_owner(self, effect: Evaluate) -> bool:
        return effect.tag.startswith("own:") or super()._is_for_owner(effect)  # its reports decide nothing


def swarm(peers: int, network: Faults, device: str, speeds: tuple[float, ...] = (), **manifest: Any) -> World:
    """Build a swarm from the fields of its manifest. The manifest's seed also seeds the network."""
    described = Manifest(name="experiment", **manifest)
    scenario = Scenario(
        manifest=described,
        peers=peers,
        faults=network,
        seed=described.seed,
        step_s=STEP_S,
        budget=0,
        speeds=speeds,
    )
    learner = _Client if described.strategy == "federated" else _Learner
    return build(scenario, partial(learner, described, device=device))


def finished(world: World) -> list[Host]:
    return [host for host in world.hosts.values() if host.alive and host.node.state is State.FINISHED]


def finish(world: World) -> Host:
    """Run until a member has its result, and return that member."""
    if not world.run_until(lambda: bool(finished(world)), LONGEST_S, STEP_S):
        raise RuntimeError("no member has finished")
    return finished(world)[0]


def train(world: World, steps: int) -> Host:
    """Run until a member has taken its steps and its result is chosen, and return that member.

    The choice waits for slower members. That may add `ENDING_SHARE` to the time, and is then cut short.
    """
    hosts = list(world.hosts.values())
    world.run_until(lambda: any(host.learner.step >= steps for host in hosts), LONGEST_S, STEP_S)
    first = max(hosts, key=lambda host: host.learner.step)
    latest_s = world.now + max(ENDING_S, ENDING_SHARE * world.now)
    world.run_until(lambda: first in finished(world), latest_s, STEP_S)
    return first


def result(host: Host) -> dict[str, float]:
    """Return the virtual time so far, and the score of a member's weights on test data."""
    loss, accuracy = host.learner.score()
    assert accuracy is not None
    return {"seconds": round(host.world.now, 1), "loss": round(loss, 4), "accuracy": round(accuracy, 4)}
