"""People come and go: the short form of `benchmarks.days`. The invariants are checked after every event."""

from random import Random

import pytest
from msgspec.structs import replace

from lab.days import books, schedules
from lab.days.learner import STEP_TOKENS
from p2ptrain.protocol import effects, inputs
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco.history import status
from tests.helpers import first_of
from tests.sim.days import days, leader, private, requests, view
from tests.sim.timetable import FOUNDER, members, online

PARAMETERS = 125e6


@pytest.mark.parametrize("ending", schedules.ENDINGS)
def test_two_who_never_meet_build_one_model(ending):
    visits = [online(FOUNDER, hours=(0, 0.6)), online(1, hours=(0.7, 1.3)), online(FOUNDER, hours=(1.4, 2))]
    run = days(visits, ending=ending).finish()
    assert run.share() > 0.93
    assert run.shown == pytest.approx(run.tokens, rel=0.01)
    lost = sum(one.batches.bit_count() for one in run.visits) - books.count(run.model)
    assert lost == 0 if ending in ("stop", "pause") else 0 < lost * 1.8 < 3 * 120


@pytest.mark.parametrize("seed", first_of(range(1, 9), 1))
def test_evenings_that_overlap_and_end_in_any_way(seed):
    rng = Random(seed)
    starts = [(one, day + rng.uniform(0.1, 0.5) * bool(one or day)) for day in (0, 1.2) for one in range(3)]
    visits = [online(one, hours=(round(at, 3), round(at + 0.6, 3))) for one, at in starts]
    run = days(visits, ending="any", seed=seed).finish()
    assert run.share() > 0.93, f"seed {seed}"
    assert run.shown == pytest.approx(run.tokens, rel=0.02), f"seed {seed}"


def test_without_a_server_the_longer_branch_wins_and_the_other_is_shown_as_lost():
    visits = [
        online(FOUNDER, hours=(0, 0.5)),
        online(1, hours=(0.6, 0.9)),
        online(members(0, to=1), hours=(1, 1.2)),
    ]
    run = days(visits, server=0).until(0.85)
    assert run.members[1].node.warnings() == (status.CANNOT_KNOW,)
    run.until(1.19)
    assert [host.node.warnings() for host in run.members] == [(), ()]
    assert view(run.members[1]).lost_steps == pytest.approx(0.3 * 2000, rel=0.1)
    assert view(run.members[0]).lost_steps < 10
    assert run.finish().shown == pytest.approx(run.tokens, rel=0.02)
    assert run.share() > schedules.limit(run.visits, has_server=False) - 0.06


def test_without_a_server_the_founder_takes_the_descendant_of_its_weights():
    visits = [online(FOUNDER, hours=(0, 0.3)), online(1, hours=(0.2, 0.7)), online(FOUNDER, hours=(0.6, 0.8))]
    run = days(visits, server=0).finish()
    assert max(view(host).lost_steps for host in run.members) < 30
    assert run.share() > 0.9


def test_a_member_waits_for_newer_weights_that_are_paused_but_not_for_ever():
    visits = [online(FOUNDER, hours=(0, 0.2)), online(1, hours=(0.3, 0.7))]
    run = days(visits, server=0, ending="pause").until(0.45)
    late = run.members[1]
    assert (late.learner.step, view(late).activity) == (0, "waiting for a member that has newer weights")
    run.until(0.55)
    assert late.learner.step > 0
    assert late.node.warnings() == (status.OUT_OF_REACH,)


def test_the_server_leads_and_the_swarm_goes_on_while_it_is_away():
    run = days([online(FOUNDER, hours=(0, 0.1)), online(members(1, to=2), hours=(0.12, 0.75))]).until(0.2)
    assert leader(run) is run.server
    run.server.crash()
    assert leader(run.until(0.5)) in run.members
    assert run.members[1].node.warnings() == (status.CANNOT_KNOW,)
    run.server.start()
    assert leader(run.until(0.7)) is run.server
    assert run.finish().share() > 0.95


def test_work_done_without_a_connection_reaches_the_server_later():
    run = days([online(FOUNDER, hours=(0, 0.1)), online(1, hours=(0.12, 0.8))]).until(0.2)
    run.world.cut_off([run.members[1].peer])
    run.until(0.6).world.cut_off([])
    assert books.count(run.finish().model) == sum(one.batches.bit_count() for one in run.visits)


def test_a_server_that_missed_a_longer_history_has_a_member_test_it_and_follows():
    visits = [
        online(FOUNDER, hours=(0, 0.1)),
        online(1, hours=(0.12, 0.9)),
        online(2, hours=(1, 1.6)),
        online(1, hours=(1.1, 1.6)),
    ]
    run = days(visits).until(0.2)
    run.server.crash()
    run.until(0.95).server.start()
    assert leader(run.until(1.55)) is run.server
    assert run.finish().share(1) > 0.95
    assert view(run.members[2]).lost_steps > 150


