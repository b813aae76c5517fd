"""Who meets whom when a traffic limit sets the pace of `gossip`."""

from collections import Counter

import pytest

from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.inputs import Budgeted
from p2ptrain.protocol.manifest import AUTO, Manifest
from p2ptrain.sim.scenario import Scenario, build

LIMIT = 125_000  # one exchange in 20 s, so 25 in a run


def partners(limits, late_s):
    """Return each member's exchanges by partner. All but the first two start late."""
    manifest = Manifest(name="limited", task="toy", codec=AUTO, steps=10**6)
    world = build(Scenario(manifest=manifest, peers=len(limits), seed=1, step_s=0.3, like=250_000))
    met = {host: Counter() for host in world.hosts.values()}

    def observe(host, _):
        notes = [one for one in host.effects if isinstance(one, Note) and one.event == "averaged"]
        met[host].update(note.fields["peer"] for note in notes)

    world.observers.append(observe)
    world.run(0)
    for number, (host, limit) in enumerate(zip(met, limits, strict=True)):
        host.feed(Budgeted(0, limit))
        if number > 1:
            host.crash()
    world.run(late_s)
    for host, limit in list(zip(met, limits, strict=True))[2:]:
        host.start()
        host.feed(Budgeted(0, limit))
    world.run(500)
    return list(met.values())


@pytest.mark.parametrize("late_s", [5, 13])
@pytest.mark.parametrize("members", [3, 4, 6])
def test_the_swarm_does_not_fall_apart_into_pairs(members, late_s):
    met = partners([LIMIT] * members, late_s)
    assert all(10 <= one.total() <= 26 for one in met), met
    main = [max(one.values()) / one.total() for one in met]
    assert (min if members == 3 else max)(main) <= 0.6, met  # three may form a chain


@pytest.mark.parametrize("limits", [[LIMIT, LIMIT], [LIMIT, LIMIT, LIMIT / 30]])
def test_a_pair_does_not_wait_for_a_partner_that_cannot_come(limits):
    first, second, *_ = partners(limits, 5)
    assert min(first.total(), second.total()) >= 21
