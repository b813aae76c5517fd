"""Members that end together have one result, whoever is late, lost or lying. `stories.py` has real models."""

import pytest
from msgspec.structs import replace

from p2ptrain.node.ending import common
from p2ptrain.node.lifecycle import State
from p2ptrain.node.strategies import names
from p2ptrain.protocol.inputs import Briefed, Paused, Resumed, Started
from p2ptrain.protocol.types import OWN
from p2ptrain.sim.conformance import FAULT_PROFILES, SimSwarm, scenario
from p2ptrain.sim.faults import Faults, Poison
from tests.sim.friends import Friends, lowest_loss


def result_of(host):
    offer = host.node.context.result.settled_offer
    return host.learner._find(offer.blob if offer else OWN)


def outcomes(swarm):
    return {(result_of(host), host.node.view(0).reason) for host in swarm.honest}


def first_in_order(swarm):
    return min(swarm.hosts, key=lambda host: host.peer)


def trust(swarm, trusted):
    def brief(host, _):
        if isinstance(host.event, Started):
            host.feed(Briefed((trusted.peer,)))

    swarm.world.observers.append(brief)


def run_until_ended(swarm, host):
    def has_ended():
        entry = host.boot and host.node.reports.of(host.peer)
        return entry and entry.report.message.finished

    assert swarm.world.run_until(has_ended, 5000, every=0.05)


def restart(swarm):
    for host in swarm.hosts:
        host.crash()
    for host in swarm.hosts:
        host.start()
    assert swarm.world.run_until(swarm.has_finished, swarm.world.now + 60)


@pytest.mark.parametrize("strategy", names())
def test_every_strategy_ends_with_one_result_that_a_restart_keeps(strategy):
    swarm = SimSwarm(scenario(strategy, peers=4, steps=150))
    assert swarm.finish()
    settled = outcomes(swarm)
    assert len(settled) == 1
    assert {host.learner.weights() for host in swarm.hosts} == {result_of(swarm.hosts[0])}
    restart(swarm)
    assert outcomes(swarm) == settled
    assert {host.learner.weights() for host in swarm.hosts} == {result_of(swarm.hosts[0])}


@pytest.mark.parametrize("profile", ["30 % loss", "duplicated and reordered messages"])
def test_lost_and_late_messages_part_nobody(profile):
    faults = replace(FAULT_PROFILES[profile], until_s=1e9)
    swarm = Friends("gossip", 5, steps=150, faults=faults).ended()
    assert len(outcomes(swarm)) == 1


def test_a_swarm_too_large_to_hear_all_its_reports_ends_with_one_result():
    swarm = SimSwarm(scenario("gossip", peers=48, steps=100))
    assert swarm.finish()
    assert len(outcomes(swarm)) == 1


@pytest.mark.parametrize("after_s", [0.0, 1.0, 2.0, 3.0])
def test_the_others_agree_if_the_chooser_dies(after_s):
    swarm = Friends("gossip", 4, steps=150)
    chooser = first_in_order(swarm)
    run_until_ended(swarm, chooser)
    swarm.world.run(swarm.world.now + after_s)
    chooser.crash()
    assert len(outcomes(swarm.ended())) == 1


def test_nobody_waits_for_a_paused_member_which_takes_the_result_later():
    swarm = Friends("gossip", 3, steps=150)
    sleeper = first_in_order(swarm)
    run_until_ended(swarm, sleeper)
    sleeper.feed(Paused("a game runs"))
    swarm.world.run(swarm.world.now + 20)
    assert [host.node.state is State.FINISHED for host in swarm.hosts].count(True) == 2
    sleeper.feed(Resumed())
    assert len(outcomes(swarm.ended())) == 1


def test_the_chooser_has_not_finished_before_the_others_have_its_result():
    swarm = Friends("gossip", 3, steps=150)
    chooser = first_in_order(swarm)
    assert swarm.world.run_until(
        lambda: chooser.boot and chooser.node.state is State.FINISHED, 5000, every=0.05
    )
    assert all(host.node.context.result.is_final for host in swarm.hosts)


def test_a_flattering_estimate_does_not_choose_the_result():
    """Early weights seem to have had a loss that no model can have."""
    swarm = Friends("gossip", 2)
    swarm.world.run(20)
    for host in swarm.hosts:
        context = host.node.context
        flattering = {peer: replace(one, loss=0.01) for peer, one in context.result.best.estimates.items()}
        context.scores.recall_best(flattering)
        context.result = replace(context.result, best=replace(context.result.best, estimates=flattering))
    swarm.ended()
    assert swarm.view().overall.loss == pytest.approx(swarm.overall_loss())
    assert swarm.view().reason.startswith("all steps done")


# -- liars ---------------------------------------------------------------------------------------------


def lie_at_the_end(swarm, liar, poison):
    """It trains honestly, and offers other weights as its result."""
    swarm.world.faults = Faults(role="both")

    def turn(host, _):
        if host is liar and host.learner.step == host.setup.manifest.steps and not host.lies:
            host.lies = True
            finish = host.node._ending.on_finish

            def spoil(effect):
                host.learner.poison = poison
                return finish(effect)

            host.node._ending.on_finish = spoil
            host.node._ending._choose = lambda: host.node._ending._settle(choose(host.node._ending))

    def choose(ending):
        return (
            ending._with_evaluations(ending._last)
            if isinstance(ending, common.CommonEnding)
            else ending._last
        )

    swarm.world.observers.append(turn)


def test_a_chooser_with_poor_weights_is_passed_over():
    swarm = SimSwarm(scenario("gossip", peers=4))
    lie_at_the_end(swarm, first_in_order(swarm), Poison.NOISE)
    assert swarm.finish()
    assert len(outcomes(swarm)) == 1
    assert all(host.note_counts["refused_result"] == 1 for host in swarm.honest)


@pytest.mark.parametrize("is_checked", [True, False])
def test_most_friends_overrule_a_chooser_with_poor_weights(is_checked, monkeypatch):
    if not is_checked:
        monkeypatch.setattr(common.CommonEnding, "_is_vetoed", lambda *_: False)
    swarm = Friends("gossip", 5)
    lie_at_the_end(swarm, first_in_order(swarm), Poison.FLIP)
    swarm.ended()
    assert len(outcomes(swarm)) == 1
    assert (swarm.overall_loss() < 1.15 * lowest_loss(4)) == is_checked


def test_a_stranger_that_settles_out_of_turn_is_not_followed():
    """Its weights are about as good as any, so only the order keeps them out."""
    swarm = SimSwarm(scenario("gossip", peers=4))
    founder, liar = swarm.hosts[0], first_in_order(swarm)
    trust(swarm, founder)
    swarm.world.run(1)
    liar.feed(Briefed((liar.peer,)))
    lie_at_the_end(swarm, liar, Poison.CLAIM)
    assert swarm.finish()
    assert len(outcomes(swarm)) == 1
    assert {host.node.context.result.settled.chooser for host in swarm.honest} == {founder.peer[:8]}


# -- homes of 0.5.0 ------------------------------------------------------------------------------------