def test_a_server_that_cannot_download_holds_nobody_up():
    run = days([online(members(0, to=1), hours=(0, 0.6))]).until(0.15)
    pull = run.world.handlers[effects.Pull]
    run.world.handlers[effects.Pull] = lambda host, effect: (
        host.feed_later(0.1, inputs.PullFailed(effect.blob, "full"))
        if host is run.server
        else pull(host, effect)
    )
    run.until(0.59)
    assert view(run.members[0]).swarm_step > 0.9 * 2 * 0.59 * 2000


# -- arriving ------------------------------------------------------------------------------------------


def test_a_latecomer_downloads_a_small_snapshot_shows_a_bar_and_trains_only_then():
    visits = [online(members(0, to=1), hours=(0, 0.3)), online(2, hours=(0.2, 0.3))]
    run = days(visits, server=0, fragments=8).until(0.2)
    late, seen = run.members[2], []
    pulls = requests(late, effects.Pull)
    run.until(0.201)
    while not late.note_counts.get("caught_up"):
        assert late.learner.step == 0
        assert run.world.now < 0.2 * 3600 + 180
        seen += filter(None, [view(late).download])
        run.world.run(run.world.now + 1)
    assert seen[0].size_bytes == pytest.approx(1.53 * PARAMETERS, rel=0.02)
    half = next(at for at, one in enumerate(seen) if 2 * one.done_bytes >= one.size_bytes)
    assert seen[half].left_s == pytest.approx(len(seen) - half, rel=0.4)
    assert run.world.run_until(lambda: late.learner.step, 0.2 * 3600 + 240)
    assert sum(one.size_bytes for one in pulls) < 400e6


def test_a_download_resumes_after_a_power_cut():
    visits = [online(FOUNDER, hours=(0, 0.4)), online(1, hours=(0.3, 0.4))]
    run = days(visits, server=20, fragments=8).until(0.301)
    late = run.members[1]
    assert run.world.run_until(lambda: len(late.learner.pieces) >= 4, 0.35 * 3600)
    late.crash()
    pulls = requests(late, effects.Pull)
    run.world.after(30, late.start)
    assert run.world.run_until(lambda: late.note_counts.get("caught_up"), 0.39 * 3600)
    assert sum(one.size_bytes > PARAMETERS / 8 for one in pulls) == 4


def test_a_server_that_has_restarted_writes_the_same_snapshot_again_and_keeps_it():
    visits = [online(FOUNDER, hours=(0, 0.1)), online(1, hours=(0.15, 0.156)), online(2, hours=(0.3, 0.4))]
    run = days(visits, ending="cut").until(0.25)
    run.server.crash()
    run.server.start()
    assert run.until(0.32).members[2].note_counts.get("caught_up") == 1


def test_a_raised_goal_goes_on_from_the_result():
    visits = [online(members(0, to=1), hours=(0, 0.3)), online(members(0, to=1), hours=(0.4, 0.8))]
    run = days(visits, tokens=500 * STEP_TOKENS, seed=2).until(0.35)
    run.server.crash()
    for host in run.world.hosts.values():
        host.setup = replace(host.setup, manifest=replace(host.setup.manifest, tokens=1000 * STEP_TOKENS))
    run.server.start()
    run.finish()
    assert [host.note_counts["finished"] for host in run.members] == [2, 2]
    assert run.shown >= 1000 * STEP_TOKENS
    assert 1000 <= books.count(run.model) < sum(host.learner.step for host in run.members) < 1100


def test_a_crowd_catches_up_with_a_running_group_beside_a_slow_server():
    visits = [online(members(0, to=1), hours=(0, 0.5)), online(members(2, to=6), hours=(0.15, 0.5))]
    run = days(visits, server=20).until(0.32)
    assert len(engine_of(run.server).record.members) == 7


def test_a_large_round_keeps_its_connections():
    run = days([online(members(0, to=27), hours=(0, 0.1))], server=0, parameters=5e6).until(0.025)
    closed = requests(run.members[0], effects.Hangup)
    run.until(0.032)
    assert (len(engine_of(run.members[0]).record.members), closed) == (28, [])


def test_a_crowd_passes_the_parts_among_itself():
    visits = [online(FOUNDER, hours=(0, 0.05)), online(members(1, to=8), hours=(0.07, 0.2))]
    run = days(visits, server=20, fragments=16)
    assert run.world.run_until(lambda: all("caught_up" in one.note_counts for one in run.members[1:]), 600)
    assert run.server.bytes_sent < 0.5 * 8 * 1.14 * PARAMETERS


# -- progress and the end ------------------------------------------------------------------------------


def test_the_rate_follows_the_weights_count():
    visits = [
        online(FOUNDER, hours=(0, 0.5)),
        online(1, hours=(0.6, 0.9)),
        online(members(0, to=1), hours=(1, 1.2)),
    ]
    run = days(visits, server=0, step_s=(1.8, 3.6)).until(1.15)
    slow = run.members[1]
    trains = requests(slow, effects.Train)
    run.until(1.16)
    in_model = books.count(slow.learner.books.shared)
    assert slow.learner.step + trains[-1].ahead == pytest.approx(in_model, rel=0.01)


