"""The rounds of `diloco`, charged like a model of 125 million parameters on lines of 20 Mbit/s.

`test_days.py` has longer runs, with servers and a goal in tokens.
"""

import math
import re
from collections import Counter
from functools import cache
from itertools import pairwise
from random import Random
from statistics import fmean

import pytest
from msgspec.structs import replace

from p2ptrain.coordination import wear
from p2ptrain.protocol import effects, inputs, shared_effects
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.shared_effects import WHOLE
from p2ptrain.protocol.types import short
from p2ptrain.sim.conformance import ended
from p2ptrain.sim.faults import Poison
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco import Config
from p2ptrain.strategies.diloco.history.ending import Ending
from p2ptrain.strategies.diloco.history.following import Following
from p2ptrain.strategies.diloco.history.states import State
from p2ptrain.strategies.diloco.state import member
from p2ptrain.trainer.diloco.weights import SharedWeights
from tests.anything import edge_message
from tests.helpers import first_of
from tests.sim.diloco_swarms import FRAGMENTS, LIKE, LINE, Swarm, notes, with_liars

USUAL = {"fragments": Config().fragments}


def held(record):
    return [int.from_bytes(mean.holds).bit_count() for mean in record.means]


# -- a calm swarm --------------------------------------------------------------------------------------


def test_members_train_all_the_time_fill_most_of_the_line_and_end_with_the_same_weights():
    them = Swarm().until(60)
    before = [host.bytes_sent for host in them.hosts]
    them.until(180)
    rates = [(host.bytes_sent - sent) / 120 for host, sent in zip(them.hosts, before, strict=True)]
    assert all(0.7 * LINE < rate < 0.88 * LINE for rate in rates)
    assert fmean(rates) * them.cycle_s(60, 180) / LIKE < 0.42
    assert min(host.learner.step for host in them.hosts) > 0.95 * 180
    assert all(held(record) == [4] * 4 for record in them.between(30, 180))
    assert them.agrees()
    assert not them.charged()


def test_each_record_names_the_one_before():
    records = Swarm(2).until(60).between(0, 60)
    assert len(records) > 10
    assert all(later.parent == earlier.position().digest for earlier, later in pairwise(records))


def test_a_lone_member_sends_and_encodes_nothing():
    them = ended(Swarm(1))
    assert (them.hosts[0].learner.pieces, them.records) == ({}, [])


def spend(them, size_bytes):
    for host in them.hosts:
        host.node.context.pacing.budget.spend(1, size_bytes)
        host.bytes_sent += round(size_bytes)


