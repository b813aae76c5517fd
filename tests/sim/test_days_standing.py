"""A visitor's update weighs nothing until it has been checked, and unwatched work is provisional."""

import pytest

from lab.days import books
from p2ptrain.protocol.types import PeerId, short
from p2ptrain.sim.faults import Poison
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco import messages
from p2ptrain.strategies.diloco.history import seating, status
from p2ptrain.strategies.diloco.messages import Confirmation, Contribution, SpotVerdict, SpotVerdicts, WaitFor
from p2ptrain.strategies.diloco.recovery import Recovery
from p2ptrain.strategies.diloco.rounds import judge as judge_module
from p2ptrain.strategies.diloco.state import standings
from tests.sim.days import (
    NEVER,
    alter,
    claim,
    count,
    damage,
    days,
    make_liar,
    objection_to,
    overlooks_faults,
    private,
    raise_later_losses,
    raise_loss,
    send,
    send_untrained,
    standing,
    view,
)
from tests.sim.timetable import FOUNDER, members, online

FAST = {"uplink": (200.0,), "server": 1000.0}


def numbers(run, peers):
    return sorted(run.world.hosts[peer].number for peer in peers)


def record(run):
    return engine_of(run.server).record


def kept(run, host):
    """Return the share of a member's batches that is in the model."""
    batches = host.learner.visit.batches
    return books.count(run.model, batches) / batches.bit_count()


def way(run, hours):
    """Return how far the shared weights go between two times in the direction of honest steps."""
    learner = run.members[0].learner
    first, last = (float(learner.own @ learner._drift) for at in hours if run.until(at))
    return last - first


# -- standing --------------------------------------------------------------------------------------------


@pytest.mark.byzantine
@pytest.mark.parametrize(("poison", "role"), [(Poison.MINUS, "both"), (Poison.NOISE, "contributor")])
@pytest.mark.parametrize("is_public", [True, False])
def test_many_new_identities_weigh_nothing(poison, role, is_public):
    run = days([online(members(0, to=1), hours=(0, 1)), online(members(2, to=5), hours=(0.1, 1))], **FAST)
    for host in run.members[2:]:
        send_untrained(host, poison, role)
    if not is_public:
        private(run).world.observers.clear()
    before, after = way(run, (0.05, 0.1)), way(run, (0.15, 0.2))
    assert (after > 0.9 * before) == is_public
    if is_public:
        assert numbers(run, record(run).named_by(record(run).failing)) == [2, 3, 4, 5]
        assert numbers(run, (one.aggregator for one in record(run).slices)) == [0, 1]
        assert not any(kept(run, host) for host in run.members[2:])


@pytest.mark.byzantine
def test_the_founder_is_told_who_fails_and_so_is_that_member():
    run = days([online(members(0, to=2), hours=(0, 1))], **FAST)
    founder, honest, liar = run.members
    send_untrained(liar)
    run.until(0.1)
    assert founder.node.warnings() == (status.OTHERS_FAIL.format(short(liar.peer)),)
    assert (liar.node.warnings(), honest.node.warnings()) == ((status.FAILS,), ())
    assert [one.short for one in view(founder).peers if "spot checks" in one.trouble] == [short(liar.peer)]


@pytest.mark.parametrize("cycles", [standings.WAIT_CYCLES, 0])
def test_a_newcomers_work_waits_and_then_counts(cycles, monkeypatch):
    monkeypatch.setattr("p2ptrain.strategies.diloco.rounds.contributor.WAIT_CYCLES", cycles)
    run = days([online(FOUNDER, hours=(0, 1)), online(1, hours=(0.1, 0.5))], **FAST)
    assert run.world.run_until(lambda: record(run) and record(run).waiting, 600, 1)
    run.world.run(run.world.now + 12)  # until the rounds from before it came have closed
    before = run.members[1].learner.visit.batches
    run.world.run(run.world.now + 12)
    assert "counts once a member has checked it" in view(run.members[1]).activity
    first = run.members[1].learner.visit.batches & ~before
    run.until(0.6)
    assert (books.count(run.model, first) > 0.9 * first.bit_count()) == bool(cycles)


