"""A server for tests to pair with."""

import itertools
import os
import socket
import subprocess
import sys
from contextlib import suppress

import pytest

from lab.daemon.helpers import Home, fork, until
from p2ptrain.cli.common.starting.pair_server import is_waiting
from p2ptrain.home.home import Home as HomeFolder
from p2ptrain.home.swarms import PORT_FIRST

WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
PORTS_EACH = 250
_turns = itertools.count(os.getpid())


def own_port() -> int:
    """Return a free port above those that daemons draw. No other worker takes it before the server starts."""
    for turn in itertools.islice(_turns, PORTS_EACH):
        port = PORT_FIRST + 2**14 + WORKER % 16 * PORTS_EACH + turn % PORTS_EACH
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("", port))
            return port
    raise AssertionError("all of this worker's ports are taken")


class Server(Home):
    """A home with two free ports, since other tests may use the usual ones."""

    def prepare(self) -> Server:
        self.port, self.page_port = own_port(), own_port()
        self.place = f"127.0.0.1:{self.port}"
        self.ports = "--port", str(self.port), "--page-port", str(self.page_port)
        return self

    def wait_with(self, *words: str) -> None:
        with self._marked(), (self.home / "start.log").open("ab") as log:
            if sys.platform == "linux":
                self._process = fork(self.home, *words, out=log, err=log)
            else:
                command = sys.executable, "-m", "p2ptrain", "--home", self.home, *words
                self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        until(lambda: is_waiting(HomeFolder(self.home)) or self.refresh(), "the server does not start")


@pytest.fixture
def server(tmp_path):
    made = Server(tmp_path / "server").prepare()
    yield made
    made.end()
