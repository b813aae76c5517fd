"""Runs real daemons behind the routers of the NAT lab."""

import asyncio
import contextlib
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from click.testing import CliRunner

from p2ptrain.cli.main import cli
from p2ptrain.control.api import InviteCommand, Status
from p2ptrain.control.client import Client
from p2ptrain.protocol.errors import ControlError
from tests.net.nat_lab import Home

PATIENCE_S = 90.0
POLL_S = 0.2

T = TypeVar("T")

CONFIG = """\
[network]
lan = false
[training]
device = "cpu"
[limits]
threads = 1
duty = "20%"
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
        self._process: asyncio.subprocess.Process | None = None

    def create_swarm(self) -> None:
        """Create a swarm in this process, which needs no network and saves an import of torch."""
        words = ["swarm", "create", "--task", "digits", "--name", "homes", "--seed", "1"]
        result = CliRunner().invoke(cli, ["--home", str(self.folder), *words], catch_exceptions=False)
        assert result.exit_code == 0, result.output

    async def invite(self) -> str:
        return (await self._request(lambda client: client.invite(InviteCommand()))).invite

    async def command(self, *words: str) -> str:
        """Run a command that must succeed, and return its output."""
        return await self.home.run(*self._argv(*words), timeout_s=PATIENCE_S)

    async def start(self, *words: str) -> None:
        """Start a long-running command, with its output in `log`."""
        into_file = 'exec "$@" >>"$0" 2>&1'
        output = str(self.folder / "start.log")
        self._process = await self.home.start("sh", "-c", into_file, output, *self._argv(*words))

    async def stop(self) -> None:
        """Stop the daemon cleanly."""
        assert self._process is not None
        await self._request(Client.stop)
        await self._process.wait()

    async def kill(self) -> None:
        assert self._process is not None
        self._process.kill()
        await self._process.wait()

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

    async def _request(self, send: Callable[[Client], T]) -> T:
        """Call the control API from inside the daemon's network namespace."""

        async def inside() -> T:
            return send(Client(self.folder / "control.json"))

        return await self.home.call(inside())

    def _argv(self, *words: str) -> tuple[str, ...]:
        return (sys.executable, "-m", "p2ptrain", "--home", str(self.folder), *words)
