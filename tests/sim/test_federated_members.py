"""Federated rounds with slow, absent and returning members."""

import math
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.coordination.global_weights import NewestWeights
from p2ptrain.coordination.leader_election import ROUNDS_AHEAD_MAX
from p2ptrain.coordination.outer_step import Outer, OuterStep
from p2ptrain.coordination.progress import Progress
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import Combine, Drop, Evaluate
from p2ptrain.protocol.inputs import Received
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import OWN, is_blob, short
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults, Poison, draw
from p2ptrain.sim.host import Host
from p2ptrain.strategies.federated.coordinator import FederatedCoordinator
from p2ptrain.strategies.federated.protocol import Known, Task, Update
from p2ptrain.strategies.federated.strategy import Config
from tests.helpers import blob, offer, only, peer
from tests.sim.federated import STEP_S, STEPS, Heard, bystander, holder, holder_of, rounds, swarm, weights
from tests.strategy_helpers import FakeContext, event_count, measured, partition


def silence(them: SimSwarm, hosts: list[Host]) -> None:
    """Drop all messages from these hosts while they still appear online."""
    send = them.world.send

    def send_unless(source: Host, target: Any, frame: Any) -> None:
        if source not in hosts:
            send(source, target, frame)

    them.world.send = send_unless  # type: ignore[method-assign]


def have_taken_all(them: SimSwarm, hosts: list[Host], until: float) -> bool:
    """Run until these hosts have taken all steps, and return whether they did."""
    return them.world.run_until(lambda: all(host.node.view(0.0).step == STEPS for host in hosts), until)


# -- participation ---------------------------------------------------------------------------------


def test_partial_participation_samples_all_clients_evenly() -> None:
    them = swarm(8, participation=0.5)
    heard = Heard(them)

    def look(host: Host, _: float) -> None:
        steps = [one.learner.step for one in them.hosts]
        assert max(steps) - min(steps) <= 2 * 50

    them.world.observers.append(look)
    assert them.finish()
    taking_part: dict[int, int] = {}
    for number, _ in heard.trained:
        taking_part[number] = taking_part.get(number, 0) + 1
    assert taking_part == dict.fromkeys(range(1, 13), 4)
    assert [one["participants"] for one in rounds(them)] == [4] * 12


def test_a_slow_client_submits_partial_work_in_time() -> None:
    them = swarm(6, faults=Faults(latency_s=0.05, slow=0.2), seed=3)
    slow = [host for host in them.hosts if host.step_s > STEP_S]
    assert 0 < len(slow) < 3
    assert them.world.run_until(lambda: len(rounds(them)) >= 4, 100.0)
    assert [one["participants"] for one in rounds(them)[1:4]] == [6] * 3, "slow clients take part too"
    assert them.world.now < 5 * 1.6 * 50 * STEP_S + 20.0


def test_slow_clients_learn_the_deadline_in_their_first_round() -> None:
    """Half are slow, so no round can close without them."""
    them = swarm(4, faults=Faults(latency_s=0.05, slow=0.3), seed=45)
    assert sum(host.step_s > STEP_S for host in them.hosts) == 2
    assert them.world.run_until(lambda: len(rounds(them)) >= 5, 100.0)
    assert [one["participants"] for one in rounds(them)] == [4] * 5


def test_finished_clients_do_not_wait_for_ever() -> None:
    them = swarm(6, faults=Faults(latency_s=0.05, slow=0.2), seed=3)
    them.world.run(0.1)
    fast = [host for host in them.hosts if host.step_s <= STEP_S]
    assert them.world.run_until(lambda: all(host.node.state is State.FINISHED for host in fast), 120.0)
    assert len({host.node.view(0.0).loss for host in fast}) == 1
    assert them.finish()


def test_fedbuff_does_not_wait_for_slow_clients() -> None:
    them = swarm(6, faults=Faults(latency_s=0.05, slow=0.2), seed=3, algorithm="fedbuff")
    them.world.run(0.1)
    fast = [host for host in them.hosts if host.step_s <= STEP_S]
    assert have_taken_all(them, fast, 100.0)
    assert them.world.now < 1.3 * STEPS * STEP_S
    assert them.finish()


def test_mute_clients_are_not_awaited_for_ever() -> None:
    """Two of eight silent clients leave a quorum; four do not."""
    for mute in (2, 4):
        them = swarm(8)
        them.world.run(1.0)
        silent = [host for host in them.hosts if host is not holder(them)][:mute]
        silence(them, silent)
        talking = [host for host in them.hosts if host not in silent]
        assert have_taken_all(them, talking, 400.0), mute
        assert rounds(them)[-1]["participants"] == 8 - mute


