"""Rounds with a coordinator: who takes part, who is slow, gone, or comes back."""

import math
from typing import Any

import pytest
from msgspec.structs import replace

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId, Ref
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults, Poison, draw
from p2ptrain.sim.host import Host
from p2ptrain.strategies.federated.messages import Known
from p2ptrain.strategy.leader_election import ROUNDS_AHEAD_MAX
from tests.sim.federated import (
    STEP_S,
    STEPS,
    Heard,
    bystander,
    holder,
    holder_of,
    notes,
    rounds,
    swarm,
    weights,
)


def silence(them: SimSwarm, hosts: list[Host]) -> None:
    """From now on nothing that these say arrives, and others think that they are there."""
    send = them.world.send

    def send_unless(source: Host, target: Any, frame: Any) -> None:
        if source not in hosts:
            send(source, target, frame)

    them.world.send = send_unless  # type: ignore[method-assign]


def have_taken_all(them: SimSwarm, hosts: list[Host], until: float) -> bool:
    """Let time pass until these took all their steps; say whether they did."""
    return them.world.run_until(lambda: all(host.node.view(0.0).step == STEPS for host in hosts), until)


# -- who takes part --------------------------------------------------------------------------------


def test_half_are_asked_and_all_get_their_turn() -> None:
    them = swarm(8, participation=0.5)
    heard = Heard(them)

    def look(host: Host, _: float) -> None:
        steps = [one.learner._step for one in them.hosts]  # type: ignore[attr-defined]
        assert max(steps) - min(steps) <= 2 * 50

    them.world.observers.append(look)
    assert them.finish()
    taking_part: dict[int, int] = {}
    for number, _ in heard.trained:
        taking_part[number] = taking_part.get(number, 0) + 1
    assert taking_part == dict.fromkeys(range(1, 13), 4)
    assert [one["participants"] for one in rounds(them)] == [4] * 12


def test_a_slow_client_hands_in_what_it_has_in_time() -> None:
    them = swarm(6, faults=Faults(latency_s=0.05, slow=0.2), seed=3)
    slow = [host for host in them.hosts if host.step_s > STEP_S]
    assert 0 < len(slow) < 3
    assert them.world.run_until(lambda: len(rounds(them)) >= 4, 100.0)
    assert [one["participants"] for one in rounds(them)[1:4]] == [6] * 3, "late ones are in, with fewer steps"
    assert them.world.now < 5 * 1.6 * 50 * STEP_S + 20.0


def test_slow_clients_learn_what_is_usual_while_they_train_for_the_first_time() -> None:
    """Half are slow, so no round closes without them: they counted as mute, and trained for nothing."""
    them = swarm(4, faults=Faults(latency_s=0.05, slow=0.3), seed=45)
    assert sum(host.step_s > STEP_S for host in them.hosts) == 2
    assert them.world.run_until(lambda: len(rounds(them)) >= 5, 100.0)
    assert [one["participants"] for one in rounds(them)] == [4] * 5


def test_who_is_done_does_not_wait_for_a_slow_one_for_ever() -> None:
    """Or a member that takes a step now and then would keep everybody from ending."""
    them = swarm(6, faults=Faults(latency_s=0.05, slow=0.2), seed=3)
    them.world.run(0.1)
    fast = [host for host in them.hosts if host.step_s <= STEP_S]
    assert them.world.run_until(lambda: all(host.node.state is State.FINISHED for host in fast), 120.0)
    assert len({host.node.view(0.0).loss for host in fast}) == 1
    assert them.finish()


def test_nobody_waits_for_a_slow_one_where_ways_are_buffered() -> None:
    them = swarm(6, faults=Faults(latency_s=0.05, slow=0.2), seed=3, algorithm="fedbuff")
    them.world.run(0.1)
    fast = [host for host in them.hosts if host.step_s <= STEP_S]
    assert have_taken_all(them, fast, 100.0)
    assert them.world.now < 1.3 * STEPS * STEP_S
    assert them.finish()


def test_mute_clients_are_not_awaited_for_ever() -> None:
    """They seem to be there, and say nothing: two of eight are within the quorum, and four are not."""
    for mute in (2, 4):
        them = swarm(8)
        them.world.run(1.0)
        silent = [host for host in them.hosts if host is not holder(them)][:mute]
        silence(them, silent)
        talking = [host for host in them.hosts if host not in silent]
        assert have_taken_all(them, talking, 400.0), mute
        assert rounds(them)[-1]["participants"] == 8 - mute


# -- who is gone -----------------------------------------------------------------------------------


def test_what_was_handed_in_to_a_dead_coordinator_is_handed_in_again() -> None:
    them = swarm(6)
    heard = Heard(them)
    them.world.run(5.0)
    first = holder(them)
    assert them.world.run_until(lambda: len(heard.ways.get(1, [])) >= 3, 20.0, every=0.01)
    first.crash()
    assert them.world.run_until(lambda: bool(rounds(them)), 60.0)
    assert rounds(them)[0]["round"] == 1
    assert rounds(them)[0]["participants"] == 5
    assert all(times == 1 for (number, _), times in heard.trained.items() if number == 1)
    assert them.finish()
    numbers = [one["round"] for one in rounds(them)]
    assert numbers == sorted(dict.fromkeys(numbers)), "round numbers increase"


