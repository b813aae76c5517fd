"""A loss on a sample of the validation data must not be offered as the loss on all of it."""

import pytest
from msgspec.structs import replace

from p2ptrain.node.strategies import names
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.sim.conformance import SimSwarm, accused, ended, scenario
from p2ptrain.sim.scenario import own_seed
from p2ptrain.sim.toy import ToyLearner


class EasySample(ToyLearner):
    """The first validation examples have half the loss of the whole set."""

    def perform(self, effect):
        reply = super().perform(effect)
        if isinstance(reply, Evaluated) and effect.examples_max:
            return replace(reply, losses=tuple(loss / 2 for loss in reply.losses))
        return reply


@pytest.mark.parametrize("strategy", names())
def test_an_easy_sample_gets_no_honest_peer_accused(strategy):
    described, blobs = scenario(strategy, peers=4), {}
    swarm = SimSwarm(described, lambda number: EasySample(0, own_seed(described, number), blobs))
    assert not accused(ended(swarm))
