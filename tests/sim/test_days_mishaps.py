"""Bad GPUs, bad recipes and outages, late in a run, when the loss hardly falls. See DILOCO.md."""

import math

import pytest
from msgspec.structs import replace

from lab.days import books, mishaps, schedules, troubled
from lab.days.mishaps import Mishap
from p2ptrain.protocol import effects
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.sim.invariants import BrokenInvariantError
from p2ptrain.strategies.diloco.state.health import Health
from p2ptrain.strategies.diloco.state.rises import BEARABLE
from tests.helpers import first_of
from tests.sim.days import (
    NEVER,
    SETBACKS,
    catalogue,
    claim,
    count,
    damage,
    days,
    late_run,
    overlooks_faults,
    private,
    raise_later_losses,
    raise_loss,
    requests,
    spoil,
    view,
)
from tests.sim.timetable import (
    FOUNDER,
    computes_nan,
    cut_off,
    downloads_stall,
    members,
    online,
    server_down,
    servers_disk_restored,
    takes_wrong_steps,
)

# -- unproven is not bad -------------------------------------------------------------------------------


@pytest.mark.parametrize("apart", first_of([members(1, to=2), 1], 1))
def test_the_longer_branch_wins_after_an_outage_of_the_server(apart):
    visits = [
        online(FOUNDER, hours=(0, 0.1)),
        online(apart, hours=(0.05, 0.8)),
        online(3, hours=(0.9, 1.3)),
        online(apart, hours=(1.05, 1.3)),
    ]
    run = late_run(visits, server_down(hours=(0.2, 0.85))).finish()
    assert run.share(1) > 0.8
    assert not any(count(host, event) for host in run.world.hosts.values() for event in SETBACKS)


def test_a_pair_whose_longer_branch_has_just_come_back_is_not_called_over():
    pair = members(1, to=2)
    visits = [
        online(FOUNDER, hours=(0, 0.2)),
        online(pair, hours=(0.1, 1.2)),
        online(FOUNDER, hours=(1.3, 1.9)),
        online(pair, hours=(1.5, 1.9)),
    ]
    run = late_run(visits, server=0).finish()
    assert run.share(1) > 0.8
    assert not count(run.members[1], "called_over")


@pytest.mark.parametrize("apart", first_of([1, members(1, to=2)], 1))
def test_without_a_server_the_founders_shorter_branch_loses(apart):
    visits = [
        online(FOUNDER, hours=(0, 0.1)),
        online(apart, hours=(0.05, 0.8)),
        online(FOUNDER, hours=(0.9, 1.3)),
        online(apart, hours=(1.05, 1.3)),
    ]
    run = late_run(visits, server=0).finish()
    assert run.share(1) > 0.8


@pytest.mark.byzantine
def test_a_member_of_the_rounds_has_had_no_time_for_another_branch_and_nobody_is_ordered_back():
    visits = [online(FOUNDER, hours=(0, 0.05)), online(members(1, to=3), hours=(0.01, 0.5))]
    run = late_run(visits).until(0.15)
    liar = run.members[3]
    claim(liar, round(1.1 * engine_of(liar).member.campaign_work))
    run.until(0.4)
    assert sum(count(host, "refused_snapshot") for host in run.members)
    assert all(view(host).swarm_step < 6e9 / 32_768 + 3000 for host in (run.server, *run.members[1:3]))
    assert count(liar, "overruled") == 0


def test_no_message_crosses_a_partition():
    visits = [online(FOUNDER, hours=(0, 0.05)), online(1, hours=(0.01, 0.3))]
    run = late_run(visits, cut_off(1, hours=(0.1, 0.3))).until(0.2)
    assert engine_of(run.members[1]).member.present() == engine_of(run.server).member.present() == []


def test_a_member_trains_on_when_newer_weights_are_offered_but_never_arrive():
    visits = [online(FOUNDER, hours=(0, 1.2)), online(1, hours=(0.01, 0.05)), online(1, hours=(0.3, 1.2))]
    run = late_run(visits, downloads_stall(1, hours=(0.2, 0.9))).until(0.6)
    host = run.members[1]
    before = host.learner.step
    run.until(0.85)
    assert host.learner.step - before > 0.9 * 0.25 * 2000
    assert "has newer weights, so the work done here may be lost" in host.node.warnings()[0]
    assert len(engine_of(run.until(1.1).server).record.members) == 2


def test_the_server_fetches_a_lone_members_work_soon_after_downloads_work_again():
    visits = [online(FOUNDER, hours=(0, 0.05)), online(1, hours=(0.01, 1.45))]
    run = late_run(visits, downloads_stall(1, hours=(0.1, 1.3))).finish()
    assert run.share(1) > 0.95


