"""Over hours of `diloco`, nothing that is worth keeping is undone in passing."""

import pytest
from msgspec.structs import replace

from lab.days.run import Run, Settings
from p2ptrain.strategies.diloco.state.catalogue import StoredCatalogue
from tests.sim.days import catalogue, count, order, small_run, view
from tests.sim.friends import OWN_FILES
from tests.sim.timetable import FOUNDER, members, online, server_down, takes_wrong_steps


class OwnTexts(Run):
    def make_manifest(self):
        manifest = super().make_manifest()
        return replace(manifest, task_config=manifest.task_config | OWN_FILES)


def friends(mishaps="", last=2):
    visits = online(members(0, to=last), hours=(0, 3))
    return OwnTexts(Settings(visits=visits, done=6e9, plan="alone", mishaps=mishaps))


def test_friends_repair_what_one_gpu_has_spoilt():
    run = friends(takes_wrong_steps(2, error=1, hours=(0.6, 0.9)))
    founder = run.until(0.59).members[0]
    good = view(founder).loss
    for hours in (0.8, 1.0, 1.4, 1.9):
        run.until(hours)
        assert founder.node.context.result.best.offer.loss < 1.05 * good
    assert view(founder).rollbacks
    assert view(founder).loss < 1.1 * good


def test_friends_that_have_gone_back_do_not_return_to_the_spoilt_weights():
    run = friends(takes_wrong_steps(1, error=1, hours=(0.7, 1.1)))
    good = view(run.until(0.69).members[0]).loss
    assert all(view(host).loss < 1.06 * good for host in run.until(1.9).members)


@pytest.mark.parametrize("faulty", [FOUNDER, 1])
def test_a_pair_repairs_a_slow_fault(faulty):
    run = friends(takes_wrong_steps(faulty, error=0.25, hours=(0.7, 1.2)), last=1)
    good = view(run.until(0.59).members[0]).loss
    for host in run.until(1.6).members:
        assert view(host).loss < 1.06 * good
        assert host.node.warnings()


def test_friends_with_sound_gpus_keep_a_best_model_and_hear_no_alarm():
    run = friends().until(1.2)
    for host in run.members:
        assert host.node.context.result.best.offer.loss == pytest.approx(view(host).loss, rel=0.05)
        assert not host.node.warnings()
        assert not view(host).rollbacks


def test_the_founder_retains_its_snapshots_when_a_server_comes():
    run = small_run([online(FOUNDER, hours=(0, 1))], mishaps=server_down(hours=(0, 0.5))).until(0.49)
    founder = run.members[0]
    own = catalogue(founder).kept
    assert catalogue(founder).archiver == founder.peer
    assert len(own) > 1
    run.until(0.9)
    assert catalogue(founder).archiver == run.server.peer
    retained = StoredCatalogue.decode(founder.node.context.shared_state.catalogue).retained
    assert {one.digest for one in own} <= {one.digest for one in retained}
    assert all(piece.blob in founder.learner.pieces for one in own for piece in one.offer.parts)


@pytest.mark.parametrize(("away_hours", "rollbacks"), [(0.05, 1), (0.3, 0)])
def test_an_order_to_restore_lapses_while_the_server_is_away(away_hours, rollbacks):
    visits = [online(members(0, to=1), hours=(0, 1))]
    run = small_run(visits, mishaps=server_down(hours=(0.3, 0.3 + away_hours))).until(0.29)
    early = catalogue(run.server).kept[0]
    order(run.until(0.31), early)
    run.until(0.45 + away_hours)
    assert (count(run.server, "rolled_back"), count(run.server, "restore_lapsed")) == (
        rollbacks,
        1 - rollbacks,
    )
