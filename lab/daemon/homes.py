"""Runs real daemons behind the routers of the NAT lab."""

import asyncio
import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from lab.daemon.helpers import fork, run_inside, wait_for_link
from lab.net.nat_lab import Home
from p2ptrain.cli.main import cli
from p2ptrain.control.api import InviteCommand, Status
from p2ptrain.control.client import Client
from p2ptrain.protocol.errors import ControlError

PATIENCE_S = 90.0
POLL_S = 0.2


CONFIG = """\
[network]
lan = false
[training]
device = "cpu"
[limits]
threads = 1
duty = "10%"
[when]
on_battery = true
"""


class Daemon:
    """A daemon in one home network of the lab."""

    def __init__(self, home: Home, folder: Path) -> None:
        self.home = home
        self.folder = folder / home.name
        self.folder.mkdir()
        (self.folder / "config.toml").write_text(CONFIG)
        self._process: Any = None
        wait_for_link(home.name)

    def create_swarm(self) -> None:
        """Create a swarm in this process, which needs no network and saves an import of torch."""
        words = ["swarm", "create", "--task", "digits", "--name", "homes", "--seed", "1"]
        result = CliRunner().invoke(cli, ["--home", str(self.folder), *words], catch_exceptions=False)
        assert result.exit_code == 0, result.output

    async def invite(self) -> str:
        return (await self._request(lambda client: client.invite(InviteCommand()))).invite

    async def command(self, *words: str) -> str:
        """Run a command that must succeed, and return its output."""
        outcome = await asyncio.to_thread(run_inside, self.home.name, self.folder, *words)
        assert outcome.code == 0, outcome.err
        return outcome.out

    async def start(self, *words: str) -> None:
        """Start a long-running command, with its output in `log`. It is killed when the lab closes."""
        with (self.folder / "start.log").open("ab") as log:
            self._process = fork(self.folder, *words, out=log, err=log, namespace=self.home.name)

    async def stop(self) -> None:
        """Stop the daemon cleanly."""
        await self._request(Client.stop)
        await asyncio.to_thread(self._process.wait, PATIENCE_S)

    async def kill(self) -> None:
        self._process.kill()
        self._process.wait(PATIENCE_S)

    async def status(self) -> Status | None:
        """Return the status, or None if the daemon does not reply."""
        with contextlib.suppress(ControlError):
            return await self._request(Client.status)
        return None

    async def until(self, condition: Callable[[Status], object], what: str) -> Status:
        """Return the first status that meets the condition; fail with `what` on timeout."""
        ends = time.monotonic() + PATIENCE_S
        while True:
            status = await self.status()
            if status is not None and condition(status):
                return status
            assert time.monotonic() < ends, f"{self.home.name}: {what}\n{self.log}"
            await asyncio.sleep(POLL_S)

    @property
    def log(self) -> str:
        return (self.folder / "start.log").read_text()

    async def _request[T](self, send: Callable[[Client], T]) -> T:
        """Call the control API from inside the daemon's network namespace."""

        async def inside() -> T:
            return send(Client(self.folder / "control.json"))

        return await self.home.call(inside())
