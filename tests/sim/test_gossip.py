"""Gossip preserves the sum of the weights and brings the peers together."""

import math

import pytest
from msgspec.structs import replace

from p2ptrain.coordination.contract import PeerMessage
from p2ptrain.coordination.pair_exchange import Answer, Busy, Swap
from p2ptrain.coordination.robust_mixing import RobustMixing
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario
from p2ptrain.sim.toy import Vector
from p2ptrain.strategies.gossip.strategy import Phase
from tests.strategy_helpers import event_count, vector


def swarm(peers: int, steps: int = 200, exchanges: int = 1, faults: Faults | None = None) -> SimSwarm:
    config = {"exchange_steps": 25, "exchanges": exchanges}
    manifest = Manifest(name="t", task="toy", strategy="gossip", steps=steps, strategy_config=config)
    profile = faults or Faults(latency_s=0.05)
    return SimSwarm(Scenario(manifest=manifest, peers=peers, faults=profile, for_s=0.0, step_s=0.1))


@pytest.fixture
def accept_all(monkeypatch: pytest.MonkeyPatch) -> None:
    """Accept all weights unclipped, to test only the arithmetic."""
    monkeypatch.setattr(RobustMixing, "accepts", lambda self, peer, own, mixed: True)
    monkeypatch.setattr(RobustMixing, "share", lambda self, distance: 1.0)


def weights(swarm: SimSwarm) -> list[Vector]:
    return [vector(host.learner) for host in swarm.hosts]


@pytest.mark.parametrize("peers", [2, 4, 8, 16])
def test_power_of_two_swarms_reach_exact_consensus(peers: int, accept_all: None) -> None:
    them = swarm(peers)
    assert them.finish()
    first = weights(them)[0]
    assert max(math.dist(first, other) for other in weights(them)) < 1e-9


@pytest.mark.parametrize("peers", [3, 5, 11])
def test_other_swarm_sizes_reach_approximate_consensus(peers: int, accept_all: None) -> None:
    alone, together = swarm(peers), swarm(peers)
    alone.world.run(19.0)  # before the end: training draws them apart
    assert together.finish()

    def width(them: SimSwarm) -> float:
        return max(math.dist(one, other) for one in weights(them) for other in weights(them))

    assert width(together) < 0.05 * width(alone)


def test_a_finished_member_does_not_offer_its_partner_weights_from_before_their_last_exchange() -> None:
    them = swarm(2)
    one, other = them.hosts
    them.world.run(10.0)
    kept = one.node.strategy._own.keep
    kept.offer = replace(kept.offer, loss=-1.0)  # so that the result does not replace it
    assert them.finish()

    def reply_to(peer):
        (sent,) = one.node.strategy.handle(one.node.context, PeerMessage(peer, Swap(99, kept.offer.blob, 64)))
        return type(sent.message)

    assert (reply_to(other.peer), reply_to(bytes(32))) == (Busy, Answer)


def test_averaging_keeps_the_sum(accept_all: None) -> None:
    them = swarm(8)
    before: list[Vector] = []

    def sums() -> Vector:
        return tuple(map(math.fsum, zip(*weights(them), strict=True)))

    def look(host: Host, now: float) -> None:
        if now < 19.0:
            return
        doing = {str(h.node.view(now).activity) for h in them.hosts}
        if not before and doing <= {Phase.SETTLE, Phase.CONSENSUS}:
            before.append(sums())

    them.world.observers.append(look)
    assert them.finish()
    assert before, "the end of the training was not seen"
    assert sums() == pytest.approx(before[0], abs=1e-9)


@pytest.mark.parametrize("exchanges", [1, 3])
def test_equally_fast_peers_rarely_decline_each_other(exchanges: int) -> None:
    them = swarm(16, exchanges=exchanges)
    assert them.finish()
    assert event_count(them, "averaged") + event_count(them, "refused") >= 16 * 7 * exchanges
    assert event_count(them, "exchange_failed") <= 0.02 * event_count(them, "averaged")


def test_slow_and_lost_peers_do_not_stop_the_others() -> None:
    them = swarm(
        12, faults=Faults(latency_s=0.05, loss=0.3, churn=0.3, session_s=10.0, slow=0.2, until_s=60.0)
    )
    assert them.finish()
    assert event_count(them, "averaged") >= 12 * 4


def test_a_latecomer_catches_up() -> None:
    them = swarm(4, steps=400)
    late = them.hosts[0]
    them.world.run(0.01)
    late.crash()
    them.world.after(30.0, late.start)
    assert them.finish()
    assert late.note_counts.get("caught_up") == 1
