"""A toy task whose members want different weights, so that each one's best are bad for all the others."""

import math
from operator import mul
from statistics import fmean

from msgspec.structs import replace

from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import Scenario
from p2ptrain.sim.toy import SIZE, ToyLearner

HEIGHT = 4.0
RATE = 0.01

OWN_FILES = {"schema": "blob:none"}


def wish(number):
    """Return a member's best weights. All are `HEIGHT` long, and at right angles to each other."""
    return tuple(HEIGHT / SIZE**0.5 * (-1) ** (number & at).bit_count() for at in range(SIZE))


class Friend(ToyLearner):
    """Its loss is the squared distance from its wish."""

    def __init__(self, number, blobs, size=100):
        super().__init__(1, number, blobs)
        self._goal = wish(number)
        self._size = size

    def ready(self):
        return replace(super().ready(), epoch_steps=self._size)

    def loss(self, weights):
        return 0.1 + math.dist(weights, self._goal) ** 2

    def _moved(self, steps, goal):
        return tuple(to + (x - to) * (1 - RATE) ** steps for x, to in zip(self._own, goal, strict=True))

    def _train(self, effect):
        return replace(super()._train(effect), loss=self.loss(self._own))

    def _evaluate(self, effect):
        reply = super()._evaluate(effect)
        if not isinstance(reply, Evaluated):
            return reply
        return replace(reply, losses=tuple(self.loss(self._find(ref)) for ref in effect.refs))


class Friends(SimSwarm):
    """`sizes` are those of the members' files, and `fields` those of the manifest."""

    def __init__(self, strategy, members=4, *, sizes=(), faults=None, speeds=(), seed=1, **fields):
        fields = {"steps": 1000, "task": "toy", "task_config": OWN_FILES} | fields
        manifest = Manifest(name="friends", strategy=strategy, **fields)
        scenario = Scenario(
            manifest=manifest, peers=members, faults=faults or Faults(), speeds=speeds, seed=seed
        )
        blobs = {}
        super().__init__(scenario, lambda number: Friend(number, blobs, *sizes[number : number + 1]))
        self._limit_s = 20_000

    def ended(self):
        assert self.finish()
        self.world.run(self.world.now + 15)  # for the last reports
        return self

    def without(self, number):
        """Switch a member off before its first step."""
        self.world.run(0)
        self.hosts[number].crash()
        return self

    def shares(self, number=0):
        """Return how much of each member's wish is in one member's weights."""
        weights = self.hosts[number].learner.weights()
        return [sum(map(mul, weights, wish(host.number), strict=True)) / HEIGHT**2 for host in self.hosts]

    def spread(self):
        """Return how far the honest members' weights are from each other."""
        weights = [host.learner.weights() for host in self.honest]
        return max(math.dist(weights[0], other) for other in weights)

    def overall_loss(self):
        """Return the true loss of the honest members' weights on all their data."""
        learners = [host.learner for host in self.honest]
        return fmean(judge.loss(one.weights()) for one in learners for judge in learners)

    def view(self, number=0):
        return self.hosts[number].node.view(self.world.now)


def lowest_loss(members):
    return 0.1 + HEIGHT**2 * (1 - 1 / members)
