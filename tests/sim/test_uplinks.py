"""Transfers share their source's uplink, and `like` charges them at a large model's size."""

import pytest
from msgspec.structs import replace

from p2ptrain.coordination.budget import PER_DAY
from p2ptrain.protocol.effects import Fetch, Pull, Throttle
from p2ptrain.protocol.inputs import Encoded, Fetched, FetchFailed, Pulled, PullFailed, TrainerReady
from p2ptrain.protocol.limits import MIB
from p2ptrain.protocol.messages import Piece
from p2ptrain.sim import toy
from p2ptrain.sim.conformance import SimSwarm, scenario
from p2ptrain.sim.faults import CLAIM, QUIET_MIXED, Faults
from p2ptrain.sim.likeness import enlarged
from p2ptrain.sim.scenario import build
from p2ptrain.sim.transfers import HEARTBEAT_S

BLOB = "a" * 64


class Lines:
    """Six hosts on lines of 1 MiB/s, whose nodes only record the outcomes of transfers."""

    def __init__(self, **faults):
        self.world = build(
            scenario("gossip", peers=6, faults=Faults(**{"latency_s": 0, "upload": MIB} | faults))
        )
        self.hosts, self.outcomes = list(self.world.hosts.values()), []
        self.world.run(0.0)
        for host in self.hosts:
            host.learner.pieces, host.learner.accept = {}, lambda *_: ""
            host.node, host.bytes_sent = self, 0

    def handle(self, now, event):
        if isinstance(event, Pulled | PullFailed | Fetched | FetchFailed):
            self.outcomes.append((type(event), round(now, 3)))
        return []

    def give(self, *numbers):
        for number in numbers:
            self.hosts[number].learner.pieces[BLOB], self.hosts[number].blobs[BLOB] = b"piece", None

    def perform(self, number, effect):
        self.world.handlers[type(effect)](self.hosts[number], effect)

    def ask(self, reader, mib, *sources, kind=Pull, timeout_s=1000.0):
        self.perform(reader, kind(BLOB, mib * MIB, tuple(self.hosts[one].peer for one in sources), timeout_s))

    def finish(self):
        self.world.run(2000.0)
        return self.outcomes


@pytest.mark.parametrize(("kind", "reply"), [(Pull, Pulled), (Fetch, Fetched)])
def test_transfers_share_the_uplink_as_they_start_and_end(kind, reply):
    lines = Lines()
    lines.give(0)
    lines.ask(1, 10, 0, kind=kind)
    lines.world.run(2.0)
    lines.ask(2, 3, 0, kind=kind)
    assert lines.finish() == [(reply, 8.0), (reply, 13.0)]
    assert lines.hosts[0].bytes_sent == 13 * MIB


@pytest.mark.parametrize(
    ("kind", "mib", "seconds"), [(Fetch, 1, 1), (Fetch, 8, 2), (Pull, 32, 32), (Pull, 64, 16)]
)
def test_only_a_large_download_comes_from_four_sources_at_once(kind, mib, seconds):
    lines = Lines()
    lines.give(0, 1, 2, 3, 4)
    lines.ask(5, mib, 0, 1, 2, 3, 4, kind=kind)
    assert lines.finish()[0][1] == seconds
    assert sum(host.bytes_sent for host in lines.hosts) == mib * MIB
    assert lines.hosts[4].bytes_sent == 0


def test_a_piece_comes_from_the_first_source_that_has_it_after_a_round_trip_each():
    lines = Lines(latency_s=0.1, upload=0.0)
    lines.give(1, 2)
    lines.ask(5, 1, 0, 1, 2)
    ((reply, at),) = lines.finish()
    assert reply is Pulled
    assert 0.2 <= at < 1.0
    assert lines.hosts[5].learner.pieces == {BLOB: b"piece"}
    assert BLOB not in lines.hosts[5].blobs
    assert lines.hosts[1].bytes_sent - lines.hosts[2].bytes_sent == MIB


@pytest.mark.parametrize(("sources", "loss"), [((), 0.0), ((1,), 0.0), ((0,), 1.0)])
def test_a_pull_fails_if_no_source_has_the_piece_or_the_request_is_lost(sources, loss):
    lines = Lines(loss=loss)
    lines.give(0)
    lines.ask(5, 1, *sources)
    assert lines.finish() == [(PullFailed, 0.0)]


