"""Seeded stories in which a minority of those with standing lies about all the others.

The founder is away, and the server restarts. `pytest -m thorough` runs all seeds.
"""

from random import Random

import pytest

from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco.messages import SpotVerdict, SpotVerdicts
from tests.helpers import first_of
from tests.sim.days import alter, count, days, send, send_untrained
from tests.sim.timetable import FOUNDER, members, online, server_down

LIES_FROM = 0.2
STEP_S = 6.0


def tell_lies(run, liar, lies, every_s):
    run.world.after(every_s, tell_lies, run, liar, lies, every_s)
    for host in run.world.hosts.values():
        if host.alive and host is not liar:
            send(liar, host, SpotVerdicts(lies))


def lead_falsely(liar, honest):
    """While it leads, its records name the honest members as failing."""
    standings = engine_of(liar).member.standings
    standings.on_verdicts = lambda *_: [standings._shut_out(one.peer, has_failed=True) for one in honest]


@pytest.mark.byzantine
@pytest.mark.parametrize("seed", first_of(range(1, 201), 3))
def test_no_minority_takes_or_gives_standing(seed):
    rng = Random(seed)
    visitors = rng.randint(3, 6)
    late = rng.uniform(0.21, 0.27)
    visits = [online(FOUNDER, hours=(0, LIES_FROM - 0.01)), online(members(1, to=visitors), hours=(0, 1))]
    visits += [online(visitors + 1, hours=(late, 1)), online(visitors + 2, hours=(late, 1))]
    downs = [rng.uniform(0.2, 0.3), rng.uniform(0.35, 0.45)][: rng.randint(1, 2)]
    outages = [server_down(hours=(at, at + rng.choice([0.0003, 0.003, 0.04]))) for at in downs]
    tokens = (visitors + 1) * 0.5 * 3600 / STEP_S * 32 * 1024
    run = days(visits, seed=seed, step_s=(STEP_S,), tokens=tokens, mishaps=" ".join(outages))
    *early, newcomer, stooge = run.members[1:]
    send_untrained(stooge)
    run.until(LIES_FROM)
    assert not engine_of(run.server).record.unproven, f"seed {seed}"
    liars = rng.sample(early, rng.randint(1, (visitors - 1) // 2))
    honest = [host for host in early if host not in liars]
    lies = tuple(SpotVerdict(host.peer, host is stooge, host is stooge, 0.0) for host in run.members)
    for liar in liars:
        alter(liar, SpotVerdicts, lambda _: {"verdicts": lies})
        tell_lies(run, liar, lies, rng.uniform(2, 20))
        if rng.random() < 0.5:
            lead_falsely(liar, honest)

    def has_ended():
        for host in (run.server, *honest):
            rounds = engine_of(host) if host.alive else None
            if rounds is not None:
                standings = rounds.member.standings
                assert all(standings.has(one.peer) for one in honest), f"seed {seed}"
                assert not standings.has_failed(newcomer.peer), f"seed {seed}"
        if run.server.alive and (rounds := engine_of(run.server)):
            assert not rounds.member.standings.has(stooge.peer), f"seed {seed}"
        return all(count(host, "finished") for host in (*honest, newcomer))

    assert run.world.run_until(has_ended, 3600, 1), f"seed {seed}"
    assert len({engine_of(host).following.replica.check for host in (*honest, newcomer)}) == 1, f"seed {seed}"