# -- bad GPUs ------------------------------------------------------------------------------------------


def test_a_gpu_that_fails_for_a_moment_stops_says_so_and_goes_on_at_the_full_rate():
    visits = [online(FOUNDER, hours=(0, 0.1)), online(1, hours=(0.15, 0.7))]
    run = late_run(visits, computes_nan(1, hours=(0.4, 0.406))).until(0.42)
    host, trained = run.members[1], requests(run.members[1], effects.Train)
    assert "wrong loss for weights that are known to be good; undo any" in host.node.warnings()[0]
    run.until(0.47)
    assert trained == []
    run.until(0.65)
    assert (bool(trained), host.node.warnings(), count(host, "diverged")) == (True, (), 0)


@pytest.mark.parametrize("away_h", [0.3, 1.0], ids=["replay", "snapshot"])
def test_the_founders_faulty_gpu_judges_nobody(away_h):
    back = 0.2 + away_h
    visits = [
        online(FOUNDER, hours=(0, 0.1)),
        online(1, hours=(0.15, back - 0.03)),
        online(FOUNDER, hours=(back, back + 0.2)),
    ]
    run = late_run(visits, computes_nan(FOUNDER, hours=(back - 0.01, 9))).finish()
    assert count(run.members[0], "gpu_stopped") == 1
    assert count(run.members[0], "found_spoilt") == count(run.server, "rolled_back") == 0
    assert run.share(1) > 0.9


@pytest.mark.parametrize(("rise", "is_spoilt"), [(0.035, False), (0.065, True)])
def test_weights_are_given_up_from_a_rise_of_five_percent(rise, is_spoilt):
    run = late_run([online(FOUNDER, hours=(0, 0.5))], server=0).until(0.2)
    host = run.members[0]
    raise_loss(host, rise)
    run.until(0.4)
    assert count(host, "diverged") == is_spoilt
    assert damage(host) == pytest.approx(0 if is_spoilt else rise, abs=0.002)


def test_a_lowered_learning_rate_recovers_also_across_a_restart():
    run = late_run([online(FOUNDER, hours=(0, 0.4)), online(FOUNDER, hours=(0.42, 0.9))]).until(0.2)
    host = run.members[0]
    raise_loss(host, 0.2)
    run.until(0.45)
    assert "the learning rate is 0.5 times the swarm's" in host.node.warnings()[0]
    adopted = requests(host, effects.Adopt)
    run.until(0.85)
    assert (adopted[-1].lr_scale, host.node.warnings()) == (1.0, ())


@pytest.mark.parametrize(("second_h", "probations"), [(0.2, 1), (0.8, 0)], ids=["soon", "forgiven"])
def test_a_second_spike_needs_a_probation_only_soon_after_the_first(second_h, probations):
    run = late_run([online(FOUNDER, hours=(0, 1.1))], server=0)
    host = run.members[0]
    for hours in (0.1, second_h):
        run.until(hours)
        raise_loss(host, 1.0)
    run.until(second_h + 0.2)
    assert (count(host, "diverged"), count(host, "probation_ended")) == (2, probations)


@pytest.mark.parametrize("server", [100, 0])
def test_a_lone_member_whose_steps_keep_doing_harm_stays_apart_but_its_gpu_is_not_blamed(server):
    visits = [online(FOUNDER, hours=(0, 0.9))]
    run = late_run(visits, takes_wrong_steps(FOUNDER, error=1, hours=(0.3, 9)), server=server).until(0.3)
    host = run.members[0]
    assert run.world.run_until(lambda: count(host, "trial_failed") == 2, 0.8 * 3600)
    run.world.run(run.world.now + 10)
    assert "not reaching the model" in host.node.warnings()[0]
    assert count(host, "gpu_stopped") == 0
    assert damage(host) < 0.05


def test_if_all_rise_together_they_lower_their_rates_and_no_gpu_is_blamed():
    """The steps do harm at an eighth of the swarm's learning rate or more, so two probations fail."""
    run = late_run([online(members(0, to=2), hours=(0, 1))]).until(0.1)

    def follow_the_rate(host, _):
        for effect in host.effects:
            if isinstance(effect, effects.Adopt) and effect.tag == "rate":
                host.learner.harm = 0.5 * (effect.lr_scale >= 1 / 8)

    run.world.observers.append(follow_the_rate)
    for host in run.members:
        host.learner.harm = 0.5
    run.until(0.9)
    assert all(count(host, "trial_failed") and not count(host, "gpu_stopped") for host in run.members)
    assert "the founder has set it too high" in " ".join(run.members[0].node.warnings())


