"""Where frames come from: the daemon of a home, for as long as anybody looks, or a recording.

This computer's node as the terminal reaches it, running or not.
"""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

from msgspec import Struct

from p2ptrain.control.api import Frame
from p2ptrain.control.client import START, Client
from p2ptrain.control.live import watch
from p2ptrain.protocol.errors import ControlError

COMMAND_S = 60.0


class Node:
    """A home, and the daemon in it.

    Args:
        home: the folder of all its files.
        control: the file that says where its daemon listens.
    """

    def __init__(self, home: Path, control: Path) -> None:
        self.home = home
        self._control = control

    @property
    def client(self) -> Client:
        """The daemon that runs now.

        Raises:
            ControlError: none does.
        """
        return Client(self._control)

    def command(self, *words: str) -> str:
        """Run one command of p2ptrain in this home, and return its answer, or what it told people.

        Raises:
            ControlError: it failed; the message is its last words.
        """
        line = [sys.executable, "-m", "p2ptrain", "--home", str(self.home), *words]
        try:
            done = subprocess.run(
                line,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                encoding="utf-8",
                errors="replace",
                timeout=COMMAND_S,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise ControlError(f"`p2ptrain {words[0]}` did not run: {error}") from None
        if done.returncode and not done.stdout:
            raise ControlError(done.stderr.strip()[-500:] or f"`p2ptrain {words[0]}` failed")
        return done.stdout or done.stderr

    def log_end(self, lines: int) -> list[str]:
        """Return the last lines that the daemon wrote, for when it does not answer any more."""
        try:
            with (self.home / "daemon.log").open("rb") as file:
                file.seek(max(0, file.seek(0, 2) - 200 * lines))
                return file.read().decode(errors="replace").splitlines()[-lines:]
        except OSError:
            return []


AGAIN_S = 0.5
"""So long after a failure the daemon is looked for again."""

GAP_MAX_S = 5.0
"""Longer silences of a recording are shortened."""


class Silence(Struct, frozen=True):
    """No frames come: why, and what would help."""

    message: str
    repair: str


async def live(node: Node, every_s: float = 1.0) -> AsyncIterator[Frame | Silence]:
    """Return a frame every so many seconds, and silences while there is no daemon; without end."""
    while True:
        try:
            async for frame in watch(node.client.endpoint, every_s):
                yield frame
            yield Silence("the daemon has ended", START)
        except ControlError as error:
            yield Silence(error.message, error.hint)
        await asyncio.sleep(AGAIN_S)


async def play(frames: Iterable[Frame], speed: float = 1.0) -> AsyncIterator[Frame | Silence]:
    """Return the frames of a recording with the pauses between them; the last one stays."""
    before: Frame | None = None
    for frame in frames:
        if before is not None:
            await asyncio.sleep(min(GAP_MAX_S, max(0.0, frame.time - before.time)) / speed)
        before = frame
        yield frame
