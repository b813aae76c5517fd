"""The process that drafts a swarm for `start`, and is then the daemon's first trainer.

Drafting may load torch and a model's libraries. That takes seconds, and the daemon itself must not do it.
`first_trainer.py` is that process's side. It gets the words of `swarm create` as one line on stdin. If that
fails, it exits. Otherwise it writes `DONE` to stderr, and from then on its pipes are those of any trainer.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple, Self

from p2ptrain.cli.common.starting.first_trainer import DONE, line_of
from p2ptrain.daemon.processes import kill
from p2ptrain.daemon.training.trainer import start_trainer


class CommandResult(NamedTuple):
    """A command's exit code, and all that it has written."""

    code: int
    said: str


Run = Callable[[list[str]], CommandResult]


class Spare:
    """The daemon must run in `runner`, since the process's pipes belong to its loop."""

    def __init__(self) -> None:
        self.runner = asyncio.Runner()
        self._process: asyncio.subprocess.Process | None = None
        self._is_killed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.dismiss()
        self.runner.close()

    def run(self, words: list[str]) -> CommandResult:
        try:
            return self.runner.run(self._run(words))
        except BaseException:
            self.dismiss()  # before its draft is deleted
            raise

    async def _run(self, words: list[str]) -> CommandResult:
        process = self._process = await start_trainer("-m", "p2ptrain.cli.common.starting.first_trainer")
        if self._is_killed:
            kill(process)
        assert process.stdin is not None
        assert process.stderr is not None
        process.stdin.write(line_of(words))
        said = b""
        while DONE not in said and (more := await process.stderr.read(1 << 16)):
            said += more
        code = 0 if DONE in said else await process.wait() or 1
        return CommandResult(code, said.partition(DONE)[0].decode(errors="replace"))

    def take(self) -> asyncio.subprocess.Process | None:
        """Hand over the process, if there is one."""
        process, self._process = self._process, None
        return process

    def kill(self) -> None:
        """Any thread may call this, also while the process is still being started."""
        self._is_killed = True
        kill(self._process)

    def dismiss(self) -> None:
        kill(self._process)
        if (process := self.take()) is not None:
            self.runner.run(process.communicate())
