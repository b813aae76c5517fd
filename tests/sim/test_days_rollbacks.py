"""Who can have the model rolled back, and how far. UNTRUSTED.md states the bounds."""

import pytest
from msgspec.structs import replace

from p2ptrain.protocol import inputs
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco.messages import LossReport
from p2ptrain.strategies.diloco.state.catalogue import Catalogue
from tests.helpers import first_of
from tests.sim.days import (
    catalogue,
    claim,
    count,
    days,
    late_run,
    make_liar,
    objection_to,
    order,
    overlooks_faults,
    raise_loss,
    send,
    small_run,
    standing,
)
from tests.sim.timetable import FOUNDER, members, online


def rollbacks_after_objections(run, *numbers, loss=None):
    """Have members object to sound weights, and return the server's rollbacks so far."""
    assert catalogue(run.server).last_good(), "there must be something to go back to"
    for number in numbers:
        make_liar(run.members[number])
        run.world.run(run.world.now + 2)  # so that the checker of invariants sees a liar
        send(run.members[number], run.server, objection_to(run.server, loss))
    run.world.run(run.world.now + 30)
    return count(run.server, "rolled_back")


# -- the vote ------------------------------------------------------------------------------------------


@pytest.mark.byzantine
def test_a_rollback_needs_half_of_those_who_train():
    run = small_run([online(FOUNDER, hours=(0, 0.05)), online(members(1, to=3), hours=(0.01, 1))]).until(0.2)
    assert rollbacks_after_objections(run, 3, 3) == 0
    assert count(run.server, "rollback_declined") == 1
    assert rollbacks_after_objections(run, 2) == 1


@pytest.mark.byzantine
def test_an_objection_expires():
    run = small_run([online(FOUNDER, hours=(0, 0.05)), online(members(1, to=3), hours=(0.01, 1))]).until(0.15)
    rollbacks_after_objections(run, 3)
    assert rollbacks_after_objections(run.until(0.45), 2) == 0


@pytest.mark.byzantine
@pytest.mark.parametrize("idle", ["paused", "stopped"])
def test_members_that_do_not_train_neither_vote_nor_report(idle):
    run = small_run([online(FOUNDER, hours=(0, 0.05)), online(members(1, to=3), hours=(0.01, 1))]).until(0.06)
    for host in run.members[2:]:
        if idle == "paused":
            host.feed(inputs.Paused("outside its hours"))
        else:
            host.learner.gives_nan = True
    newest = catalogue(run.until(0.3).server).kept[-1]
    send(run.members[2], run.server, LossReport(newest.digest, 9.0))
    assert rollbacks_after_objections(run, 2, 3) == 0
    assert catalogue(run.server).find(newest.digest).loss == newest.loss
    assert rollbacks_after_objections(run, 1) == 1, "nor do they block a repair"


@pytest.mark.byzantine
def test_a_trusted_member_that_trains_is_never_outvoted():
    run = small_run([online(members(0, to=2), hours=(0, 1))]).until(0.2)
    assert rollbacks_after_objections(run, 1, 2) == 0


@pytest.mark.byzantine
@pytest.mark.parametrize(("factor", "rollbacks"), [(1.03, 0), (1.07, 1)])
def test_an_objection_needs_a_loss_that_has_risen(factor, rollbacks):
    run = small_run([online(FOUNDER, hours=(0, 0.1)), online(1, hours=(0.01, 1))]).until(0.25)
    assert rollbacks_after_objections(run, 1, loss=factor * catalogue(run.server).best().loss) == rollbacks


@pytest.mark.byzantine
@pytest.mark.parametrize(("tokens", "rollbacks"), [(10e9, 1), (5e6, 0)], ids=["running", "finished"])
def test_a_lone_liar_cannot_roll_back_a_finished_run(tokens, rollbacks):
    run = small_run([online(FOUNDER, hours=(0, 0.05)), online(1, hours=(0.01, 1))], tokens=tokens)
    run.world.run_until(lambda: engine_of(run.server) and engine_of(run.server).member.has_ended, 0.4 * 3600)
    assert engine_of(run.server).member.has_ended == (not rollbacks)
    assert rollbacks_after_objections(run, 1) == rollbacks


@pytest.mark.byzantine
def test_only_the_founder_has_a_snapshot_restored_twice():
    run = late_run([online(FOUNDER, hours=(0, 0.05)), online(1, hours=(0.1, 1))]).until(0.2)
    assert rollbacks_after_objections(run, 1) == 1
    assert rollbacks_after_objections(run.until(0.35), 1) == 1
    order(run, catalogue(run.server).kept[0])
    assert count(run.until(0.37).server, "rolled_back") == 2


@pytest.mark.byzantine
@pytest.mark.parametrize("early_loss", [0.1, 9.0])
def test_a_lone_liar_cannot_go_behind_a_snapshot_that_the_founder_has_measured(early_loss):
    visits = [
        online(FOUNDER, hours=(0, 0.02)),
        online(1, hours=(0.01, 2)),
        online(FOUNDER, hours=(0.25, 0.5)),
    ]
    run = small_run(visits).until(0.52)
    vouched = [one for one in catalogue(run.server).kept if one.is_vouched_for][-1]
    for _ in range(12):
        for kept in catalogue(run.server).kept:
            loss = early_loss if kept.work < vouched.work else 9.0
            send(run.members[1], run.server, LossReport(kept.digest, loss))
        run.world.run(run.world.now + 200)
        rollbacks_after_objections(run, 1)
        assert standing(run.server) >= vouched.work
    assert count(run.server, "rolled_back")
    assert catalogue(run.server).find(vouched.digest).loss == vouched.loss


