"""Cutting connections and detecting dead ones, on both event loops."""

import asyncio
import os
import shutil
import sys

import pytest

from lab.net.namespaces import Computer
from p2ptrain.net.channel import sockets
from p2ptrain.net.channel.sockets import cut

pytestmark = pytest.mark.asyncio(loop_factories=("asyncio", "uvloop"))


async def test_a_loops_socket_wrapper_can_be_cut():
    served: list[asyncio.StreamWriter] = []
    async with await asyncio.start_server(lambda _, writer: served.append(writer), "127.0.0.1", 0) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        while not served:
            await asyncio.sleep(0)
        shown = served[0].get_extra_info("socket")
        cut(shown)
        async with asyncio.timeout(20):
            assert await reader.read() == b""
        for one in (writer, served[0]):
            one.close()
            await one.wait_closed()
        cut(shown)  # its descriptor may have been reused


@pytest.mark.skipif(
    sys.platform != "linux" or os.geteuid() != 0 or shutil.which("ip") is None,
    reason="a cable is pulled between network namespaces: that takes Linux, root and `ip`",
)
async def test_the_system_notices_a_pulled_cable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "SILENT_S", 1)
    monkeypatch.setattr(sockets, "GONE_MS", 1500)
    names = [f"p2ptrain-{os.getpid()}-{end}" for end in "ab"]
    here, there = map(Computer, names)
    try:
        here.ip(f"link add wire type veth peer name wire netns {names[1]}")
        for number, computer in enumerate((here, there), start=1):
            computer.ip(f"addr add 10.9.0.{number}/24 dev wire", "link set wire up")
        loop, listening, dialling = asyncio.get_running_loop(), there.socket(7000), here.socket()
        listening.listen()
        await loop.sock_connect(dialling, ("10.9.0.2", 7000))
        reader, writer = await asyncio.open_connection(sock=dialling)
        book = sockets.Sockets()
        book.add(dialling)
        assert book.watch(writer)
        there.ip("link set wire down")
        with pytest.raises(TimeoutError, match="timed out"):
            async with asyncio.timeout(20):
                await reader.read()
        writer.close()
        listening.close()
    finally:
        await asyncio.gather(here.end(), there.end())
