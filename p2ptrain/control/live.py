"""The asyncio counterpart of `Client.watch`."""

import asyncio
from collections.abc import AsyncGenerator

import msgspec

from p2ptrain.control.api import Endpoint, Frame, Refused
from p2ptrain.control.client import NOT_RUNNING, START_HINT, TIMEOUT_S, UNKNOWN_REPLY
from p2ptrain.protocol.errors import ControlError, NoAnswerError, NotRunningError

LINE_BYTES_MAX = 16 * 2**20
"""The first frame is about 1 MB in a swarm of 1,000 peers."""


async def watch(endpoint: Endpoint, every_s: float = 1.0) -> AsyncGenerator[Frame, None]:
    """Yield a frame every `every_s` seconds until the daemon stops. The first carries the history.

    Args:
        endpoint: `Client(home / "control.json").endpoint`.
        every_s: at least 0.1.

    Raises:
        ControlError: the daemon stops responding, refuses the request, or its version is incompatible.
    """
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", endpoint.port, limit=LINE_BYTES_MAX)
    except OSError:
        raise NotRunningError(f"{NOT_RUNNING} (it was killed)", START_HINT) from None
    host = f"127.0.0.1:{endpoint.port}"
    head = [
        f"GET /v1/watch?every={every_s} HTTP/1.0",
        f"Host: {host}",
        f"Authorization: Bearer {endpoint.token}",
    ]
    writer.write("\r\n".join(head).encode() + b"\r\n\r\n")  # HTTP/1.0 rules out chunked encoding
    decoder = msgspec.json.Decoder(Frame)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            response = await reader.readuntil(b"\r\n\r\n")
        if response.split()[1] != b"200":
            refused = msgspec.json.decode(await reader.read(), type=Refused)
            raise ControlError(refused.message, refused.hint)
        while True:
            async with asyncio.timeout(every_s + TIMEOUT_S):
                line = await reader.readline()
            if not line:
                return
            yield decoder.decode(line)
    except msgspec.DecodeError:
        raise ControlError(*UNKNOWN_REPLY) from None
    except (OSError, EOFError, ValueError) as error:  # TimeoutError is an OSError
        raise NoAnswerError(f"the daemon is not responding: {error}", "see `p2ptrain logs`") from None
    finally:
        writer.close()