# -- failures --------------------------------------------------------------------------------------


def test_deltas_are_resubmitted_after_the_coordinator_dies() -> None:
    them = swarm(6)
    heard = Heard(them)
    them.world.run(5.0)
    first = holder(them)
    assert them.world.run_until(lambda: len(heard.deltas.get(1, [])) >= 3, 20.0, every=0.01)
    first.crash()
    assert them.world.run_until(lambda: bool(rounds(them)), 60.0)
    assert rounds(them)[0]["round"] == 1
    assert rounds(them)[0]["participants"] == 5
    assert all(times == 1 for (number, _), times in heard.trained.items() if number == 1)
    assert them.finish()
    numbers = [one["round"] for one in rounds(them)]
    assert numbers == sorted(dict.fromkeys(numbers)), "round numbers increase"


def test_a_returning_client_takes_the_next_task() -> None:
    """Its final solo rounds must not spoil the shared result."""
    them = swarm(6)
    them.world.run(5.0)
    one = bystander(them)
    one.crash()
    them.world.run(14.0)
    one.start()
    assert them.finish()
    assert one.node.view(0.0).step == STEPS
    assert len(dict.fromkeys(weights(them))) == 1
    losses = [one["loss"] for one in rounds(them)]
    assert rounds(them)[-1]["participants"] == 1
    assert {host.node.view(0.0).loss for host in them.hosts} == {min(losses)} != {losses[-1]}
    together = [one["loss"] for one in rounds(them) if one["participants"] == 6][-1]
    assert max(one["loss"] for one in rounds(them) if one["participants"] == 1) > together
    assert them.hosts[0].node.view(0.0).loss <= together


def test_a_client_returning_in_round_one_accuses_no_peer() -> None:
    """Its local weights are better than the round's untrained ones."""
    them = swarm(4, round_steps=100)
    them.world.run(8.0)
    one = bystander(them)
    one.crash()
    them.world.run(9.0)
    assert not rounds(them)
    one.start()
    assert them.finish()
    assert event_count(them, "peer_charged") == 0
    assert [one["participants"] for one in rounds(them)] == [3, 4, 4]


@pytest.mark.parametrize("has_led", [False, True])
def test_a_client_returning_after_the_end_resumes_from_the_result(has_led: bool) -> None:
    them = swarm(4)
    them.world.run(10.0)
    one = next(host for host in them.hosts if (host is holder(them)) == has_led)
    one.crash()
    others = [host for host in them.hosts if host is not one]
    assert them.world.run_until(lambda: all(host.node.state is State.FINISHED for host in others), 100.0)
    result = others[0].node.view(0.0).loss
    one.start()
    assert them.finish()
    assert (one.node.view(0.0).loss or math.inf) <= (result or 0.0)


def test_a_client_that_lost_steps_is_not_considered_stuck() -> None:
    them = swarm(4)
    them.world.run(28.0)
    one = bystander(them)
    one.crash()
    them.world.run(29.0)
    one.start()
    assert one.node.view(0.0).step < STEPS - 4 * 50
    assert them.world.run_until(lambda: one.node.view(0.0).step == STEPS, 100.0)
    assert holder(them).node.state is State.TRAINING


def test_stale_deltas_are_not_lies() -> None:
    """FedBuff adds a delta to newer weights, for which the claimed loss does not hold."""
    for seed in (404, 420, 427):
        them = swarm(3, seed=seed, faults=Faults(latency_s=0.05, slow=0.3), algorithm="fedbuff")
        assert them.finish()
        assert event_count(them, "peer_charged") == 0, seed


def test_a_healed_partition_ends_with_one_result() -> None:
    them = swarm(8, steps=2 * STEPS, introduce=True)
    them.world.run(8.0)
    half = [host for host in them.hosts if host is not holder(them)][:4]
    partition(them, half)
    them.world.run(40.0)
    coordinators = {one.host.peer for one in them.sent(Task) if one.at > 30.0}
    assert len(coordinators) == 2
    heard = Heard(them)
    partition(them, [])
    assert them.finish()
    assert any(sender in coordinators for sender, _ in heard.known), (
        "the yielding coordinator offers its weights"
    )
    assert event_count(them, "sides") >= 1, "both sides' weights are compared"
    assert len(dict.fromkeys(weights(them))) == 1


