"""Runs a swarm of real nodes and trainers in the simulator."""

from functools import partial
from typing import Any

from msgspec.structs import replace
from torch import Tensor

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import (
    Adopt,
    Checkpoint,
    Effect,
    Evaluate,
    OptimizerState,
    Publish,
    Split,
    Train,
)
from p2ptrain.protocol.inputs import Evaluated, Input, Published, Saved
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import OWN, BlobId, Ref, is_blob
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario, build
from p2ptrain.sim.torch_learner import SCORE, TorchLearner
from p2ptrain.sim.world import World
from p2ptrain.strategies.federated.client import DELTA
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.training.precision import cpu_has_bf16
from p2ptrain.trainer.training.trainer import Trainer

TASKS = "benchmarks.methods.tasks"

STEP_S = 0.1
"""The virtual time of one step of backpropagation. A step on some of the layers is charged by its FLOPs."""

LAN = Faults(latency_s=0.001, upload=1e9 / 8)
INTERNET = Faults(latency_s=0.05, upload=20e6 / 8)

LONGEST_S = 1e7
ENDING_SHARE, ENDING_S = 0.1, 3.0

Checks = dict[tuple[Ref, ...], Evaluated]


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


class Client(_Learner):
    """A member of `federated`, of which 50 must fit on one computer.

    It frees what its next round does not need. All members check the same global weights on the same
    examples, so they share the answer in `checks`. With `is_fast`, it computes as a tuned daemon would.
    """

    _delta: BlobId | None = None
    _has_momentum = False

    def __init__(self, manifest: Manifest, number: int, device: str, checks: Checks, is_fast: bool) -> None:
        self._checks = checks if manifest.pool else {}
        self._is_fast = is_fast and device == "cpu"
        super().__init__(manifest, number, device)

    def _build(self) -> Engine:
        engine = super()._build()
        if self._is_fast and isinstance(engine._trainer, Trainer):
            engine._trainer.compute_mode.channels_last = True
            engine._trainer.compute_mode.bf16 = cpu_has_bf16()
        return engine

    def resume(self, weights: Tensor, step: int) -> None:
        trainer = self._engine._trainer
        trainer.vector.load(weights.to(trainer.vector.flat.device))
        trainer.step = step

    def examples(self) -> tuple[int, int]:
        """Return how many examples it has trained on, and how many it holds."""
        return self._engine._trainer.samples, len(self._engine._splits.training)

    def values(self, blob: BlobId) -> Tensor:
        return self._engine.weights.numbers(blob, ())

    def perform(self, effect: Effect) -> Input | None:
        is_check = isinstance(effect, Evaluate) and effect.tag.startswith("check:")
        reply = self._check(effect) if isinstance(effect, Evaluate) and is_check else super().perform(effect)
        if isinstance(effect, Train):
            self._has_momentum = (effect.gain or 1) > 1 or effect.gain is None
        elif isinstance(effect, Publish) and effect.ref == DELTA and isinstance(reply, Published):
            if self._delta not in (None, reply.blob):
                self.blobs.drop(self._delta)
            self._delta = reply.blob
            del self._engine.weights.refs.slots[DELTA]
            if not self._has_momentum:  # the next round would begin so anyway
                self._engine.perform(Adopt("idle", OWN, OptimizerState.RESET))
        if isinstance(effect, Publish):
            self._engine.weights.refs.forget_decoded()
        return reply

    def _check(self, effect: Evaluate) -> Input | None:
        if effect.ranges or not all(map(is_blob, effect.refs)):
            return super().perform(effect)
        if effect.refs not in self._checks:
            reply = super().perform(effect)
            if not isinstance(reply, Evaluated):
                return reply
            self._checks[effect.refs] = reply
        return replace(self._checks[effect.refs], tag=effect.tag)

    def _is_for_owner(self, effect: Evaluate) -> bool:
        return effect.tag.startswith("own:") or super()._is_for_owner(effect)  # its reports decide nothing


def swarm(peers: int, network: Faults, device: str, speeds: tuple[float, ...] = (), **manifest: Any) -> World:
    """Build a swarm from the fields of its manifest. The manifest's seed also seeds the network."""
    described = Manifest(name="experiment", **manifest)
    return build(_scenario(described, peers, network, speeds), partial(_Learner, described, device=device))


def federation(manifest: Manifest, peers: int, network: Faults, device: str, *, is_fast: bool) -> World:
    """Build a swarm of `Client`s."""
    learner = partial(Client, manifest, device=device, checks={}, is_fast=is_fast)
    return build(_scenario(manifest, peers, network, ()), learner)


def _scenario(manifest: Manifest, peers: int, network: Faults, speeds: tuple[float, ...]) -> Scenario:
    return Scenario(
        manifest=manifest,
        peers=peers,
        faults=network,
        seed=manifest.seed,
        step_s=STEP_S,
        budget=0,
        speeds=speeds,
    )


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
