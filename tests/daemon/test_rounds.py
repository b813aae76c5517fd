"""Real daemons under `diloco`."""

import re

import pytest

pytestmark = pytest.mark.usefixtures("forked_trainers", "short_timers", "slow_steps")


def test_a_founder_and_a_newcomer_end_with_the_same_shared_weights(homes):
    members = founder, newcomer = homes("founder"), homes("newcomer")
    founder.found("--strategy", "diloco", "--steps", "300", "--strategy-set", "fragments=4")
    founder.start_paused()
    newcomer.join(founder.invite())
    newcomer.start()
    founder.call("resume")
    ends = []
    for member in members:
        status = member.until(lambda status: status.node.state == "finished", "it does not finish")
        assert not status.notes.get("peer_charged")
        assert "the uplink to" in member.log
        assert re.search(r"spot_checked scores=.?\w{8} -?\d", member.log)
        ends.append(re.findall(r"shared round=(\d+) hash=(\w+)", member.log)[-1])
        assert ends[-1][1][:8] in status.node.activity
    assert ends[0] == ends[1]
    assert int(ends[0][0]) >= 4
