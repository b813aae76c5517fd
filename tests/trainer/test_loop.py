"""The engine with a custom training loop."""

import math
from typing import Any

import pytest
import torch
from torch import nn

from lab.trainer.helpers import InspectedEngine
from p2ptrain.protocol.effects import (
    Adopt,
    Checkpoint,
    Combine,
    Evaluate,
    Fresh,
    Guide,
    OptimizerState,
    Publish,
)
from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.protocol.inputs import Evaluated, Published
from p2ptrain.protocol.types import OWN, Ref, Slot
from p2ptrain.trainer.loop.first_weights import description, match_swarm
from p2ptrain.trainer.loop.user_loop import reset_parameters
from p2ptrain.trainer.process.attach import START_SEED, check_same, describe
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.seeds import derive_seed
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints
from p2ptrain.trainer.weights.vector import Vector
from tests.trainer.loop_rig import LoopRig, net_of


class Eager(torch.optim.SGD):
    """Creates its state in the constructor and fails without it."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=0.1)
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter] = {"step": torch.tensor(0.0), "sum": torch.zeros_like(parameter)}

    def step(self, closure: Any = None) -> None:
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["step"] += 1
            self.state[parameter]["sum"] += parameter.grad
        super().step()


def test_what_the_loop_trains_is_what_the_swarm_sees() -> None:
    rig = LoopRig()
    before = rig.flat
    rig.train()
    assert not torch.equal(before, rig.flat)
    first = next(rig.net.parameters())
    assert torch.equal(rig.flat[: first.numel()].view_as(first), first)


def test_the_swarms_seed_sets_the_initial_weights_unless_they_are_kept() -> None:
    one, other = LoopRig(net=net_of(1), keeps_start=False), LoopRig(net=net_of(2), keeps_start=False)
    assert torch.equal(one.flat, other.flat)
    assert not torch.equal(LoopRig(net=net_of(1)).flat, one.flat)
    assert torch.equal(LoopRig(net=net_of(1)).flat, LoopRig(net=net_of(1)).flat)


def test_a_swarm_with_a_task_uses_its_initialisation() -> None:
    task = Setup(task="toys:normed")
    rig = LoopRig(net=nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3)))
    loop = match_swarm(rig.loop, task, description(rig.loop.vector, START_SEED))
    rig.train()
    assert loop.restart is not None
    torch.manual_seed(derive_seed("start", 0))
    loop.restart(rig.net)
    assert torch.equal(rig.flat, InspectedEngine(task, MemoryBlobs()).trainer.vector.flat)
    assert rig.net[1].num_batches_tracked == 0  # a cumulative average depends on it


def test_the_loops_generator_is_left_alone() -> None:
    rig = LoopRig()
    torch.manual_seed(5)
    expected = torch.rand(3)
    torch.manual_seed(5)
    rig.perform(Evaluate("t", (OWN,)))
    rig.perform(Fresh(1))
    assert torch.equal(torch.rand(3), expected)


@pytest.mark.parametrize(
    "kind",
    [
        lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9),
        lambda p: torch.optim.Adam(p, lr=0.01),
        lambda p: torch.optim.Adagrad(p, lr=0.01),
        Eager,
    ],
    ids=["sgd", "adam", "adagrad", "eager"],
)
def test_momentum_is_kept_or_reset_on_request(kind: Any) -> None:
    rig = LoopRig(kind)
    rig.train()
    own = rig.perform(Publish("t"))
    assert isinstance(own, Published)

    def state_norm() -> float:
        state = rig.optimizer.state_dict()["state"]
        return sum(float(v.abs().sum()) for one in state.values() for v in one.values() if v is not None)

    before = state_norm()
    rig.perform(Adopt("t", own.blob, OptimizerState.KEEP))
    assert state_norm() == before > 0
    rig.perform(Adopt("t", own.blob, OptimizerState.RESET))
    assert state_norm() == 0
    rig.train(1)  # the optimiser must still work after a reset
    assert state_norm() > 0


def test_the_rate_follows_the_swarm() -> None:
    rig = LoopRig()
    rig.perform(Fresh(1, lr_scale=0.5))
    assert rig.optimizer.param_groups[0]["lr"] == 0.05
    own = rig.perform(Publish("t"))
    rig.perform(Adopt("t", own.blob, OptimizerState.KEEP, 2.0))
    assert math.isclose(rig.optimizer.param_groups[0]["lr"], 0.2)


def test_resuming_is_exact() -> None:
    kept = MemoryCheckpoints()
    first = LoopRig(checkpoints=kept)
    first.train()
    first.perform(Checkpoint(b"thoughts"))
    second = LoopRig(checkpoints=kept, net=net_of(9))
    assert torch.equal(second.flat, first.flat)
    ready = second.engine.ready()
    assert (ready.step, ready.samples, ready.memory) == (3, 120, b"thoughts")
    for rig in (first, second):
        rig.batch = first.batch
        rig.train()
    assert torch.equal(second.flat, first.flat)


def test_another_optimiser_begins_afresh_with_the_same_weights() -> None:
    kept = MemoryCheckpoints()
    first = LoopRig(checkpoints=kept)
    first.train()
    first.perform(Checkpoint(b""))
    second = LoopRig(lambda p: torch.optim.Adam(p, lr=0.01), checkpoints=kept)
    assert torch.equal(second.flat, first.flat)
    assert second.optimizer.state_dict()["state"] == {}


@pytest.mark.parametrize(
    ("result", "loss", "error", "accuracy"),
    [
        (0.5, 0.5, 0.5, math.nan),
        (torch.tensor([1.0, 3.0]), 2.0, 1.0, math.nan),
        ((torch.tensor([1.0, 3.0]), {"accuracy": torch.tensor([True, False])}), 2.0, 1.0, 0.5),
        ((0.25, {"accuracy": 0.75}), 0.25, 0.25, 0.75),
        (math.nan, math.nan, math.nan, math.nan),
    ],
)
def test_a_custom_evaluate_function(result: Any, loss: float, error: float, accuracy: float) -> None:
    modes = []

    def evaluate(net: nn.Module) -> Any:
        modes.append((net.training, torch.is_grad_enabled()))
        return result

    rig = LoopRig(evaluate=evaluate, held_out=None)
    reply = rig.perform(Evaluate("t", (OWN,)))
    assert isinstance(reply, Evaluated)
    found = (reply.losses[0], reply.errors[0], reply.accuracies[0])
    assert found == pytest.approx((loss, error, accuracy), nan_ok=True)
    assert modes == [(False, False)]
    assert rig.net.training


def test_an_unresettable_parameter_is_named() -> None:
    net = nn.Module()
    net.linear = nn.Linear(2, 2)
    net.position = nn.Parameter(torch.zeros(3))
    with pytest.raises(ManifestError, match="`position`"):
        reset_parameters(net)


def test_release_detaches_the_model() -> None:
    rig = LoopRig()
    rig.train()
    before = rig.flat
    rig.loop.vector.release()
    storages = {parameter.untyped_storage().data_ptr() for parameter in rig.net.parameters()}
    assert len(storages) == len(list(rig.net.parameters()))
    assert torch.equal(Vector(rig.net).flat, before)


@pytest.mark.parametrize(
    ("theirs", "ours", "term"),
    [
        (["`a` [2]", "`b` [3]"], ["`a` [2]", "`b` [4]"], "`b` [4]"),
        (["`a` [2]"], ["`a` [2]", "`b` [4]"], "2 tensors"),
        ([f"`{i}` [2]" for i in range(2000)], ["`a` [2]"], "2000"),
    ],
)
def test_a_different_model_is_refused(theirs: list[str], ours: list[str], term: str) -> None:
    with pytest.raises(ManifestError) as caught:
        check_same(describe(theirs, "seed"), describe(ours, "seed"))
    assert term in caught.value.message
    check_same(describe(ours, "seed"), describe(ours, "seed"))


@pytest.mark.parametrize(
    ("theirs", "ours", "fix"),
    [("seed", "abc", 'start="seed"'), ("abc", "seed", 'start="mine"'), ("abc", "def", "load the same file")],
)
def test_another_start_is_noticed(theirs: str, ours: str, fix: str) -> None:
    with pytest.raises(ManifestError) as caught:
        check_same(describe(["`a` [2]"], theirs), describe(["`a` [2]"], ours))
    assert fix in caught.value.hint


def test_a_loop_supports_shifts_but_no_gradient_rules() -> None:
    rig = LoopRig()
    trained = rig.loop.vector.spec.trainable
    slot = Slot(Ref("a"))
    rig.perform(Combine("c", slot, ((0.01, OWN),)))
    before = rig.flat
    rig.engine.guide(Guide(shift=slot))
    rig.steps.shift()
    assert torch.equal(rig.flat[:trained], before[:trained] + (0.01 * before)[:trained])
    assert torch.equal(rig.flat[trained:], before[trained:])
    rig.engine.guide(None)
    rig.steps.shift()
    assert torch.equal(rig.flat[:trained], before[:trained] + (0.01 * before)[:trained])
    for guide in (Guide((0, 1)), Guide(towards=slot, pull=0.1), Guide(shift=Ref("b"))):
        with pytest.raises(WeightsError):
            rig.engine.guide(guide)


def test_a_loops_model_is_one_layer() -> None:
    ready = LoopRig().engine.ready()
    assert [layer.ranges for layer in ready.layers] == [((0, ready.numbers),)]
