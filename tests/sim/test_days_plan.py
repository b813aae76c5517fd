"""A run keeps to its plan and to each member's budget, and its founder can end it early or let it go on."""

from itertools import pairwise

import pytest
from msgspec.structs import replace

from lab import results
from lab.days.learner import BATCH, STEP_TOKENS
from lab.days.schedules import HOUR
from p2ptrain.coordination.gain import critical_tokens
from p2ptrain.models.gpt import SCALE_SIZE
from p2ptrain.planning.group import GroupCosts
from p2ptrain.protocol import effects
from p2ptrain.protocol.schedule import redirected
from p2ptrain.strategies.diloco.history import status
from p2ptrain.strategies.diloco.messages import Record
from tests.sim.days import days, requests, view
from tests.sim.timetable import FOUNDER, members, online


def group(visits, **settings):
    return days(visits, **{"plan": "group", "members": 3, "days": 3, "fragments": 8} | settings)


def aggregators(sent):
    return {one.aggregator for it in sent if isinstance(it.message, Record) for one in it.message.slices}


def change_goal(run, **changes):
    """As the daemons do: they save, and start again with the new manifest."""
    for host in run.world.hosts.values():
        host.setup = replace(host.setup, manifest=replace(host.setup.manifest, **changes))
        if host.alive:
            for effect in host.node._checkpoint():
                host.learn(effect)
    run.world.run(run.world.now + 5)
    for host in [one for one in run.world.hosts.values() if one.alive]:
        host.crash()
        host.start()


def test_a_run_ends_on_the_planned_day_with_the_planned_traffic():
    visits = [online(members(0, to=2), hours=(0, 0.8))]
    run = days(visits, plan="group", members=3, days=1, hours=0.7).finish()
    planned, (least, _, most) = GroupCosts(run.manifest).sent / 1e9, run.totals()["sent_gb"]
    assert run.ended_at == pytest.approx(0.7 * HOUR, rel=0.1)
    assert 0.8 * planned < least < most < 1.2 * planned


@pytest.mark.parametrize(
    "visits", [[online(FOUNDER, hours=(0, 0.6))], [online(members(0, to=2), hours=(0, 0.6))]]
)
def test_an_hour_costs_the_same_whoever_is_online_and_however_fast_the_line(visits):
    run = group(visits, uplink=(1000, 20)).until(0.1)
    before = [host.bytes_sent for host in run.members]
    run.until(0.6)
    for host, sent in zip(run.members, before, strict=True):
        assert host.bytes_sent - sent == pytest.approx(GroupCosts(run.manifest).sent_a_day / 8, rel=0.15)


def test_a_slow_line_delivers_everything_in_planned_cycles():
    run = group([online(members(0, to=2), hours=(0, 1))], uplink=(20, 20, 5)).finish()
    assert run.share(2) > 0.93


def test_a_member_takes_part_as_far_as_its_budget_goes_and_is_told():
    run = group([online(members(0, to=2), hours=(23.2, 24.2))], budget=(0, 0, 0.25), server=0).until(23.3)
    short = run.members[2]
    assert "today's traffic lasts about 0.1 h more" in short.node.warnings()[0]
    run.until(23.8)
    steps = short.learner.step
    assert short.node.warnings() == (status.SPENT,)
    assert 0.9 < run.until(23.99).budget_used() <= 1
    assert short.learner.step == steps
    assert run.until(24.15).members[2].learner.step > steps + 200, "it has a new budget"


def test_a_budget_covers_the_snapshots_that_a_member_serves():
    visits = [online(FOUNDER, hours=(0, 0.4)), online(members(1, to=4), hours=(0.1, 0.4))]
    run = days(visits, budget=(0.25, 0), server=0, fragments=32, plan="alone").until(0.25)
    assert 0.75 < run.budget_used() <= 1.05


def test_a_member_that_is_reached_through_a_relay_gets_no_slice():
    run = group([online(members(0, to=2), hours=(0, 1))]).until(0.05)
    *direct, hidden = run.members
    for host in run.members:
        relayed = direct if host is hidden else [hidden]
        host.feed(replace(host.settings[0], relayed=tuple(one.peer for one in relayed)))
    sent = requests(run.until(0.1).server, effects.Send)
    run.until(0.2)
    assert aggregators(sent) == {one.peer for one in direct}


@pytest.mark.parametrize(
    ("visits", "server"),
    [
        ([online(members(0, to=2), hours=(0, 0.4))], 100),
        ([online(FOUNDER, hours=(0, 0.4))], 100),
        ([online(FOUNDER, hours=(0, 0.4))], 0),
        ([online(FOUNDER, hours=(0, 0.15)), online(1, hours=(0.3, 0.4))], 100),
    ],
)
def test_a_run_ends_at_its_date_with_the_work_that_it_has(visits, server):
    run = group(visits, server=server).until(0.1)
    change_goal(run, ends_at=round(0.2 * HOUR))
    assert view(run.until(0.19).members[0]).state != "finished"
    run.until(0.39)
    here = [host for host in run.members if host.alive]
    assert {view(host).state for host in here} == {"finished"}
    assert run.shown == pytest.approx(run.tokens, rel=0.02) or not server
    assert not any(host.note_counts.get("refused_round") for host in here)


def test_a_finished_run_goes_on_without_a_jump_in_the_rate():
    run = days([online(members(0, to=1), hours=(0, 1))], tokens=20e6, plan="alone").until(0.2)
    host = run.members[0]
    assert view(host).state == "finished"
    change_goal(run, tokens=10**8, corners=redirected((), 20 * 10**6, run.shown, 10**8))
    cooled = []
    run.world.observers.append(
        lambda one, _: cooled.extend(
            (view(one).step + it.ahead) / one.setup.manifest.swarm_steps
            for it in one.effects
            if one is host and isinstance(it, effects.Train)
        )
    )
    assert view(run.until(0.95).members[0]).state == "finished"
    assert run.tokens == pytest.approx(10**8, rel=0.02)
    assert (cooled[0], min(cooled), cooled[-1]) == pytest.approx((1, 0.28, 1), abs=0.02)
    assert max(abs(one - other) for one, other in pairwise(cooled)) < 0.1


def like_the_scale_model(members, steps, step_tokens):
    """Return a member and its steps, in a run whose batch is as near the critical one as the benchmark's."""
    visits = [online(one, hours=(0, 1)) for one in range(members)]
    run = days(visits, tokens=members * steps * STEP_TOKENS, step_s=(1.0,), server=0)
    critical = critical_tokens(SCALE_SIZE.parameters) * STEP_TOKENS // step_tokens
    change_goal(run, plan=replace(run.manifest.plan, critical_tokens=critical))
    asked = requests(run.members[0], effects.Train)
    return run.until(0.1).members[0], asked


@pytest.mark.parametrize(("members", "measured"), results.speedups().items())
def test_status_shows_the_measured_speedup(members, measured):
    """With cycles as short as the lines allow, 6,000 steps have about the benchmark's 250."""
    host, asked = like_the_scale_model(members, 6000, results.STEP_TOKENS)
    assert asked[-1].batch == 0
    assert view(host).together.speedup == pytest.approx(measured, rel=0.25)


def test_batches_that_add_up_to_twice_the_critical_one_are_halved():
    _, asked = like_the_scale_model(4, 750, 4096)
    assert asked[-1].batch == BATCH // 2
