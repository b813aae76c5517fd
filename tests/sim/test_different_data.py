"""Members whose data differ end with one model for all of it."""

from itertools import pairwise

import pytest

from p2ptrain.coordination.different_data import anchor, clipping
from p2ptrain.coordination.different_data.meeting import RETURN_S
from p2ptrain.protocol.manifest import Plan
from p2ptrain.protocol.types import short
from p2ptrain.sim.conformance import FAULT_PROFILES
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.sim.toy import BATCH
from p2ptrain.strategies.diloco import turns
from p2ptrain.strategies.gossip import different_data
from tests.sim.friends import OWN_FILES, Friends, lowest_loss
from tests.strategy_helpers import activity, event_count, events

all_three = pytest.mark.parametrize("strategy", ["gossip", "federated", "diloco"])
both = pytest.mark.parametrize("strategy", ["gossip", "federated"])

ALARMS = ("peer_charged", "refused", "diverged", "rolled_back", "left_history")


def alarms(swarm):
    return [event for event in ALARMS if event_count(swarm, event)]


def honest_charged(swarm):
    honest = [host for host in swarm.hosts if not host.lies]
    charges = [note.fields for host in honest for _, note in host.notes if note.event == "peer_charged"]
    charged = {one["peer"] for one in charges if one["offence"] != "replayed message"}  # by the network
    return [host.number for host in honest if short(host.peer) in charged]


@all_three
@pytest.mark.parametrize("members", [2, 3, 8])
def test_they_end_with_one_model_and_know_its_overall_score(strategy, members):
    swarm = Friends(strategy, members).ended()
    assert swarm.spread() < 0.05
    assert swarm.overall_loss() < 1.03 * lowest_loss(members)
    assert not alarms(swarm)
    for host in swarm.hosts:
        overall = swarm.view(host.number).overall
        assert (overall.members, overall.earlier, overall.missing) == (members, 0, 0)
        assert overall.loss == pytest.approx(swarm.overall_loss(), rel=0.01)
        assert not host.node.warnings()


@pytest.mark.parametrize("fields", [{"objective": "own"}, {"strategy_config": {"unlike": 0}}])
def test_with_their_own_objective_they_end_apart(fields):
    swarm = Friends("gossip", 2, **fields).ended()
    assert swarm.shares(0) == pytest.approx([1, 0], abs=0.05)
    assert swarm.view().overall is None


@pytest.mark.parametrize(
    ("strategy", "settings"),
    [
        ("gossip", {"exchange_steps": 20}),
        ("gossip", {"fragments": 2}),
        ("gossip", {"outer": 0.3, "b": 0.7, "g": 0.7}),
        ("federated", {"algorithm": "fedprox"}),
        ("federated", {"algorithm": "scaffold"}),
        ("federated", {"algorithm": "fedbuff", "round_steps": 10}),
        ("federated", {"participation": 0.5, "round_steps": 10}),
    ],
)
def test_the_variants_learn_from_all_too(strategy, settings):
    swarm = Friends(strategy, strategy_config=settings).ended()
    assert swarm.overall_loss() < 1.05 * lowest_loss(4)
    assert not event_count(swarm, "peer_charged")


@both
@pytest.mark.parametrize("profile", FAULT_PROFILES)
def test_faults_get_no_honest_member_charged(strategy, profile):
    swarm = Friends(strategy, 8, faults=FAULT_PROFILES[profile]).ended()
    assert not honest_charged(swarm)
    assert swarm.overall_loss() < (1.25 if swarm.world.faults.liars else 1.15) * lowest_loss(
        len(swarm.honest)
    )


# -- how much each counts ------------------------------------------------------------------------------


@all_three
def test_a_file_counts_by_the_root_of_its_size(strategy):
    swarm = Friends(strategy, 2, sizes=(900, 100)).ended()
    assert swarm.shares() == pytest.approx([0.75, 0.25], abs=0.07)


@both
def test_a_claim_of_a_huge_file_counts_at_most_twice(strategy):
    swarm = Friends(strategy, 4, sizes=(10**9, 100, 100, 100)).ended()
    assert swarm.shares(1)[0] < 0.45


@both
def test_a_fast_member_does_not_leave_a_slow_one_to_end_alone(strategy):
    swarm = Friends(strategy, 2, speeds=(10, 1)).ended()
    assert swarm.spread() < 0.05
    assert swarm.shares() == pytest.approx([0.5, 0.5], abs=0.2)


