"""A member of `diloco` checks the shared result of a run that ended without some members."""

import pytest

from lab.days.books import count
from lab.days.learner import STEP_TOKENS
from p2ptrain.protocol.effects import Evaluate
from p2ptrain.sim.conformance import SimSwarm, ended, scenario, solo_loss
from p2ptrain.trainer.diloco.weights import SharedWeights
from tests.sim.days import days, view
from tests.sim.timetable import FOUNDER, members, online

GOAL_STEPS = 500
SHORT_STEPS = 160

LOW_LOSS = 0.19
"""As on conversations with short, regular answers."""


def test_weights_that_the_last_record_ruins_are_not_the_result(monkeypatch):
    apply = SharedWeights._apply

    def ruin(self, effect):
        if effect.is_last:
            self._shared = [one + 5 for one in self._shared]
        return apply(self, effect)

    monkeypatch.setattr(SharedWeights, "_apply", ruin)
    swarm = SimSwarm(scenario("diloco", peers=4))
    swarm.world.run(20)
    swarm.hosts[-1].crash()
    ended(swarm)
    assert not any("shared" in host.node.view(swarm.world.now).reason for host in swarm.honest)
    assert swarm.loss() < solo_loss("diloco", 1)


@pytest.mark.parametrize(("last_loss", "is_taken"), [(0.23, True), (0.4, False)])
def test_at_a_low_loss_the_result_is_refused_only_for_more_than_noise(last_loss, is_taken, monkeypatch):
    """A laptop is too slow to count as a second member, so each of the two checks the result by itself."""

    def loss(_, steps):
        return LOW_LOSS if steps < GOAL_STEPS else last_loss

    monkeypatch.setattr("lab.days.learner.Model.loss", loss)
    monkeypatch.setattr("p2ptrain.coordination.finalisation.TRIES", 0)  # the stand-in cannot mix weights
    visits = [online(members(FOUNDER, to=1), hours=(0, 0.6))]
    run = days(visits, server=0, step_s=(1.8, 9.0), tokens=GOAL_STEPS * STEP_TOKENS).until(0.55)
    card, laptop = run.members
    expected = pytest.approx(last_loss if is_taken else LOW_LOSS, abs=0.01)
    assert view(card).test_loss == expected
    assert view(laptop).test_loss == expected


@pytest.mark.parametrize(("shared_loss", "result_loss"), [(0.3, 0.3), (0.39, LOW_LOSS)])
def test_members_of_a_short_run_end_on_one_model_if_one_has_far_better_weights(
    shared_loss, result_loss, monkeypatch
):
    """The second member's own best weights are close to the shared ones, and give it no cause to doubt."""

    def loss(learner, weights):
        if count(weights.marks) >= SHORT_STEPS:
            return shared_loss
        if count(weights.marks) < SHORT_STEPS / 5:  # both begin with the same weights
            return 1.0
        is_first = origins.setdefault(weights.values.tobytes(), learner) is run.members[0].learner
        return LOW_LOSS if is_first else 0.28

    def taste(soup, tag, other):  # the stand-in cannot mix weights
        return [Evaluate(tag, (soup.ref, other, soup.ref))]

    origins = {}
    monkeypatch.setattr("lab.days.learner.Learner._loss", loss)
    monkeypatch.setattr("p2ptrain.coordination.finalisation.ModelSoup.taste", taste)
    visits = [online(members(FOUNDER, to=1), hours=(0, 0.6))]
    run = days(visits, server=0, step_s=(1.8, 1.8), tokens=SHORT_STEPS * STEP_TOKENS)
    run.until(0.55)
    assert [view(one).test_loss for one in run.members] == [result_loss, result_loss]
