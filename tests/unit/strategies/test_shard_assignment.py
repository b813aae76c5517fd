"""Assigning shards to servers."""

from itertools import pairwise

import pytest

from p2ptrain.coordination.leader_election import ROUNDS_AHEAD_MAX
from p2ptrain.coordination.terms.posts import COMPLAINT_S, PASSED_OVER_S
from p2ptrain.strategies.parameter_server.protocol import Servers
from p2ptrain.strategies.parameter_server.shard_assignment import ShardAssignment
from p2ptrain.strategies.parameter_server.worker import shard_ranges
from tests.helpers import Author, peer
from tests.strategy_helpers import FakeContext

SHARDS = 4


def table(count: int) -> tuple[FakeContext, ShardAssignment]:
    """Return the coordinator of `count` peers, with the shards assigned."""
    ctx, assignment = FakeContext(1, range(1, count + 1)), ShardAssignment(SHARDS)
    assignment.election.renew(ctx, ctx.me, 0)
    assert assignment.assign(ctx)
    return ctx, assignment


@pytest.mark.parametrize("count", [1, 2, 3, 4, 9])
def test_shards_are_spread_evenly(count: int) -> None:
    ctx, assignment = table(count)
    loads = [assignment.servers.count(server) for server in dict.fromkeys(assignment.servers)]
    assert len(loads) == min(count, SHARDS)
    assert max(loads) - min(loads) <= 1
    assert not assignment.assign(ctx), "nothing has changed"


@pytest.mark.parametrize("fault", ["gone", "distrusted", "finished"])
def test_only_an_unavailable_server_is_replaced(fault: str) -> None:
    ctx, assignment = table(8)
    before = assignment.servers
    lost = next(server for server in before if server != ctx.me)
    if fault == "gone":
        ctx.living.remove(lost)
    elif fault == "distrusted":
        ctx.liars.add(lost)
    else:
        author = Author(int.from_bytes(lost, "big"))
        ctx.reports.learn(author.reports(0.5, step=9, finished=True), 0.0)
    assert assignment.assign(ctx)
    assert lost not in assignment.servers
    assert [a == b for a, b in zip(before, assignment.servers, strict=True)].count(False) == before.count(
        lost
    )


def test_newcomers_take_shards_from_busy_servers() -> None:
    ctx, assignment = table(1)
    assert assignment.servers == (ctx.me,) * SHARDS
    ctx.living = {peer(2), peer(3)}
    assert assignment.assign(ctx)
    assert sorted(assignment.servers.count(peer(number)) for number in (1, 2, 3)) == [1, 1, 2]


def test_half_of_the_workers_must_complain_or_the_server_itself() -> None:
    ctx, assignment = table(8)
    server = assignment.servers[0]
    assignment.complain(ctx, peer(7), 0, 6)
    assignment.complain(ctx, peer(7), 0, 6)
    assignment.complain(ctx, peer(8), 0, 6)
    ctx.now += COMPLAINT_S + 1
    assignment.complain(ctx, peer(6), 0, 6)
    assert not assignment.assign(ctx), "the older complaints are forgotten"
    assignment.complain(ctx, peer(7), 0, 6)
    assignment.complain(ctx, peer(8), 0, 6)
    assert assignment.assign(ctx)
    assert server not in assignment.servers
    other = assignment.servers[1]
    assignment.complain(ctx, other, 1, 6)
    assert assignment.assign(ctx)
    assert other not in assignment.servers


def test_a_failed_server_returns_later_or_as_a_last_resort() -> None:
    ctx, assignment = table(2)
    assignment.pass_over(ctx, peer(2))
    assert assignment.assign(ctx)
    assert assignment.servers == (ctx.me,) * SHARDS
    ctx.now = PASSED_OVER_S + 1
    assert assignment.assign(ctx)
    assert peer(2) in assignment.servers
    assignment.pass_over(ctx, peer(2))
    assignment.pass_over(ctx, ctx.me)
    assert not assignment.assign(ctx)


def test_only_newer_assignments_are_adopted() -> None:
    ctx, assignment = FakeContext(1, range(1, 6)), ShardAssignment(SHARDS)
    servers = (peer(2), peer(3), peer(4), peer(5))
    assert assignment.on_servers(ctx, peer(4), Servers(0, peer(3), 1, servers))
    assert not assignment.on_servers(ctx, peer(5), Servers(0, peer(3), 1, servers))
    assert assignment.on_servers(ctx, peer(5), Servers(0, peer(3), 2, servers[::-1]))
    assert not assignment.on_servers(ctx, peer(5), Servers(0, peer(3), 1, servers)), "older"
    assert not assignment.on_servers(ctx, peer(5), Servers(0, peer(3), 3, servers[:3])), "wrong count"
    assert assignment.on_servers(ctx, peer(5), Servers(0, peer(3), 3 + ROUNDS_AHEAD_MAX, servers))
    assert assignment.number == 2 + ROUNDS_AHEAD_MAX, "the jump is capped"
    ctx.liars.add(peer(3))
    assert not assignment.on_servers(ctx, peer(5), Servers(0, peer(3), 3, servers)), "from a liar"
    assert assignment.on_servers(ctx, peer(5), Servers(1, peer(2), 1, servers)), "of the next term"


def test_a_relayed_assignment_is_not_a_heartbeat() -> None:
    ctx, assignment = FakeContext(1, range(1, 6)), ShardAssignment(SHARDS)
    servers = (peer(2),) * SHARDS
    assignment.on_servers(ctx, peer(3), Servers(0, peer(3), 1, servers))
    ctx.now = 50.0
    assignment.on_servers(ctx, peer(4), Servers(0, peer(3), 2, servers))
    assert assignment.election.heard == 0.0
    assignment.on_servers(ctx, peer(3), Servers(0, peer(3), 3, servers))
    assert assignment.election.heard == 50.0


@pytest.mark.parametrize(("numbers", "count"), [(8, 4), (7, 4), (3, 4), (1, 4), (10**9 + 7, 3)])
def test_shards_are_equal_and_leave_nothing_out(numbers: int, count: int) -> None:
    shards = [one for (one,) in shard_ranges(numbers, count)]
    assert (shards[0][0], shards[-1][1]) == (0, numbers)
    assert all(end == begin for (_, end), (begin, _) in pairwise(shards))
    lengths = [end - begin for begin, end in shards]
    assert max(lengths) - min(lengths) <= 1
    assert min(lengths) >= 1
