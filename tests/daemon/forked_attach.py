"""A fixture that forks the daemons of custom loops from a preloaded server. Import it to use it."""

import sys

import pytest

from lab.daemon.helpers import DAEMON_MODULES, STARTUP, fork_server
from p2ptrain.trainer.process import attach

LAUNCHER = f"""
import sys
sys.path.append({str(STARTUP)!r})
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
