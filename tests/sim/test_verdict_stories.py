"""Seeded stories in which a minority of those with standing lies about all the others.

The founder is away, and the server restarts. `pytest -m thorough` runs all seeds.
"""

from random import Random

import pytest

from lab.days.quick import QuickRun
from lab.days.run import Settings
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco.messages import SpotVerdict, SpotVerdicts
from tests.helpers import first_of
from tests.sim.days import alter, count, send, send_untrained
from tests.sim.timetable import FOUNDER, members, online, server_down

LIES_FROM = 0.05
STEP_S = 6.0


def tell_lies(run, liar, lies, every_s):
    run.world.after(every_s, tell_lies, run, liar, lies, every_s)
    for host in run.world.hosts.values():
        if host.alive and host is not liar and (rounds := engine_of(host)) and not rounds.following.followed:
            send(liar, host, SpotVerdicts(lies))


def lead_falsely(liar, honest):
    """While it leads, its records name the honest members as failing."""
    standings = engine_of(liar).member.standings
    standings.on_verdicts = lambda *_: [standings._shut_out(one.peer, has_failed=True) for one in honest]


@pytest.mark.byzantine
@pytest.mark.parametrize("seed", first_of(range(1, 201), 3))
def test_no_minority_takes_or_gives_standing(seed):
    rng = Random(seed)
    visitors = rng.randint(3, 5)
    late = rng.uniform(0.05, 0.15)
    visits = [online(FOUNDER, hours=(0, LIES_FROM - 0.01)), online(members(1, to=visitors), hours=(0, 1))]
    visits += [online(visitors + 1, hours=(late, 1)), online(visitors + 2, hours=(late, 1))]
    downs = [rng.uniform(0.05, 0.15), rng.uniform(0.2, 0.25)][: rng.randint(1, 2)]
    outages = [server_down(hours=(at, at + rng.choice([0.0003, 0.003, 0.04]))) for at in downs]
    tokens = (visitors + 1) * 0.27 * 3600 / STEP_S * 32 * 1024
    settings = {"seed": seed, "step_s": (STEP_S,), "tokens": tokens, "parameters": 40e6}
    run = QuickRun(Settings(",".join(visits), mishaps=" ".join(outages), **settings))
    *early, newcomer, stooge = run.members[1:]
    send_untrained(stooge)
    for host in early:  # as if they had been there the day before
        for trusted in (run.until(0.005).server, run.members[FOUNDER]):
            engine_of(trusted).member.standings._admit(host.peer, has_standing=True)
    run.until(LIES_FROM)
    run.world.run_until(lambda: engine_of(run.server).record is not None, run.world.now + 30)  # a new leader
    assert not engine_of(run.server).record.unproven, f"seed {seed}"
    liars = rng.sample(early, rng.randint(1, (visitors - 1) // 2))
    honest = [host for host in early if host not in liars]
    lies = tuple(SpotVerdict(host.peer, host is stooge, host is stooge, 0.0) for host in run.members)
    for liar in liars:
        alter(liar, SpotVerdicts, lambda _: {"verdicts": lies})
        tell_lies(run, liar, lies, rng.uniform(5, 30))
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

    assert run.world.run_until(has_ended, 3600, 3), f"seed {seed}"
    assert len({engine_of(host).following.replica.check for host in (*honest, newcomer)}) == 1, f"seed {seed}"
