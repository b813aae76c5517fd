"""Runs a swarm of real nodes and trainers in the simulator."""

from functools import partial
from typing import Any

from msgspec.structs import replace

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import Checkpoint, Effect, Evaluate, Split
from p2ptrain.protocol.inputs import Input, Saved
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, build
from p2ptrain.sim.torch_learner import SCORE, TorchLearner
from p2ptrain.sim.world import World

TASKS = "benchmarks.methods.tasks"

STEP_S = 0.1
"""The virtual time of one step of backpropagation. A step on some of the layers is charged by its FLOPs."""

LAN = Faults(latency_s=0.001, upload=1e9 / 8)
INTERNET = Faults(latency_s=0.05, upload=20e6 / 8)

LONGEST_S = 1e7
ENDING_SHARE, ENDING_S = 0.1, 3.0


class _Learner(TorchLearner):
    """Cuts short the evaluations that only inform a member's owner. They can take longer than training.

    These are the test of each member's result and, under `federated`, its reports. No member crashes here, so
    none keeps a checkpoint, which would double the memory.
    """

    def __init__(self, manifest: Manifest, number: int, device: str) -> None:
        super().__init__(manifest, number, device)
        self._is_federated = manifest.strategy == "federated"

    def perform(self, effect: Effect) -> Input | None:
        if isinstance(effect, Checkpoint):
            return Saved(self.step, 0.0)
        if isinstance(effect, Evaluate) and not effect.examples_max and effect.tag != SCORE:
            is_report = self._is_federated and effect.tag.startswith("own:")
            if is_report or effect.split is Split.TEST:
                effect = replace(effect, examples_max=2)
        return super().perform(effect)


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
    return build(scenario, partial(_Learner, described, device=device))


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
