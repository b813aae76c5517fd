"""The network model, checked against closed-form results."""

import pytest
from msgspec.structs import replace

from p2ptrain.planning.cost_model import (
    RoundCost,
    SwarmSpec,
    federated,
    gossip,
    layerwise,
    parameter_server,
    pipeline,
    ring,
)

MBIT_50 = 50e6 / 8
WEIGHTS = 10e6

SWARM = SwarmSpec(weights_bytes=WEIGHTS, peers=4, up=MBIT_50, down=MBIT_50, latency_s=0.0, step_s=0.0)


def test_a_ring_sends_its_share_and_waits_for_each_hop() -> None:
    assert ring(SWARM).round_s == pytest.approx(1.5 * WEIGHTS / MBIT_50)
    assert ring(SWARM).sent_bytes == 2 * 3 / 4 * WEIGHTS
    assert ring(replace(SWARM, latency_s=0.1)).round_s - ring(SWARM).round_s == pytest.approx(0.6)


def test_as_many_shards_as_peers_cost_what_a_ring_costs() -> None:
    assert parameter_server(SWARM, 4).round_s == pytest.approx(ring(SWARM).round_s)
    assert parameter_server(SWARM, 4).sent_bytes == pytest.approx(ring(SWARM).sent_bytes)


def test_more_shards_take_less_time_until_there_is_one_for_each() -> None:
    times = [parameter_server(replace(SWARM, peers=16), shards).round_s for shards in (1, 2, 4, 8, 16, 32)]
    assert times == sorted(times, reverse=True)
    assert times[0] == pytest.approx(2 * 15 * WEIGHTS / MBIT_50)
    assert times[-1] == times[-2]


def test_a_slow_upload_is_the_bottleneck() -> None:
    home = replace(SWARM, up=MBIT_50 / 5)
    assert ring(home).exchange_s == pytest.approx(5 * ring(SWARM).exchange_s)
    alone = WEIGHTS / MBIT_50
    assert parameter_server(home, 1).exchange_s == pytest.approx(alone * (5 + 3 * 5))  # push, then pull


def test_vgg_small_needs_120_steps_to_be_busy_half_the_time() -> None:
    """11.2 MB at 20 Mbit/s, and 38 ms per step."""
    link = 20e6 / 8
    vgg = SwarmSpec(
        weights_bytes=11.2e6, peers=2, up=link, down=link, latency_s=0.0, step_s=0.038, round_steps=120
    )
    assert gossip(vgg).exchange_s == pytest.approx(4.5, abs=0.05)
    waits = RoundCost(vgg.train_s, gossip(vgg).exchange_s, 0.0)
    assert waits.busy == pytest.approx(0.5, abs=0.01)
    assert gossip(vgg).busy == 1.0


def test_an_overlapped_round_takes_the_longer_of_both_times() -> None:
    swarm = replace(SWARM, step_s=1.0, round_steps=2)
    assert parameter_server(swarm, waits=False).round_s == pytest.approx(2.4)
    assert parameter_server(swarm, waits=True).round_s == pytest.approx(4.4)
    assert gossip(swarm, 3).round_s == pytest.approx(3 * WEIGHTS / MBIT_50)


def test_broadcast_time_does_not_grow_with_the_swarm() -> None:
    few, many = federated(SWARM), federated(replace(SWARM, peers=40))
    one_s = WEIGHTS / MBIT_50
    assert few.exchange_s == pytest.approx(3 * one_s + one_s)
    assert many.exchange_s == pytest.approx(39 * one_s + one_s)


def test_layerwise_computes_and_sends_less() -> None:
    swarm = replace(SWARM, step_s=0.038, round_steps=16)
    apart = layerwise(swarm, 0.4)
    assert apart.train_s == pytest.approx(0.4 * swarm.train_s)
    assert apart.sent_bytes == 0.75 * WEIGHTS


def test_a_pipeline_is_limited_by_its_slowest_stage_and_its_fill_time() -> None:
    swarm = replace(SWARM, step_s=0.4, round_steps=10)
    free = pipeline(swarm, 0.0, micro=8, share=0.25)
    assert free.round_s == pytest.approx(10 * (8 + 3) * 0.4 * 0.25 / 8)
    assert free.busy == pytest.approx(8 / 11)
    jammed = pipeline(swarm, 4e6, micro=8, share=0.25)
    assert jammed.round_s == pytest.approx(10 * 11 * 4e6 / 8 / MBIT_50)
    far = pipeline(replace(swarm, latency_s=0.05), 0.0, micro=8, share=0.25)
    assert far.round_s - free.round_s == pytest.approx(10 * 6 * 0.05)


@pytest.mark.parametrize("model", [parameter_server, ring, gossip, federated])
def test_a_single_peer_sends_nothing(model: object) -> None:
    alone = replace(SWARM, peers=1, step_s=0.5, latency_s=0.1)
    cost = model(alone)  # type: ignore[operator]
    assert (cost.round_s, cost.sent_bytes, cost.busy) == (0.5, 0.0, 1.0)
