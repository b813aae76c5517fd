"""Fixtures that create homes and stop their daemons afterwards."""

import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from lab.daemon.helpers import TRAINER_MODULE, Home, fork_server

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


@pytest.fixture
def shorten(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Shorten a wait that a test would only sit out, in the daemons or trainers that it starts later."""
    waits = []

    def add(constant: str, seconds: float, *, in_trainer: bool = False) -> None:
        program = "p2ptrain.trainer.process.worker" if in_trainer else "p2ptrain"
        waits.append([program, *constant.rsplit(".", 1), seconds])
        monkeypatch.setenv("TEST_WAITS", json.dumps(waits))

    return add


@pytest.fixture(scope="module")
def slow_steps() -> Iterator[None]:
    """Save CPU time in modules whose daemons keep training `PACED` while the tests wait for other things."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TEST_STEP_S", "0.025")
        yield


@pytest.fixture(scope="module")
def forked_trainers() -> Iterator[None]:
    """Start trainers and torch probes quickly on Linux. `test_lifecycle.py` covers the usual start."""
    with pytest.MonkeyPatch.context() as patch:
        if sys.platform == "linux":
            patch.setenv("TEST_FORK_SERVER", fork_server(TRAINER_MODULE))
        yield


@pytest.fixture(autouse=True, scope="module")
def forked_daemons() -> Iterator[None]:
    """Make `Home.start` quick on Linux. `start -d` and the demo cover the usual start."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Home, "is_forked", sys.platform == "linux")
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