def test_who_comes_back_takes_the_next_task() -> None:
    """And its last rounds, which it trains alone, do not spoil what all have made."""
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


def test_who_comes_back_in_the_first_round_blames_nobody() -> None:
    """Its own weights are better than those of the round, which nobody has trained yet."""
    them = swarm(4, round_steps=100)
    them.world.run(8.0)
    one = bystander(them)
    one.crash()
    them.world.run(9.0)
    assert not rounds(them)
    one.start()
    assert them.finish()
    assert notes(them, "peer_charged") == 0
    assert [one["participants"] for one in rounds(them)] == [3, 4, 4]


@pytest.mark.parametrize("has_led", [False, True])
def test_who_comes_back_after_the_end_goes_on_from_what_the_others_ended_with(has_led: bool) -> None:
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


def test_who_lost_steps_is_not_taken_for_stuck() -> None:
    """For some rounds it has fewer steps than before it died, and the others would end without it."""
    them = swarm(4)
    them.world.run(28.0)
    one = bystander(them)
    one.crash()
    them.world.run(29.0)
    one.start()
    assert one.node.view(0.0).step < STEPS - 4 * 50
    assert them.world.run_until(lambda: one.node.view(0.0).step == STEPS, 100.0)
    assert holder(them).node.state is State.TRAINING


def test_old_ways_are_no_lies() -> None:
    """Where nobody waits, a way is added to weights that have moved: they are not what was claimed there."""
    for seed in (404, 420, 427):
        them = swarm(3, seed=seed, faults=Faults(latency_s=0.05, slow=0.3), algorithm="fedbuff")
        assert them.finish()
        assert notes(them, "peer_charged") == 0, seed


def test_two_halves_that_were_cut_apart_end_as_one() -> None:
    them = swarm(8, steps=2 * STEPS, introduce=True)
    them.world.run(8.0)
    half = [host for host in them.hosts if host is not holder(them)][:4]
    them.world._cut = {host.peer: None for host in half}
    them.world.run(40.0)
    coordinators = dict.fromkeys(host.node._strategy._lease.holder for host in them.hosts)  # type: ignore[union-attr]
    assert len(coordinators) == 2
    heard = Heard(them)
    them.world._cut = {}
    assert them.finish()
    assert any(sender in coordinators for sender, _ in heard.known), "who yields says what it has"
    assert notes(them, "sides") >= 1, "what both reached is compared"
    assert len(dict.fromkeys(weights(them))) == 1


def test_there_is_no_momentum_from_one_history_to_another(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would lead beyond what was just found to be better."""
    ours, newer, theirs = (Offer(BlobId(Ref(name * 64)), 1, 0.0) for name in "abc")
    them = swarm(2)
    them.world.run(1.0)
    office: Any = them.hosts[0].node._strategy._office  # type: ignore[union-attr]
    for number, known in enumerate((ours, newer), 1):
        office._newest.set(number, known)
    assert office._newest.before == ours.blob
    sides = office._sides
    sides.other, sides.chosen, sides.is_decided = Known(1, 2, theirs.blob), theirs, True
    monkeypatch.setattr(office, "_open", lambda *_: [])
    office._take_side(None)
    assert (office._newest.weights, office._newest.before) == (theirs, None)


def test_a_coordinator_that_gives_garbage_is_replaced() -> None:
    them = swarm(6)
    liar = holder_of(them)
    liar.lies, liar.learner.poison = True, Poison.SCALE
    assert them.finish()
    assert all(host.node._strategy._lease.term > 0 for host in them.honest)  # type: ignore[union-attr]
    told = [
        note.fields["detail"]
        for host in them.honest
        for _, note in host.notes
        if note.event == "peer_charged"
    ]
    assert any("global weights" in detail for detail in told)
    honest = swarm(6)
    assert honest.finish()
    assert them.world.now < honest.world.now + 10.0, "nobody waits until it is gone by itself"
    assert them.loss() < 1.3 * honest.loss()


def test_who_does_not_answer_keeps_nobody_from_ending() -> None:
    """A client that cannot go from these weights asks each second: the end began anew each time."""
    weather = replace(draw(54), liars=0.34, attack="shift", duplicate=0.0)
    assert swarm(6, seed=54, faults=weather).finish()


def test_it_is_said_for_whom_is_waited() -> None:
    them = swarm(6, faults=Faults(latency_s=0.05, slow=0.2), seed=3)
    them.world.run(7.5)
    doing = {host.number: host.node.view(7.5).activity for host in them.hosts}
    coordinator = holder(them).number
    assert "waiting for" in doing.pop(coordinator)
    assert any("who coordinates" in words for words in doing.values())


def test_who_had_a_bad_line_for_a_while_takes_part_again() -> None:
    """After three rounds without weights nobody asked it any more, until all others had done their steps."""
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
    """The weights did not change in them: what it has is the newest, and nobody would train from it."""
    them = swarm(4)
    them.world.run(3.0)
    behind = holder(them)
    for host in them.hosts:
        if host is not behind:
            host.node._strategy._newest.round += missed  # type: ignore[union-attr]
    assert them.finish()
