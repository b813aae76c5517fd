"""Newcomers get their weights from each other, and a member that leaves sends what it can."""

import pytest

from lab.days import books
from lab.days.evening import Evening
from lab.days.quick import QuickRun
from lab.days.run import Settings
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco.history import hand_over, sources
from p2ptrain.strategies.diloco.messages import Ready
from tests.sim.days import alter, count

SNAPSHOT_BYTES = 1.55 * 350e6


def crowd(people=12, **settings):
    """All come within a minute, to a server that takes 145 s for a snapshot."""
    return Evening(people, 3600.0, within_s=60.0, server=30.0, **settings)


def seconds_until(run, hosts, ready):
    assert run.world.run_until(lambda: sum(count(one, "caught_up") for one in hosts) >= ready, 3600, 5)
    return run.world.now - 8 * 60


@pytest.mark.parametrize("served", [sources.SERVED_ARRIVALS, 1e-9])
def test_a_crowd_gets_its_snapshots_from_itself(served, monkeypatch):
    monkeypatch.setattr(sources, "SERVED_ARRIVALS", served)
    run = crowd()
    visitors = run.members[1:]
    first, last = (seconds_until(run, visitors, ready) for ready in (1, len(visitors)))
    assert first < 300
    assert (last < 800) == (served > 1)
    assert (run.server.bytes_sent < 5.5 * SNAPSHOT_BYTES) == (served > 1)
    assert not run.rationed


def test_nobody_is_asked_for_more_snapshots_than_join_has_said(monkeypatch):
    monkeypatch.setattr(sources, "SERVED_ARRIVALS", 0.25)
    run = crowd(6)
    sent = dict.fromkeys(run.members[1:], 0)
    deliver = run.world.transfers._deliver

    def counting(download, source):
        if source in sent and download.effect.size_bytes > SNAPSHOT_BYTES / 20:
            sent[source] += download.effect.size_bytes
        deliver(download, source)

    run.world.transfers._deliver = counting
    seconds_until(run, sent, len(sent))
    assert 0.15 < max(sent.values()) / SNAPSHOT_BYTES < 0.25 + 1 / 8


@pytest.mark.byzantine
def test_identities_that_neither_fetch_nor_serve_hold_nobody_up_for_long():
    run = crowd(8)
    *idle, honest = run.members[1:]
    for host in idle:
        alter(host, Ready, lambda said, at=host.number: {"parts": bytes([0x55 << at % 2])})
        run.world.transfers.uplink(host).line = 1e3
    assert seconds_until(run, [honest], 1) < 1500


def test_a_member_that_leaves_a_group_sends_its_part_of_the_open_rounds(monkeypatch):
    def lost_rounds():
        plan = {"plan": "group", "members": 12, "days": 14, "zones": 1, "fragments": 8, "step_s": (6.0,)}
        run = QuickRun(Settings("0..1:0-2,2:0-0.5", **plan)).until(0.6)
        visit = run.members[2].learner.visit
        assert visit.left - visit.end <= hand_over.PARTING_MAX_S + 1
        lost = visit.batches.bit_count() - books.count(run.model, visit.batches)
        return 6.0 * lost / engine_of(run.server).record.round_s

    lost = lost_rounds()
    monkeypatch.setattr(hand_over, "WORTH_S", 1e9)
    assert lost < lost_rounds() - 0.8
