"""The ways in which a system or a terminal asks the daemon to stop."""

import asyncio
import math
import signal
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial

from p2ptrain.protocol.types import Seconds


def listening(
    interrupt: Callable[[], None], leave: Callable[[Seconds], None]
) -> AbstractContextManager[None]:
    """Call back in the running loop. Windows waits for the end of the block before it logs the user off.

    Args:
        interrupt: for Ctrl+C and SIGTERM.
        leave: for the end of the terminal or the login, with the time for a hand-over. It can come twice.
    """
    loop = asyncio.get_running_loop()
    if sys.platform == "win32":
        from p2ptrain.daemon.windows_session import Session

        soon = loop.call_soon_threadsafe
        return Session(partial(soon, interrupt), partial(soon, leave))
    with suppress(NotImplementedError):  # not every event loop has signals
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, interrupt)
        if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:  # `nohup` ignores it
            loop.add_signal_handler(signal.SIGHUP, leave, math.inf)
    return nullcontext()
