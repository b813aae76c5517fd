"""Serves the page over plain HTTP, from replies that all visitors share.

The daemon's members come first: visitors get only the file descriptors that are left, and each turn of the
event loop admits just one of them.
"""

import asyncio
import gzip
import socket
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import cached_property

from aiohttp import web

from p2ptrain.net.channel.server import http_logger, listening_socket
from p2ptrain.net.channel.sockets import cut
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.protocol.types import Seconds
from p2ptrain.system import machine

VISITORS_MAX = 2048
"""Open connections. Half of them may be streams; further visitors poll instead."""

VISITORS_MIN = 16

RESERVED_FILES = 768
"""Descriptors left for 256 incoming connections of members, outgoing ones, relays and files (guess)."""

REFRESH_S: Seconds = 5.0
"""The content is rebuilt at most this often, and only while somebody looks at it."""

REQUEST_S: Seconds = 20.0
CROWDED_REQUEST_S: Seconds = 2.0
"""Time to send a request and read the reply, normally and while others are waiting (guess)."""

STREAM_S: Seconds = 600.0
"""Streams end after this time, so that nobody keeps a place for good. Browsers reconnect."""

RETRY = b"retry: 20000\n\n"
POLL_S: Seconds = 0.02


@dataclass(frozen=True)
class WebResource:
    """`over_https` replaces it for a visitor who has come through a proxy with HTTPS."""

    body: bytes
    content_type: str
    status: int = 200
    over_https: WebResource | None = None

    @cached_property
    def compressed(self) -> bytes:
        return gzip.compress(self.body, 6, mtime=0)


@dataclass(frozen=True)
class WebSite:
    """The content at one moment. `find` maps a path to a reply, and `events` are lines of JSON.

    secure_hosts: the `Host` headers that only a proxy with HTTPS passes on.
    """

    find: Callable[[str], WebResource]
    events: tuple[bytes, ...]
    headers: Mapping[str, str]
    secure_hosts: Collection[str] = ()


def room_for_visitors() -> int:
    """Raise the limit on open files as far as needed and allowed, and return how many visitors fit."""
    return max(VISITORS_MIN, machine.allow_open_files(VISITORS_MAX + RESERVED_FILES) - RESERVED_FILES)


class PageServer:
    """Serves what `build` returns, below the path `prefix`, to `room` connections at a time."""

    def __init__(self, build: Callable[[], WebSite], room: int, prefix: str = "") -> None:
        self.port = 0
        self._build = build
        self._room = room
        self._prefix = prefix
        self._cached: tuple[Seconds, WebSite] | None = None
        self._open: dict[int, tuple[socket.socket, Seconds]] = {}
        self._streams: set[socket.socket] = set()
        self._background = Background()
        self._http = web.Server(
            self._handle,
            handler_cancellation=True,
            access_log=None,
            logger=http_logger,
            lingering_time=0.0,
            auto_decompress=False,
            max_headers=48,
        )

    def start(self, host: str, port: int) -> None:
        """Start listening, or raise P2PTrainError."""
        listener = listening_socket(host, port)
        listener.listen(VISITORS_MAX)  # a crowd waits in the kernel, which takes no descriptors
        listener.setblocking(False)
        self.port = listener.getsockname()[1]
        self._background.start(self._accept(listener)).add_done_callback(lambda _: listener.close())
        self._background.start(self._expire())

    async def close(self) -> None:
        await self._background.cancel()
        for connection in self._http.connections:
            if connection.transport is not None:
                connection.transport.abort()
        await asyncio.sleep(POLL_S)  # their handlers are cancelled in the next turns of the loop

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            if len(self._open) >= self._room and self._sweep(CROWDED_REQUEST_S) >= self._room:
                await asyncio.sleep(POLL_S)
                continue
            try:
                connection, _ = await loop.sock_accept(listener)
                self._open[connection.fileno()] = connection, loop.time()
                await loop.connect_accepted_socket(self._http, connection)
            except OSError:  # the visitor has gone, or the system has no descriptors left
                await asyncio.sleep(POLL_S)

    async def _expire(self) -> None:
        while True:
            await asyncio.sleep(REFRESH_S)
            self._sweep(REQUEST_S)

    def _sweep(self, request_s: Seconds) -> int:
        """Cut overdue connections, and return how many are open."""
        now = loop_time()
        self._open = {number: one for number, one in self._open.items() if one[0].fileno() != -1}
        for connection, since in self._open.values():
            if now - since > (STREAM_S + REQUEST_S if connection in self._streams else request_s):
                cut(connection)
        return len(self._open)

    def _site(self) -> WebSite:
        if self._cached is None or loop_time() - self._cached[0] >= REFRESH_S:
            site = self._build()
            self._cached = loop_time(), site
        return self._cached[1]

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        site, path = self._site(), request.path
        path = path.removeprefix(self._prefix) if path.startswith(self._prefix) else ""
        headers = {**site.headers, "Vary": "Accept-Encoding"}
        if request.method not in ("GET", "HEAD"):
            response = web.Response(status=405, headers=headers | {"Allow": "GET, HEAD"})
        elif path == "/events":
            return await self._stream(request, headers)
        else:
            found = site.find(path)
            if found.over_https and self._is_secure(request, site):
                found = found.over_https
            body, headers["Content-Type"] = found.body, f"{found.content_type}; charset=utf-8"
            if "gzip" in request.headers.get("Accept-Encoding", ""):
                body, headers["Content-Encoding"] = found.compressed, "gzip"
            response = web.Response(status=found.status, body=body, headers=headers)
        response.force_close()
        return response

    def _is_secure(self, request: web.BaseRequest, site: WebSite) -> bool:
        """Whoever forges these headers deceives only itself. A page below a prefix is on loopback."""
        is_proxied = request.headers.get("X-Forwarded-Proto") == "https"
        return is_proxied or request.headers.get("Host") in site.secure_hosts or bool(self._prefix)

    async def _stream(self, request: web.BaseRequest, headers: dict[str, str]) -> web.StreamResponse:
        """Send all events, and then those that change, as server-sent events."""
        headers |= {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}  # the latter for nginx
        response = web.StreamResponse(headers=headers)
        response.force_close()
        if request.method == "HEAD" or request.transport is None:
            return response
        connection, since = self._open[request.get_extra_info("socket").fileno()]
        if len(self._streams) < self._room // 2:
            self._streams.add(connection)
        sent: tuple[bytes, ...] = ()
        try:
            await response.prepare(request)
            while True:
                events = self._site().events
                # `RETRY` also keeps proxies from closing a quiet stream.
                await response.write(
                    RETRY + b"".join(b"data: %b\n\n" % one for one in events if one not in sent)
                )
                if connection not in self._streams or loop_time() - since > STREAM_S:
                    return response
                sent = events
                await asyncio.sleep(REFRESH_S)
        finally:
            self._streams.discard(connection)
