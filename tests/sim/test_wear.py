"""How often a member with 125 million parameters writes them to its disk."""

import pytest

from p2ptrain.node.checkpoints import SAVE_NOW
from p2ptrain.protocol import effects
from tests.sim.days import days, requests
from tests.sim.timetable import FOUNDER, online

SETTLED = 1e9
"""Tokens. Before that the loss falls so fast that best weights are also kept for each gain of 5 %."""


@pytest.mark.parametrize(("server", "checkpoints"), [(0, 4), (100, 2)], ids=["alone", "with a server"])
def test_four_hours_take_few_checkpoints_and_best_weights(server, checkpoints):
    run = days([online(FOUNDER, hours=(0, 5))], server=server, plan="alone", done=SETTLED).until(0.4)
    kinds = effects.Checkpoint, effects.Publish, effects.Combine, effects.Evaluate
    saved, best, copies, evaluations = (requests(run.members[0], kind) for kind in kinds)
    run.until(4.4)
    assert len(saved) == checkpoints
    assert 3 <= len(best) <= len(copies) <= 5
    assert len(evaluations) > 20


def test_the_first_hours_add_only_a_few_best_weights():
    run = days([online(FOUNDER, hours=(0, 5))], server=0, plan="alone").until(0.4)
    best = requests(run.members[0], effects.Publish)
    run.until(4.4)
    assert len(best) <= 8


def test_members_that_train_together_keep_best_weights_half_as_often():
    visits = [online(FOUNDER, hours=(0, 5)), online(1, hours=(0, 5))]
    run = days(visits, server=0, plan="alone", done=SETTLED).until(1.2)
    best = requests(run.members[0], effects.Publish)
    run.until(4.9)
    assert 1 <= len(best) <= 2


def test_a_member_that_is_left_alone_saves_within_the_hour():
    run = days([online(FOUNDER, hours=(0, 2)), online(1, hours=(0, 1.1))], server=0, plan="alone").until(0.4)
    saved = requests(run.members[0], effects.Checkpoint)
    run.until(1.09)
    assert not saved
    run.until(1.3)
    assert len(saved) == 1


def test_a_power_cut_in_the_first_minutes_costs_at_most_half_of_them():
    visits = [online(FOUNDER, hours=(0, 0.15)), online(FOUNDER, hours=(0.2, 0.3))]
    run = days(visits, server=0, plan="alone", ending="cut").until(0.149)
    trained = run.members[0].learner.step
    assert run.until(0.201).members[0].learner.step >= trained / 2


def test_an_export_gets_a_checkpoint_at_once():
    run = days([online(FOUNDER, hours=(0, 1))], server=0).until(0.2)
    assert [type(one) for one in run.members[0].node.handle(run.world.now, SAVE_NOW)] == [effects.Checkpoint]


def test_a_language_models_best_weights_are_never_clearly_behind_its_lowest_loss():
    run = days([online(FOUNDER, hours=(0, 1))], server=0)
    for hours in (0.1, 0.3):
        own = run.until(hours).members[0].node.strategy._run._own
        assert own.keep.offer.loss <= 1.05 * own.loss
