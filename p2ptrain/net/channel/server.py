"""The HTTP server behind TLS: authentication, and helpers for request handlers."""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from aiohttp import web
from aiohttp.http import HttpProcessingError
from aiohttp.typedefs import Handler, Middleware

from p2ptrain.net.channel.link import CLOSE_S
from p2ptrain.net.channel.sockets import extra, loop_time
from p2ptrain.net.trust.tls import PeerObject
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds

JOIN_PATH = "/v1/join"
JOIN_REQUEST_PATH = "/v1/knock"
PUBLIC_PATHS = (JOIN_PATH, JOIN_REQUEST_PATH)
"""The only paths open to non-members."""

IDLE_S: Seconds = 15.0
"""Timeout for idle connections. aiohttp's default is an hour."""

RESPONSE_S: Seconds = 15.0
"""How long a peer may take to read a response. All are small except streamed ones, which are exempt."""

SHUTDOWN_S: Seconds = 1.0
"""Timeout for ending TLS gracefully, and for running requests when this node stops."""

_PEER = web.RequestKey("peer", bytes)

http_logger = logging.getLogger("p2ptrain.net.http")


def make_runner(routes: Iterable[web.RouteDef], refused: Callable[[PeerId], bool]) -> web.AppRunner:
    """Create a server for members, and for others at `PUBLIC_PATHS`. Each request checks `refused`."""
    application = web.Application(middlewares=[_resume_reading, _deliver, _authentication(refused)])
    application.add_routes(routes)
    return web.AppRunner(
        application,
        access_log=None,
        logger=http_logger,
        keepalive_timeout=IDLE_S,
        lingering_time=0.0,
        auto_decompress=False,
        shutdown_timeout=SHUTDOWN_S,
    )


def peer_of(request: web.BaseRequest) -> PeerId:
    """Return the member that sent a request."""
    return PeerId(request[_PEER])


def is_member(request: web.BaseRequest) -> bool:
    return _PEER in request


def leaf_of(request: web.BaseRequest) -> bytes:
    """Return the TLS certificate (DER) of the member that sent a request."""
    connection = extra(request, "ssl_object")
    certificate = connection.getpeercert(binary_form=True) if connection else None
    if certificate is None:
        raise web.HTTPUnauthorized
    return bytes(certificate)


def throttle(rates: Buckets, request: web.BaseRequest) -> None:
    """Reply with 429 if the member has exceeded its request rate."""
    if not rates.take(peer_of(request), loop_time()):
        raise web.HTTPTooManyRequests


@contextlib.contextmanager
def request_slot(active: Counter[PeerId], peer: PeerId, total_max: int, peer_max: int) -> Iterator[None]:
    """Count a running request in `active`, or reply with 503 if a limit is reached."""
    if active.total() >= total_max or active[peer] >= peer_max:
        raise web.HTTPServiceUnavailable
    active[peer] += 1
    try:
        yield
    finally:
        active[peer] -= 1
        if not active[peer]:
            del active[peer]


async def write_within(response: web.StreamResponse, data: bytes | memoryview, timeout_s: Seconds) -> None:
    """Write to a response. Raises ConnectionError if the peer stalls."""
    try:
        async with asyncio.timeout(timeout_s):
            await response.write(data)
    except TimeoutError:
        raise ConnectionError("the peer stopped reading") from None


async def accept_websocket(
    request: web.Request, bytes_max: int, **options: Any
) -> web.WebSocketResponse[bool]:
    """Accept a WebSocket for messages of up to `bytes_max` bytes (aiohttp's own limit is exclusive)."""
    websocket = web.WebSocketResponse(
        timeout=CLOSE_S, max_msg_size=bytes_max + 1, compress=False, decode_text=False, **options
    )
    await websocket.prepare(request)
    return websocket


def _authentication(refused: Callable[[PeerId], bool]) -> Middleware:
    @web.middleware
    async def authenticate(request: web.Request, handler: Handler) -> web.StreamResponse:
        connection = extra(request, "ssl_object")
        peer = connection.peer if isinstance(connection, PeerObject) else None
        if peer is None:
            if request.path not in PUBLIC_PATHS:
                raise web.HTTPUnauthorized
        elif refused(peer):
            raise web.HTTPForbidden
        else:
            request[_PEER] = peer
        return await handler(request)

    return authenticate


@web.middleware
async def _resume_reading(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Resume reading after the last request, or asyncio never notices a disconnect and leaks the socket."""
    try:
        return await handler(request)
    finally:
        transport, task = request.transport, asyncio.current_task()
        is_last = not request.content.is_eof() or (task is not None and task.cancelling() > 0)
        if transport and (is_last or transport.is_closing()):
            with contextlib.suppress(AttributeError):  # closed twice, see `extra`
                transport.resume_reading()


@web.middleware
async def _deliver(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Send the response with a timeout. aiohttp would wait for ever on a stalled peer."""
    try:
        response = await handler(request)
    except web.HTTPException as refusal:
        response = refusal
    try:
        async with asyncio.timeout(None if response.prepared else RESPONSE_S):
            await response.prepare(request)
            await response.write_eof()
    except TimeoutError:
        if request.transport:
            request.transport.abort()
        raise ConnectionError("the peer stopped reading") from None
    if isinstance(response, web.HTTPException):
        raise response  # aiohttp expects it to be raised, and does not send it twice
    return response


PEER_ERRORS = (HttpProcessingError, ConnectionError, UnicodeError)
"""Malformed requests, lost connections, and invalid text in a header that aiohttp echoes."""


def _is_local_error(record: logging.LogRecord) -> bool:
    """Keep peers from filling the log with aiohttp's tracebacks for their errors."""
    return not (record.exc_info and isinstance(record.exc_info[1], PEER_ERRORS))


http_logger.addFilter(_is_local_error)
