"""Fixtures that create homes and stop their daemons afterwards."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.daemon.helpers import Home

MakeHome = Callable[..., Home]


@pytest.fixture(autouse=True, scope="session")
def own_tasks() -> Iterator[None]:
    """Make the tasks in this folder importable, and hide the user's real home."""
    here = str(Path(__file__).parent)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", here)
        patch.syspath_prepend(here)
        patch.delenv("P2PTRAIN_HOME", raising=False)
        yield


@pytest.fixture(scope="module")
def short_timers() -> Iterator[None]:
    """Shorten the waits of the daemons that a test module starts."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(__file__).with_name("short_timers")), prepend=os.pathsep)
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
