"""Outer momentum must keep untrained values, such as batch norm variances, valid."""

import pytest

from p2ptrain.coordination.outer_step import Outer, OuterStep
from p2ptrain.protocol.effects import Combine, Publish, Train
from p2ptrain.protocol.types import OWN, Ref, Slot
from p2ptrain.strategies.federated.aggregator import MEAN
from p2ptrain.strategies.gossip.averaging import SlowWeights
from p2ptrain.strategies.parameter_server.protocol import Config
from p2ptrain.strategies.parameter_server.server import SERVED, ShardServer

UPDATE = Slot(Ref("update"))


class Federated:
    """The global weights are published after each round."""

    def __init__(self, kind, rate):
        self.step, self.known = OuterStep(kind, rate, 0.9), [None]

    def begin(self, do):
        self.known.append(do(Publish("p")).blob)

    def move(self, do):
        do(Combine("update", MEAN, ((1.0, OWN),)))
        do(*self.step.step("s", self.known[-1], self.known[-2], MEAN))
        self.known.append(do(Publish("p", MEAN)).blob)
        do(Combine("take", OWN, ((1.0, MEAN),)))


class Gossip:
    """A peer that averages with itself."""

    def __init__(self):
        self.slow = SlowWeights(0.8, 0.7, 0.7)

    def begin(self, do):
        do(*self.slow.begin())

    def move(self, do):
        do(Combine("mix", UPDATE, self.slow.target(((1.0, OWN),))))
        do(*self.slow.move(1.0, OWN, UPDATE, (), plainly=False), Combine("take", OWN, ((1.0, UPDATE),)))


class Server:
    """A server with a single worker."""

    def __init__(self):
        self.serving = ShardServer(Config(momentum=0.9), 10**6, None, None, None, 1.0)

    def begin(self, do):
        do(*self.serving.begin(None, 0, (), OWN, 0, None)[1:])  # without the note

    def move(self, do):
        do(Combine("update", UPDATE, ((1.0, OWN), (-1.0, SERVED))))
        do(*self.serving._apply(self.serving.shards[0], 1.0, UPDATE), Combine("take", OWN, ((1.0, SERVED),)))


@pytest.mark.parametrize(
    "rule",
    [Federated(Outer.AVERAGE, 1.5), Federated(Outer.MOMENTUM, None), Gossip(), Server()],
    ids=["beyond the mean", "federated", "gossip", "server"],
)
def test_variances_stay_above_zero(engine, rule):
    one = engine("toys:normed")

    def do(*effects):
        return [one.perform(effect) for effect in effects][-1]

    rule.begin(do)
    for _ in range(3):
        do(Train(50))
        rule.move(do)
        assert one.trainer.net[1].running_var.min() > 0
