"""Large swarms with few links per node: broadcasts reach all members despite deaths and hostile peers."""

from collections.abc import Iterator
from statistics import fmean, pstdev

import pytest

from lab.sim.overlay import NOTICED_S, REPAIRED_S, SETTLE_S, Overlay, in_degrees, links_of, random_sd
from p2ptrain.membership import neighbours
from p2ptrain.membership.directory import SignedContact
from p2ptrain.membership.neighbours import DIALLED, IDLE_S, LINKS_MAX, NeighbourSelection
from p2ptrain.protocol.effects import Effect, Send
from p2ptrain.protocol.messages import Link
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import gc_disabled
from tests.helpers import first_of


@pytest.fixture(autouse=True)
def uncollected() -> Iterator[None]:
    with gc_disabled():
        yield


PEERS = 1500


@pytest.mark.thorough
def test_broadcasts_reach_a_large_swarm_even_after_thirty_percent_die() -> None:
    """Ten thousand: `python -m benchmarks.simulated.overlay --peers 10000`."""
    overlay = Overlay(PEERS, seed=1)
    overlay.pass_time(SETTLE_S)
    links = [links_of(host) for host in overlay.hosts]
    assert max(len(each.neighbours) for each in links) <= LINKS_MAX
    assert max(len(each._dialled) for each in links) <= DIALLED
    assert fmean(len(each.neighbours) for each in links) >= 7.0
    assert pstdev(in_degrees(overlay.hosts)) <= 1.1 * random_sd(PEERS)

    rng = overlay.world.rng
    for _ in range(2):  # the first finds the tree
        reached, payloads, _ = overlay.broadcast(rng.choice(overlay.hosts))
        assert reached == 1.0
        assert payloads <= 1.5

    overlay.kill(0.3)
    reached, payloads, _ = overlay.broadcast(rng.choice(overlay.living), NOTICED_S)
    assert reached >= 0.999
    assert payloads <= 1.5
    overlay.pass_time(REPAIRED_S)
    assert overlay.missed() == 0
    assert overlay.broadcast(rng.choice(overlay.living))[0] == 1.0


@pytest.mark.parametrize("peers", first_of([2, 9, 10, 33, 300], 4))
def test_broadcasts_reach_swarms_of_any_size(peers: int) -> None:
    overlay = Overlay(peers, seed=peers)
    overlay.pass_time(SETTLE_S)
    for host in overlay.hosts[:3]:
        assert overlay.broadcast(host)[0] == 1.0, peers


def test_a_small_swarm_is_a_full_mesh_and_a_larger_one_is_not() -> None:
    def links(peers: int) -> list[NeighbourSelection]:
        overlay = Overlay(peers, seed=1)
        overlay.pass_time(IDLE_S + 2 * SETTLE_S)  # spare connections time out
        return [links_of(host) for host in overlay.hosts]

    assert [len(each.connected) for each in links(9)] == [8] * 9
    larger = links(40)
    assert max(len(each.neighbours) for each in larger) <= LINKS_MAX
    assert fmean(len(each.connected) for each in larger) <= LINKS_MAX + 1


def test_a_newcomer_to_a_large_swarm_gets_links_and_is_known() -> None:
    overlay = Overlay(300, seed=2)
    newcomer = overlay.hosts[7]
    overlay.pass_time(SETTLE_S)
    newcomer.crash()
    overlay.pass_time(SETTLE_S)
    newcomer.start()
    overlay.pass_time(SETTLE_S)
    assert len(links_of(newcomer).neighbours) >= 3
    assert overlay.missed() == 0
    assert fmean(overlay.knows(host, newcomer) for host in overlay.hosts) == 1.0


class Greedy(NeighbourSelection):
    """Requests links from all eligible peers, accepts all requests, and never ends a link."""

    def _choose(self, count: int, now: Seconds) -> list[SignedContact]:
        own = self._directory.get(self._me)
        assert own is not None
        return self._usable(neighbours.nearest(own.contact, self._directory), 1000, now)

    def _on_request(self, peer: PeerId, now: Seconds) -> list[Effect]:
        self._accepted[peer] = None
        return [Send(peer, Link(True))]

    def _rotate(self, now: Seconds) -> list[Effect]:
        return []

    @classmethod
    def replace(cls, host: Host) -> None:
        before = links_of(host)
        greedy = cls(host.peer, before._rng, before._reputation, before._directory)
        host.node._membership._links = greedy


def test_greedy_members_get_few_extra_links() -> None:
    """20 % of the members get 25 to 29 % of the links; first come, first served gives 34 % (measured)."""
    overlay = Overlay(300, seed=1)
    overlay.world.run(0.0)
    hostile = overlay.world.rng.sample(overlay.hosts, 60)
    for host in hostile:
        Greedy.replace(host)
    overlay.pass_time(30.0)
    bad = {host.peer for host in hostile}
    honest = [links_of(host).neighbours for host in overlay.hosts if host.peer not in bad]
    share = sum(peer in bad for peers in honest for peer in peers) / sum(map(len, honest))
    assert share <= 0.30
    assert fmean(map(len, honest)) >= 6.5
