"""When an aggregator spot-checks whom, and what it vouches for. The trainer's scores are scripted."""

from collections import Counter
from random import Random
from types import SimpleNamespace

import pytest

from p2ptrain.protocol.inputs import Briefed, LearnFailed, SpotChecked, TimerFired, TrainerReady
from p2ptrain.protocol.manifest import Manifest, Plan
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.shared_effects import WHOLE, Discard
from p2ptrain.protocol.spot_check import SpotCheck, Vouch
from p2ptrain.sim.host import peer_number
from p2ptrain.strategies.diloco import Config
from p2ptrain.strategies.diloco.messages import Record, Slice
from p2ptrain.strategies.diloco.rounds.judge import JUDGES, SHARE, Judge
from p2ptrain.strategies.diloco.rounds.sightings import Delivery
from p2ptrain.strategies.diloco.state.member import Member

PEERS = ME, IDLE, *_ = sorted(map(peer_number, range(12)), reverse=True)
PACE, ROUNDS = 120, 400


def scored(effect, _):
    return SpotChecked(effect.tag, tuple(0.0 if one.peer == IDLE else 5.0 for one in effect.claims))


def judged(answer=scored, can_check=True, start=0, starts=None, **agreed):
    """Return the examples that passed and the checks that were asked for, in rounds of a second."""
    ctx = SimpleNamespace(me=ME, now=0.0, rng=Random(1), manifest=Manifest(name="j", task="text", **agreed))
    ctx.paused, ctx.shared_state = False, SimpleNamespace(brief=Briefed())
    ctx.is_available = PEERS.__contains__
    member = Member.of(ctx, Config(fragments=8), TrainerReady(0, 0, 1000, 1000, can_check=can_check))
    member.work.batch, member.work.step_s = 32, 32 / PACE
    judge, passed, checks, gone = Judge(member), Counter(), [], set()
    for number in range(ROUNDS):
        ctx.now, member.work.samples = float(number), PACE * number
        position = start + PACE * number
        used = {peer: Delivery(Piece(f"{peer.hex()}{number}", 1), 8 * PACE, position) for peer in PEERS}
        if starts:
            member.pass_examples = 10**7
            stretches = {peer: (starts[peer], starts[peer] + position) for peer in PEERS}
            used = {peer: one._replace(stretch=stretches[peer]) for peer, one in used.items()}
        for one in used.values():
            member.pieces.keep(one.update.blob, member.proof_rounds)
        slices = tuple(Slice(peer, 0, WHOLE) for peer in PEERS)
        record = Record(
            number, b"", (), 1, 0, 0, 0, tuple(PEERS), slices, 0, 10, 0, 0, 0, b"", False, round_s=1
        )
        judge.on_record(record, has_slice=True)
        judge.on_mean(record, (0, WHOLE), used)
        member.pieces.advance()
        member.out.deliver(TimerFired("round:judge"))
        while effects := member.out.drain():
            for effect in effects:
                if isinstance(effect, Vouch):
                    passed.update({work.peer: work.passed for work in effect.work})
                gone.update(effect.blobs if isinstance(effect, Discard) else ())
                if isinstance(effect, SpotCheck):
                    assert not gone & {blob for claim in effect.claims for blob in claim.pieces}
                    checks.append(effect)
                    member.out.deliver(answer(effect, len(checks)))
    return +passed, checks


def test_a_judge_follows_a_few_members_cheaply_and_vouches_for_those_that_pass():
    passed, checks = judged()
    assert passed == dict.fromkeys(PEERS[2 : 1 + JUDGES], PACE * (ROUNDS - 1))
    assert sum(one.gradients for one in checks[1:]) <= 1.2 * SHARE * PACE * ROUNDS
    for check in checks:
        assert len({fragment for fragment, _ in check.slices}) == 4
        claim = check.claims[0]
        assert claim.pieces[0] == f"{claim.peer.hex()}{(claim.first + claim.count) // PACE}"


def test_checks_cost_under_a_hundredth_once_every_member_has_a_verdict():
    passed, checks = judged(lambda effect, _: SpotChecked(effect.tag, (5.0,) * len(effect.claims)))
    assert passed == dict.fromkeys(PEERS[1 : 1 + JUDGES], PACE * (ROUNDS - 1))
    late = [one for one in checks if one.claims[0].first > PACE * ROUNDS / 2]
    assert 0 < sum(one.gradients for one in late) < 0.01 * PACE * ROUNDS / 2


def test_pieces_stay_while_shards_download():
    def slow(effect, count):
        return SpotChecked(effect.tag, is_waiting=True) if count < 50 else scored(effect, count)

    passed, checks = judged(slow)
    assert len({(one.seed, one.claims) for one in checks[:50]}) == 1
    assert passed == judged()[0]


def test_a_slow_check_is_rare_and_a_failed_one_passes_nothing():
    assert len(judged(lambda effect, _: SpotChecked(effect.tag, (0.0,) * len(effect.claims), 8.0))[1]) == 1
    assert not judged(lambda effect, _: LearnFailed(effect.tag, "no data"))[0]


def test_nothing_is_checked_without_assigned_data_or_beyond_the_goal():
    goal = {"tokens": 10**6, "task_config": {"batch_size": 4, "context": 10}}
    assert judged(**goal)[0]
    assert judged(can_check=False) == judged(start=10**5 + 1, **goal) == ({}, [])


def test_members_that_jump_are_checked_where_they_read_and_gain_nothing_from_anothers_examples():
    starts = {peer: 100_000 * at for at, peer in enumerate(PEERS)}
    copier, late_copier = PEERS[4:6]
    starts[copier] = starts[PEERS[2]] - 5 * PACE
    starts[late_copier] = starts[PEERS[2]] + 10**7
    passed, checks = judged(starts=starts)
    assert passed[PEERS[2]] == passed[PEERS[3]] == PACE * (ROUNDS - 1)
    assert passed[copier] <= 5 * PACE
    assert not passed[late_copier]
    assert all(0 <= one.first - starts[one.peer] < PACE * ROUNDS for it in checks for one in it.claims)


def test_checks_go_on_while_work_that_waits_for_them_reaches_a_later_pass():
    """No record has any work, and all have read the data twice."""
    starts = {peer: 2 * 10**7 + 100_000 * at for at, peer in enumerate(PEERS)}
    assert judged(starts=starts)[0][PEERS[2]] == PACE * (ROUNDS - 1)


@pytest.mark.parametrize(
    ("people", "steps_each", "is_awaited"), [(2, 120, True), (12, 120, False), (12, 10_000, True)]
)
def test_a_group_does_not_spend_a_short_run_waiting_for_its_judge(people, steps_each, is_awaited):
    """A cycle has 16 steps, and so has the time for one verdict."""
    plan = Plan(parameters=1000, device="", step_s=1.0, people=people)
    steps, step = people * steps_each, {"batch_size": 16, "context": 10}
    manifest = Manifest(name="j", task="text", task_config=step, tokens=160 * steps, plan=plan)
    ctx = SimpleNamespace(me=ME, now=0.0, manifest=manifest, count=SimpleNamespace(planned=steps))
    ctx.shared_state = SimpleNamespace(brief=Briefed())
    member = Member.of(ctx, Config(fragments=8), TrainerReady(0, 0, 1000, 1000, can_check=True))
    member.work.batch, member.work.step_s = 16, 1.0
    record = Record(1, b"", (), 1, 0, 0, 0, (ME,), (), 0, 10, 0, 0, 0, b"", False, round_s=2)
    Judge(member).on_record(record, has_slice=True)
    assert member.judges == is_awaited
