"""Two network namespaces joined by an emulated home connection."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import NamedTuple

from benchmarks.other_systems.cable import INTERFACE
from lab.net.namespaces import Computer, remove_left_behind

ADDRESSES = ("5.5.5.1", "5.5.5.2")
PREFIX = "p2pt-beside"


class Pair(NamedTuple):
    """Both computers; their addresses are `ADDRESSES`."""

    first: Computer
    second: Computer

    @property
    def sent(self) -> int:
        """Bytes sent by the first computer, including packet headers."""
        return int(self.first.now("cat", f"/sys/class/net/{INTERFACE}/statistics/tx_bytes"))


@asynccontextmanager
async def pair(mbit: float, ms: float) -> AsyncIterator[Pair]:
    """Connect two new computers by a symmetric link."""
    remove_left_behind(PREFIX)
    async with AsyncExitStack() as ends:
        names = [f"{PREFIX}-{os.getpid()}-{number}" for number in range(2)]
        computers = Pair(*map(Computer, names))
        for computer in computers:
            ends.push_async_callback(computer.end)
        words = ("-m", "benchmarks.other_systems.cable", *names, "--mbit", str(mbit), "--ms", str(ms))
        line = await asyncio.create_subprocess_exec(sys.executable, *words, stdout=-1)
        ends.push_async_callback(line.wait)
        ends.callback(line.kill)
        assert line.stdout is not None
        assert await line.stdout.readline(), "the emulated link did not start"
        for computer, address in zip(computers, ADDRESSES, strict=True):
            computer.ip(f"address add {address}/24 dev {INTERFACE}", f"link set {INTERFACE} up")
        yield computers