@pytest.mark.byzantine
def test_a_member_that_stops_training_loses_its_standing_and_can_win_it_back():
    run = days([online(members(0, to=2), hours=(0, 2))], **FAST).until(0.1)
    liar = run.members[2]
    assert not record(run).unproven
    send_untrained(liar, Poison.NOISE)
    assert run.world.run_until(lambda: liar.peer not in record(run).weighed, 0.6 * 3600, 10)
    liar.learner.poison = None
    assert run.world.run_until(lambda: liar.peer in record(run).with_standing, run.world.now + 1200, 10)


@pytest.mark.byzantine
def test_only_most_members_with_standing_can_give_or_take_it():
    run = days([online(members(0, to=4), hours=(0, 1))], **FAST)
    honest, _, false_judge, liar = run.members[1:]
    send_untrained(liar)
    make_liar(false_judge)
    run.until(0.1)
    for sender in (liar, false_judge):
        lies = SpotVerdict(liar.peer, True, True, 1.0), SpotVerdict(honest.peer, False, False, 0.0)
        send(sender, run.server, SpotVerdicts(lies))
        run.world.run(run.world.now + 15)
        assert numbers(run, record(run).with_standing) == [0, 1, 2, 3]


def test_a_verdict_from_outside_the_round_fails_nobody():
    run = days([online(members(0, to=2), hours=(0, 1))], **FAST).until(0.1)
    standings, judge, newcomer = (
        engine_of(run.server).member.standings,
        run.members[0].peer,
        PeerId(bytes(32)),
    )
    standings.on_verdicts(judge, [SpotVerdict(newcomer, True, True, 1.0)], [newcomer])
    assert not standings.has_failed(newcomer)
    standings.on_verdicts(judge, [SpotVerdict(newcomer, False, False, 0.0)], [judge, newcomer])
    assert standings.has_failed(newcomer)


@pytest.mark.parametrize("voters", range(2, 9))
def test_visitors_change_standing_only_by_more_than_half(voters):
    run = days([online(FOUNDER, hours=(0, 1))], **FAST).until(0.005)
    standings = engine_of(run.server).member.standings
    newcomer, *judges = here = [PeerId(bytes([at] * 32)) for at in range(1 + voters)]
    for judge in judges:
        standings._admit(judge, has_standing=True)
    for heard, judge in enumerate(judges[1:], 1):
        standings.on_verdicts(judge, [SpotVerdict(judges[0], False, False, 0.0)], here)
        assert standings.has(judges[0]) == (2 * heard <= voters)
    standings._admit(judges[0], has_standing=True)
    for heard, judge in enumerate(judges, 1):
        standings.on_verdicts(judge, [SpotVerdict(newcomer, True, True, 1.0)], here)
        assert standings.has(newcomer) == (2 * heard > voters)


@pytest.mark.byzantine
@pytest.mark.parametrize("checks_first", [True, False])
def test_visitors_that_go_bad_are_found_before_anybody_blames_itself(checks_first, monkeypatch):
    monkeypatch.setattr(judge_module, "SHARE", 1e-9)  # or a routine check might find them
    if not checks_first:
        monkeypatch.setattr(Recovery, "_suspect_visitors", lambda *_: False)
    run = days([online(members(0, to=2), hours=(0, 1))], done=6e9, mishaps=NEVER).until(0.1)
    founder, *bad = run.members
    assert not record(run).unproven
    for host in bad:
        overlooks_faults(make_liar(host)).learner.harm = 0.3
        host.learner.read_to, host.learner.start = 0, -(10**12)  # its updates are not of what it claims
    standings = engine_of(run.server).member.standings

    def blames_itself():
        return bool(count(founder, "probation_began") or count(founder, "diverged"))

    assert run.world.run_until(
        lambda: all(standings.has_failed(one.peer) for one in bad) or blames_itself(), 1800
    )
    assert run.world.run_until(blames_itself, run.world.now + 200) != checks_first


