"""The first `start`, in real terminals on two computers of one network."""

import os
import shlex
import sys

import pytest

from lab.daemon.helpers import MARK
from p2ptrain.home.swarms import Swarms
from tests.daemon.lan import hosts, needs_root  # noqa: F401
from tests.terminal import Terminal

pytestmark = needs_root

CODE = r"(\d{3} \d{3})"
CTRL_C = "\x03"


@pytest.fixture
def founder(hosts):  # noqa: F811
    return hosts[0]


@pytest.fixture
def guest(hosts):  # noqa: F811
    return hosts[1]


@pytest.fixture
def start():
    """Run `start` in a terminal, as a job of a shell. It is paused, which saves loading torch."""
    opened = []

    def run(host, rest=""):
        words = [sys.executable, "-m", "p2ptrain", "--home", str(host.home), "start", "--paused"]
        shell = ["ip", "netns", "exec", host.namespace, "bash", "-mc", f"{shlex.join(words)} {rest}"]
        opened.append(Terminal(shell, env=os.environ | {MARK: str(host.home)}))
        return opened[-1]

    yield run
    for terminal in opened:
        terminal.close()


def begin(terminal, name="kitchen", visible="y"):
    terminal.answer("Your choice [3]")
    terminal.answer("Name of the swarm", name)
    terminal.answer("Make it visible?", visible)
    terminal.expect(f"in the swarm `?{name}")


def swarms_of(host):
    return Swarms(host.home / "swarms").all()


def has_partner(status):
    return [one.connected for one in status.node.peers] == [True]


def test_two_starts_and_a_comparison_of_the_code_end_in_one_swarm(founder, guest, start):
    first = start(founder)
    begin(first)
    founder.until(lambda status: "shown to everyone" in status.lan, "it is not visible")
    second = start(guest)
    second.expect("`kitchen` at 10.77.0.1")
    second.answer("Your choice [1]")
    code = second.expect(f"your code is  {CODE}")[1]
    assert not founder.folder.has_others()
    first.answer(f"Does its screen show {code}", "y")
    second.answer("Join?")
    assert guest.until(has_partner, "they do not connect").swarm.id == founder.folder.swarm.hex()
    assert len(swarms_of(guest)) == 1
    assert not guest.folder.visible
    first.type(CTRL_C)
    assert first.process.wait(60) == 0
    assert "Your choice" not in start(founder).expect("started as").string


def test_only_a_yes_to_the_question_admits(founder, guest, start):
    second = start(guest)
    second.answer("Your choice [3]", "1")
    first = start(founder)
    begin(first)
    first.type("y\n")  # before anybody has asked
    second.answer("Which swarm")
    first.answer("Does its screen show")
    second.expect("its owner said no")

    second.answer("Your choice [1]")
    first.expect("Does its screen show")
    second.type(CTRL_C)
    second.process.wait(60)
    first.expect("is no longer waiting")
    assert not founder.folder.has_others()
    assert swarms_of(guest) == []


def test_of_two_who_begin_together_the_later_is_offered_the_others_swarm(founder, guest, start):
    first, second = start(founder), start(guest)
    second.answer("Your choice [3]")
    second.answer("Name of the swarm")
    begin(first)
    founder.until(lambda status: "shown to everyone" in status.lan, "it is not visible")
    second.answer("Make it visible?")
    second.answer("`kitchen` has just begun nearby")
    first.answer("Does its screen show", "yes")
    second.answer("Join?", "n")
    second.expect("nothing was done")
    assert swarms_of(guest) == []


def test_a_hidden_swarm_is_not_offered_and_is_joined_by_a_pasted_message(founder, guest, start):
    first = start(founder, "-d")
    first.answer("Your choice [3]")
    first.answer("Name of the swarm", "x" * 41)
    first.expect("too long")
    first.answer("Name of the swarm", "Küche 2")
    first.answer("Make it visible?", "n")
    first.expect("swarm visible")
    founder.until(lambda status: status.lan.startswith("announced"), "it does not start")
    second = start(guest, "-d")
    second.expect("none is visible")
    second.answer("Your choice", "2")
    second.answer("Paste the invite", "hello\n")
    second.expect("not a p2ptrain invite")
    second.answer("Your choice", "2")
    second.answer("Paste the invite", founder.call("invite", "--message").out)
    second.answer("Join?")
    assert guest.until(has_partner, "they do not connect").swarm.name == "Küche 2"


@pytest.mark.parametrize("rest", ["< /dev/null", "| cat", "& wait", "--yes", "--task digits", "--name mine"])
def test_a_program_is_asked_nothing_and_announces_nothing(founder, start, rest):
    terminal = start(founder, f"-d {rest}")
    terminal.expect("`p2ptrain swarm visible` on one, `p2ptrain join` on the other")
    terminal.expect("started, pid")
    assert not founder.folder.visible