def test_steps_that_are_never_finite_stop_a_gpu_that_evaluates_well():
    visits = [online(FOUNDER, hours=(0, 0.5))]
    run = late_run(visits, takes_wrong_steps(FOUNDER, error=math.nan, hours=(0.1, 9)), server=0).until(0.3)
    assert "not finite, even at the lowest learning rate" in run.members[0].node.warnings()[0]


def test_a_rise_that_a_lower_rate_heals_is_no_setback():
    run = late_run([online(FOUNDER, hours=(0, 0.05)), online(1, hours=(0.01, 0.5))]).until(0.1)
    host = run.members[1]
    raise_loss(host, 0.1)
    assert run.world.run_until(lambda: count(host, "probation_began"), 0.2 * 3600)
    host.learner.own[:] -= host.learner.own @ host.learner._harmful * host.learner._harmful
    run.finish()
    assert not any(count(one, event) for one in (host, run.server) for event in SETBACKS)
    assert run.share(1) > 0.9


@pytest.mark.parametrize("others", first_of([1, members(1, to=3)], 1))
def test_a_slow_fault_stays_out_of_the_shared_weights_so_nothing_is_rolled_back(others):
    visits = [online(FOUNDER, hours=(0, 1.1)), online(others, hours=(0.02, 1.1))]
    run = late_run(visits, takes_wrong_steps(1, error=0.08, hours=(0.1, 9)))
    host = run.members[1]
    assert run.world.run_until(lambda: count(host, "probation_began"), 3600)
    server = engine_of(run.server).member
    last_open = server.history.tip.round
    run.world.run(run.world.now + 10)
    assert "not reaching the model for now, because this computer's loss has risen" in host.node.warnings()[0]
    # It still sends its part of the rounds that were open.
    assert run.world.run_until(lambda: server.history.tip.round >= last_open + server.overlap, 3600)
    before_probation = run.tainted
    run.finish()
    assert (count(host, "diverged"), count(host, "gpu_stopped"), count(host, "gpu_passed")) == (1, 1, 0)
    assert books.count(run.model, run.tainted & ~before_probation) == count(run.server, "rolled_back") == 0
    assert run.server.learner.shared_damage() < BEARABLE
    assert run.share(0) > 0.93


def test_a_rise_in_a_groups_shared_weights_costs_a_probation_only_if_it_goes_on():
    run = late_run([online(members(0, to=1), hours=(0, 2))]).until(0.5)

    def probations_after(share):
        raise_later_losses(run, share)
        run.world.run(run.world.now + 1500)
        return [count(host, "probation_began") for host in run.members]

    assert probations_after(0.03) == [0, 0]
    assert probations_after(0.01) == [1, 1]


def test_a_high_but_steady_loss_costs_one_probation_and_a_lone_member_no_work():
    run = late_run([online(FOUNDER, hours=(0, 0.05)), online(1, hours=(0.01, 1))]).until(0.2)
    host = run.members[1]
    raise_loss(host, 0.032)
    run.until(0.95)
    assert (count(host, "probation_began"), count(host, "probation_ended")) == (1, 1)
    assert host.node.warnings() == ()
    assert not any(count(one, event) for one in (host, run.server) for event in SETBACKS)
    assert run.finish().share(1) > 0.95


def test_members_that_pass_a_probation_together_go_on_with_one_history():
    run = days([online(members(0, to=2), hours=(0, 0.8))], done=6e9, mishaps=NEVER).until(0.15)
    downloads = [count(host, "caught_up") for host in run.members]
    raise_later_losses(run, 0.03)
    raise_later_losses(run.until(0.35), 0.012)  # a rise that had stopped would cost no probation
    run.until(0.75)
    assert all(count(host, "probation_ended") for host in run.members)
    assert downloads == [count(host, "caught_up") for host in run.members]
    assert len(engine_of(run.server).record.members) == 3


def test_a_fault_that_passes_during_a_probation_does_not_reach_the_shared_weights():
    visits = [online(FOUNDER, hours=(0, 0.05)), online(1, hours=(0.01, 0.9))]
    run = late_run(visits, takes_wrong_steps(1, error=0.25, hours=(0.1, 9))).until(0.1)
    host = run.members[1]
    assert run.world.run_until(lambda: damage(host) > 0.04, 3600)
    host.learner.harm = 0.0
    run.finish()
    assert (count(host, "probation_ended"), count(host, "gpu_stopped")) == (1, 0)
    assert run.server.learner.shared_damage() < 0.02