@pytest.mark.byzantine
@pytest.mark.parametrize("seed", range(1, 4))
def test_a_doubt_ends_after_a_check_or_two_unless_it_is_founded(seed, monkeypatch):
    monkeypatch.setattr(judge_module, "SHARE", 1e-9)
    run = days([online(members(0, to=2), hours=(0, 1))], done=6e9, mishaps=NEVER, seed=seed).until(0.1)
    founder, honest, idle = run.members
    judge, checks = engine_of(founder).judge, count(founder, "spot_checked")
    judge.doubt([honest.peer], record(run))
    assert run.world.run_until(lambda: not judge.is_rechecking, 1800)
    assert 1 <= count(founder, "spot_checked") - checks <= 2

    idle.learner.read_to, idle.learner.start = 0, -(10**12)
    judge.doubt([idle.peer], record(run))
    assert run.world.run_until(lambda: not judge.is_rechecking, 3000)
    assert engine_of(run.server).member.standings.has_failed(idle.peer)


def test_nobody_waits_for_a_judge_that_could_have_known_that_it_is_blind():
    run = days([online(FOUNDER, hours=(0, 1)), online(1, hours=(0.03, 1))], fragments=32, parameters=2e6)
    run.members[0].learner._score = lambda claim, effect: None
    assert run.world.run_until(lambda: record(run) and record(run).waiting, 600)
    first = record(run).round
    assert run.world.run_until(lambda: not record(run).waiting, 1200)
    assert record(run).round - first < 8


def test_a_blind_judge_shuts_nobody_out():
    run = days([online(members(0, to=3), hours=(0, 1))], **FAST)
    run.members[0].learner._model.check_score = 0.3
    run.until(0.3)
    assert record(run).weighed == record(run).members
    assert min(kept(run, host) for host in run.members) > 0.95
    assert not any(host.node.warnings() for host in run.members)


def test_a_judge_whose_checks_give_no_score_shuts_nobody_out():
    """That happens if the loss reaches only a few of the weights."""
    run = days([online(members(0, to=3), hours=(0, 1))], **FAST)
    for host in run.members:
        host.learner._score = lambda claim, effect: None
    run.until(0.3)
    assert record(run).weighed == record(run).members
    assert min(kept(run, host) for host in run.members) > 0.95


@pytest.mark.byzantine
def test_beside_a_blind_judge_a_majority_must_agree_with_it():
    run = days([online(members(0, to=1), hours=(0, 1)), online(members(2, to=5), hours=(0.1, 1))], **FAST)
    run.members[0].learner._model.check_score = 0.3
    for host in run.members[2:]:
        send_untrained(host)
    assert way(run, (0.05, 0.1)) < way(run, (0.15, 0.2)) / 0.8


def test_standing_outlasts_the_founders_visit_and_a_restart_of_the_server():
    visits = [online(FOUNDER, hours=(0, 0.1)), online(1, hours=(0, 1)), online(2, hours=(0.2, 1))]
    run = days(visits, **FAST).until(0.15)
    run.server.crash()
    run.server.start()
    assert run.world.run_until(lambda: record(run) and record(run).waiting, 0.3 * 3600, 1)
    assert numbers(run, record(run).weighed) == [1]
    assert numbers(run, record(run.until(0.3)).with_standing) == [1, 2]


@pytest.mark.byzantine
def test_a_member_that_has_failed_cannot_train_alone_with_the_server():
    run = days([online(FOUNDER, hours=(0, 0.1)), online(1, hours=(0, 1))], **FAST)
    send_untrained(run.members[1])
    work = standing(run.until(0.13).server)
    assert standing(run.until(0.3).server) == work
    assert view(run.members[1]).activity == status.WAITING[WaitFor.JUDGE]


@pytest.mark.byzantine
def test_identities_that_never_show_their_updates_block_nobody(monkeypatch):
    for module in (seating, messages):
        monkeypatch.setattr(module, "TRIALS_PER_SLICE", 2)
    visits = [online(members(0, to=2), hours=(0, 1)), online(3, hours=(0.05, 1))]
    run = days(visits, **FAST)
    for host in run.members[1:3]:
        alter(host, Contribution, lambda _: {"update": None})
    assert numbers(run, record(run.until(0.2)).weighed) == [0, 3]


