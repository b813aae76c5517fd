"""In a terminal of 80 columns, everyday commands print what the user needs next. Pipes get everything."""

import os
import re
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lab.daemon.helpers import MARK
from p2ptrain.display import brevity
from tests.cli.computers import TEXT, succeeds, write_letters
from tests.systems import only_linux_has
from tests.terminal import Terminal

WIDTH = 80

needs_terminals = only_linux_has("pseudo-terminals")


@pytest.fixture
def typed():
    opened = []

    def run(home, *words):
        command = sys.executable, "-m", "p2ptrain", "--home", home.home, *words
        opened.append(Terminal(command, WIDTH, env=os.environ | {MARK: str(home.home), "TERM": "xterm"}))
        return opened[-1]

    yield run
    for terminal in opened:
        terminal.close()


def screen(terminal, until):
    """Return the lines that stay on the screen before the one with a text."""
    found = terminal.expect(until)
    before = found.string[: found.start()]
    lines = [one.rpartition("\r")[2] for one in before.split("\r\n")[:-1]]
    assert max(map(len, lines)) <= WIDTH, lines
    return lines


def words(lines):
    return " ".join(" ".join(lines).split())


@needs_terminals
def test_the_first_command_and_status(pc, typed):
    shown = screen(typed(pc, "start", "--task", "text", "--data", "python-docs"), "training on CPU")
    assert len(shown) < 10, shown
    for fact in ("a language model with", "time about", "p2ptrain top", "p2ptrain invite"):
        assert fact in words(shown)
    pc.until(lambda status: status.node.loss is not None, "it does not train", 240)
    status = screen(typed(pc, "status"), "--verbose")
    assert len(status) < 8, status
    assert words(status).count("loss") == 1
    assert "LAN" in succeeds(pc, "status").out
    assert typed(pc, "status", "--verbose").expect("LAN")


@needs_terminals
def test_the_questions_of_the_founder_and_a_friend(pc, homes, typed, tmp_path):
    ours, theirs = write_letters(tmp_path / "a.txt"), write_letters(tmp_path / "b.txt", 1)
    founder = typed(
        pc, "start", "-d", "--paused", *TEXT[:-1], "--data", ours, "--people=3", "--server=127.0.0.1"
    )
    shown = screen(founder, "Publish")
    assert len(shown) <= 15, shown
    for fact in ("each member sends", "of RAM", "IP addresses", "recite", "replaced 20 e-mail addresses"):
        assert words(shown).count(fact) >= 1, fact
    assert words(shown).count("replaced") == 1
    founder.type("y\n")
    founder.expect("published")
    assert pc.call("publish", "--open", "--yes").code == 0

    friend = typed(homes("friend"), "join", pc.invite(), "--data", theirs)
    shown = screen(friend, "Join")
    assert len(shown) <= 15, shown
    for fact in (
        "traffic",
        "of disk",
        "your IP address",
        "may join",
        "recite",
        "replaced 20 e-mail addresses",
    ):
        assert fact in words(shown), fact


@given(
    st.lists(st.text("abc,.", min_size=1, max_size=12), min_size=1, max_size=40),
    st.sampled_from(["", "  label   "]),
)
def test_wrapping_keeps_every_word_and_every_command(parts, label):
    command = "`p2ptrain config set when.keep_awake false`"
    line = f"{label}{' '.join(parts)} {command} then: p2ptrain start --data {'x' * 70} -d"
    rows = brevity.wrapped(line, WIDTH).split("\n")
    assert " ".join(rows).split() == line.split()
    assert any(command in row for row in rows)
    assert re.search(r"p2ptrain start --data x+ -d$", rows[-1])
    assert all(len(row) <= WIDTH for row in rows[:-1])
    assert all(row.startswith(" " * len(label)) for row in rows[1:])
