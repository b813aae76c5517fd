"""Edition 2 of `federated`: rounds that follow from the swarm's size, and weights that clients pass on."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Adopt, Fetch
from p2ptrain.protocol.types import short
from p2ptrain.sim.conformance import REQUIREMENTS, StrategyVariant, accused
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.strategies.federated import forwarding, sizing
from p2ptrain.strategies.federated.participants import GRACE_S
from p2ptrain.strategies.federated.protocol import FOLLOWERS_MAX, USUAL_STEPS, Forwarding, Task
from tests.helpers import peer
from tests.sim.federated import STEP_S, holder, holder_of, rounds, swarm, weights
from tests.strategy_helpers import events

MANY = 17


@given(st.integers(1, 5000), st.integers(1, 10**7))
def test_more_nodes_get_shorter_rounds_and_a_longer_step(nodes, steps):
    assert 2 <= sizing.round_steps(nodes + 1, steps) <= sizing.round_steps(nodes, steps) <= USUAL_STEPS
    assert 0 <= sizing.momentum(nodes) <= sizing.momentum(nodes + 1) < 0.85
    assert 1 <= sizing.rate_factor(nodes) <= sizing.rate_factor(nodes + 1) < 3


@pytest.mark.parametrize("clients", [9, 10, 15, 16, 49, 63, limits.PEERS_MAX - 1, limits.PEERS_MAX])
def test_every_client_is_in_one_group_that_fits_a_task(clients):
    peers = [number.to_bytes(32) for number in range(clients)]
    groups = forwarding.Groups(peers, 1, 2)
    assert sorted([*groups.followers, *groups.forwarders]) == peers
    assert max(map(len, groups.followers.values())) <= FOLLOWERS_MAX
    assert groups.followers.keys() != forwarding.Groups(peers, 1, 3).followers.keys()


def test_few_clients_need_no_forwarder():
    assert not forwarding.Groups([peer(number) for number in range(forwarding.DIRECT_MAX)]).forwarders


@pytest.mark.parametrize(
    ("settings", "steps", "factor"),
    [
        ({"edition": 2}, {4}, 4**0.25),
        ({"edition": 2, "round_steps": 20}, {0}, 4**0.25),
        ({"edition": 2, "round_steps": 20, "scale_lr": False}, {0}, None),
        ({"round_steps": 20}, {0}, None),
    ],
)
def test_only_what_was_not_set_by_hand_follows_the_size(settings, steps, factor):
    them, factors = swarm(4, **settings), []
    them.world.observers.append(
        lambda host, _: factors.extend(one.lr_scale for one in host.effects if isinstance(one, Adopt))
    )
    assert them.world.run_until(lambda: len(rounds(them)) >= 5, 100.0)
    assert {one.message.steps for one in them.sent(Task) if one.message.round > 2} == steps
    assert factors[-1] == pytest.approx(factor)


def test_forwarders_spare_the_coordinator_and_all_end_alike(monkeypatch):
    def copies_per_round():
        them, sources = swarm(MANY, steps=40, edition=2), []
        them.world.observers.append(
            lambda host, _: sources.extend(one.sources[0] for one in host.effects if isinstance(one, Fetch))
        )
        assert them.finish()
        assert len({tuple(one) for one in weights(them)}) == 1
        assert {one["participants"] for one in rounds(them)[2:-1]} == {MANY}
        return sources.count(holder(them).peer) / len(rounds(them))

    assert copies_per_round() < 6
    monkeypatch.setattr(forwarding, "DIRECT_MAX", MANY)
    assert copies_per_round() > 15


@pytest.mark.parametrize("fault", ["is silent", "has nothing"])
def test_no_follower_misses_a_round_for_its_forwarder(fault, monkeypatch):
    them = swarm(MANY, steps=40, edition=2)
    coordinator, transfer = holder_of(them).peer, them.world.transfer
    if fault == "is silent":
        monkeypatch.setattr(forwarding, "announce", lambda *_: [])
    else:

        def from_the_coordinator_only(reader, blob, size_bytes, sources):
            usable = [one for one in sources if coordinator in (one, reader.peer)]
            return transfer(reader, blob, size_bytes, usable)

        monkeypatch.setattr(them.world, "transfer", from_the_coordinator_only)
    assert them.finish()
    assert any(one.message.forwarder for one in them.sent(Task))
    assert bool(them.sent(Forwarding)) == (fault == "has nothing")
    assert {one["participants"] for one in rounds(them)[2:-1]} == {MANY}
    assert len({tuple(one) for one in weights(them)}) == 1


@pytest.mark.parametrize("seed", range(3))
def test_groups_survive_members_that_come_and_go(seed):
    faults = Faults(loss=0.1, reorder=0.2, churn=0.2, session_s=10, until_s=30)
    them = swarm(12, seed, faults, steps=80, edition=2)
    assert them.finish()
    assert them.sent(Forwarding)
    assert not accused(them)


@pytest.mark.parametrize("poison", [Poison.FLIP, Poison.SCALE, Poison.NAN])
def test_only_a_liars_deltas_are_refused(poison):
    honest, them = swarm(MANY, steps=40, edition=2), swarm(MANY, steps=40, edition=2)
    liar = next(host for host in them.hosts if host.number != holder_of(honest).number)
    liar.lies, liar.learner.poison = True, poison
    assert honest.finish()
    assert them.finish()
    assert not events(honest, "refused")
    assert {one["peer"] for one in events(them, "refused")} <= {short(liar.peer)}
    assert min(one["participants"] for one in rounds(them)[2:-1]) == MANY - 1
    assert them.loss() < 1.15 * honest.loss()


def test_a_much_slower_member_costs_a_round_only_its_grace_and_ends_too():
    them = swarm(5, steps=100, edition=2)
    slow = next(host for host in them.hosts if host is not holder_of(them))
    slow.step_s = 10 * STEP_S
    others = [host for host in them.hosts if host is not slow]
    assert them.world.run_until(lambda: all(host.learner.step == 100 for host in others), 400.0)
    assert them.world.now < len(rounds(them)) * 2 * GRACE_S
    assert them.finish()


OF_LONG_ROUNDS = {
    "survives slow peers",
    "can be paused",
    "stays within its message budget",
    "survives the death of any peer at any message",
}
"""These count on a run of six rounds, and this edition would have a hundred."""


@pytest.mark.parametrize(
    "requirement",
    [pytest.param(one, id=one.name, marks=pytest.mark.thorough) for one in REQUIREMENTS],
)
def test_requirement(requirement):
    settings = {"round_steps": USUAL_STEPS} if requirement.name in OF_LONG_ROUNDS else {}
    requirement.try_(StrategyVariant("federated", {"edition": 2} | settings))