@pytest.mark.parametrize(
    ("visits", "server"),
    [
        ([online(FOUNDER, hours=(0, 0.4)), online(1, hours=(0.5, 0.6))], 100),
        ([online(members(0, to=1), hours=(0, 0.3)), online(2, hours=(0.5, 0.6))], 100),
        ([online(FOUNDER, hours=(0, 0.6)), online(1, hours=(0.4, 0.6))], 0),
    ],
)
def test_the_run_ends_at_its_goal_and_a_visitor_gets_the_result(visits, server):
    run = days(visits, server=server, tokens=500 * STEP_TOKENS).finish()
    assert all(host.note_counts.get("finished") for host in run.members)
    assert len({host.learner.own.tobytes() for host in run.members}) == 1
    assert run.members[-1].learner.step == 0
    assert 500 <= run.shown / STEP_TOKENS < 540
    assert run.shown == pytest.approx(run.tokens, rel=0.02)


@pytest.mark.parametrize("step_s", [(1.8,), (1.8, 0.6, 1.8, 5.0)], ids=["equal", "unequal"])
def test_a_group_takes_no_steps_that_would_miss_the_last_cycle(step_s):
    run = private(days([online(members(0, to=3), hours=(0, 1))], tokens=500 * STEP_TOKENS, step_s=step_s))
    assert run.world.run_until(lambda: run.tokens > 300 * STEP_TOKENS, 900, 1)
    early = sum(one.batches for one in run.visits)
    assert run.world.run_until(lambda: run.ended_at, 900, 1)
    late = sum(one.batches for one in run.visits) & ~early
    assert run.shown >= run.manifest.tokens
    assert books.count(run.model, late) > 0.97 * late.bit_count() > 50


def test_a_plateau_does_not_end_a_planned_run(monkeypatch):
    monkeypatch.setattr("lab.days.learner.Model.loss", lambda *_: 3.0)
    run = days([online(FOUNDER, hours=(0, 2))], server=0).until(1.9)
    assert view(run.members[0]).state == "training"


def test_a_stop_without_the_server_does_not_wait_for_it():
    run = days([online(FOUNDER, hours=(0, 0.2))]).until(0.2 + 2 / 3600)
    run.server.crash()
    assert run.finish().visits[0].left < 0.2 * 3600 + 20
    assert run.members[0].note_counts["not_handed_over"] == 1


def test_a_member_that_resumes_during_its_hand_over_trains_on():
    run = days([online(FOUNDER, hours=(0, 0.3))]).until(0.1)
    host = run.members[0]
    host.feed(inputs.Paused("a game"))
    run.world.after(5, host.feed, inputs.Resumed())
    assert (view(host).state, view(host).is_handing_over) == ("paused", True)
    assert run.finish().share() > 0.93


# -- slow members --------------------------------------------------------------------------------------


def test_laptops_do_not_slow_a_cards_steps():
    # A server would get the first weights before the laptops, for a tenth of so short a visit.
    run = days([online(members(0, to=3), hours=(0, 0.3))], step_s=(1.8, 20.0), server=0).until(0.1)
    card, before = run.members[0], run.members[0].learner.step
    trains = requests(card, effects.Train)
    run.until(0.29)
    assert card.learner.step - before > 0.98 * 0.19 * 2000
    assert {(one.batch, one.members) for one in trains} == {(0, 1)}
    assert min(run.finish().share(one) for one in range(4)) > 0.85


def test_a_slow_line_sends_only_what_arrives_and_a_useless_one_rests():
    run = days([online(members(0, to=4), hours=(0, 0.45))], uplink=(20, 20, 20, 5, 0.5)).until(0.2)
    slow, useless = run.members[3:]

    def kept(host=slow):
        return books.count(run.model, host.learner.visit.batches)

    sent, before, usual = slow.bytes_sent, kept(), kept(run.members[1])
    run.until(0.44)
    cycles = (slow.bytes_sent - sent) / (PARAMETERS / 4)
    assert kept() - before > 0.8 * 16 * cycles > 50
    assert (
        "of this computer's work reaches the model, because its upload is too slow" in slow.node.warnings()[0]
    )
    assert slow.node.context.shared_state.kept.percent < 80
    assert run.members[1].node.context.shared_state.kept in [(percent, None) for percent in range(97, 101)]
    assert useless.node.warnings() == (status.RESTS,)
    assert useless.bytes_sent < PARAMETERS / 4
    assert kept(run.members[1]) - usual > 0.97 * 0.24 * 2000


def test_members_that_rest_together_finish_with_the_others():
    """Each takes the other for somebody who still trains."""
    run = days([online(members(0, to=3), hours=(0, 2))], tokens=2000 * STEP_TOKENS).until(0.05)
    for host in run.members[-2:]:
        engine_of(host)._resting._rest(4 * 3600, "its updates do not arrive in time")
    run.until(1.5)
    assert [view(host).state for host in run.members] == ["finished"] * 4