def test_a_budget_lengthens_rounds_once_its_burst_is_used():
    them = Swarm(3, 10**5, like=LIKE // 20, budget=10**9).until(1)
    spend(them, 0.25e9)
    them.until(400)
    before = [host.bytes_sent for host in them.hosts]
    them.until(900)
    refill = 0.75 * 1e9 / 86_400
    for host, sent in zip(them.hosts, before, strict=True):
        assert 0.6 * refill < (host.bytes_sent - sent) / 500 < 1.4 * refill
    assert all(min(held(record)) == 3 for record in them.between(500, 900))


def test_a_budget_does_not_put_off_the_end():
    them = Swarm(3, 400, like=LIKE // 10, budget=10**9).until(1)
    spend(them, 0.95e9)
    assert them.agrees()
    assert max(record.wait_s for _, record in them.records) > 100
    assert them.records[-1][0] < 430


def test_members_with_a_goal_in_steps_train_on_without_a_budget():
    them = Swarm(3, 600, like=LIKE // 10, budget=10**9).until(60)
    spend(them, 0.975e9 - them.hosts[0].bytes_sent)
    them.until(500)
    assert all(host.learner.step > 450 and host.bytes_sent < 1.05e9 for host in them.hosts)
    assert them.finish()


def test_batches_follow_speeds_so_that_all_take_the_steps_of_the_median_member():
    """A faster member keeps the task's batch, and takes more steps."""
    speeds, batches, taken = (1.0, 0.5, 0.375, 0.25), (4, 4, 3, 2), (100, 50, 50, 50)
    them = Swarm(speeds=speeds).until(60)
    before = [(host.learner.step, host.learner.samples) for host in them.hosts]
    work = them.records[-1][1].work
    them.until(160)
    for host, (step, samples), batch, wanted in zip(them.hosts, before, batches, taken, strict=True):
        steps = host.learner.step - step
        assert (steps, host.learner.samples - samples) == (pytest.approx(wanted, abs=6), batch * steps)
    assert them.records[-1][1].work - work == pytest.approx(math.sumprod(batches, taken), rel=0.15)


def test_slices_follow_the_lines_and_a_slow_line_holds_nobody_up():
    them = Swarm(5).until(0.1)
    for host, line in zip(them.hosts, (4 * LINE, LINE, LINE, LINE, LINE / 5), strict=True):
        them.world.transfers.uplink(host).line = line
        host.feed(inputs.Budgeted(0, 0.0, line))
    them.until(180)
    shares = Counter()
    for record in (records := them.between(60, 180)):
        shares.update({one.aggregator: (one.end - one.begin) / WHOLE / len(records) for one in record.slices})
    assert [shares[host.peer] for host in them.hosts] == pytest.approx([0.7, 0.1, 0.1, 0.1, 0], abs=0.03)
    assert them.cycle_s(60, 180) < 30
    assert any(5 in held(record) for record in records), "the slow line's work is used as far as it arrives"


def test_the_outer_step_grows_with_the_members_and_momentum_fades_in_a_run_of_few_cycles():
    alone, pair, eight = (Config().outer(members, 24, 3000) for members in (1, 2, 8))
    assert alone == (1, 0)
    assert 1 < pair[0] < eight[0] < 1.5
    assert 0 < pair[1] < eight[1] < 0.8
    assert 0 == Config().outer(8, 600, 3000)[1] < Config().outer(8, 150, 3000)[1] < eight[1]


def test_status_shows_the_interval_and_the_hash():
    them = Swarm(2, 400).until(300)
    first, second = (host.node.view(300) for host in them.hosts)
    assert first.together.is_mixing
    assert first.together.interval_s == pytest.approx(them.cycle_s(100, 300), rel=0.15)
    assert re.fullmatch(r"round \d+, shared weights [0-9a-f]{8}", second.activity)


# -- members come and go -------------------------------------------------------------------------------


@pytest.mark.parametrize("who", ["leader", "aggregator"])
def test_a_lost_member_costs_at_most_its_open_rounds_and_replays_when_it_returns(who, monkeypatch):
    monkeypatch.setattr(wear, "APART_MAX_S", 0.0)  # with an old checkpoint, it takes a snapshot instead
    them = Swarm(4, 350).until(181)
    lost = them.leader if who == "leader" else them.followers[0]
    lost.crash()
    them.until(250)
    records = them.between(175, 250)
    assert (
        sum(sum(one.slice.end - one.slice.begin for one in record.means) < WHOLE for record in records) <= 2
    )
    assert max(later - earlier for (earlier, _), (later, _) in pairwise(them.records)) < 16
    lost.start()
    assert them.agrees()
    assert them.count("caught_up") == them.count("left_history") == 0


def test_a_new_leader_closes_the_open_rounds_with_the_means_of_the_others():
    them = Swarm(4, 120, settings=USUAL).until(60)
    count = len(them.records)
    them.leader.crash()
    assert them.agrees()
    assert [len(record.means) for _, record in them.records[count : count + 2]] == [3, 3]


def test_a_member_that_was_away_for_a_while_ends_with_the_shared_weights():
    them = Swarm(4, 400).until(60)
    (late := them.followers[0]).crash()
    them.until(120)
    late.start()
    assert them.agrees()
    assert late.learner.step == 400


def test_a_new_leader_does_not_believe_in_a_last_cycle_long_before_the_end(monkeypatch):
    them = Swarm(4, 400).until(60)
    lost, friend = them.leader, them.records[-1][1].members[-1]
    counting = Ending, "rounds_so_far"
    saying = Following, "ready"
    count, say = getattr(*counting), getattr(*saying)
    monkeypatch.setattr(
        *counting, lambda it, claims: int(it._member.ctx.me == lost.peer) or count(it, claims)
    )
    monkeypatch.setattr(*saying, lambda it, **how: replace(say(it, **how), is_done=it._ctx.me == friend))
    assert them.until(90).records[-1][1].final
    lost.crash()
    assert not any(record.ended for _, record in them.until(200).records)


def test_a_new_leader_finishes_the_last_cycle():
    them = Swarm(4, 80, settings=USUAL).until(20)
    assert them.world.run_until(lambda: them.records[-1][1].final >= USUAL["fragments"] - 4, 120, every=0.1)
    count = len(them.records)
    them.leader.crash()
    assert them.agrees()
    opened = [record for _, record in them.records[count:] if record.slices]
    inherited = next(record for _, record in them.records if record.position().digest == opened[0].parent)
    assert inherited.final >= USUAL["fragments"] - 4 - member.OVERLAP  # the others had not applied the rest
    assert [record.final for record in opened] == [*range(inherited.final + 1, USUAL["fragments"] + 1)]


def test_a_leader_that_dies_with_a_record_that_nobody_could_apply_comes_back_without_a_snapshot():
    them = Swarm().until(60)
    lost, count = them.leader, len(them.records)
    them.world.run_until(lambda: len(them.records) > count, 100, every=0.01)
    them.until(them.world.now + 0.1).world.cut_off([lost.peer])
    them.until(them.world.now + 6)  # it applies the record and saves a checkpoint
    lost.crash()
    them.world.cut_off([])
    them.until(110)
    assert max(Counter(record.round for _, record in them.records).values()) == 2
    lost.start()
    assert them.agrees()
    assert them.count("caught_up") == 0


@pytest.mark.parametrize("seed", first_of(range(2, 8), 1))
def test_most_work_survives_when_each_member_crashes_every_minute(seed):
    them = Swarm(6, 1000, faults={"churn": 0.2}, settings=USUAL, seed=seed).until(300)
    work = max(record.work for _, record in them.records)
    assert work > 0.6 * sum(host.learner.samples for host in them.hosts), f"seed {seed}"


def is_newcomer(host):
    """One that crashed before its first checkpoint downloads the whole model, which takes two minutes."""
    engine = engine_of(host)
    return (
        bool(engine) and engine.following.state is State.LOADING and not engine.member.history.applied.round
    )


@pytest.mark.parametrize("seed", first_of(range(1, 5), 1))
def test_members_that_return_take_part_again_soon(seed):
    them, alive = Swarm(8, 1000, faults={"churn": 0.2}, settings=USUAL, seed=seed), []
    for second in range(100, 300, 5):
        alive.append(sum(not is_newcomer(host) for host in them.until(second).honest))
    taking_part = fmean(len(record.members) for record in them.between(100, 300))
    assert taking_part > 0.8 * fmean(alive), f"seed {seed}"


def test_after_a_crash_a_member_downloads_no_mean_again_and_deletes_what_it_does_not_need():
    them, pulled = Swarm(3, 400).until(60), []
    lost = them.followers[0]
    saved = lost.learner._saved
    them.until(100)
    lost.crash()
    lost.learner._saved, held_before = saved, set(lost.learner.pieces)
    them.world.observers.append(
        lambda host, _: pulled.extend(
            one.blob for one in host.effects if host is lost and isinstance(one, effects.Pull)
        )
    )
    lost.start()
    them.until(160)
    assert pulled
    assert not held_before & set(pulled)
    assert held_before & set(lost.learner.pieces) <= {
        mean.piece.blob for _, record in them.records for mean in record.means
    }


def test_a_member_that_missed_too_much_takes_a_snapshot_from_several(monkeypatch):
    monkeypatch.setattr(member, "REPLAY_CYCLES", 8)
    them, sources = Swarm(4, 500, like=LIKE // 10).until(20), []
    late = them.followers[0]
    late.crash()
    them.until(200)
    late.start()
    pulls = lambda: (one for one in late.effects if isinstance(one, effects.Pull))  # noqa: E731
    them.world.observers.append(
        lambda *_: sources.extend(one.sources for one in pulls() if one.size_bytes > 4e6)
    )
    them.until(320)
    assert late.note_counts["caught_up"] == 1
    assert len({one[0] for one in sources}) == 3
    assert late.peer in them.records[-1][1].members
    assert them.cycle_s(200, 320) < 1.2 * them.cycle_s(100, 200), "the others go on"


def test_a_newcomer_gets_a_lone_founders_work_without_a_snapshot_and_without_spoiling_it():
    them = Swarm(2, 600).until(0)
    founder, stranger = them.hosts
    stranger.crash()
    alone = them.until(200).hosts[0].learner.score()[0]
    stranger.start()
    worst = []
    them.world.observers.append(lambda *_: worst.append(founder.learner.score()[0]))
    them.until(330)
    assert max(worst) < 1.1 * alone
    assert stranger.learner.score()[0] < alone
    assert them.records[-1][1].members == (founder.peer, stranger.peer)
    assert founder.bytes_sent < 2.5 * LIKE


def test_after_a_partition_the_history_with_more_work_wins():
    them = Swarm(5, 330, like=LIKE // 10).until(180)
    few = [them.leader, them.followers[0]]
    them.world.cut_off(host.peer for host in few)
    them.until(230)
    assert {len(record.members) for record in them.between(215, 230)} == {2, 3}
    them.world.cut_off([])
    assert them.agrees()
    assert [host for host in them.hosts if "caught_up" in host.note_counts] == sorted(
        few, key=them.hosts.index
    )


def test_one_link_is_enough_to_heal_a_partition():
    them = Swarm(5, 600, like=LIKE // 10).until(60)
    lost = them.leader
    them.world.cut_off([lost.peer])
    them.until(300)  # by now, dials are minutes apart
    them.world.cut_off([])
    lost.feed(inputs.PeerUp(next(host for host in them.followers if host is not lost).peer))
    assert lost.peer in them.until(335).records[-1][1].members


def test_a_member_whose_shared_weights_differ_notices_and_mends_them():
    them = Swarm(3, 300, like=LIKE // 10).until(200)
    odd = them.followers[0]
    with_liars([odd], "contributor", None, them)  # or the simulator would notice first
    them.world.after(60, setattr, odd, "lies", False)
    odd.learner._shared._shared[1] = odd.learner._shared._shared[1] * 1.000001
    assert them.agrees()
    assert notes(odd, "left_history") == [{"reason": "the shared weights differ from the leader's"}]


# -- liars ---------------------------------------------------------------------------------------------


@cache
def honest_loss(peers):
    return ended(Swarm(peers, 150)).loss()


@pytest.mark.byzantine
@pytest.mark.parametrize("role", ["contributor", "aggregator"])
@pytest.mark.parametrize("poison", first_of([Poison.FLIP, Poison.SCALE, Poison.NOISE, Poison.NAN], 2))
def test_liars_do_little_harm_and_no_honest_member_is_excluded(role, poison):
    them = Swarm(5, 150).until(4)
    liar = them.followers[-1]
    with_liars([liar], role, poison, them)
    assert them.agrees()
    assert them.loss() < 1.3 * honest_loss(4)
    assert them.charged() <= {short(liar.peer)}
    assert role == "contributor" or them.count("wrong_mean")
    assert all(host.peer in record.members for host in them.honest for record in them.between(0, 150))


@pytest.mark.byzantine
def test_a_leader_that_lets_its_own_false_mean_pass_is_replaced():
    them = Swarm(5, 100, settings=USUAL).until(40)
    liar = them.leader
    with_liars([liar], "aggregator", Poison.SCALE, them)
    worst = []
    them.world.observers.append(lambda *_: worst.append(them.honest[0].learner.score()[0]))
    assert them.agrees()
    assert max(worst) <= 1.1 * worst[0]
    assert them.charged() == {short(liar.peer)}
    assert them.count("refused_round")


def test_members_that_leave_their_leader_one_by_one_keep_one_history():
    them = Swarm(6, 100, settings=USUAL).until(20)
    leader, followers = them.leader, them.followers
    for seconds, some in ((25, followers[:2]), (70, followers[2:])):
        for host in some:
            host.feed(inputs.Offended(leader.peer, Offence.BAD_WEIGHTS, "a false mean"))
        them.until(seconds)
    rosters = {frozenset(record.members) for record in them.between(60, 70)}
    assert frozenset(host.peer for host in followers) in rosters


@pytest.mark.byzantine
def test_a_mean_that_looks_honest_but_is_biased_is_caught_by_a_random_audit():
    them = Swarm(4, 900, like=LIKE // 10).until(4)
    liar = them.followers[-1]
    with_liars([liar], "aggregator", Poison.MINUS, them)
    shared = liar.learner._shared
    shared._put_mean = lambda mean: SharedWeights._put_mean(shared, 1.3 * mean)
    assert them.world.run_until(lambda: notes(them.leader, "wrong_mean"), 900)
    assert them.charged() == {short(liar.peer)}


@pytest.mark.byzantine
def test_a_member_whose_history_is_ruined_goes_back_to_its_best_weights():
    them = Swarm(2, 600, like=LIKE // 10).until(200)
    honest = them.followers[0]
    before = honest.learner.score()[0]
    with_liars([them.leader], "contributor", Poison.CLAIM, them)
    honest.learner.own += 5  # whatever a majority of false identities can do to the shared weights
    them.leader.learner.own += 5
    them.until(250)
    assert notes(honest, "left_history")[0] == {"reason": "the loss has risen far above its best"}
    assert honest.learner.score()[0] < 2 * before  # `test_days_mishaps.py` tests the threshold


@pytest.mark.byzantine
@pytest.mark.parametrize("seed", first_of([7, *range(7), *range(8, 20)], 4))
def test_no_altered_message_breaks_a_member(seed):
    """One member, in every other run the leader, replaces a field in some of its messages.

    With seed 7, the leader claims the most work that a record can hold.
    """
    them, rng = Swarm(4, 100, like=LIKE // 10, seed=seed).until(4), Random(seed)
    assert them.world.run_until(lambda: them.records, 6), f"seed {seed}"
    liar, send = them.leader if seed % 2 else them.followers[0], them.world.handlers[effects.Send]
    with_liars([liar], "contributor", None, them)

    def alter(host, effect):
        kind = type(effect.message)
        if host is liar and kind in host.setup.rules.messages and rng.random() < 0.2:
            name, other = rng.choice(kind.__struct_fields__), edge_message(kind, rng, list(them.world.hosts))
            effect = replace(effect, message=replace(effect.message, **{name: getattr(other, name)}))
        send(host, effect)

    them.world.handlers[effects.Send] = alter
    ended(them, f"seed {seed}")
    assert max(them.losses()) < 0.5
    assert them.charged() <= {short(liar.peer)}


def test_records_that_a_restart_undoes_leave_the_local_weights_alone():
    them, changes = Swarm(3, 400).until(100), []
    lost = them.followers[0]
    lost.crash()
    them.world.observers.append(
        lambda host, _: changes.extend(
            one.change for one in host.effects if host is lost and isinstance(one, shared_effects.Apply)
        )
    )
    lost.start()
    them.until(130)
    assert changes[:FRAGMENTS] == [shared_effects.LocalChange.TAKEN] * FRAGMENTS
    assert shared_effects.LocalChange.TAKEN not in changes[FRAGMENTS:]
    assert them.agrees()


def test_status_names_the_step_of_the_last_evaluation_and_not_of_the_last_report(monkeypatch):
    monkeypatch.setattr("p2ptrain.strategies.diloco.evaluation.REPORT_S", 1000.0)
    node = Swarm(2).until(100).hosts[0].node
    assert node.view(100).measured_step <= 2 < 60 < node.reports.of(node.setup.me).report.message.step


@pytest.mark.parametrize(("steps", "is_shown"), [(3000, True), (700, False)])
def test_status_claims_no_speedup_in_a_run_of_few_cycles(steps, is_shown):
    them = Swarm(3, steps, like=3 * LIKE).until(1)
    for host in them.hosts:
        host.node.context.pacing.stats.signal = 0.1  # this learner has no gradients to measure
    them.until(400)
    assert (steps / them.cycle_s(100, 400) > 16) == is_shown
    assert [bool(host.node.view(400).together.speedup) for host in them.hosts] == [is_shown] * 3