def test_a_timeout_frees_the_line_and_the_next_attempt_resumes():
    lines = Lines()
    lines.give(0)
    lines.ask(1, 10, 0, timeout_s=4.0)
    lines.ask(2, 10, 0)
    lines.world.run(20.0)
    lines.ask(1, 10, 0)
    assert lines.finish() == [(PullFailed, 4.0), (Pulled, 12.0), (Pulled, 28.0)]


@pytest.mark.parametrize(
    ("fault", "noticed_s", "wasted_s"),
    [
        (lambda world, host: host.crash(), 0, 0),
        (lambda world, host: world.cut_off([host.peer]), HEARTBEAT_S, HEARTBEAT_S),
        (lambda world, host: host.learner.pieces.clear(), 6, 10),
    ],
)
def test_a_lost_source_fails_the_download_unless_another_takes_over(fault, noticed_s, wasted_s):
    for sources, outcome in (((0,), (PullFailed, 4 + noticed_s)), ((0, 1), (Pulled, 10 + wasted_s))):
        lines = Lines()
        lines.give(0, 1)
        lines.ask(5, 10, *sources)
        lines.world.after(4.0, fault, lines.world, lines.hosts[0])
        assert lines.finish() == [outcome]


def test_a_crashed_reader_frees_the_line():
    lines = Lines()
    lines.give(0)
    lines.ask(1, 10, 0)
    lines.ask(2, 10, 0)
    lines.world.after(4.0, lines.hosts[1].crash)
    assert lines.finish() == [(Pulled, 12.0)]


@pytest.mark.parametrize(("upload", "seconds"), [(MIB, 12.0), (0.0, 4.0)])
def test_a_throttle_caps_the_line_until_it_is_lifted(upload, seconds):
    lines = Lines(upload=upload)
    lines.give(0)
    lines.perform(0, Throttle(MIB / 2))
    lines.ask(1, 10, 0, kind=Fetch)
    lines.world.after(4.0, lines.perform, 0, Throttle(0.0))
    assert lines.finish() == [(Fetched, seconds)]


def test_like_scales_sizes_but_not_positions():
    ready = enlarged(TrainerReady(0, 0, 10, 40, b"", 12), 100.0)
    assert (ready.parameters, ready.blob_bytes, ready.numbers) == (1000, 4000, 12)
    assert enlarged(Encoded("", (Piece(BLOB, 3),)), 100.0).pieces == (Piece(BLOB, 300),)


@pytest.mark.parametrize("strategy", ["gossip", "allreduce", "federated"])
def test_a_swarm_like_a_large_one_pays_for_its_size(strategy):
    faults = Faults(upload=1e6)
    them = SimSwarm(scenario(strategy, peers=3, steps=60, faults=faults, step_s=1.0, like=10**6, budget=0))
    assert them.finish()
    assert them.hosts[0].node.view(0.0).parameters == 10**6
    assert them.hosts[0].scale == 10**6 / toy.SIZE
    assert 4e6 < max(host.bytes_sent for host in them.hosts) < faults.upload * them.world.now


@pytest.mark.parametrize(("budget", "per_day"), [(None, PER_DAY), (0, 0), (10**6, 10**6)])
def test_a_node_learns_its_budget_and_line_at_every_boot(budget, per_day):
    world = build(scenario("gossip", peers=2, faults=Faults(upload=1e6), budget=budget))
    world.run(1.0)
    host = world.honest[0]
    host.crash()
    host.start()
    known = host.node.context.pacing.budget
    assert (known.per_day, known.upload, known.line) == (per_day, 0.0, 1e6)


def test_speeds_repeat_over_the_members():
    world = build(scenario("gossip", peers=3, step_s=1.0, speeds=(2.0, 0.5)))
    assert [host.step_s for host in world.hosts.values()] == [0.5, 2.0, 0.5]


@pytest.mark.parametrize("role", ["", "aggregator"])
def test_quiet_liars_only_poison(role):
    described = scenario("gossip", peers=6, faults=Faults(liars=0.5))
    world = build(replace(described, faults=replace(described.faults, role=role)))
    world.run(20.0)
    liars = [host for host in world.hosts.values() if host.lies]
    claims = {host.node.reports.of(host.peer).report.message.loss for host in liars}
    assert {host.learner.lies_as for host in liars} == {role or "both"}
    assert (CLAIM in claims) == (not role)
    assert ({host.learner.poison for host in liars} == set(QUIET_MIXED)) == bool(role)
