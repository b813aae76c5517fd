"""More people come than were planned, than there are places, or than deliver any work."""

import sys

import pytest
from msgspec.structs import replace

from lab.days import books
from lab.days.learner import BATCH, STEP_TOKENS
from lab.days.schedules import HOUR
from p2ptrain.planning.group import GroupCosts
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco.history import status
from p2ptrain.strategies.diloco.messages import Ready, SpotVerdict, SpotVerdicts, Wait, WaitFor, WorkClaim
from tests.sim.days import alter, count, days, make_liar, send, view
from tests.sim.timetable import FOUNDER, members, online

FULL = status.WAITING[WaitFor.PLACE]
SNAPSHOT_BYTES = 1.5 * 125e6


def planned_for_two(people, **settings):
    """Two people were to train for half an hour."""
    visits = [online(members(0, to=people - 1), hours=(0, 0.7))]
    return days(visits, **{"plan": "group", "members": 2, "days": 1, "hours": 0.5} | settings)


def position(run):
    return engine_of(run.server).member.history.applied


def trained(run, host):
    return sum(one.batches.bit_count() for one in run.visits if one.member == host.number)


# -- more people than planned ----------------------------------------------------------------------------


def test_a_crowd_ends_on_time_with_more_tokens_and_the_planned_traffic():
    run = planned_for_two(6, parameters=20e6).until(0.3)
    assert "6 train where 2 were planned" in view(run.members[0]).activity
    expected = run.members[0].node.context.count.goal * STEP_TOKENS
    assert run.finish().tokens == pytest.approx(expected, rel=0.15)
    assert run.ended_at == pytest.approx(0.5 * HOUR, rel=0.1)
    assert run.tokens > 2.7 * run.manifest.tokens
    assert run.shown == pytest.approx(run.tokens, rel=0.05)
    # A pair's member sends half of what one in a large group does in a cycle, and takes twice as many.
    assert run.totals()["sent_gb"][1] < 1.25 * GroupCosts(run.manifest).sent / 1e9


def test_the_planned_people_have_no_surplus():
    run = planned_for_two(2).finish()
    assert position(run).ended
    assert position(run).surplus == 0


def test_a_short_text_is_not_read_more_often_for_a_crowd():
    run = planned_for_two(6, text=1.5).finish()
    assert run.tokens == pytest.approx(1.5 * run.manifest.tokens, rel=0.1)


