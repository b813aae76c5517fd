"""The stand-ins that child processes load are in force, and one that dies fails the test."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.daemon.helpers import ROOT
from tests.daemon.startup.stand_in import EXIT_CODE

WINDOWS_RULES = """
import asyncio, os, signal, socket, sys
from p2ptrain.net.channel import sockets

def refuses(error, action, *arguments):
    try:
        action(*arguments)
    except error:
        return True

folder, loop = os.environ["WINDOWS_FOLDER"], asyncio.new_event_loop()
with open(f"{folder}/open", "w") as file:
    assert refuses(PermissionError, os.remove, file.name)
    assert refuses(PermissionError, os.replace, file.name, f"{folder}/other")
os.remove(file.name)
assert refuses(NotImplementedError, loop.add_signal_handler, signal.SIGTERM, print)
assert not any(hasattr(socket, one) for one in ("TCP_USER_TIMEOUT", "TCP_NOTSENT_LOWAT", "SO_REUSEPORT"))
assert not sockets.CAN_SHARE
assert sys.executable == f"{folder}/python"
"""

PRINT_TIMER = "from p2ptrain.daemon.peers.contacts import SAVE_EVERY_S; print(SAVE_EVERY_S)"

IGNORES_A_DEAD_STAND_IN = """
import subprocess, sys
from tests.conftest import stand_in_failures, stand_ins_in_force

def test_it():
    subprocess.run([sys.executable, "-c", "import stand_in; stand_in.install('missing')"])
"""


def python(*args: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)


@pytest.fixture
def windows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WINDOWS_FOLDER", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("windows")), prepend=os.pathsep)


@pytest.mark.skipif(sys.platform != "linux", reason="the stand-in reads /proc")
@pytest.mark.usefixtures("windows")
def test_the_rules_of_windows_and_the_short_timers_apply_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TEST_SHORT_TIMERS", "1")
    done = python("-c", WINDOWS_RULES + PRINT_TIMER, "start")
    assert (done.returncode, done.stdout) == (0, "0.1\n"), done.stderr


def test_every_child_process_takes_the_shortcuts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TEST_SHORT_TIMERS", "1")
    assert python("-c", PRINT_TIMER, "start").stdout == "0.1\n"


@pytest.mark.usefixtures("windows")
def test_a_stand_in_that_dies_ends_its_process(
    stand_in_failures: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("WINDOWS_FOLDER")
    done = python("-c", "print('unrestricted')")
    assert (done.returncode, done.stdout) == (EXIT_CODE, "")
    assert "WINDOWS_FOLDER" in stand_in_failures.read_text()
    stand_in_failures.unlink()


def test_it_fails_even_a_test_that_ignores_the_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_it.py").write_text(IGNORES_A_DEAD_STAND_IN)
    done = python("-m", "pytest", "--basetemp", tmp_path / "base", tmp_path)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert "the stand-in `missing` is not in force" in done.stdout
