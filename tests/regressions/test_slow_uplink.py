"""A member that downloads faster than it uploads is ready for its next exchange before its partner is.

The partner must not start again each time, and the snapshot that it is downloading must stay.
"""

from collections import Counter

import pytest
from msgspec.structs import replace

from p2ptrain.protocol.effects import Fetch
from p2ptrain.protocol.inputs import Budgeted, FetchFailed, PeerUp, Published
from p2ptrain.protocol.types import short
from p2ptrain.sim.conformance import SimSwarm, StrategyVariant, scenario
from p2ptrain.sim.toy import ToyLearner

MBIT = 125_000


class Uplinks:
    """Each host's uploads share its line. As in the daemon, a download resumes and needs the blob."""

    def __init__(self, world, rates):
        self._world, self._rates = world, rates
        self._running, self._received = [], Counter()
        world.handlers[Fetch] = lambda host, fetch: self._running.append((host, fetch, world.now))
        self._tick()

    def _tick(self):
        world, running, self._running = self._world, self._running, []
        sharing = Counter(fetch.sources[0] for _, fetch, _ in running)
        for host, fetch, began in (one for one in running if one[0].alive):
            source = world.hosts[fetch.sources[0]]
            self._received[host, fetch.blob] += self._rates[source.number] / sharing[source.peer]
            if fetch.blob not in source.blobs or world.now - began > fetch.timeout_s:
                host.feed(FetchFailed(fetch.blob, "it did not arrive"))
            elif self._received[host, fetch.blob] >= fetch.size_bytes:
                host.on_downloaded(host.boot, fetch, source)
            else:
                self._running.append((host, fetch, began))
        world.after(1.0, self._tick)


def swarm(size_bytes, rates, codec="f32", **settings):
    class Heavy(ToyLearner):
        def ready(self):
            return replace(super().ready(), blob_bytes=size_bytes)

        def perform(self, effect):
            answer = super().perform(effect)
            if not isinstance(answer, Published):
                return answer
            return replace(answer, size_bytes=size_bytes // 4 if effect.codec == "int8" else size_bytes)

    described = scenario(StrategyVariant("gossip", settings), peers=len(rates), steps=10**6, step_s=0.05)
    described, blobs = replace(described, manifest=replace(described.manifest, codec=codec)), {}
    them = SimSwarm(described, lambda number: Heavy(0, number, blobs))
    Uplinks(them.world, rates)
    them.world.run(0.0)
    for host in them.hosts:
        host.feed(Budgeted(per_day=0, upload=0.0))
    return them


@pytest.mark.parametrize("settings", [{}, {"exchange_steps": 20}])
@pytest.mark.parametrize(("size_bytes", "slow", "fast"), [(5_300_000, 1.5, 20), (125_000_000, 20, 1000)])
def test_the_partner_of_a_slow_uplink_averages_as_often_as_the_line_allows(size_bytes, slow, fast, settings):
    them = swarm(size_bytes, [slow * MBIT, fast * MBIT], **settings)
    them.world.run(6 * size_bytes / (slow * MBIT))
    assert them.hosts[1].note_counts.get("averaged", 0) >= 4
    assert "fetch_failed" not in them.hosts[1].note_counts


def test_a_newcomer_does_not_fill_the_line_with_uncompressed_weights():
    them = swarm(21_000_000, [1.5 * MBIT, 20 * MBIT], "auto")
    newcomer = them.hosts[1]
    newcomer.crash()
    them.world.run(40)
    newcomer.start()
    newcomer.feed(PeerUp(them.hosts[0].peer))
    them.hosts[0].feed(PeerUp(newcomer.peer))
    them.world.run(40 + 150)
    assert newcomer.note_counts["averaged"] >= 4


def test_a_slow_uplink_serves_several_partners_in_turn():
    them = swarm(125_000_000, [20 * MBIT] + [1000 * MBIT] * 3)
    them.world.run(600)
    slow, notes = short(them.hosts[0].peer), [note for host in them.hosts[1:] for _, note in host.notes]
    partners = Counter(note.fields["peer"] == slow for note in notes if note.event == "averaged")
    assert partners[True] >= 6, "the line carries 12"
    assert partners[False] >= 30


def test_the_timeout_adapts_to_a_line_that_has_become_slow():
    rates = [1000 * MBIT] * 2
    them = swarm(125_000_000, rates)
    them.world.run(30)
    rates[0] = 4 * MBIT
    them.world.run(40)
    before = them.hosts[1].note_counts["averaged"]
    them.world.run(1400)
    assert them.hosts[1].note_counts["averaged"] > before
