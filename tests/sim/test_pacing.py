"""Gain, interval and codec follow the members, the noise and the user's budget."""

from itertools import pairwise

import pytest
from msgspec.structs import replace

from lab.sim.paced_swarms import swarm
from p2ptrain.coordination.pair_exchange import Swap
from p2ptrain.display import claims
from p2ptrain.protocol.effects import Combine, Publish, Send, Train
from p2ptrain.protocol.inputs import Budgeted
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.conformance import ALL, FAULT_PROFILES, StrategyVariant, solo_loss
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.sim.scenario import Scenario
from p2ptrain.sim.solo_curve import best_rate
from p2ptrain.sim.speedup import reaching
from p2ptrain.sim.timed_run import TimedRun, run
from p2ptrain.strategies.gossip.averaging import MIX, Staleness
from tests.helpers import RELEASED_STRATEGIES

averaging = pytest.mark.parametrize("strategy", ["gossip", "federated", "allreduce", "parameter_server"])


def effects(them, kind, until):
    found = []

    def look(host, _):
        found.extend(one for one in host.effects if host.number == 0 and isinstance(one, kind))

    them.world.observers.append(look)
    them.world.run(until)
    them.world.observers.remove(look)
    return found


def view(them):
    return them.hosts[0].node.view(them.world.now)


@averaging
def test_the_gain_rises_slowly_with_members_and_falls_when_they_go(strategy):
    them = swarm(strategy)
    gains = [train.gain for train in effects(them, Train, 70)]
    assert (gains[0], max(gains)) == (1, 4)
    assert all(after - before < 0.7 for before, after in pairwise(gains))
    for host in them.hosts[1:]:
        host.crash()
    assert effects(them, Train, 150)[-1].gain is None


@pytest.mark.parametrize(
    "agreed", [{"skew": 0.1, "parts": 4, "objective": "own"}, {"strategy_config": {"scale_lr": False}}]
)
def test_no_gain_or_speedup_if_unsafe_or_disabled(agreed):
    them = swarm(**agreed)
    assert {train.gain for train in effects(them, Train, 30)} == {1}
    assert view(them).together.speedup is None


@pytest.mark.parametrize(("settings", "named"), [({}, []), ({"fragments": 2}, ["fragments"])])
def test_a_setting_that_fixes_the_interval_is_named(settings, named):
    them = swarm(strategy_config=settings)
    them.world.run(1)
    notes = [note for _, note in them.hosts[0].notes if note.event == "fixed_interval"]
    assert [note.fields["settings"] for note in notes] == named


def test_the_critical_batch_size_limits_the_gain_and_is_reported():
    them = swarm(signal=0.9)
    them.world.run(40)
    shown = view(them).together
    assert shown.gain < 1.3
    assert shown.speedup < 1.1
    assert "batch" in claims.limit(shown)


def test_the_shown_speedup_counts_slow_members_by_their_speed():
    even, uneven = swarm(), swarm()
    for host in uneven.hosts[1:]:
        host.step_s *= 10
    for them in (even, uneven):
        them.world.run(120)
    assert 0.9 < view(uneven).together.speedup < 1.3 < 2.4 < view(even).together.speedup < 4


def test_a_small_model_is_averaged_every_few_steps_at_little_cost():
    them = swarm(peers=8, faults=Faults(latency_s=0.05))
    them.world.run(40)
    steps = sum(host.learner.step for host in them.hosts)
    assert steps > 0.9 * 8 * 400
    assert sum(host.note_counts["averaged"] for host in them.hosts) > steps / 5


@pytest.mark.parametrize("poison", [Poison.FLIP, Poison.SCALE, Poison.NOISE])
def test_a_good_record_does_not_let_poison_in(poison):
    them = swarm(peers=2)
    honest, liar = them.hosts
    them.world.run(30)
    liar.learner.poison = poison
    them.world.run(31)  # the last honest snapshot may be under way
    averaged, step = honest.note_counts["averaged"], honest.learner.step
    them.world.run(91)
    assert honest.note_counts["averaged"] == averaged > 10
    assert 3 <= honest.note_counts["refused"] <= 13, "a refused partner is avoided for 50 steps"
    assert honest.learner.step - step > 0.9 * 600


@averaging
def test_a_budget_delays_exchanges_but_not_training(strategy):
    them = swarm(strategy, 2)
    them.world.run(0.1)
    for host in them.hosts:
        host.feed(Budgeted(per_day=4000, upload=0.0))
    them.world.run(600)
    assert sum(host.downloads for host in them.hosts) <= 100
    assert any(host.node.view(0).together.is_rationed for host in them.hosts)
    assert them.hosts[0].learner.step > 4000


def test_an_upload_limit_also_holds_for_incoming_requests():
    them = swarm()
    them.world.run(0.1)
    them.hosts[0].feed(Budgeted(per_day=0, upload=6.4))  # weights of 64 bytes every 10 s
    them.world.run(100)
    limited, free = (host.note_counts["averaged"] for host in them.hosts[:2])
    assert 3 <= limited <= 10 < free / 2


