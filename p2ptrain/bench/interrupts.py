"""Delays Ctrl+C and SIGTERM while a child process starts."""

import contextlib
import signal
import threading
from collections.abc import Iterator


@contextlib.contextmanager
def deferred_interrupts() -> Iterator[None]:
    """Handle Ctrl+C and SIGTERM only when the block ends.

    An interrupt inside `Popen` loses the handle of a child that already runs, so nobody could stop it.
    """
    received: list[int] = []
    try:
        with contextlib.ExitStack() as stack:
            if threading.current_thread() is threading.main_thread():  # no other thread is interrupted
                for number in (signal.SIGINT, signal.SIGTERM):
                    previous = signal.signal(number, lambda caught, _: received.append(caught))
                    stack.callback(signal.signal, number, previous)
            yield
    finally:
        if received:
            signal.raise_signal(received[0])
