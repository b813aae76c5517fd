"""A finished result stays the result of a lengthened run until it is beaten."""

import math
from statistics import fmean

import pytest
from msgspec.structs import replace

from p2ptrain.protocol.types import OWN
from p2ptrain.sim.toy import SIZE
from tests.sim.friends import OWN_FILES, Friend, Friends

STEPS = 1000


class Drifting(Friend):
    """Training leads to a loss of 10.1, and after `STEPS` to `later`. The lowest is 10."""

    later = 10.1

    def loss(self, weights):
        return 10 + math.hypot(*weights) ** 2

    def _moved(self, steps, _):
        loss = self.later if self.step > STEPS else 10.1
        return super()._moved(steps, (math.sqrt((loss - 10) / SIZE),) * SIZE)


def result_of(host):
    """Return the weights that `export` takes."""
    result = host.node.context.result
    offer = result.settled_offer if result.is_final else result.kept and result.kept.offer
    return host.learner._find(offer.blob if offer else OWN)


def loss_of(swarm):
    return fmean(host.learner.loss(result_of(host)) for host in swarm.hosts)


def restart(swarm, **goal):
    for host in swarm.hosts:
        host.crash()
        host.setup = replace(host.setup, manifest=replace(host.setup.manifest, **goal))
    for host in swarm.hosts:
        host.start()


@pytest.fixture(
    params=[("gossip", 1), ("gossip", 3), ("diloco", 1), ("diloco", 3), ("federated", 3)], ids=str
)
def swarm(request, monkeypatch, files):
    monkeypatch.setattr("tests.sim.friends.Friend", Drifting)
    return Friends(*request.param, steps=STEPS, task_config=files).ended()


@pytest.mark.parametrize("files", [{}, OWN_FILES], ids=["the same data", "different data"])
class TestLengthening:
    def test_slightly_worse_weights_never_replace_the_result(self, swarm, monkeypatch):
        finished = loss_of(swarm)
        monkeypatch.setattr(Drifting, "later", 10.4)
        restart(swarm, steps=2 * STEPS)
        for step in (1.5 * STEPS, 1.8 * STEPS):
            assert swarm.world.run_until(lambda step=step: swarm.hosts[0].learner.step > step, 1e5)
            assert swarm.hosts[0].learner.loss(swarm.hosts[0].learner.weights()) > 1.02 * finished
            assert loss_of(swarm) <= finished + 1e-9
            restart(swarm)
        assert loss_of(swarm.ended()) <= finished + 1e-9
        assert len(set(map(result_of, swarm.hosts))) == 1

    def test_slightly_better_ones_do(self, swarm, monkeypatch):
        monkeypatch.setattr(Drifting, "later", 10.05)
        restart(swarm, steps=2 * STEPS)
        assert loss_of(swarm.ended()) == pytest.approx(10.05, abs=0.01)
        assert all(host.node.context.result.later_loss is None for host in swarm.hosts), "the last weights"
