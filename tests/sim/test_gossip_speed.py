"""How fast and how evenly reports spread, in gossip periods. Docstrings give the measured means."""

from statistics import fmean

import pytest

from lab.sim.spreading import (
    PERIOD_S,
    PUSH_ONLY,
    Arrivals,
    messages_per_period,
    periods_until_all_know,
    swarm,
)
from p2ptrain.sim.faults import Faults
from tests.helpers import first_of

# -- no message loss ---------------------------------------------------------------------------------


@pytest.mark.parametrize(("peers", "most"), first_of([(16, 3.0), (64, 4.5), (256, 6.0)], 1))
def test_everyone_knows_the_best_after_a_few_periods(peers: int, most: float) -> None:
    """Measured 1.9, 2.5, 3.1."""
    assert periods_until_all_know(peers, range(20)) <= most


@pytest.mark.parametrize("peers", first_of([16, 64, 256], 2))
def test_a_burst_of_improvements_costs_few_messages(peers: int) -> None:
    """Ten periods from the start, when everything is news: measured 1.23, 1.24, 1.34."""
    assert fmean(messages_per_period(peers, seed, 10) for seed in range(3)) <= 1.35


def test_an_idle_swarm_sends_one_message_per_period() -> None:
    world = swarm(64, seed=1)
    world.run(10 * PERIOD_S)
    before = sum(host.messages_sent for host in world.hosts.values())
    world.run(40 * PERIOD_S)
    after = sum(host.messages_sent for host in world.hosts.values())
    assert (after - before) / 64 / 30 <= 1.1


@pytest.mark.parametrize(("peers", "most"), first_of([(16, 4.5), (64, 7.0), (256, 9.5)], 1))
def test_push_only_gossip_takes_logarithmic_time(peers: int, most: float) -> None:
    """Measured 4.0, 6.0, 8.0."""
    assert periods_until_all_know(peers, range(20 if peers < 256 else 10), **PUSH_ONLY) <= most


@pytest.mark.parametrize("peers", first_of([16, 64, 256], 1))
def test_exponential_sampling_is_more_even_than_uniform(peers: int) -> None:
    """The variation of messages received in 16 periods is at most .012, against about .25 (measured)."""
    even, uniform = ([Arrivals.of(peers, seed, law) for seed in range(3)] for law in ("expo_sync", "uniform"))
    assert fmean(a.variation() for a in even) <= 0.05
    assert 0.2 <= fmean(a.variation() for a in uniform) <= 0.3
    assert max(a.longest_silence() for a in even) <= 2.5 * PERIOD_S
    assert max(a.longest_silence() for a in uniform) >= 5 * PERIOD_S


# -- message loss ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("loss", "peers", "most"), [(0.3, 16, 5.0), (0.3, 64, 8.0), (0.6, 16, 11.0), (0.6, 64, 16.0)]
)
def test_lost_messages_only_delay(loss: float, peers: int, most: float) -> None:
    """Measured 3.3, 5.4, 7.5, 11.3."""
    assert periods_until_all_know(peers, range(20), Faults(loss=loss)) <= most


@pytest.mark.thorough
def test_the_adaptive_rate_helps_under_heavy_loss() -> None:
    """At 60 % loss it is 19 % faster. With 16 peers it is 14 %, which takes a thousand seeds to show."""
    storm = Faults(loss=0.6)
    adaptive = periods_until_all_know(64, range(40), storm)
    assert adaptive <= 0.88 * periods_until_all_know(64, range(40), storm, adaptive=False)
