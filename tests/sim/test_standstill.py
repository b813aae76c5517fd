"""A simulation whose time stands still fails, and does not run for ever."""

import pytest

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.inputs import Metered
from p2ptrain.sim.standstill import EVENTS_MAX, StandstillError
from p2ptrain.sim.world import Timeline
from tests.sim.days import days
from tests.sim.timetable import FOUNDER, online


def repeat(delay_s):
    timeline = Timeline()

    def again():
        timeline.after(delay_s, again)

    again()
    timeline.run(2 * EVENTS_MAX * 1e-6)
    return timeline


def test_an_event_may_repeat_only_as_time_passes():
    assert repeat(1e-6).now > 0
    with pytest.raises(StandstillError, match="stands still at 0"):
        repeat(0.0)


def test_a_host_that_is_fed_again_and_again_fails():
    run = days([online(FOUNDER, hours=(0, 0.1))], server=0).until(0.01)
    run.world.observers[:] = [lambda host, _: host.feed(Metered())]
    with pytest.raises(StandstillError, match="Metered"):
        run.until(0.02)


def test_a_node_that_has_left_is_not_told_its_traffic():
    """It would ignore that, and so be told again."""
    run = days([online(FOUNDER, hours=(0, 0.02))], plan="alone", budget=(1.0,)).finish()
    host = run.members[0]
    assert host.node.state is State.LEFT
    host.alive = True  # as while its last effects are performed
    host.bytes_sent += 10**9
    run.world.meters.observe(host, run.world.now)
    assert not isinstance(host.event, Metered)
