"""Pipelines match single-peer training, rotate through all peers' data and survive deaths."""

from collections import Counter
from functools import cache
from itertools import pairwise

import pytest
import torch

from p2ptrain.coordination.layer_blocks import ranges_of
from p2ptrain.protocol.effects import Stage, Train
from p2ptrain.protocol.inputs import Layer
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import short
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.sim.toy import toy_loss
from tests.helpers import first_of, peer
from tests.sim.pipelines import STEPS, plans, swarm
from tests.strategy_helpers import activity, vector

# -- real models -----------------------------------------------------------------------------------


def learner(number: int, **config: object) -> TorchLearner:
    settings = {"dropout": 0.0, "model": "cnn3", "width": 4, **config}
    return TorchLearner(Manifest(name="t", task="digits", steps=STEPS, task_config=settings), number)


def weights(learner: TorchLearner) -> torch.Tensor:
    return vector(learner)


@cache
def model_layers() -> tuple[Layer, ...]:
    return learner(0).ready().layers


def pipeline_of(cuts: list[int], codec: str) -> list[tuple[TorchLearner, Stage]]:
    last = len(cuts) - 2
    pipeline = []
    for at, layers in enumerate(pairwise(cuts)):
        before, after = peer(at - 1) if at else None, peer(at + 1) if at < last else None
        stage = Stage("s", "0" * 32, layers, before, after, STEPS, 4, codec, 5.0, 5.0)
        pipeline.append((learner(at), stage))
    return pipeline


def joined(pipeline: list[tuple[TorchLearner, Stage]]) -> torch.Tensor:
    joint = torch.full_like(weights(pipeline[0][0]), torch.nan)
    for one, stage in pipeline:
        for begin, end in ranges_of(model_layers(), stage.layers):
            joint[begin:end] = weights(one)[begin:end]
    return joint


@pytest.mark.parametrize("cuts", first_of([[0, 4], [0, 1, 2, 4], [0, 2, 4], [0, 1, 2, 3, 4]], 2))
def test_a_pipeline_matches_single_peer_training(cuts: list[int]) -> None:
    plain, pipeline = learner(0), pipeline_of(cuts, "f32")
    plain.perform(Train(5))
    for _ in range(5):
        taken = pipeline[0][0].step_pipeline(pipeline)
    assert {one.step for one in taken} == {5}
    assert torch.allclose(joined(pipeline), weights(plain), rtol=0, atol=1e-5)


@cache
def after_five_steps(codec: str) -> tuple[torch.Tensor, int]:
    """Return the weights of a pipeline, and the bytes of its last step."""
    pipeline = pipeline_of([0, 2, 4], codec)
    for _ in range(5):
        pipeline[0][0].step_pipeline(pipeline)
    return joined(pipeline), pipeline[0][0].pipeline_bytes


@pytest.mark.parametrize(("codec", "most", "share"), [("bf16", 0.01, 0.6), ("int8", 0.02, 0.35)])
def test_compressed_activations_change_little(codec: str, most: float, share: float) -> None:
    (exact, exact_bytes), (found, found_bytes) = after_five_steps("f32"), after_five_steps(codec)
    assert 0 < (found - exact).norm() / exact.norm() < most
    assert found_bytes < share * exact_bytes


def test_a_stage_changes_only_its_layers() -> None:
    pipeline = pipeline_of([0, 2, 4], "f32")
    start = weights(pipeline[0][0]).clone()
    pipeline[0][0].step_pipeline(pipeline)
    for one, stage in pipeline:
        own = ranges_of(model_layers(), stage.layers)
        changed = (weights(one) != start).nonzero().flatten().tolist()
        assert changed
        assert all(any(begin <= at < end for begin, end in own) for at in changed)


# -- parallel pipelines ----------------------------------------------------------------------------


