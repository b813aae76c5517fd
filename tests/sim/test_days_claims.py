"""An untrusted member that claims work, or leads badly. UNTRUSTED.md says what must hold."""

import pytest
from msgspec.structs import replace

from lab.days import books
from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.shared_effects import WHOLE, Discard, Screen
from p2ptrain.protocol.types import short
from p2ptrain.sim.faults import Poison
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.sim.invariants import BrokenInvariantError
from p2ptrain.strategies.diloco.history import limits
from p2ptrain.strategies.diloco.messages import Candidacy, Position, Record, WorkClaim
from p2ptrain.strategies.diloco.state.ancestry import Label
from tests.sim.days import alter, claim, days, leader, make_liar, overlooks_faults, view
from tests.sim.timetable import FOUNDER, members, online

pytestmark = pytest.mark.byzantine

GOAL = 305_176
"""In steps."""

STRANGERS = [online(FOUNDER, hours=(0, 0.05)), online(members(1, to=3), hours=(0.01, 0.5))]
"""The founder soon leaves."""


def honest(run):
    return [host for host in run.world.honest if host is not run.server]


def shows_the_truth(host):
    return view(host).swarm_step == pytest.approx(books.count(host.learner.books.local), rel=0.05)


@pytest.mark.parametrize(
    ("visits", "server", "ended"),
    [(STRANGERS, 100, 0), (STRANGERS, 0, 0), ([online(members(0, to=1), hours=(0, 0.5))], 0, GOAL)],
)
def test_a_copy_of_the_weights_with_invented_work_takes_nobody_over(visits, server, ended):
    run = days(visits, server=server).until(0.15)
    liar = next(host for host in run.members[1:] if host is not leader(run))
    taken = [host.note_counts.get("caught_up") for host in run.world.hosts.values()]
    claim(liar, 32 * (ended or GOAL // 2), ended=ended)
    run.until(0.4)
    assert sum(host.note_counts.get("refused_snapshot", 0) for host in honest(run))
    assert taken == [host.note_counts.get("caught_up") for host in run.world.hosts.values()]
    assert all(map(shows_the_truth, run.world.honest))
    assert min(host.learner.step for host in honest(run)) > 0.75 * 0.4 * 2000


def test_a_forged_ancestry_does_not_move_a_group_that_is_in_its_rounds():
    run = days([online(members(0, to=2), hours=(0, 0.5))], server=0).until(0.15)
    label = engine_of(run.members[2]).member.label
    later = replace(label, position=replace(label.position, round=label.position.round + 1000))
    claim(run.members[2], label.position.work + 32 * 500, later)
    run.until(0.25)
    assert run.members[0].note_counts.get("refused_snapshot")
    assert all(map(shows_the_truth, honest(run)))


@pytest.mark.parametrize("poison", [Poison.SCALE, Poison.FLIP])
def test_a_server_that_leads_finds_a_false_mean(poison):
    run = days(STRANGERS).until(0.12)
    liar = make_liar(run.members[3])
    liar.learner.poison, liar.learner.lies_as = poison, "aggregator"
    assert run.world.run_until(lambda: "wrong_mean" in run.server.note_counts, 0.14 * 3600)
    run.world.run(run.world.now + 30)
    assert {note.fields["peer"] for _, note in run.server.notes if note.event == "wrong_mean"} == {
        short(liar.peer)
    }
    assert set(engine_of(run.server).record.members) == {host.peer for host in honest(run)}


def test_a_candidacy_that_no_records_bear_out_does_not_win_an_election():
    visits = [online(FOUNDER, hours=(0, 0.1)), online(members(1, to=3), hours=(0.01, 0.3))]
    run = days(visits, server=0).until(0.09)
    alter(run.members[3], Candidacy, lambda candidacy: {"work": candidacy.work + 10**6})
    run.until(0.25)
    authors = {engine_of(host).record.author for host in honest(run)}
    assert len(authors) == 1
    assert run.members[3].peer not in authors


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda it: {"work": it.work + 1000}, "work that no member has signed for"),
        (lambda it: {"counted": (it.counted[0] + 4000, *it.counted[1:]), "work": it.work + 1000}, "signed"),
        (lambda it: {"own": it.own + 4 * 10**6, "work": it.work + 10**6}, "more work than time allows"),
        (lambda it: {"rate": 2.0}, "outer learning rate or momentum"),
        (lambda it: {"momentum": 0.99}, "outer learning rate or momentum"),
        (lambda it: {"wait_s": 3600.0}, "too long"),
        (lambda it: {"deadline_s": 3600.0}, "too long"),
        (lambda it: {"ended": GOAL}, "an end before the goal"),
    ],
)
def test_members_leave_a_leader_that_breaks_the_manifest(change, reason):
    run = days(STRANGERS, server=0).until(0.09)
    alter(liar := leader(run), Record, lambda it: change(it) if it.counted else {})
    run.until(0.12)
    for host in honest(run):
        assert reason in next(
            note.fields["reason"] for _, note in host.notes if note.event == "refused_round"
        )
        assert engine_of(host).record.author != liar.peer
        assert view(host).swarm_step < 3 * 0.12 * 2000 + 100