def test_a_script_that_is_done_holds_a_slower_one_to_the_common_model():
    script = {"task": "attached:net", "task_config": {"start": "founder"}}
    swarm = Friends("gossip", 2, speeds=(2, 1), **script).ended()
    assert swarm.spread() < 0.05
    assert swarm.shares() == pytest.approx([0.5, 0.5], abs=0.2)


@both
def test_a_friend_who_comes_halfway_ends_with_the_founder(strategy):
    swarm = Friends(strategy, 2).without(1)
    swarm.world.run_until(lambda: swarm.hosts[0].learner.step >= 500, 1000)
    swarm.hosts[1].start()
    swarm.ended()
    assert swarm.spread() < 0.05
    assert min(swarm.shares()) > 0.25
    assert not alarms(swarm)
    assert not swarm.hosts[0].node.warnings()


@both
def test_a_friend_who_comes_after_the_end_is_told_what_helps(strategy):
    swarm = Friends(strategy, 2).without(1).ended()
    swarm.hosts[1].start()
    swarm.ended()
    for host in swarm.hosts:
        assert "swarm set steps=2000" in host.node.warnings()[0]
        overall = swarm.view(host.number).overall
        assert overall is None or overall.members == 1  # two models have no common score


@both
def test_a_member_that_has_left_is_not_forgotten(strategy, monkeypatch):
    def share_of_the_leaver():
        swarm = Friends(strategy, 2)
        swarm.world.run_until(lambda: swarm.hosts[0].learner.step >= 800, 1000)
        swarm.hosts[1].crash()
        assert swarm.ended().view().overall.loss == pytest.approx(lowest_loss(2), rel=0.02)
        return swarm.shares()[1]

    anchored = share_of_the_leaver()
    monkeypatch.setattr(anchor, "STRENGTH", 0.0)
    assert anchored > 1.5 * share_of_the_leaver()


def test_a_run_of_seconds_is_scored_often_since_a_friend_may_leave(monkeypatch):
    def most_steps_between_scores():
        swarm = Friends("gossip", 2, speeds=(200, 200), steps=900, strategy_config={"report_s": 10.0})
        founder, scored = swarm.hosts[0], {}

        def has_gone_far():
            if founder.learner.step and (own := founder.node.context.scores.own):
                scored.setdefault(own.loss, founder.learner.step)
            return founder.learner.step >= 600

        swarm.world.run_until(has_gone_far, 1000)
        return max(later - earlier for earlier, later in pairwise([*scored.values(), 600]))

    assert most_steps_between_scores() <= 90
    monkeypatch.setattr(different_data, "SCORES_MIN", 1)
    assert most_steps_between_scores() > 90


# -- liars ---------------------------------------------------------------------------------------------


@both
@pytest.mark.parametrize("attack", ["flip", "scale", "noise", "zeros", "minus", "nan", "shift", "alie"])
def test_one_liar_among_eight_does_little_harm(strategy, attack):
    swarm = Friends(strategy, 8, faults=Faults(liars=1 / 8, attack=attack, role="both")).ended()
    assert swarm.overall_loss() < 1.15 * lowest_loss(7)
    assert not honest_charged(swarm)


@pytest.mark.parametrize("attack", ["flip", "scale"])
def test_a_coordinator_whose_weights_jump_is_replaced(attack):
    swarm = Friends("federated", 8, faults=Faults(role="both"))
    swarm.world.run(60)
    (liar,) = [host for host in swarm.hosts if host.note_counts.get("round")]
    liar.lies = True
    liar.learner.poison = Poison(attack)
    swarm.ended()
    assert event_count(swarm, "peer_charged")
    assert not honest_charged(swarm)
    assert swarm.overall_loss() < 1.15 * lowest_loss(7)


@both
def test_without_clipping_that_liar_ruins_the_model(strategy, monkeypatch):
    monkeypatch.setattr(clipping, "FACTOR", 1e9)
    swarm = Friends(strategy, 8, faults=Faults(liars=1 / 8, attack="scale", role="both")).ended()
    assert not swarm.overall_loss() < 2 * lowest_loss(7)


# -- stopping ------------------------------------------------------------------------------------------


