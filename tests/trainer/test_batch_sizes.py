"""A strategy chooses each step's batch, and the member still follows one order of examples."""

import pytest
import torch
from torch import nn

from lab.trainer.helpers import weights
from p2ptrain.protocol.effects import Checkpoint, Train
from p2ptrain.trainer.data.loader import BatchOrder
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.training import optimizer as optimizers
from p2ptrain.trainer.training.learning_rate import schedule_factor, take_inner_step
from p2ptrain.trainer.training.muon import Muon
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints
from tests.trainer.fake_gpu import Gpu, plugged_in

NO_DROPOUT = {"dropout": 0.0}


def taken(one, *requests):
    """Return the positions of every micro-batch."""
    pieces, take = [], one.splits.training.take
    one.splits.training.take = lambda positions: pieces.append(positions) or take(positions)
    for request in requests:
        one.perform(request)
    return pieces


def test_any_sizes_follow_the_same_order_in_pieces_no_larger_than_the_tasks_batch(engine):
    usual = torch.cat(taken(engine(), Train(60)))
    one = engine()
    pieces = taken(one, Train(3, batch=5), Train(2), Train(2, batch=41), Train(1, batch=800))
    assert max(map(len, pieces)) == 16
    assert one.trainer.samples == 929
    assert torch.equal(torch.cat(pieces), usual[:929])


def test_a_run_crosses_epochs():
    order = BatchOrder(23, 5, seed=1, slot=2)
    assert torch.equal(order.run(17, 50), torch.cat([order.positions(step) for step in range(14)])[17:67])


def test_a_larger_batch_gives_the_step_of_a_task_with_that_batch(engine):
    small, large = (engine("digits", task_config=NO_DROPOUT | {"batch_size": size}) for size in (16, 40))
    assert small.perform(Train(3, batch=40)).loss == pytest.approx(large.perform(Train(3)).loss)
    torch.testing.assert_close(weights(small), weights(large))


def test_batch_norm_always_gets_two_examples(engine):
    one = engine("toys:normed")
    one.trainer.accumulation.count = 8
    assert list(map(len, taken(one, Train(1, batch=1), Train(1, batch=5)))) == [2, 3, 2]
    assert one.trainer.samples == 7


def test_the_position_survives_trials_and_a_restart(engine):
    saved = MemoryCheckpoints()
    one = engine(checkpoints=saved)
    one.perform(Train(4, batch=7))
    one._dry_run(one.trainer.take_step)
    one.perform(Checkpoint(b""))
    again = engine(checkpoints=saved)
    assert again.ready().samples == 28
    assert again.perform(Train(2)).loss == one.perform(Train(2)).loss


def test_a_graph_serves_multiples_of_its_batch(engine):
    requests = Train(1, batch=48), Train(1, batch=9), Train(1, batch=20), Train(1)
    config = NO_DROPOUT | {"batch_size": 16}
    expected = [trained.loss for trained in map(engine("digits", task_config=config).perform, requests)]
    with plugged_in(Gpu()) as gpu:
        one = engine("digits", task_config=config)
        with one.randomness.borrowed():
            one.trainer.capture()
        gpu.counts.clear()
        assert [one.perform(request).loss for request in requests] == pytest.approx(expected)
        assert gpu.counts["replays"] == 4


def test_a_member_of_rounds_doubles_the_rate_of_muons_adamw_part_and_leaves_no_setting_behind():
    moved = []
    for step in (optimizers.take_step, take_inner_step):
        bias = nn.Parameter(torch.zeros(3))
        bias.grad, muon = torch.ones(3), Muon([{"params": [bias]}], lr=0.1)
        step(muon, [0.1], 1.0)
        moved.append(bias.detach())
        assert muon.param_groups[0]["lead"] == 0
    torch.testing.assert_close(moved[1], 2 * moved[0])


@pytest.mark.parametrize(("members", "final"), [(0, 0.1), (1, 0.1), (4, 0.2), (16, 0.4), (128, 0.5)])
def test_the_rate_decays_less_with_more_members(members, final):
    assert schedule_factor(Recipe(), 100, 100, members=members) == pytest.approx(final)
    assert schedule_factor(Recipe(lr_final=0.8), 100, 100, members=members) == pytest.approx(0.8)
