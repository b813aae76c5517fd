"""A fixture that forks the daemons of custom loops from a preloaded server. Import it to use it."""

import sys
from pathlib import Path

import pytest

from p2ptrain.trainer.process import attach
from tests.daemon.helpers import DAEMON_MODULES, fork_server

LAUNCHER = f"""
import sys
sys.path.append({str(Path(__file__).with_name("startup"))!r})
from fork_server import launch
del sys.orig_argv[1:4]  # leaves `python -m MODULE`
launch(sys.argv[1])
"""


@pytest.fixture(autouse=True)
def forked_attach(request, monkeypatch):
    if sys.platform == "linux" and "usual_start" not in request.fixturenames:
        arguments = "-c", LAUNCHER, fork_server(*DAEMON_MODULES), *attach.DAEMON_ARGUMENTS
        monkeypatch.setattr(attach, "DAEMON_ARGUMENTS", arguments)


@pytest.fixture
def usual_start():
    """Opt out, for tests of the daemon's process itself."""
