"""The asyncio counterpart of `Client.watch`."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import closing

import msgspec

from p2ptrain.control.api import Endpoint, Frame
from p2ptrain.control.client import TIMEOUT_S, control_errors, refusal

LINE_BYTES_MAX = 16 * 2**20
"""The first frame is about 1 MB in a swarm of 1,000 peers."""


async def watch(endpoint: Endpoint, every_s: float = 1.0) -> AsyncGenerator[Frame]:
    """Yield a frame every `every_s` seconds until the daemon stops. The first carries the history.

    Args:
        endpoint: `Client(home / "control.json").endpoint`.
        every_s: at least 0.1.

    Raises:
        ControlError: the daemon stops responding, refuses the request, or its version is incompatible.
    """
    host, token = f"127.0.0.1:{endpoint.port}", endpoint.token
    head = f"GET /v1/watch?every={every_s} HTTP/1.0\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\r\n"
    decoder = msgspec.json.Decoder(Frame)
    with control_errors():
        reader, writer = await asyncio.open_connection("127.0.0.1", endpoint.port, limit=LINE_BYTES_MAX)
        with closing(writer):
            writer.write(head.encode())  # HTTP/1.0 rules out chunked encoding
            async with asyncio.timeout(TIMEOUT_S):
                response = await reader.readuntil(b"\r\n\r\n")
            if response.split()[1] != b"200":
                raise refusal(await reader.read())
            while True:
                async with asyncio.timeout(every_s + TIMEOUT_S):
                    line = await reader.readline()
                if not line:
                    return
                yield decoder.decode(line)
