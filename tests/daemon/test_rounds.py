"""Real daemons under `diloco`."""

import re

import pytest

pytestmark = pytest.mark.usefixtures("forked_trainers", "short_timers", "slow_steps")

SCORED = r"spot_checked scores=.?\w{8} -?\d"


def pair(homes, *options):
    founder, newcomer = homes("founder"), homes("newcomer")
    founder.found("--strategy", "diloco", "--strategy-set", "fragments=4", *options)
    founder.start_paused()
    newcomer.join(founder.invite())
    newcomer.start()
    founder.call("resume")
    return founder, newcomer


def test_a_founder_and_a_newcomer_end_with_the_same_shared_weights(homes):
    ends = []
    for member in pair(homes, "--steps", "300"):
        status = member.until(lambda status: status.node.state == "finished", "it does not finish")
        assert not status.notes.get("peer_charged")
        assert "the uplink to" in member.log
        ends.append(re.findall(r"shared round=(\d+) hash=(\w+)", member.log)[-1])
        assert ends[-1][1][:8] in status.node.activity
    assert ends[0] == ends[1]
    assert int(ends[0][0]) >= 4


def test_members_spot_check_each_other(homes):
    """The run is long, because a short one can end before a judge has a whole cycle of pieces."""
    for member in pair(homes, "--steps", "100000"):
        member.until(lambda _, home=member: re.search(SCORED, home.log), "it checks nobody")
