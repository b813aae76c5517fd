"""The rules of Windows, applied to the process that imports this module.

Its `python` starts the real one as a child; a file that is open or mapped cannot be replaced or deleted; TCP
has no user timeout; ports cannot be shared; the event loop has no signal handlers.
"""

import asyncio
import contextlib
import os
import socket
import sys
from pathlib import Path

assert "p2ptrain" not in sys.modules, "p2ptrain has already seen the real system"

FOLDER = Path(os.environ["WINDOWS_FOLDER"])
sys.executable = str(FOLDER / "python")

for option in ("TCP_USER_TIMEOUT", "TCP_NOTSENT_LOWAT", "SO_REUSEPORT"):
    vars(socket).pop(option, None)  # some builds of Python lack one already
asyncio.SelectorEventLoop.add_signal_handler = asyncio.AbstractEventLoop.add_signal_handler


def is_open(path):
    for one in FOLDER.glob("*.pid"):
        process = Path("/proc", one.stem)
        with contextlib.suppress(OSError):
            opened = map(os.path.realpath, (process / "fd").iterdir())
            if path in opened or f"{path}\n" in (process / "maps").read_text():
                return True
    return False


def refuse_shared(event, arguments):
    for name in arguments[: {"os.rename": 2, "os.remove": 1}.get(event, 0)]:
        path = os.path.abspath(os.fsdecode(name))
        if path.startswith(str(FOLDER)) and not path.endswith(".lock") and is_open(path):
            raise PermissionError(13, "it is being used by another process", path)


sys.addaudithook(refuse_shared)
(FOLDER / f"{os.getpid()}.pid").touch()  # last, so that it shows a test that all rules are in force