def test_a_goal_that_the_founder_has_set_stays_in_tokens():
    run = planned_for_two(6)
    run.manifest = replace(run.manifest, tokens=run.manifest.tokens // 2)
    for host in run.world.hosts.values():
        host.setup = replace(host.setup, manifest=run.manifest)
    run.server.crash()
    run.server.start()
    assert run.finish().tokens == pytest.approx(run.manifest.tokens, rel=0.2)
    assert position(run).surplus == 0


def test_a_crowd_that_stays_for_longer_does_not_get_ahead_of_the_calendar():
    visits = [online(members(0, to=3), hours=(0, 1))]
    run = days(visits, plan="group", members=2, days=4, hours=0.25, step_s=(6.0,)).until(0.9)
    assert 0.25 < position(run).progress / (BATCH * run.manifest.swarm_steps) < 0.3
    assert run.tokens > 1.5 * run.manifest.tokens


# -- places ----------------------------------------------------------------------------------------------


@pytest.fixture
def four_places(monkeypatch):
    for name, module in list(sys.modules.items()):
        if name.startswith("p2ptrain.strategies.diloco") and hasattr(module, "MEMBERS_MAX"):
            monkeypatch.setattr(module, "MEMBERS_MAX", 4)


@pytest.mark.usefixtures("four_places")
@pytest.mark.parametrize("server", [100, 0])
def test_whoever_has_no_place_rests_until_one_is_free(server):
    visits = [online(members(0, to=2), hours=(0, 1)), online(3, hours=(0, 0.3)), online(4, hours=(0.1, 1))]
    run = days(visits, server=server).until(0.29)
    late = run.members[4]
    assert (view(late).activity, late.node.warnings()) == (FULL, ())
    assert trained(run, late) == 0
    assert late.bytes_received < SNAPSHOT_BYTES / 100
    assert not run.members[0].node.context.shared_state.is_split
    run.until(0.45)
    assert late.peer in engine_of(run.members[0]).record.members


@pytest.mark.usefixtures("four_places")
def test_the_founder_gets_a_place_in_a_full_swarm():
    visits = [online(FOUNDER, hours=(0, 0.1)), online(members(1, to=4), hours=(0.05, 1))]
    run = days([*visits, online(FOUNDER, hours=(0.25, 1))]).until(0.24)
    assert len(engine_of(run.server).record.members) == 4
    run.until(0.35)
    assert run.members[0].peer in engine_of(run.server).record.members
    assert [view(host).activity for host in run.members].count(FULL) == 1


def test_an_untrusted_leader_of_a_small_swarm_cannot_make_a_member_rest():
    visits = [online(FOUNDER, hours=(0, 0.05)), online(members(1, to=2), hours=(0.01, 1))]
    run = days(visits, server=0).until(0.15)
    follower, leader = sorted(run.members[1:], key=lambda host: engine_of(host).following.leader.is_active)
    send(make_liar(leader), follower, Wait(WaitFor.PLACE, 3600.0))
    before = trained(run, follower)
    assert trained(run.until(0.25), follower) - before > 0.8 * 200


def test_the_server_gets_the_first_weights_before_anybody_else():
    def seconds(visits):
        run = days(visits, parameters=350e6)
        assert run.world.run_until(lambda: books.count(run.server.learner.books.shared), 1800, 5)
        return run.world.now

    founder = online(FOUNDER, hours=(0, 1))
    assert seconds([founder, online(members(1, to=4), hours=(0, 1))]) < 1.3 * seconds([founder])


# -- rations ---------------------------------------------------------------------------------------------


def test_a_visitor_that_never_delivers_gets_few_snapshots():
    run = days([online(FOUNDER, hours=(0, 1)), online(1, hours=(0.1, 1))], plan="alone", uplink=(20, 0.01))
    visitor = run.members[1]
    for at in range(480, 1800, 120):
        run.world.after(at, visitor.restore, visitor.disk())
    run.until(0.5)
    assert 2 <= visitor.bytes_received / SNAPSHOT_BYTES < 5


def test_new_identities_share_one_ration_and_a_newcomer_still_gets_in():
    idle = [online(at, hours=(0.08 + at / 50, 0.09 + at / 50)) for at in range(2, 14)]
    run = days([online(FOUNDER, hours=(0, 1)), online(1, hours=(0.4, 1)), *idle], ending="cut").until(0.38)
    assert 3 <= sum(host.bytes_received > SNAPSHOT_BYTES / 10 for host in run.members[2:]) <= 5
    assert run.members[1].peer in engine_of(run.until(0.75).server).record.members


def test_honest_newcomers_are_never_rationed():
    visits = [online(members(at, to=at + 3), hours=(at / 40, at / 40 + 0.12)) for at in (1, 5, 9)]
    run = days([online(FOUNDER, hours=(0, 1)), *visits]).until(0.35)
    assert not any(count(host, "resting") for host in run.members)
    assert all(trained(run, host) > 100 for host in run.members)


# -- claims ----------------------------------------------------------------------------------------------


def counted_share(run, hours):
    """Return the work that is counted between two times, as a share of what is truly in the model."""
    first, last = ((position(run.until(at)).work / BATCH, run.tokens / STEP_TOKENS) for at in hours)
    return (last[0] - first[0]) / (last[1] - first[1])


@pytest.mark.byzantine
def test_overstated_work_counts_as_planned_even_if_visitors_vouch_for_it():
    run = days([online(members(0, to=2), hours=(0, 1))]).until(0.05)
    liar, friend = run.members[1:]
    alter(liar, WorkClaim, lambda _: {"examples": 2**32})
    for at in range(200, 1400, 60):
        run.world.after(
            at - run.world.now,
            send,
            friend,
            run.server,
            SpotVerdicts((SpotVerdict(liar.peer, True, True, 1e9),)),
        )
    assert counted_share(run, (0.1, 0.35)) < 1.15


@pytest.mark.byzantine
@pytest.mark.parametrize("honest", [1, 3])
def test_a_false_speed_shrinks_no_batch(honest):
    run = days([online(members(0, to=honest), hours=(0, 1))])
    alter(run.members[-1], Ready, lambda _: {"step_s": 0.01})
    learner = run.until(0.15).members[0].learner
    assert learner.samples == BATCH * learner.step > 0


def test_a_fast_visitor_counts_in_full_once_its_work_has_passed():
    run = days([online(members(0, to=1), hours=(0, 1))], step_s=(1.8, 0.6))
    assert counted_share(run, (0.4, 0.6)) == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize(("brief", "share"), [({}, 1 / 3), ({"is_private": True}, 1), ({"invited": 1}, 1)])
def test_without_a_judge_only_an_invited_member_counts_above_the_plan(brief, share):
    run = days([online(FOUNDER, hours=(0, 0.05)), online(1, hours=(0.06, 1))], step_s=(1.8, 0.6))
    brief = {"invited": (run.members[1].peer,)} if "invited" in brief else brief
    run.server.feed(replace(run.server.settings[0], **brief))
    assert counted_share(run, (0.2, 0.5)) == pytest.approx(share, rel=0.12)
