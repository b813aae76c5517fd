"""These tests use the same homes as the daemon's."""

import sys

import pytest

from lab.daemon.helpers import TRAINER_MODULE, fork_server
from lab.own_files import own_cache  # noqa: F401
from tests.daemon.conftest import forked_daemons, home, homes, short_timers  # noqa: F401


@pytest.fixture
def preloaded_trainers(monkeypatch):
    """Like `forked_trainers`. Importing transformers would take most of each test's time."""
    if sys.platform == "linux":
        monkeypatch.setenv("TEST_FORK_SERVER", fork_server(TRAINER_MODULE, "tests.released.libraries"))
