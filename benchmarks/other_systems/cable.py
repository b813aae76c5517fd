"""Links two network namespaces with the bandwidth and latency of a home connection.

Not every kernel can delay packets, so they pass through this process:
`python -m benchmarks.other_systems.cable NAMESPACE NAMESPACE --mbit 50 --ms 25`.
"""

import argparse
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

from lab.net.namespaces import inside

INTERFACE = "line"

TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_HEADER = 0x0001 | 0x1000
PACKET_BYTES_MAX = 65536
AT_ONCE = 64


class Direction:
    """One direction of the link. Packets that would queue for longer than `queue_s` are dropped."""

    def __init__(self, mbit: float, delay_s: float, queue_s: float) -> None:
        self._byte_s, self._delay_s, self._queue_s = 8e-6 / mbit, delay_s, queue_s
        self._free_at = 0.0
        self._under_way: deque[tuple[float, bytes]] = deque()

    def put(self, packet: bytes, now: float) -> None:
        begins = max(now, self._free_at)
        if begins - now <= self._queue_s:
            self._free_at = begins + len(packet) * self._byte_s
            self._under_way.append((self._free_at + self._delay_s, packet))

    def arrived(self, now: float) -> list[bytes]:
        """Remove and return the packets that have arrived."""
        packets = []
        while self._under_way and self._under_way[0][0] <= now:
            packets.append(self._under_way.popleft()[1])
        return packets

    @property
    def next_at(self) -> float:
        """When the next packet arrives."""
        return self._under_way[0][0] if self._under_way else float("inf")


def interface_in(namespace: str) -> int:
    """Create a TUN interface in the namespace and return its file descriptor."""
    with inside(namespace):
        end = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        import fcntl  # Windows lacks it, and tests import this module there

        fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH14x", INTERFACE.encode(), IFF_TUN_WITHOUT_HEADER))
    return end


def carry(ends: tuple[int, int], ways: tuple[Direction, Direction]) -> None:
    """Carry packets both ways, for ever."""
    first, second = ends
    routes = ((first, second, ways[0]), (second, first, ways[1]))
    while True:
        wait_s = min(way.next_at for way in ways) - time.monotonic()
        select.select(ends, (), (), None if wait_s == float("inf") else max(0.0, wait_s))
        for source, target, way in routes:
            for packet in _read(source):
                way.put(packet, time.monotonic())
            for packet in way.arrived(time.monotonic()):
                with suppress(OSError):  # its plug was pulled
                    os.write(target, packet)


def _read(end: int) -> list[bytes]:
    packets: list[bytes] = []
    try:
        while len(packets) < AT_ONCE:
            packets.append(os.read(end, PACKET_BYTES_MAX))
    except BlockingIOError:
        pass
    return packets


def main() -> None:
    """Print `ready`, then forward packets until killed."""
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("namespaces", nargs=2)
    options.add_argument("--mbit", type=float, default=50.0)
    options.add_argument("--ms", type=float, default=25.0, help="of latency, in each direction")
    chosen = options.parse_args()
    delay_s = chosen.ms / 1000
    first, second = (interface_in(namespace) for namespace in chosen.namespaces)
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    ways = [Direction(chosen.mbit, delay_s, queue_s=2 * delay_s) for _ in range(2)]
    carry((first, second), (ways[0], ways[1]))


if __name__ == "__main__":
    main()