def test_a_member_that_comes_to_a_high_loss_is_not_put_on_probation():
    visits = [
        online(FOUNDER, hours=(0, 0.1)),
        online(1, hours=(0.02, 0.9)),
        online(FOUNDER, hours=(0.6, 0.9)),
    ]
    run = private(late_run(visits)).until(0.2)  # a visitor's work would be provisional
    raise_loss(run.members[1], 0.032)
    run.finish()
    assert run.server.learner.shared_damage() > 0.025
    assert count(run.members[0], "probation_began") == 0


def test_a_model_that_overfits_stays_in_the_rounds():
    run = late_run([online(FOUNDER, hours=(0, 0.05)), online(1, hours=(0.01, 0.6))]).until(0.1)
    learner = run.members[1].learner
    perform = learner.perform

    def overfitting(effect):
        reply = perform(effect)
        if isinstance(effect, effects.Evaluate) and effect.split is effects.Split.TRAINING:
            return replace(reply, losses=tuple(6 - loss for loss in reply.losses))
        return reply

    learner.perform = overfitting
    learner.harm = 0.1
    run.until(0.6)
    assert damage(run.members[1]) > 0.05
    assert count(run.members[1], "probation_began") == 0


@pytest.mark.parametrize("harm", [0.0, 1.0], ids=["passes", "fails"])
def test_a_run_ends_while_its_only_member_is_on_probation(harm):
    visits = [online(FOUNDER, hours=(0, 0.02)), online(1, hours=(0.01, 1))]
    run = late_run(visits, tokens=6e9 + 400 * 32_768).until(0.02)
    host = run.members[1]
    assert run.world.run_until(lambda: view(host).swarm_step > 6e9 / 32_768 + 330, 3600)
    raise_loss(host, 0.032)
    host.learner.harm = harm
    assert run.world.run_until(
        lambda: engine_of(host).member.health.state is Health.PROBATION, run.world.now + 60
    )
    run.world.run(run.world.now + 120)
    host.learner.harm = 0.0
    assert run.world.run_until(lambda: count(host, "finished"), run.world.now + (1200 if harm else 600))


def test_members_that_find_the_shared_weights_spoilt_have_them_rolled_back_and_none_is_stopped():
    visits = [online(FOUNDER, hours=(0, 0.05)), online(members(1, to=3), hours=(0.01, 0.7))]
    run = late_run(visits, parameters=20e6).until(0.2)
    for host in run.members[1:]:
        raise_loss(overlooks_faults(host), 0.1)
    assert run.until(0.35).server.learner.shared_damage() > 0.07
    for host in run.members[1:]:
        host.crash()
        host.start()
    run.finish()
    assert count(run.server, "rolled_back") == 1
    assert run.server.learner.shared_damage() < 0.001
    assert not any(count(host, "gpu_stopped") for host in run.members)


def test_a_gpu_that_has_stopped_is_tried_outside_the_rounds_also_after_a_restart():
    visits = [online(FOUNDER, hours=(0, 1.2)), online(1, hours=(0.02, 0.5)), online(1, hours=(0.52, 1.2))]
    run = late_run(visits, takes_wrong_steps(1, error=1, hours=(0.1, 0.75))).until(0.48)
    host = run.members[1]
    assert count(host, "gpu_stopped") == 1
    before_the_stop = run.tainted
    run.until(0.75)
    assert (count(host, "trial_failed") >= 2, count(host, "gpu_passed")) == (True, 0)
    assert "keep spoiling good weights" in host.node.warnings()[0]
    run.until(1.15)
    assert (count(host, "gpu_passed"), engine_of(host).member.health.fault) == (1, "")
    assert host.peer in engine_of(run.server).record.members
    assert books.count(run.model, run.tainted & ~before_the_stop) == count(run.server, "rolled_back") == 0


@pytest.mark.parametrize("next_member", [2, 3], ids=["returning", "newcomer"])
def test_the_next_member_repairs_what_a_lone_gpu_has_spoilt(next_member):
    visits = [
        online(FOUNDER, hours=(0, 0.1)),
        online(2, hours=(0.05, 0.12)),
        online(1, hours=(0.15, 0.9)),
        online(next_member, hours=(1, 1.4)),
    ]
    run = late_run(visits).until(0.75)
    spoil(run.members[1])
    assert run.until(0.99).server.learner.shared_damage() > 0.2
    run.until(1.3)
    assert "rolled back by" in run.server.node.warnings()[0]
    assert view(run.members[next_member]).rollbacks == 1
    abandoned = [one for one in catalogue(run.server).kept if one.is_abandoned]
    assert all(piece.blob in run.server.learner.pieces for piece in abandoned[-1].offer.parts)
    run.finish()
    assert run.server.learner.shared_damage() < 0.001
    assert run.share(next_member) > 0.7
    assert count(run.members[next_member], "diverged") == 0, "its own steps were not the cause"
    assert run.share(1) > 0.5, "what it trained until the last snapshot stays"
    assert run.shown == pytest.approx(run.tokens, abs=20 * 32_768)