@all_three
@pytest.mark.parametrize("members", [2, 4])
def test_a_run_without_a_length_stops_by_the_overall_score_with_one_model(strategy, members):
    swarm = Friends(strategy, members, steps=0).without(1)
    swarm.world.run(150)  # by now the others have losses that no common model will reach
    swarm.hosts[1].start()
    swarm.ended()
    assert swarm.spread() == 0
    assert swarm.overall_loss() < 1.05 * lowest_loss(members)
    assert "overall loss" in swarm.view().reason
    assert swarm.view().overall.loss == pytest.approx(swarm.overall_loss())
    assert not event_count(swarm, "diverged")


def test_the_score_of_a_running_swarm_does_not_flatter_it():
    swarm = Friends("gossip", 8)
    swarm.world.run(150)
    assert 0.98 * lowest_loss(8) < swarm.view().overall.loss < 1.1 * lowest_loss(8)


@both
def test_a_target_is_one_for_the_overall_score(strategy):
    target = 1.1 * lowest_loss(4)
    swarm = Friends(strategy, steps=5000, target_loss=target).ended()
    assert swarm.spread() == 0
    assert swarm.overall_loss() < 1.05 * target
    assert swarm.hosts[0].learner.step < 1000


@both
def test_a_founder_that_has_stopped_alone_trains_on_with_a_newcomer(strategy):
    swarm = Friends(strategy, 2, steps=0).without(1).ended()
    founder, friend = swarm.hosts
    assert not founder.node.is_needed_again
    friend.start()
    assert swarm.world.run_until(lambda: founder.node.is_needed_again, swarm.world.now + 30)
    founder.crash()
    founder.start()  # as its daemon does
    swarm.ended()
    assert swarm.spread() == 0
    assert swarm.shares() == pytest.approx([0.5, 0.5], abs=0.15)

    steps = founder.learner.step
    founder.crash()
    founder.start()
    assert swarm.ended().hosts[0].learner.step == steps


@both
@pytest.mark.parametrize("goal", [{}, {"target_loss": 1.1 * lowest_loss(2)}], ids=["plateau", "target"])
def test_a_newcomer_does_not_stop_alone_while_the_founder_restarts(strategy, goal):
    swarm = Friends(strategy, 2, steps=0, **goal).without(1).ended()
    founder, friend = swarm.hosts
    friend.start()
    assert swarm.world.run_until(lambda: founder.node.is_needed_again, swarm.world.now + 30)
    founder.crash()
    swarm.world.run(swarm.world.now + 0.95 * RETURN_S)
    assert "finished" not in friend.note_counts
    founder.start()
    assert swarm.ended().spread() == 0


@both
def test_two_that_have_each_stopped_alone_train_on_when_they_meet(strategy):
    swarm = Friends(strategy, 2, steps=0).without(1).ended()
    founder, friend = swarm.hosts
    friend.start()
    swarm.world.run(swarm.world.now + 30)
    founder.crash()
    assert swarm.world.run_until(lambda: "finished" in friend.note_counts, swarm.world.now + 3 * RETURN_S)
    founder.start()
    assert swarm.world.run_until(lambda: friend.node.is_needed_again, swarm.world.now + 120)
    friend.crash()
    friend.start()  # as its daemon does
    assert swarm.ended().spread() == 0
    assert swarm.shares() == pytest.approx([0.5, 0.5], abs=0.15)


# -- a group's turns -----------------------------------------------------------------------------------


def group(steps_each=1400):
    settings = OWN_FILES | {"batch_size": BATCH, "context": 1}
    plan = Plan(parameters=8, device="toy", step_s=0.2, people=3, hours=4, days=14)
    return Friends(
        "diloco", 3, task="text", task_config=settings, steps=0, tokens=3 * steps_each * BATCH, plan=plan
    )


def test_two_of_three_leave_the_run_for_the_third():
    swarm = group().without(2)
    swarm.world.run(600)
    assert [host.learner.step for host in swarm.hosts[:2]] == [100, 100]
    assert activity(swarm.hosts[0]) == turns.WAITING
    assert not swarm.hosts[0].node.warnings()
    swarm.hosts[2].start()
    swarm.ended()
    assert swarm.world.now < 600 + 1.5 * 1400 * 0.2
    assert swarm.spread() == 0
    assert swarm.overall_loss() < 1.1 * lowest_loss(3)
    assert not alarms(swarm)


def test_a_run_ends_even_if_a_member_never_comes(monkeypatch):
    monkeypatch.setattr(turns, "NEXT_DAY_S", 60.0)
    swarm = group().without(2).ended()
    assert swarm.shares() == pytest.approx([0.5, 0.5, 0], abs=0.15)
    assert len(events(swarm, "finished")) == 2
