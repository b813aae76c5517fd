"""Measures the terminal UI's CPU and memory use: `python -m benchmarks.daemons.top_cost`.

It runs in a real 120 x 36 terminal and shows one synthetic frame per second, of a run in its second week.
"""

import fcntl
import os
import pty
import struct
import sys
import tempfile
import termios
import threading
import time
from pathlib import Path

import msgspec
import psutil

from benchmarks.store import store
from tests.tui.made import fortnight

SETTLES_S = 8.0
MEASURED_S = 20.0
SCREENS = {"overview": b"1", "peers": b"2", "network": b"4"}


def main() -> None:
    """Write a row for each number of peers and each screen."""
    for peers in (11, 200):
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder) / "made.jsonl"
            seconds = int(SETTLES_S + MEASURED_S) + 5
            path.write_bytes(b"".join(msgspec.json.encode(one) + b"\n" for one in fortnight(peers, seconds)))
            for screen, key in SCREENS.items():
                cpu, memory, opens_s = measure(path, key)
                store(
                    {
                        "peers": peers,
                        "screen": screen,
                        "cores": cpu,
                        "memory_mb": memory / 1e6,
                        "opens_s": opens_s,
                    }
                )


def measure(path: Path, key: bytes) -> tuple[float, int, float]:
    """Return the share of a core, the resident bytes, and the seconds until the run is on the screen."""
    began = time.perf_counter()
    pid, terminal = pty.fork()
    if pid == 0:
        os.environ |= {"TERM": "xterm-256color", "COLORTERM": "truecolor"}
        os.execv(sys.executable, [sys.executable, "-m", "p2ptrain", "top", "--recorded", str(path)])
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 36, 120, 0, 0))
    shown = b""
    while b"down from" not in shown:
        shown += os.read(terminal, 65536)
    opens_s = time.perf_counter() - began
    threading.Thread(target=_swallow, args=(terminal,), daemon=True).start()
    time.sleep(SETTLES_S / 2)
    os.write(terminal, key)
    time.sleep(SETTLES_S / 2)
    process = psutil.Process(pid)
    before = sum(process.cpu_times()[:2])
    time.sleep(MEASURED_S)
    share, memory = (sum(process.cpu_times()[:2]) - before) / MEASURED_S, process.memory_info().rss
    os.write(terminal, b"q")
    os.waitpid(pid, 0)
    return share, memory, opens_s


def _swallow(terminal: int) -> None:
    """Discard the terminal's output."""
    while True:
        try:
            os.read(terminal, 65536)
        except OSError:
            return


if __name__ == "__main__":
    main()