@pytest.mark.byzantine
@pytest.mark.parametrize("check_score", [2.8, 0.3], ids=["seeing", "blind"])
def test_identities_without_standing_cannot_vote_for_a_rollback(check_score):
    visits = [
        online(FOUNDER, hours=(0, 0.1)),
        online(1, hours=(0, 1)),
        online(members(2, to=4), hours=(0.2, 1)),
    ]
    run = days(visits, done=6e9, mishaps=NEVER, **FAST).until(0.15)
    run.members[0].learner._model.check_score = check_score
    for host in run.members[2:]:
        make_liar(host).learner.start = -(10**12)  # it trains on other examples than it claims
    run.until(0.4)
    for host in run.members[2:]:
        send(host, run.server, objection_to(run.server))
    assert not count(run.until(0.42).server, "rolled_back")


# -- provisional work ------------------------------------------------------------------------------------


def night(*, server=1000.0, early=0.5, judge=FOUNDER):
    """Member 1 comes at `early`, and is alone from 0.5 to 0.9. Then the judge returns."""
    visits = [online(FOUNDER, hours=(0, 0.4)), online(1, hours=(early, 0.9 if server else 1.6))]
    visits += [online(judge, hours=(1.0, 1.6)), *([online(judge, hours=(0, 0.4))] if judge else [])]
    return days(visits, done=6e9, mishaps=NEVER, uplink=(200.0,), server=server).until(0.6)


@pytest.mark.byzantine
@pytest.mark.parametrize(
    "setting", [{}, {"early": 0.1}, {"judge": 2}, {"early": 0.1, "server": 0}], ids=lambda one: "-".join(one)
)
def test_a_slight_damage_that_nobody_has_watched_is_taken_back(setting):
    run = night(**setting)
    judge = run.members[setting.get("judge", 0)]
    before = books.count(judge.learner.books.shared)
    raise_loss(overlooks_faults(make_liar(run.members[1])), 0.015)
    run.until(1.5)
    assert damage(judge) < 0.005
    assert books.count(judge.learner.books.shared) > before + 300


@pytest.mark.parametrize("setting", [{}, {"judge": 2}, {"early": 0.1, "server": 0}], ids="-".join)
def test_honest_work_that_nobody_has_watched_is_confirmed(setting):
    run = night(**setting).until(1.3)
    archiver = run.server or run.members[0]
    assert count(archiver, "confirmed")
    assert not any(
        count(host, "probation_began") or count(host, "rolled_back") for host in run.world.hosts.values()
    )
    assert kept(run, run.members[1]) > 0.9


def test_a_rise_from_before_the_provisional_work_is_not_blamed_on_it():
    visits = [online(FOUNDER, hours=(0, 0.4)), online(1, hours=(0.5, 0.9)), online(FOUNDER, hours=(1.0, 1.4))]
    run = days(visits, done=6e9, mishaps=NEVER, **FAST).until(0.3)
    raise_later_losses(run, 0.015)
    run.until(1.35)
    assert (count(run.server, "confirmed") > 0, count(run.server, "rolled_back")) == (True, 0)


@pytest.mark.byzantine
def test_an_author_cannot_confirm_its_own_work():
    run = night(early=0.1)
    liar = overlooks_faults(make_liar(run.members[1]))
    raise_loss(liar, 0.015)
    send(liar, run.server, Confirmation(engine_of(run.until(0.8).server).member.confirmed, True))
    assert count(run.until(1.3).server, "rolled_back") == 1


@pytest.mark.byzantine
@pytest.mark.parametrize("tokens", [10e9, 6.5e7], ids=["running", "ended"])
def test_invented_work_of_a_night_is_taken_back(tokens):
    visits = [online(FOUNDER, hours=(0, 0.5)), online(1, hours=(3, 3.02)), online(FOUNDER, hours=(3.1, 4))]
    run = days(visits, tokens=tokens, **FAST).until(3.015)
    work = standing(run.server)
    claim(run.members[1], work + 36_000)
    assert standing(run.until(3.1).server) > 2 * work
    assert 0.9 * work < standing(run.until(3.2).server) < 1.3 * work
    assert view(run.members[0]).state != "finished"
