"""A simulated swarm whose members have speeds of their own."""

from msgspec.structs import replace

from p2ptrain.protocol.inputs import Trained
from p2ptrain.sim.conformance import SimSwarm, scenario
from p2ptrain.sim.scenario import own_seed
from p2ptrain.sim.toy import ToyLearner


def swarm(strategy="gossip", peers=4, *, signal=0.02, faults=None, step_s=0.1, **agreed):
    """Toys that report gradient noise, as real trainers do."""

    class Noisy(ToyLearner):
        def perform(self, effect):
            answer = super().perform(effect)
            return replace(answer, signal=signal) if isinstance(answer, Trained) and effect.gain else answer

    described, blobs = scenario(strategy, peers=peers, steps=10**6, faults=faults, step_s=step_s), {}
    described = replace(described, manifest=replace(described.manifest, codec="auto", **agreed))
    return SimSwarm(described, lambda number: Noisy(0, own_seed(described, number), blobs))
