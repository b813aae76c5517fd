"""The status line, in a terminal and in a file."""

import os
import socket
import subprocess
import sys
from io import StringIO

import msgspec
import pytest

from lab.daemon.helpers import Home
from p2ptrain.cli.common.progress import ERASE, StatusLine
from p2ptrain.control.api import Endpoint

WITH_SHORT_TIMEOUT = """
import socket
from p2ptrain.cli.main import main
connect = socket.create_connection
socket.create_connection = lambda address, *_: connect(address, 2.0)
main()
"""


class Terminal(StringIO):
    def isatty(self) -> bool:
        return True


class PolledLine:
    """A status line that is polled in virtual time."""

    def __init__(self, stream: StringIO) -> None:
        self.now, self.stream, self.is_quiet = 100.0, stream, False
        self.line = StatusLine(stream, lambda: self.is_quiet, lambda: "p2ptrain try", lambda: self.now)

    def wait(self, seconds: float) -> str:
        """Let time pass; return all that was written."""
        self.stream.seek(0)
        self.stream.truncate()
        for _ in range(round(4 * seconds)):
            self.now += 0.25
            self.line.tick()
        return self.stream.getvalue().replace("\x1b[?7l", "").replace("\x1b[?7h", "")


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> PolledLine:
    monkeypatch.setenv("TERM", "xterm")
    return PolledLine(Terminal())


def test_a_terminal_is_never_silent_for_two_seconds(terminal: PolledLine) -> None:
    assert terminal.wait(0.75) == ""
    assert terminal.wait(1) == f"{ERASE}p2ptrain try … 1 s"
    assert terminal.wait(2) == f"{ERASE}p2ptrain try … 2 s{ERASE}p2ptrain try … 3 s"
    training = terminal.line.push("training")
    assert terminal.wait(1) == f"{ERASE}training … 0 s{ERASE}training … 1 s"
    training.what = "step 7"
    assert terminal.wait(0.25) == f"{ERASE}step 7 … 1 s"
    training.what = 100 * "."
    assert terminal.wait(0.25) == f"{ERASE}{71 * '.'} … 1 s"
    terminal.line.pop(training)
    assert terminal.wait(0.25) == f"{ERASE}p2ptrain try … 5 s"


def test_the_line_is_erased_before_other_output(terminal: PolledLine) -> None:
    terminal.wait(2)
    terminal.line.write_through(terminal.stream, "Join? ")
    assert terminal.stream.getvalue().endswith(f"{ERASE}Join? ")
    assert terminal.wait(60) == ""
    terminal.line.write_through(terminal.stream, "joined\n")
    assert terminal.wait(0.75) == ""
    assert terminal.wait(0.25) != ""
    screen = terminal.line.push("")
    assert terminal.stream.getvalue().endswith(ERASE)
    assert terminal.wait(60) == ""
    terminal.line.pop(screen)
    assert terminal.wait(2) != ""


def test_a_file_gets_a_plain_line_now_and_then() -> None:
    file = PolledLine(StringIO())
    assert file.wait(9.75) == ""
    assert file.wait(20) == "p2ptrain try … 10 s\np2ptrain try … 20 s\n"


def test_a_terminal_that_cannot_erase_is_treated_like_a_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "dumb")
    assert PolledLine(Terminal()).wait(10) == "p2ptrain try … 10 s\n"


def test_quiet_hides_the_line(terminal: PolledLine) -> None:
    terminal.is_quiet = True
    assert terminal.wait(60) == ""


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no pseudo-terminals for Python")
def test_the_line_appears_while_the_daemon_hangs(home: Home) -> None:
    ours, theirs = os.openpty()
    with socket.create_server(("127.0.0.1", 0)) as daemon:  # accepts connections but never replies
        port = daemon.getsockname()[1]
        endpoint = Endpoint(os.getpid(), port, token="", version="", started_at="", started_by="")
        home.control.write_bytes(msgspec.json.encode(endpoint))
        command = subprocess.Popen(
            [sys.executable, "-c", WITH_SHORT_TIMEOUT, "--home", str(home.home), "status"],
            env={**os.environ, "TERM": "xterm"},
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
        )
        os.close(theirs)
        outcome = b""
        while b"fix:" not in outcome:
            outcome += os.read(ours, 4096)
        os.close(ours)
        assert command.wait() == 5
    assert "p2ptrain status … " in outcome.decode()
    assert outcome.decode().rpartition(ERASE)[2].startswith("error: ")
