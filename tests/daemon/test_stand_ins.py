"""The stand-ins that child processes load are in force, and one that dies fails the test."""

import subprocess
import sys
from pathlib import Path

import pytest

from lab.daemon.helpers import ROOT
from lab.daemon.startup.stand_in import EXIT_CODE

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


def test_every_child_process_takes_the_shortcuts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TEST_SHORT_TIMERS", "1")
    assert python("-c", PRINT_TIMER, "start").stdout == "0.1\n"


def test_a_stand_in_that_dies_ends_its_process(stand_in_failures: Path) -> None:
    done = python("-c", "import stand_in; stand_in.install('missing'); print('unrestricted')")
    assert (done.returncode, done.stdout) == (EXIT_CODE, "")
    assert "missing" in stand_in_failures.read_text()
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
