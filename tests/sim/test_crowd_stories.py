"""Seeded stories of a public swarm: honest people come and go, beside any number of identities that lie.

The simulator checks the invariants of `diloco` after every event.
"""

from random import Random

import pytest

from lab.days import books
from p2ptrain.sim.faults import Poison
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco.messages import Ready, WorkClaim
from tests.helpers import first_of
from tests.sim.days import alter, count, days, send_untrained
from tests.sim.timetable import FOUNDER, online

HOURS = 0.3


@pytest.mark.byzantine
@pytest.mark.parametrize("seed", first_of(range(1, 31), 2))
def test_honest_work_is_kept_and_no_lie_gets_into_the_model(seed):
    rng = Random(seed)
    honest, liars = rng.randint(2, 5), rng.randint(1, 6)
    # The founder leaves early, so that visitors must judge each other. Member 1 stays throughout.
    visits = [online(FOUNDER, hours=(0, rng.uniform(0.08, HOURS))), online(1, hours=(0.01, 1))]
    visits += [online(at, hours=(rng.uniform(0.01, 0.15), 1)) for at in range(2, honest + liars)]
    run = days(visits, seed=seed, uplink=(200.0,), server=1000.0, step_s=(1.8, rng.choice([0.6, 1.8, 3.0])))
    for host in run.members[honest:]:
        send_untrained(host, rng.choice([Poison.MINUS, Poison.NOISE, Poison.ECHO]), "contributor")
        if rng.random() < 0.5:
            alter(host, WorkClaim, lambda _: {"examples": 2**32})
            alter(host, Ready, lambda _: {"step_s": 0.01, "is_done": True, "judges": True})
    batches = [host.learner.visit.batches for host in run.until(HOURS - 0.05).members]
    run.until(HOURS)
    kept = [books.count(run.model, one) / max(1, one.bit_count()) for one in batches]
    assert min(kept[:honest]) > 0.85, f"seed {seed}: {kept}"
    assert not any(kept[honest:]), f"seed {seed}: {kept}"
    assert engine_of(run.server).member.history.tip.work <= 32 * 1.02 * books.count(run.model), f"seed {seed}"
    assert not count(run.server, "rolled_back"), f"seed {seed}"
