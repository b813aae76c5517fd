"""Slow members get the role that helps most. `python -m tests.sim.test_roles` prints what that gains."""

import pytest
from msgspec.structs import replace

from lab.sim.role_swarms import pace, with_roles, without_roles
from p2ptrain.node.roles import DISPENSING, RETRY_FIRST_S, WAITING, Circumstances
from p2ptrain.protocol.effects import Sign
from p2ptrain.protocol.inputs import Paused
from tests.helpers import first_of


@pytest.mark.parametrize("strategy", first_of(WAITING, 1))
def test_a_slow_member_stops_holding_up_rounds(strategy):
    them = with_roles(strategy, 6, 2)
    assert pace(them) > 1.25 * pace(without_roles(strategy, 6, 2))
    assert them.changes == [(1, "evaluator")]


def test_a_member_with_unique_data_takes_fewer_steps_but_never_stops():
    them = with_roles("allreduce", 4, parts=3)
    assert pace(them) > 1.1 * pace(without_roles("allreduce", 4, parts=3))
    assert them.changes == [(1, "light")]
    assert them.slow.learner.step > them.hosts[0].learner.step / 10


@pytest.mark.parametrize(
    ("slow", "given", "role"),
    [
        (2, Circumstances(is_ignored=True), "trainer"),
        (1000, Circumstances(), "evaluator"),
        (5, Circumstances(), "light"),
        (5, Circumstances(is_ignored=True), "evaluator"),
    ],
)
def test_the_role_follows_the_measurements(slow, given, role):
    them = with_roles(slow=slow, peers=2)
    them.given = given
    them.world.run(300)
    assert them.changes == [(1, role)] * (role != "trainer")


@pytest.mark.parametrize("strategy", first_of(["pipeline", *DISPENSING], 1))
def test_equal_members_and_pipeline_stages_keep_training(strategy):
    them = with_roles(strategy, 20 if strategy == "pipeline" else 1, 4)
    them.world.run(400)
    assert them.changes == []


def test_a_short_slowdown_or_a_pause_changes_nothing():
    them = with_roles(slow=5, peers=2)
    them.world.run(100)
    assert them.slow.node.roles.speed < 0.3
    them.slow.feed(Paused("a game"))
    them.world.run(300)
    assert them.changes == []


@pytest.mark.parametrize("strategy", first_of(reversed(DISPENSING), 1))
def test_an_evaluator_takes_over_with_the_best_weights_when_the_others_leave(strategy):
    them = with_roles(strategy, 5, 2)
    them.given = Circumstances("evaluator")
    them.world.run(100)
    step, best = them.slow.learner.step, them.slow.node.view(0).best_loss
    assert best == pytest.approx(them.hosts[0].node.view(0).best_loss, rel=0.2)
    them.hosts[0].crash()
    them.given = Circumstances()
    them.world.run(300)
    assert them.slow.learner.step > step
    assert them.slow.node.view(0).best_loss <= best


def test_an_evaluator_trains_again_when_it_is_alone_and_from_time_to_time():
    them = with_roles(peers=2)
    them.world.run(400)
    them.slow.node.roles.update(400 + RETRY_FIRST_S, Circumstances())
    assert (them.changes, them.slow.node.roles.role) == ([(1, "evaluator")], "trainer")
    them = with_roles(peers=2)
    them.world.run(400)
    them.hosts[0].crash()
    them.world.run(700)
    assert them.changes == [(1, "evaluator"), (1, "trainer")]


def test_an_evaluator_catches_a_false_claim():
    them = with_roles(peers=2)
    them.given, liar = Circumstances("evaluator"), them.hosts[0]
    sign = them.world.handlers[Sign]

    def boast(host, effect):
        if host is liar and (offer := getattr(effect.statement, "offer", None)):
            effect = Sign(replace(effect.statement, offer=replace(offer, loss=-100.0)))
        sign(host, effect)

    them.world.handlers[Sign], liar.lies = boast, True
    assert them.world.run_until(lambda: "checked" in them.slow.note_counts, 100)
    assert not them.slow.node.trusts(liar.peer, them.world.now)
    assert them.slow.node.reports.best_rank[0] > 0


@pytest.mark.parametrize("strategy", first_of(["gossip", *WAITING], 1))
def test_an_evaluator_finishes_with_the_others_and_has_their_result(strategy):
    them = with_roles(strategy, steps=2000)
    assert them.world.run_until(lambda: all(host.node.state == "finished" for host in them.hosts), 1000)
    assert them.changes == [(1, "evaluator")]
    assert them.slow.node.view(0).loss <= 1.05 * them.hosts[0].node.view(0).loss
