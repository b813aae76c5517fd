"""Lines with a rate, a delay, a buffer and loss, for the homes of the lab. `line.c` carries the frames."""

import contextlib
import os
import struct
import subprocess
from pathlib import Path
from typing import NamedTuple

from lab.net.namespaces import TIMEOUT_S, Computer, inside

SOURCE = Path(__file__).with_name("line.c")

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000


class Line(NamedTuple):
    """A home's line. The round trip between two homes is the sum of theirs.

    loss: the chance that a packet is lost, in each direction.
    largest: larger IP packets vanish without a message.
    """

    trip_ms: float = 30.0
    loss: float = 0.0
    up_mbit: float = 20.0
    down_mbit: float = 100.0
    buffer_ms: float = 300.0
    largest: int = 1500


def build(folder: Path) -> Path:
    """Compile the program that carries a line."""
    program = folder / "line"
    subprocess.run(["cc", "-O2", "-o", program, SOURCE], check=True)
    return program


class Cable:
    """Joins a new device in one computer to a new device in the internet, by a line."""

    def __init__(
        self, program: Path, home: tuple[Computer, str], internet: tuple[Computer, str], line: Line, seed: int
    ) -> None:
        ends = _tap(*home), _tap(*internet)
        words = [program, *map(str, ends), str(seed)]
        self._process = subprocess.Popen(words, stdin=subprocess.PIPE, pass_fds=ends, text=True)
        for end in ends:
            os.close(end)
        with contextlib.suppress(OSError):  # otherwise a busy processor adds to the delay
            os.sched_setscheduler(self._process.pid, os.SCHED_FIFO, os.sched_param(1))
        self.change(line)

    def change(self, line: Line) -> None:
        """Give the line other properties, also while it is in use."""
        rates = 125_000 * line.up_mbit, 125_000 * line.down_mbit
        times = line.trip_ms / 1000, line.buffer_ms / 1000
        print(*rates, *times, line.loss, line.largest, file=self._process.stdin, flush=True)

    def close(self) -> None:
        self._process.kill()
        self._process.communicate(timeout=TIMEOUT_S)


def _tap(computer: Computer, name: str) -> int:
    import fcntl  # Windows has none, and imports the lab only to skip its tests

    with inside(computer.name):
        descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    computer.ip(f"link set {name} txqueuelen 10000")  # only the line's buffer may drop packets
    return descriptor