@pytest.mark.byzantine
@pytest.mark.parametrize("server", [100, 0])
def test_not_even_if_an_earlier_model_is_better(server):
    """The founder's loss has risen by a tenth, and member 1 returns with the weights from before."""
    founder_leaves = 0.5 if server else 0.8
    visits = [
        online(FOUNDER, hours=(0, founder_leaves)),
        online(1, hours=(0.02, 0.15)),
        online(1, hours=(0.55, 0.8)),
    ]
    run = late_run(visits, parameters=20e6, server=server).until(0.2)
    archiver = run.server or run.members[0]
    raise_loss(overlooks_faults(run.members[0]), 0.1)
    assert catalogue(run.until(0.49).members[0]).newest().loss > 1.05 * catalogue(archiver).best().loss
    run.until(0.78)
    assert count(run.members[1], "found_spoilt")
    assert count(archiver, "rolled_back") == 0
    assert "the founder can go back" in " ".join(archiver.node.warnings())


@pytest.mark.byzantine
def test_a_lone_liar_cannot_put_a_shorter_branch_in_place_of_the_servers():
    run = small_run([online(FOUNDER, hours=(0, 0.15)), online(1, hours=(0.01, 1))]).until(0.4)
    liar, before = run.members[1], standing(run.server)
    objection = objection_to(run.server, catalogue(run.server).best().loss)
    claim(liar, catalogue(run.server).vouched_work + 32)
    run.world.run(run.world.now + 2)
    send(liar, run.server, objection)
    assert standing(run.until(0.45).server) >= before


@pytest.mark.byzantine
def test_only_a_trusted_members_catalogue_counts():
    run = small_run([online(FOUNDER, hours=(0, 0.05)), online(members(1, to=2), hours=(0.01, 1))]).until(0.1)
    _, host, liar = run.members
    for archiver in (liar, run.server):
        send(liar, host, Catalogue(archiver.peer, count=7))
        run.world.run(run.world.now + 1)
        assert catalogue(host).count == 0


@pytest.mark.byzantine
def test_a_false_objection_costs_a_member_without_a_server_no_work():
    visits = [
        online(FOUNDER, hours=(0, 0.1)),
        online(members(1, to=2), hours=(0.05, 0.2)),
        online(1, hours=(0.3, 0.8)),
        online(2, hours=(0.6, 0.8)),
    ]
    run = late_run(visits, server=0).until(0.61)
    liar, victim = make_liar(run.members[2]), run.members[1]
    send(liar, victim, objection_to(victim))
    assert run.finish().share(1) > 0.85


# -- the founder's snapshots ---------------------------------------------------------------------------


@pytest.mark.parametrize("server", first_of([0, 100], 1))
def test_the_founder_restores_an_early_snapshot_and_can_undo_that(server):
    """The loss is much higher there, and member 2 is away with better weights."""
    visits = [
        online(members(0, to=1), hours=(0, 1.9)),
        online(2, hours=(0.6, 1.15)),
        online(2, hours=(1.35, 1.9)),
    ]
    run = days(visits, plan="alone", server=server).until(1.2)
    archiver = run.server or run.members[0]
    early = next(one for one in catalogue(archiver).kept if one.work > 100 * 32)
    before = engine_of(archiver).member.campaign_work
    order(run, early)
    run.until(1.55)
    assert len({engine_of(host).record.term for host in run.members}) == 1
    assert early.work < engine_of(archiver).member.campaign_work < early.work + 0.35 * 3 * 2000 * 32
    assert [count(host, "found_spoilt") + count(host, "diverged") for host in run.members] == [0, 0, 0]
    given_up = max((one for one in catalogue(archiver).kept if one.is_abandoned), key=lambda one: one.work)
    assert given_up.work >= before
    order(run, given_up)
    run.until(1.85)
    assert min(engine_of(host).member.campaign_work for host in run.members) > before
    assert count(archiver, "rolled_back") == 2


def test_an_overtaken_catalogue_does_not_hide_a_rollback_but_a_restored_archiver_is_heard():
    run = late_run([online(FOUNDER, hours=(0, 0.05)), online(1, hours=(0.01, 0.3))]).until(0.1)
    host = run.members[1]
    archiver = engine_of(host)._archiver
    older = Catalogue(run.server.peer)
    archiver.on_catalogue(run.server.peer, replace(older, count=1))
    archiver.on_catalogue(run.server.peer, older)
    assert catalogue(host).count == 1
    run.until(0.12)
    archiver.on_catalogue(run.server.peer, older)
    assert catalogue(host).count == 0


def test_a_founder_that_trains_alone_keeps_snapshots_across_a_restart():
    visits = [online(FOUNDER, hours=(0, 1.2)), online(FOUNDER, hours=(1.25, 1.3))]
    run = late_run(visits, server=0).until(1.28)
    founder = run.members[0]
    assert [one.loss for one in catalogue(founder).kept] == [pytest.approx(3.157, abs=0.01)] * 2
    assert all(
        piece.blob in founder.learner.pieces for one in catalogue(founder).kept for piece in one.offer.parts
    )


def test_the_run_goes_on_after_a_rollback_to_weights_without_work():
    run = small_run([online(members(0, to=1), hours=(0, 1))]).until(0.25)
    server = engine_of(run.server).member
    first, *later = server.catalogue.kept
    first = replace(first, offer=replace(first.offer, position=replace(first.offer.position, work=0)))
    server.catalogue = replace(server.catalogue, kept=(first, *later))
    order(run, first)
    run.until(0.35)
    assert count(run.server, "rolled_back") == 1
    assert standing(run.server) > 1000
    assert len(engine_of(run.server).record.members) == 2
