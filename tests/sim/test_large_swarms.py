"""Thousands of nodes in one process. The work per node must not grow with the swarm."""

from collections.abc import Iterator

import pytest

from lab.sim.spreading import Knowledge, swarm
from p2ptrain.membership.report_gossip import ReportGossipConfig
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import gc_disabled
from p2ptrain.sim.world import World
from tests.helpers import first_of

LOSS = Faults(loss=0.2)
RATE_MAX_PER_S = ReportGossipConfig().rate_max / ReportGossipConfig().period_s


@pytest.fixture(autouse=True)
def without_gc() -> Iterator[None]:
    with gc_disabled():
        yield


def messages_per_s(world: World, until: float) -> float:
    """Run until the given time, and return the mean message rate per peer."""
    began, sent = world.now, sum(host.messages_sent for host in world.hosts.values())
    world.run(until)
    more = sum(host.messages_sent for host in world.hosts.values()) - sent
    return more / len(world.hosts) / (until - began)


@pytest.mark.parametrize("large", first_of([1_000, 5_000], 1))
def test_news_spreads_in_fifteen_seconds_at_a_constant_cost_per_peer(large: int) -> None:
    """The initial rate grows at most logarithmically, and the idle rate not at all."""
    stormy, quiet = [], []
    for peers in (100, large):
        knowledge = Knowledge(world := swarm(peers, 1, LOSS))
        stormy.append(messages_per_s(world, until=15.0))
        assert knowledge.share() >= 0.999
        quiet.append(messages_per_s(world, until=25.0))
        assert max(host.messages_sent for host in world.hosts.values()) / 25.0 <= 2 * RATE_MAX_PER_S
    assert max(stormy) <= 1.5 * min(stormy)
    assert max(stormy) <= RATE_MAX_PER_S
    assert max(quiet) <= 1.05 * min(quiet)