def test_a_lone_stranger_counts_for_no_more_than_the_speed_limit():
    run = days([online(FOUNDER, hours=(0, 0.1)), online(1, hours=(8, 8.3))]).until(7)
    before = view(run.server).swarm_step
    alter(run.members[1], WorkClaim, lambda _: {"examples": 2**32})
    run.finish()
    allowed_s = 0.3 * 3600 + 2 * limits.SAVED_MAX_S
    assert 0.3 * 2000 < view(run.server).swarm_step - before < limits.FASTER_MAX * allowed_s / 1.8


def test_a_lone_stranger_cannot_hand_the_server_a_finished_model():
    run = days([online(FOUNDER, hours=(0, 0.1)), online(1, hours=(0.2, 0.6))]).until(0.25)
    claim(run.members[1], 32 * GOAL, ended=GOAL)
    assert shows_the_truth(run.until(0.55).server)


def test_the_founder_brings_the_server_back_from_weights_that_a_stranger_has_ruined():
    visits = [online(FOUNDER, hours=(0, 0.2)), online(1, hours=(0.3, 0.7)), online(FOUNDER, hours=(0.8, 1))]
    run = days(visits).until(0.65)
    overlooks_faults(make_liar(run.members[1])).learner.own[:] *= -1
    run.finish()
    assert run.members[0].note_counts["refused_snapshot"] == run.server.note_counts["rolled_back"] == 1
    assert run.share(0) > 0.85
    assert books.count(run.model, run.visits[1].batches) < 0.35 * 2000, "what it trained afterwards is gone"
    assert shows_the_truth(run.server)


@pytest.mark.parametrize("yields", [True, False])
def test_the_founder_leads_when_it_returns(yields):
    run = days([*STRANGERS, online(FOUNDER, hours=(0.1, 0.5))], server=0).until(0.09)
    if not yields:
        make_liar(leader(run)).feed(inputs.Briefed())
    run.until(0.3)
    assert {engine_of(host).record.author for host in honest(run)} == {run.members[0].peer}
    assert max(view(host).lost_steps for host in honest(run)) < 50


def test_a_huge_round_does_not_split_the_members():
    """The liar leaves before the numbers run out, and a newcomer must still get in."""
    visits = [online(1, hours=(0, 0.2)), online(2, hours=(0.1, 0.5)), online(3, hours=(0.3, 0.5))]
    run = days(visits, server=0).until(0.05)
    claim(run.members[1], 3000, Label(Position(limits.ROUND_MAX - 10)))
    run.until(0.45)
    assert run.members[2].note_counts["left_history"] == 1
    assert len(engine_of(run.members[3]).record.members) == 2


# -- the simulator notices a broken invariant ----------------------------------------------------------


def break_bits(engine, host):
    host.learner._shared._shared[1] = host.learner._shared._shared[1] * 1.001


def go_back(engine, host):
    engine.following.branch_from(engine.member.label, 0)


def invent(engine, host):
    engine.following.branch_from(engine.member.label, 10**6)


def delete_early(engine, host):
    engine.member.out.add(Screen("x", 0, (0, WHOLE), "0" * 64, None), Discard(("0" * 64,)))


def train_early(engine, host):
    engine.following.seek()
    engine.member.out.add(effects.Train(1))


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        (break_bits, "other weights"),
        (go_back, "goes back"),
        (invent, "more work than it has done"),
        (delete_early, "deletes a piece"),
        (train_early, "trains while"),
    ],
)
def test_a_broken_invariant_is_noticed(fault, said):
    run = days([online(members(0, to=1), hours=(0, 0.1))], server=0).until(0.06)
    fault(engine_of(run.members[1]), run.members[1])
    with pytest.raises(BrokenInvariantError, match=said):
        run.until(0.09)
