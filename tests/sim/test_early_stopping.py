"""Every strategy stops at a target or on a plateau, and resumes only for a new goal."""

import pytest
from msgspec.structs import replace

from p2ptrain.node.lifecycle import State
from p2ptrain.node.strategies import names
from p2ptrain.protocol.types import short
from p2ptrain.sim.conformance import SimSwarm, scenario
from p2ptrain.sim.faults import Faults

every_strategy = pytest.mark.parametrize("strategy", names())


def swarm(strategy, peers=3, faults=None, **aim):
    described = scenario(strategy, peers=peers, faults=faults)
    return SimSwarm(replace(described, manifest=replace(described.manifest, **aim)))


def reasons(them):
    return [host.node.view(them.world.now).reason for host in them.honest]


def notes(host, event):
    return [note.fields for _, note in host.notes if note.event == event]


def restart(them, **aim):
    for host in them.hosts:
        host.crash()
        host.setup = replace(host.setup, manifest=replace(host.setup.manifest, **aim))
    for host in them.hosts:
        host.start()
    them.world.run(them.world.now + 5)


@every_strategy
def test_a_target_ends_the_run_for_all(strategy):
    them = swarm(strategy, steps=5000, target_loss=0.45)
    assert min(them.losses()) > 0.5
    assert them.finish()
    assert all(reason.startswith("target reached") for reason in reasons(them))
    assert max(them.losses()) <= 1.1 * 0.45
    assert max(host.learner.step for host in them.hosts) < 1000


@pytest.mark.parametrize("strategy", ["restart", "polytope"])
@pytest.mark.parametrize("seed", range(1, 6))
def test_members_that_reach_the_target_together_end_with_the_best_of_them(strategy, seed):
    """All start below this target, so each stops before it has heard of another."""
    described = scenario(strategy, peers=4)
    own_starts = {"ladder": "simplex"} if strategy == "polytope" else {}
    manifest = replace(described.manifest, target_loss=1e3, strategy_config=own_starts, seed=seed)
    them = SimSwarm(replace(described, manifest=manifest, seed=seed))
    assert them.finish()
    claims = [(fields["loss"], host) for host in them.hosts for fields in notes(host, "target_reached")]
    assert len(claims) == 4
    winner = min(claims, key=lambda claim: claim[0])[1]
    assert [host for host in them.hosts if not notes(host, "adopted")] == [winner]
    assert len(set(them.losses())) == 1


@pytest.mark.parametrize(("strategy", "move"), [("restart", "restarted"), ("polytope", "moved")])
def test_members_learn_of_each_others_moves(strategy, move):
    them = swarm(strategy, 4, steps=5000)
    them.world.run(1)
    seen = set()

    def look():
        seen.update(peer.last_move for peer in them.hosts[0].node.view(them.world.now).peers)
        return any(text.startswith(f"{move} at step ") for text in seen)

    assert them.world.run_until(look, 200), seen


@every_strategy
def test_a_false_claim_of_the_target_stops_no_peer(strategy):
    them = swarm(strategy, 4, Faults(liars=0.25, attack="claim"), steps=5000, target_loss=0.001)
    them.world.run(40)
    assert all(host.node.state is State.TRAINING for host in them.honest)


@every_strategy
def test_a_plateau_ends_the_run_until_the_goal_changes(strategy):
    them = swarm(strategy, 2, steps=0)
    assert them.world.run_until(them.has_finished, 5000)
    assert all("has not improved" in reason for reason in reasons(them))
    results, steps = them.losses(), [host.learner.step for host in them.hosts]
    bests = [host.node.view(0).best_loss for host in them.hosts]
    assert any(results == pytest.approx([best, best]) for best in bests), (
        "both have one member's best weights"
    )

    downloads = [host.downloads for host in them.hosts]
    restart(them)
    assert them.has_finished()
    assert (them.losses(), [host.downloads for host in them.hosts]) == (results, downloads)

    restart(them, steps=max(steps) + 100)
    assert them.world.run_until(them.has_finished, 9000)
    assert max(host.learner.step for host in them.hosts) == max(steps) + 100


def test_a_newcomer_to_an_ended_swarm_takes_the_result_and_asks_for_no_exchange():
    them = swarm("gossip", steps=0)
    them.world.run(0.1)
    late = them.hosts[-1]
    late.crash()
    assert them.world.run_until(them.has_finished, 5000)
    late.start()
    assert them.world.run_until(them.has_finished, 9000)
    assert late.note_counts["caught_up"] == 1
    assert late.note_counts.get("exchange_failed", 0) <= 5


@pytest.mark.parametrize(("peers", "said"), [(1, "alone"), (2, "averaged")])
def test_averaging_is_claimed_only_if_it_happened(peers, said):
    them = swarm("gossip", peers)
    assert them.finish()
    assert all(said in reason for reason in reasons(them))


def test_members_learn_whose_weights_another_has_adopted():
    them = swarm("restart", 4, steps=5000, strategy_config={"explore": 0.0})
    them.world.run(1)

    def adopters():
        return [peer for peer in them.hosts[0].node.view(them.world.now).peers if peer.adopted_from]

    assert them.world.run_until(lambda: bool(adopters()), 200)
    adopter = adopters()[0]
    assert adopter.adopted_from in {short(host.setup.me) for host in them.hosts} - {adopter.short}
