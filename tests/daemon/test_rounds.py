"""Real daemons under `diloco`."""

import re

import pytest

from p2ptrain.control.client import Client

pytestmark = pytest.mark.usefixtures("forked_trainers", "short_timers", "slow_steps")


SCORED = r"spot_checked scores=.?\w{8} -?\d"
OWN_SCORED = r"spot_checked scores=.*own -?\d"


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
        member.until(lambda _, home=member: re.search(OWN_SCORED, home.log), "it never checks itself")


def test_a_lone_founder_hands_its_work_to_the_server_on_a_pause_and_on_a_stop(homes):
    founder, server = homes("founder"), homes("server")
    founder.found("--strategy", "diloco", "--strategy-set", "fragments=4", "--steps", "100000")
    founder.start()
    server.join(founder.invite("--role", "issuer"))
    server.start("bootstrap")
    server.until(lambda status: status.notes.get("shared"), "it does not follow")
    founder.call("pause")
    founder.until(lambda status: status.notes.get("handed_over"), "it hands nothing over")
    step = founder.now().node.step
    founder.call("resume")
    founder.until(lambda status: status.node.step > step and "round" in status.node.activity, "it stays away")
    assert founder.call("stop").code == 0
    assert re.findall(r"\w*handed_over", founder.log) == ["handed_over"] * 2
    assert re.findall(r"shared round=\d+ hash=\w+", founder.log)[-2] in server.log


def test_a_faulty_gpu_stops_and_status_and_doctor_give_cause_and_remedy(home, monkeypatch, shorten):
    fault = home.home / "nan"
    monkeypatch.setenv("TEST_NAN_FILE", str(fault))
    shorten("strategies.diloco.recovery.RETEST_S", 2.0)
    home.found("--strategy", "diloco", "--steps", "100000")
    home.start()
    home.until(lambda status: status.node.step > 20 and status.node.loss, "it does not train")
    fault.touch()
    stopped = home.until(lambda it: it.node.gpu_fault and "GPU" in "".join(it.warnings), "it trains on")
    assert "wrong loss for weights that are known to be good" in " ".join(home.call("status").out.split())
    (finding,) = (one for one in Client(home.control).checkup().findings if one.name == "training")
    assert (finding.state, "overclock" in finding.repair) == ("failure", True)
    fault.unlink()
    home.until(lambda status: status.node.step > stopped.node.step + 20, "it does not train again")
