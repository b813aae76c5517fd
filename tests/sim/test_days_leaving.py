"""Members that stop at the same moment do not wait for each other."""

from p2ptrain.protocol import inputs
from p2ptrain.sim.history_checks import engine_of
from tests.sim.days import count, small_run, view
from tests.sim.timetable import members, online


def is_electing(run):
    """Return whether one member has found the other as its leader, which has yet to write a record."""
    engines = list(map(engine_of, run.members))
    return any(one.following.leader.followers.audience() for one in engines) and not any(
        one.record for one in engines
    )


def test_a_pair_that_stops_just_after_its_server_leaves_once_its_work_is_sent():
    run = small_run([online(members(0, to=1), hours=(0, 1))]).until(0.1)
    run.server.crash()
    assert run.world.run_until(lambda: is_electing(run), 600, 0.1)
    for host in run.members:
        host.feed(inputs.Leaving())
    assert [count(host, "handing_over") for host in run.members] == [1, 1]
    run.world.run(run.world.now + 300)
    assert not any(view(host).is_handing_over for host in run.members)
