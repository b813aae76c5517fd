"""Fixtures that create homes and stop their daemons afterwards."""

import atexit
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from tests.daemon.helpers import Home

MakeHome = Callable[..., Home]


@pytest.fixture(autouse=True, scope="session")
def own_tasks() -> Iterator[None]:
    """Make the tasks in this folder importable, and hide the user's real home."""
    here = str(Path(__file__).parent)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", here, prepend=os.pathsep)
        patch.syspath_prepend(here)
        patch.delenv("P2PTRAIN_HOME", raising=False)
        yield


@pytest.fixture(scope="module")
def short_timers() -> Iterator[None]:
    """Shorten the waits of the daemons that a test module starts."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TEST_SHORT_TIMERS", "1")
        yield


@cache
def fork_server() -> str:
    """Start this process's fork server, and return its address."""
    folder = tempfile.mkdtemp()
    atexit.register(shutil.rmtree, folder)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(address := f"{folder}/socket")
        listener.listen()
        command = [sys.executable, "-m", "tests.daemon.startup.fork_server"]
        server = subprocess.Popen(command, stdin=listener, cwd=Path(__file__).parents[2])
    atexit.register(lambda: (server.kill(), server.wait()))
    return address


@pytest.fixture(scope="module")
def forked_trainers() -> Iterator[None]:
    """Start trainers quickly on Linux. `test_lifecycle.py` covers the usual start."""
    with pytest.MonkeyPatch.context() as patch:
        if sys.platform == "linux":
            patch.setenv("TEST_FORK_SERVER", fork_server())
        yield


@contextmanager
def homes_in(folder: Path) -> Iterator[MakeHome]:
    """Create homes, and kill their processes afterwards even if the test fails."""
    made: list[Home] = []

    def make(name: str = "home") -> Home:
        made.append(Home(folder / name))
        return made[-1]

    try:
        yield make
    finally:
        for home in made:
            home.end()


@pytest.fixture
def homes(tmp_path: Path) -> Iterator[MakeHome]:
    """Make homes: `homes("first")`."""
    with homes_in(tmp_path) as make:
        yield make


@pytest.fixture
def home(homes: MakeHome) -> Home:
    """A home without a swarm."""
    return homes()