def test_a_merge_forgets_the_previous_global_weights() -> None:
    """Momentum from the previous lineage would overshoot the chosen weights."""
    ctx, newest, downloads = FakeContext(1, [2]), NewestWeights(), DownloadQueue[object]()
    for number in (1, 2):
        newest.set(number, offer(0.0, number))
    outer = OuterStep(Outer.MOMENTUM, None, 0.3)
    step = partial(outer.step, "step", OWN, None, OWN)
    coordinator = FederatedCoordinator(Config(), outer, downloads, newest, Progress())
    coordinator.take_over(ctx, 0, 0.0)
    assert newest.before == blob(1)
    without_momentum = step()
    coordinator.on_known(ctx, peer(2), Known(0, 2, blob(3), 64))
    (compare,) = only(Evaluate, coordinator.on_fetched(ctx, downloads.complete(blob(3))))
    coordinator.handle(ctx, measured(compare.tag, 1.0, 0.5, 0.8))
    assert (newest.weights, newest.before) == (offer(0.0, 3), None)
    assert step() == without_momentum


def test_a_coordinator_that_sends_garbage_is_replaced() -> None:
    them = swarm(6)
    liar = holder_of(them)
    liar.lies, liar.learner.poison = True, Poison.SCALE
    assert them.finish()
    terms = {one.host: one.message.term for one in them.sent(Task, Update)}
    assert all(terms[host] > 0 for host in them.honest)
    told = [
        note.fields["detail"]
        for host in them.honest
        for _, note in host.notes
        if note.event == "peer_charged"
    ]
    assert any("global weights" in detail for detail in told)
    honest = swarm(6)
    assert honest.finish()
    assert them.world.now < honest.world.now + 10.0, "it is replaced without a timeout"
    assert them.loss() < 1.3 * honest.loss()


def test_an_unresponsive_client_does_not_block_the_end() -> None:
    """A client that rejects the final weights keeps polling, which must not restart the ending."""
    profile = replace(draw(54), liars=0.34, attack="shift", duplicate=0.0)
    assert swarm(6, seed=54, faults=profile).finish()


def test_the_activity_names_the_awaited_peer() -> None:
    them = swarm(6, faults=Faults(latency_s=0.05, slow=0.2), seed=3)
    them.world.run(7.5)
    doing = {host.number: host.node.view(7.5).activity for host in them.hosts}
    coordinator = holder(them).number
    assert "waiting for" in doing.pop(coordinator)
    assert any(short(holder(them).peer) in text for text in doing.values())


def test_a_client_rejoins_after_its_connection_recovers() -> None:
    them = swarm(peers=4, steps=1000)
    victim, transfer = next(host for host in them.hosts if host is not holder_of(them)), them.world.transfer

    def transfer_unless(reader: Host, *wanted: Any) -> Any:
        is_bad = reader is victim and 10.0 < them.world.now < 50.0
        return (1.0, None) if is_bad else transfer(reader, *wanted)

    them.world.transfer = transfer_unless  # type: ignore[method-assign]
    them.world.run(50.0)
    missed = victim.node.view(50.0).step
    them.world.run(80.0)
    assert victim.node.view(80.0).step >= missed + 100


@pytest.mark.parametrize("missed", [5000, 2 * ROUNDS_AHEAD_MAX])
def test_a_coordinator_that_missed_many_rounds_does_not_stop_the_others(missed: int) -> None:
    """The weights are unchanged, but clients refuse a task with an older round number."""
    them = swarm(4)
    them.world.run(3.0)
    _, behind, _, task = them.sent(Task)[-1]
    ahead = Verified(behind.peer, behind.boot, 10**6, replace(task, round=task.round + missed), b"")
    for host in them.hosts:
        if host is not behind:
            host.feed(Received(behind.peer, ahead))
    assert them.finish()
    assert rounds(them)[-1]["round"] > missed


@pytest.mark.parametrize("settings", [{}, {"outer": "nesterov"}])
def test_a_coordinator_of_many_evicts_nothing_that_it_still_needs(settings: dict[str, Any]) -> None:
    """Its downloads are quicker than its checks, and a node holds only a dozen blobs."""
    them, missing = swarm(40, steps=40, round_steps=10, **settings), []

    def look(host: Host, _: float) -> None:
        sums = [one for one in host.effects if isinstance(one, Combine)]
        dropped = [one.blob for one in host.effects if isinstance(one, Drop)]
        used = {ref for one in sums for _, ref in one.terms if is_blob(ref)}
        missing.extend(used - {*host.blobs, *dropped})

    them.world.observers.append(look)
    assert them.finish()
    assert max(one["participants"] for one in rounds(them)) == 40
    assert not missing