def test_all_peers_supply_examples_equally_often() -> None:
    them = swarm(6, steps=300, round_steps=25)
    made = plans(them)
    assert them.finish()
    firsts = Counter(pipeline.places[0].peer for plan in made for pipeline in plan.lines)
    assert len(firsts) == 6
    assert max(firsts.values()) - min(firsts.values()) <= 2
    assert all(len(plan.lines) == 3 for plan in made if plan.lines)


@pytest.mark.parametrize("stages", [1, 3, 4])
def test_pipelines_have_the_configured_length(stages: int) -> None:
    them = swarm(6, stages=stages)
    made = plans(them)
    assert them.finish()
    assert {len(pipeline.places) for plan in made for pipeline in plan.lines} == {-(-6 // -(-6 // stages))}
    for pipeline in made[0].lines:
        assert [place.first for place in pipeline.places[1:]] == [
            place.last for place in pipeline.places[:-1]
        ]


def test_slow_peers_share_a_pipeline_and_take_fewer_steps() -> None:
    them = swarm(8, steps=300, faults=Faults(slow=0.3))
    slow = {host.peer for host in them.hosts if host.step_s > 0.5}
    assert slow
    made = plans(them)
    assert them.finish()
    of_slow = [pipeline for pipeline in made[1].lines if any(place.peer in slow for place in pipeline.places)]
    assert len(of_slow) == -(-len(slow) // 2)
    assert {pipeline.steps for pipeline in of_slow} == {10}
    assert {pipeline.steps for pipeline in made[1].lines if pipeline not in of_slow} == {50}


# -- deaths ----------------------------------------------------------------------------------------


def test_surviving_stages_keep_their_steps() -> None:
    them = swarm(4, steps=300, stages=4)
    them.world.run(12.0)
    victim = next(host for host in them.hosts if "coordinating" not in activity(host))
    before = {host.number: host.learner.perform(Train(0)).step for host in them.hosts}
    victim.crash()
    them.world.run(13.0 + 5.0)
    others = [host for host in them.hosts if host is not victim]
    assert all(host.note_counts.get("line_ended") == 1 for host in others)
    for host in others:
        assert host.node.view(0.0).step >= before[host.number]
    assert them.finish()
    assert all(host.node.view(0.0).step == 300 for host in others)


def test_a_new_coordinator_resumes_the_round() -> None:
    them = swarm(6, steps=300)
    made = plans(them)
    them.world.run(20.0)
    head = next(host for host in them.hosts if "coordinating" in activity(host))
    number = made[-1].round
    head.crash()
    assert them.finish()
    again = [plan for plan in made if plan.round == number]
    assert [plan.term for plan in again] == [0, 1]
    assert again[0].lines == again[1].lines


@pytest.mark.parametrize("number", range(3))
def test_a_latecomer_starts_from_the_finished_result(number: int) -> None:
    """This includes the case in which the latecomer itself is elected."""
    them = swarm(3)
    late = them.hosts[number]
    them.world.run(0.0)
    start = late.learner.score()[0]
    late.crash()
    them.world.after(60.0, late.start)
    them.world.run(59.0)
    assert sum(host.node.state == "finished" for host in them.hosts if host is not late) == 2
    made = plans(them)
    them.world.run(61.0)
    assert them.finish()
    assert made
    assert max(toy_loss(vector(late.learner, plan.base)) for plan in made) < 0.7 * start


def test_a_new_coordinator_announces_only_checked_weights() -> None:
    """The first coordinator announces broken weights. Its slow successor must not be blamed for them."""
    them = swarm(6, steps=300, faults=Faults(latency_s=0.08, slow=0.2))
    them.world.run(0.1)
    first = next(host for host in them.hosts if "coordinating" in activity(host))
    first.lies, first.learner.poison = True, Poison.SCALE
    assert them.finish()
    blamed = [
        note.fields["peer"] for host in them.honest for _, note in host.notes if note.event == "peer_charged"
    ]
    assert blamed
    assert {name for name in blamed if name != short(first.peer)} == set()
