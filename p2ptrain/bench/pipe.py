"""Runs a baseline in a process of its own."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator, Sequence
from threading import Timer
from typing import BinaryIO, cast

import msgspec

from p2ptrain.bench.interrupts import deferred_interrupts
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.trainer.process import messages


class Failure(msgspec.Struct, frozen=True):
    """Sent in place of any message. No other has a field of this name."""

    failure: str


class BaselinePipe:
    """Either end of the connection to a process that trains a baseline."""

    def __init__(self, reading: BinaryIO, writing: BinaryIO) -> None:
        self._reading, self._writing = reading, writing

    @classmethod
    def start(
        cls, stack: contextlib.ExitStack, arguments: Sequence[str], limit_s: float | None = None
    ) -> BaselinePipe:
        """Start Python with these arguments. It does not see Ctrl+C; `stack` or `limit_s` kills it."""
        with deferred_interrupts():
            process = subprocess.Popen(
                [sys.executable, *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=True,
            )
            stack.enter_context(process)
            stack.callback(process.wait)  # after Ctrl+C, `Popen` itself waits only a quarter of a second
            stack.callback(process.kill)
            if limit_s is not None:
                (timer := Timer(limit_s, process.kill)).start()
                stack.callback(timer.cancel)
        return cls(cast(BinaryIO, process.stdout), cast(BinaryIO, process.stdin))

    def send(self, value: object) -> None:
        self._writing.write(messages.frame(value))
        self._writing.flush()

    def fail(self, reason: str) -> None:
        """Make the other end raise P2PTrainError."""
        self.send(Failure(reason))

    def each[T](self, kind: type[T]) -> Iterator[T]:
        """Yield messages until the other end is gone."""
        while (body := messages.read_body(self._reading)) is not None:
            with contextlib.suppress(msgspec.ValidationError):
                raise P2PTrainError(msgspec.msgpack.decode(body, type=Failure).failure)
            yield msgspec.msgpack.decode(body, type=kind)

    def receive[T](self, kind: type[T]) -> T:
        """Return the next message. Raise P2PTrainError if the other end is gone."""
        if (message := next(self.each(kind), None)) is None:
            raise P2PTrainError("training the baseline failed, so there is nothing to compare with")
        return message