def test_abandoned_weights_do_not_win_again_by_their_work_even_after_a_restart_of_the_server():
    visits = [
        online(FOUNDER, hours=(0, 0.1)),
        online(1, hours=(0.15, 0.9)),
        online(2, hours=(1, 1.15)),
        online(1, hours=(1.25, 1.5)),
    ]
    run = late_run(visits, server_down(hours=(1.18, 1.2))).until(0.7)
    spoil(run.members[1])
    run.until(1.2).members[1].learner.harm = 0.0
    run.finish()
    assert count(run.server, "rolled_back") == 1
    assert max(run.server.learner.shared_damage(), damage(run.members[1])) < 0.001


def test_an_empty_server_that_was_handed_spoilt_weights_takes_a_members_instead():
    visits = [
        online(FOUNDER, hours=(0, 0.1)),
        online(members(1, to=2), hours=(0.05, 0.2)),
        online(1, hours=(0.3, 0.8)),
        online(2, hours=(0.9, 1.3)),
    ]
    run = late_run(visits, servers_disk_restored(hours=(0, 0.7))).until(0.5)
    spoil(run.members[1])
    assert run.until(0.89).server.learner.shared_damage() > 0.2
    assert run.finish().server.learner.shared_damage() < 0.001


def test_without_a_server_the_holder_of_spoilt_weights_finds_that_out_for_itself():
    visits = [
        online(FOUNDER, hours=(0, 0.1)),
        online(members(1, to=2), hours=(0.05, 0.2)),
        online(1, hours=(0.3, 1.1)),
        online(2, hours=(0.7, 1.1)),
    ]
    run = late_run(visits, server=0).until(0.4)
    spoil(run.members[1])
    run.until(0.6).members[1].learner.harm = 0.0
    run.finish()
    assert max(map(damage, run.members[1:])) < 0.001


# -- trouble is visible --------------------------------------------------------------------------------


def test_a_member_whose_work_does_not_reach_the_server_is_told_within_ten_minutes():
    run = late_run([online(FOUNDER, hours=(0, 0.1)), online(1, hours=(0.15, 0.6))]).until(0.3)
    claim(run.members[1], round(1.4 * engine_of(run.members[1]).member.campaign_work))
    assert "not reaching the server" in run.until(0.3 + 10 / 60).members[1].node.warnings()[0]


# -- whole days ----------------------------------------------------------------------------------------


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(1, 7))
def test_a_short_day_with_three_mishaps_ends_with_a_sound_model(seed):
    figures = troubled.figures(troubled.day(seed, hours=1.0).finish())
    assert figures["damage"] < 0.05, f"seed {seed}: {figures}"
    assert figures["kept"] > 0.75, f"seed {seed}: {figures}"


def test_the_limit_follows_from_the_schedule():
    visits = [schedules.Visit(0, 0, 10), schedules.Visit(1, 20, 24), schedules.Visit(0, 22, 30)]

    def limit(*some):
        return mishaps.sound_limit_s(visits, list(some), has_server=True)

    assert limit() == 22
    assert limit(Mishap("nan", (1,), 0, 21)) == 21
    assert limit(Mishap("outage", (mishaps.SERVER,), 4, 15)) == 20, "member 1 goes on from 4 of the 10"
    assert limit(Mishap("partition", (0,), 22, 30)) == 18
    assert limit(Mishap("disk", (mishaps.SERVER,), 1, 15)) == 20


def test_the_limit_leaves_out_work_from_scratch_beside_the_founders_much_longer_history():
    visits = [schedules.Visit(0, 0, 2), schedules.Visit(1, 3, 10)]
    outage = [Mishap("outage", (mishaps.SERVER,), 1, 8)]
    assert mishaps.sound_limit_s(visits, outage, has_server=True) == 7
    assert mishaps.sound_limit_s(visits, outage, has_server=True, done_s=100) == 3


def test_among_sound_members_no_note_excuses_lost_work():
    run = days([online(members(0, to=1), hours=(0, 0.1))], server=0).until(0.06)
    engine = engine_of(run.members[1])
    engine.member.out.add(effects.Note("overruled"))
    engine.following.branch_from(engine.member.label, 0)
    with pytest.raises(BrokenInvariantError, match="goes back"):
        run.until(0.09)