@pytest.mark.parametrize("strategy", ["federated", "parameter_server"])
def test_deltas_use_top_k_only_on_a_slow_link(strategy):
    them = swarm(strategy)
    assert {one.codec for one in effects(them, Publish, 20)} - {None} == {"int8"}
    them.hosts[0].feed(Budgeted(per_day=0, upload=1.5))
    assert "topk10" in {one.codec for one in effects(them, Publish, 150)}


@averaging
def test_paced_swarms_survive_every_fault_at_once(strategy):
    them = swarm(strategy, 8, faults=FAULT_PROFILES[ALL], step_s=0.2, steps=300)
    assert them.finish()
    assert them.loss() < solo_loss(strategy, 1)


@pytest.mark.parametrize("strategy", RELEASED_STRATEGIES)
def test_a_lone_member_does_not_wait(strategy):
    them = swarm(strategy, 1, step_s=0.002, steps=7000)
    assert them.world.run_until(lambda: them.hosts[0].learner.step == 7000, 14 / 0.98, every=0.05)


@pytest.mark.parametrize("strategy", ["federated", "allreduce"])
def test_outer_nesterov_helps_in_short_rounds(strategy):
    losses = {}
    for outer in ("average", "nesterov"):
        them = swarm(
            StrategyVariant(strategy, {"outer": outer, "round_steps": 2, "scale_lr": False}), steps=20
        )
        assert them.finish()
        losses[outer] = them.loss()
    assert losses["nesterov"] < losses["average"]


@pytest.mark.thorough
@averaging
def test_four_peers_beat_one_with_up_to_twice_the_steps_on_a_real_task(strategy):
    """Averaging alone would not: at this rate it is no faster than one computer."""
    settings = {"lr": 0.002}
    manifest = Manifest(
        name="t", task="digits", task_config=settings, strategy=strategy, codec="auto", steps=400
    )
    four = Scenario(manifest=manifest, peers=4, faults=Faults(upload=2.5e6), step_s=0.1)
    alone = 700 if strategy == "parameter_server" else 800  # its rounds are at least 50 steps long
    one = replace(four, peers=1, manifest=replace(manifest, steps=alone))
    assert run(four, 1).loss < run(one, 1).loss


@pytest.mark.parametrize("guess", [1, 90, 100, 5000])
def test_the_benchmark_lengthens_a_plan_until_it_reaches_the_target_or_gives_up(guess):
    def attempt(worth):
        return lambda steps: TimedRun(1, steps, steps / 10, 1 / (worth * steps)).rated(worth * steps, 0.1)

    found = reaching(attempt(4), 1 / 400, 400, guess)
    assert 100 <= found.steps <= max(107, guess)
    assert found.speedup == pytest.approx(4)
    assert reaching(attempt(0.4), 1 / 400, 400, guess) is None


def test_the_baseline_has_a_worse_rate_on_both_sides():
    assert best_rate(lambda rate: abs(rate - 4), 1) == (4, {0.5: 3.5, 1: 3, 2: 2, 4: 0, 8: 4})


def test_a_slow_partner_does_not_change_the_result_of_a_fast_one():
    them = swarm(peers=2, steps=600)
    fast, slow = them.hosts
    slow.step_s *= 10
    assert them.world.run_until(lambda: fast.learner.step == 600, 100)
    result = fast.learner.score()
    assert them.finish()
    assert fast.learner.score() == result


def return_after_absence(**agreed):
    them = swarm(**agreed)
    them.world.run(40)
    them.hosts[0].crash()
    them.world.run(55)
    them.hosts[0].start()
    return them, effects(them, Train, 75)[-1]


def test_a_returning_member_resumes_at_its_partners_learning_rate():
    them, train = return_after_absence()
    missed = them.hosts[1].learner.step - them.hosts[0].learner.step
    assert missed > 100
    assert train.ahead == pytest.approx(missed, rel=0.3)
    assert train.gain == 4


def test_a_member_with_different_data_keeps_its_own_schedule():
    assert return_after_absence(skew=0.1, parts=4)[1].ahead == 0


def test_a_false_age_cannot_end_the_schedule(monkeypatch):
    monkeypatch.setattr(Staleness, "at", lambda self, step: 10**6)
    them = swarm()
    assert 0 < effects(them, Train, 30)[-1].ahead <= 0.6 * them.hosts[0].learner.step


def test_members_agree_at_the_end_despite_an_absence():
    them, _ = return_after_absence(steps=1600)
    assert them.finish()
    losses = [host.learner.score()[0] for host in them.hosts]
    assert max(losses) == pytest.approx(min(losses), rel=0.01)


def test_much_slower_members_hardly_hold_the_others_back():
    them = swarm(peers=8)
    for host in them.hosts[1], them.hosts[4]:
        host.step_s *= 10
    sent = effects(them, Send, 60)
    ages = [one.message.age for one in sent if isinstance(one.message, Swap)]
    assert ages[-1] > 0.92 * them.hosts[0].learner.step


def test_a_returning_member_needs_one_exchange_to_catch_up():
    them = swarm()
    them.world.run(40)
    them.hosts[0].crash()
    them.world.run(55)
    them.hosts[0].start()
    mixture = next(one for one in effects(them, Combine, 60) if one.out == MIX)
    assert max(share for share, _ in mixture.terms) > 0.95
