"""Lets a daemon in the background have a `Spare`, which must be its own child.

The command starts the daemon's process early, and sends it two lines: the words for the spare, and later the
id of the swarm. The process answers the first with a `CommandResult`. Until the second, it touches nothing
in the home, and it exits as soon as the command closes the pipe.
"""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Self

import click

from p2ptrain.cli.common.starting.background import empty_log, launch, wait_for_daemon, write_to_log
from p2ptrain.cli.common.starting.first_trainer import line_of
from p2ptrain.cli.common.starting.spare import CommandResult, Spare
from p2ptrain.display import brevity
from p2ptrain.home.home import Home
from p2ptrain.trainer.process.messages import take_pipes


class Standby:
    """The command's side. `args` are those of the daemon's `start`, without a swarm."""

    def __init__(self, home: Home, args: list[str]) -> None:
        self._home, self._args = home, args
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._dismiss()

    @property
    def is_waiting(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def run(self, words: list[str]) -> CommandResult:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        process = self._process = launch(self._home, [*self._args, "--standby"], bufsize=0, **pipes)
        assert process.stdout is not None
        try:
            self._send([words, brevity.is_on()])
            with process.stdout:
                reply = process.stdout.readline()  # on Windows, Python's launcher keeps the pipe open
        except BaseException:
            self._dismiss()  # before the draft is deleted
            raise
        lost = "error: the daemon's process has ended\n  fix: `p2ptrain start` without -d shows why"
        return CommandResult(*json.loads(reply)) if reply else CommandResult(1, lost)

    def start(self, swarm: str) -> None:
        """Let the daemon begin, and wait until it replies."""
        empty_log(self._home)
        self._send(swarm)
        process, self._process = self._process, None
        assert process is not None
        assert process.stdin is not None
        process.stdin.close()
        wait_for_daemon(self._home, process)

    def _send(self, value: object) -> None:
        assert self._process is not None
        assert self._process.stdin is not None
        with suppress(OSError):  # the lack of a reply tells of it
            self._process.stdin.write(line_of(value))

    def _dismiss(self) -> None:
        if self._process is not None:
            with self._process:  # closes the pipes, and waits
                self._process = None


def stand_by(home: Home, spare: Spare) -> str:
    """The daemon's side. Return the swarm to start, or raise Exit."""
    reading, writing = take_pipes()

    def second_line() -> bytes:
        if not (line := reading.readline()):
            spare.kill()
        return line

    with reading, ThreadPoolExecutor(1) as thread:
        words, is_brief = json.loads(reading.readline())
        brevity.turn(on=is_brief)
        decision = thread.submit(second_line)
        with writing:
            writing.write(line_of(spare.run(words)))
        brevity.turn(on=False)
    if not decision.result():
        raise click.exceptions.Exit
    write_to_log(home)
    return str(json.loads(decision.result()))
