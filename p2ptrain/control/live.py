"""The same watch as `Client.watch`, for programs with an event loop."""

import asyncio
from collections.abc import AsyncGenerator

import msgspec

from p2ptrain.control.api import Endpoint, Frame, Refused
from p2ptrain.control.client import START, STRANGE, TIMEOUT_S
from p2ptrain.protocol.errors import ControlError, NoAnswerError, NotRunningError

LINE_BYTES_MAX = 16 * 2**20
"""The first frame of a swarm of 1,000 peers has 1 MB."""


async def watch(endpoint: Endpoint, every_s: float = 1.0) -> AsyncGenerator[Frame, None]:
    """Follow a daemon until it ends, a frame every so many seconds; the first one brings the past.

    Args:
        endpoint: `Client(home / "control.json").endpoint`.
        every_s: at least 0.1.

    Raises:
        ControlError: it does not answer any more, refuses, or is of another version.
    """
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", endpoint.port, limit=LINE_BYTES_MAX)
    except OSError:
        raise NotRunningError("p2ptrain is not running (it was killed)", START) from None
    host = f"127.0.0.1:{endpoint.port}"
    head = [
        f"GET /v1/watch?every={every_s} HTTP/1.0",
        f"Host: {host}",
        f"Authorization: Bearer {endpoint.token}",
    ]
    writer.write("\r\n".join(head).encode() + b"\r\n\r\n")  # by HTTP/1.0, lines are not cut into chunks
    decoder = msgspec.json.Decoder(Frame)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            answer = await reader.readuntil(b"\r\n\r\n")
        if answer.split()[1] != b"200":
            refused = msgspec.json.decode(await reader.read(), type=Refused)
            raise ControlError(refused.message, refused.hint)
        while True:
            async with asyncio.timeout(every_s + TIMEOUT_S):
                line = await reader.readline()
            if not line:
                return
            yield decoder.decode(line)
    except msgspec.DecodeError:
        raise ControlError(*STRANGE) from None
    except (OSError, EOFError, ValueError) as error:  # a time-out is an OSError
        raise NoAnswerError(f"the daemon does not answer: {error}", "look at `p2ptrain logs`") from None
    finally:
        writer.close()
