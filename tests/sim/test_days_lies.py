"""Two untrusted members train, and send well-formed lies at random. The bounds of UNTRUSTED.md hold."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco import messages
from p2ptrain.strategies.diloco.history import limits
from p2ptrain.strategies.diloco.history.reading import DataRead
from p2ptrain.strategies.diloco.state.catalogue import Mark, Rollback
from tests.helpers import first_of
from tests.sim.days import catalogue, count, make_liar, objection_to, send, small_run, standing
from tests.sim.timetable import FOUNDER, members, online

pytestmark = pytest.mark.byzantine

VISITS = [
    online(FOUNDER, hours=(0, 0.03)),
    online(members(2, to=3), hours=(0.01, 1.2)),
    online(FOUNDER, hours=(0.25, 0.45)),
    online(1, hours=(0.35, 0.6)),
    online(1, hours=(0.9, 1.6)),
    online(FOUNDER, hours=(1.25, 1.6)),
]
"""The liars, 2 and 3, are with the founder, with an honest member and alone. At last those two are alone."""

LIES_FROM_H = 0.1
LIES_UNTIL_H = 1.19


def draw_lie(rng, run, liar):
    """Return a message about real snapshots and rounds, since one about others is simply dropped."""
    known = catalogue(run.server)
    kept = rng.choice(known.kept)
    label = engine_of(run.server).member.label
    round_ = label.position.round
    somebody = rng.choice(list(run.world.hosts))
    loss = rng.choice([-1.0, 0.0, 0.1, rng.uniform(3, 11), 1e9])
    work = rng.choice([0, kept.work, label.position.work + 500, 2**32])
    flags = [rng.random() < 0.5 for _ in range(3)]
    early = Mark.at(label, kept.offer.position.round)
    rolled_back = known.with_rollback(Rollback(0.0, None, kept.work, work, early, early))
    about_losses = [
        messages.LossReport(rng.choice([kept, known.kept[-1]]).digest, loss),
        objection_to(run.server, rng.choice([None, loss])),
    ]
    others = [
        replace(rolled_back, archiver=rng.choice([liar.peer, run.server.peer])),
        messages.HistoryResult(somebody, flags[0], work),
        messages.VerifyRequest(somebody, flags[0]),
        messages.LossRequest(),
        messages.ConfirmRequest(work),
        messages.Confirmation(engine_of(run.server).member.confirmed or work, flags[0]),
        messages.Candidacy(True, work, round_, flags[0], flags[1], 0, flags[2]),
        messages.Redirect(somebody),
        messages.Complaint(round_, somebody),
        messages.WorkClaim(round_, label.position.digest, work, rng.choice([0, 1000])),
        replace(kept.offer, position=replace(kept.offer.position, work=work)),
        DataRead(((0, work),), is_reply=flags[0]),
    ]
    return rng.choice(rng.choice([about_losses, others]))


class Bounds:
    """vouched: the latest snapshot whose loss the founder has reported."""

    def __init__(self, run):
        self._run = run
        self.vouched = None

    def check(self):
        run = self._run
        known = catalogue(run.server)
        member = engine_of(run.server).member
        for kept in known.kept:
            is_later = self.vouched is None or kept.work > self.vouched.work
            if is_later and any(report.peer == run.members[0].peer for report in kept.reports):
                self.vouched = kept
        if self.vouched:
            assert standing(run.server) >= self.vouched.work, "the model is behind the founder's snapshot"
            assert known.find(self.vouched.digest), "the founder's snapshot was pushed out"
        restores = Counter(one.work for one in known.rollbacks)
        assert max(restores.values(), default=0) <= 1, "a snapshot was restored twice"
        assert standing(run.server) <= len(run.members) * limits.speed_limit(member) * run.world.now
        assert not member.has_ended
        for host in run.members[:2]:
            assert count(host, "gpu_stopped") == count(host, "diverged") == 0
            if host.alive and engine_of(host):
                assert catalogue(host).count <= known.count, "it believes in a rollback that was not made"


@pytest.mark.parametrize("seed", first_of(range(1, 21), 2))
def test_two_liars_stay_within_the_bounds_and_the_run_goes_on_without_them(seed):
    rng = Random(seed)
    run = small_run(VISITS, seed=seed).until(LIES_FROM_H)
    liars = [make_liar(host) for host in run.members[2:]]
    bounds = Bounds(run)
    while run.world.now < LIES_UNTIL_H * 3600:
        victim = rng.choice([run.server, run.server, *run.members[:2]])
        lie = draw_lie(rng, run, liars[0])
        for liar in liars[: rng.choice([1, 2])]:
            send(liar, victim, lie)
        run.world.run(run.world.now + rng.uniform(0, 20))
        bounds.check()
    rollbacks = count(run.until(1.3).server, "rolled_back")
    assert rollbacks, "the lies must reach as far as the bounds allow"
    before = standing(run.server)
    run.until(1.58)
    bounds.check()
    assert count(run.server, "rolled_back") == rollbacks
    assert standing(run.server) - before > 0.6 * 2 * 0.28 * 600 * 32
