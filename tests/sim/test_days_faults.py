"""Short visits, outages and restarts at random. Afterwards all come back, and must end with one model."""

import dataclasses
from random import Random

import pytest
from msgspec.structs import replace

from lab.days import books, mishaps
from lab.days.learner import STEP_TOKENS
from p2ptrain.protocol import effects
from tests.anything import edge_message
from tests.helpers import first_of
from tests.sim.days import days, make_liar, view
from tests.sim.timetable import FOUNDER, members, online

CALM_H = 0.7
SNAPSHOT_BYTES = 1.53


def troubled(seed):
    rng, visits, steps = Random(seed), [], 0
    for member in range(3):
        at = rng.uniform(0, 0.1) * bool(member)
        while (end := at + rng.choice([0.004, 0.02, 0.06, 0.2]) * rng.uniform(0.5, 1.5)) < CALM_H - 0.16:
            visits.append(online(member, hours=(round(at, 4), round(end, 4))))
            steps += 2000 * (end - at)
            at = end + rng.choice([0.002, 0.03, 0.1])
    run = days(
        [*visits, online(members(0, to=2), hours=(CALM_H, 3))],
        ending="any",
        server=rng.choice([0, 20, 100]),
        parameters=rng.choice([5e6, 125e6]),
        tokens=(steps + 1200) * STEP_TOKENS,
        seed=seed,
    )
    world, hosts = run.world, list(run.world.hosts.values())
    for start in (300, 900, 1500):
        at, lasts, victim = start + rng.uniform(-250, 0), rng.choice([3, 40, 300]), rng.choice(hosts)
        if run.server and rng.random() < 0.5:
            world.after(at, run.server.crash)
            world.after(at + lasts, run.server.start)
        else:
            world.after(at, world.cut_off, [victim.peer])
            world.after(at + lasts, world.cut_off, [])
    return run


def after_downloads(run, visits):
    """Two members that overlap for less than a snapshot's download cannot pass the model on."""
    download_s = SNAPSHOT_BYTES * run.settings.parameters / (run.settings.uplink[0] * 1e6 / 8)
    later = [dataclasses.replace(one, begin=one.begin and one.begin + download_s) for one in visits]
    return [one for one in later if one.begin < one.end]


def has_finished(run):
    return all(host.alive and view(host).state == "finished" for host in run.members if not host.lies)


@pytest.mark.parametrize("seed", first_of(range(1, 41), 2))
def test_all_end_with_one_model_that_has_the_tokens_shown(seed):
    run = troubled(seed).until(CALM_H)
    assert run.world.run_until(lambda: has_finished(run), 1.8 * 3600, every=10), f"seed {seed}"
    assert len({host.learner.own.tobytes() for host in run.members}) == 1, f"seed {seed}"
    run.world.run(run.world.now + 300)
    for host in run.world.hosts.values():
        assert view(host).swarm_step == pytest.approx(books.count(run.model), rel=0.02), f"seed {seed}"
        assert "peer_charged" not in host.note_counts, f"seed {seed}"
        assert not {"rolled_back", "found_spoilt", "diverged"} & set(host.note_counts), f"seed {seed}"
    visits = [one for one in run.visits if one.end < CALM_H * 3600]
    kept_s = sum(books.count(run.model, one.batches) * run.members[one.member].step_s for one in visits)
    limit_s = mishaps.sound_limit_s(after_downloads(run, visits), [], has_server=bool(run.server))
    assert kept_s > limit_s / 2, f"seed {seed}"  # the limit knows nothing of the outages and power cuts


@pytest.mark.byzantine
@pytest.mark.parametrize("seed", first_of(range(1, 21), 2))
def test_no_altered_message_breaks_a_member_or_the_server(seed):
    rng = Random(seed)
    run = days(
        [
            online(FOUNDER, hours=(0, 0.04)),
            online(1, hours=(0.02, 0.3)),
            online(members(2, to=3), hours=(0.12, 2)),
        ],
        parameters=5e6,
        server=seed % 2 * 100,
        tokens=60e6,
        seed=seed,
    )
    liar, send = make_liar(run.members[1]), run.world.handlers[effects.Send]

    def alter(host, effect):
        kind = type(effect.message)
        if host is liar and kind in host.setup.rules.messages and rng.random() < 0.2:
            name, other = rng.choice(kind.__struct_fields__), edge_message(kind, rng, list(run.world.hosts))
            effect = replace(effect, message=replace(effect.message, **{name: getattr(other, name)}))
            any_kind = rng.choice(host.setup.rules.messages)
            send(host, replace(effect, message=edge_message(any_kind, rng, list(run.world.hosts))))
        send(host, effect)

    run.world.handlers[effects.Send] = alter
    honest = run.members[2:]
    assert run.world.run_until(lambda: all("finished" in one.note_counts for one in honest), 3600), (
        f"seed {seed}"
    )
