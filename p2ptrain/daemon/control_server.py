"""The control server: HTTP on loopback, for this computer's user only.

Host and Origin checks keep web pages out. A token in a private file keeps other users out.
"""

import asyncio
import contextlib
import hmac
import os
import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from inspect import isawaitable
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import web

from p2ptrain import __version__
from p2ptrain.control.api import TOKEN_BYTES, Endpoint, Refused
from p2ptrain.control.routes import METRICS, ROUTES, WATCH, Route
from p2ptrain.daemon import status as metrics
from p2ptrain.daemon.logs import logger
from p2ptrain.net.trust.identity import write_private
from p2ptrain.protocol.errors import P2PTrainError

BODY_BYTES_MAX = 64 * 1024
BODY_S = 5.0
"""Timeout for a request body. The client sends its few bytes at once."""

UNAUTHENTICATED_MAX = 64
"""Limits connections without a token, so that they cannot use up file descriptors (guess)."""

FILE_CHECK_EVERY_S = 60.0
"""How often to check that `control.json` still points to this daemon."""

EVERY_MIN_S, EVERY_MAX_S = 0.1, 60.0
"""Bounds on the interval between watch frames."""


class ControlServer:
    """Listens on a random port of 127.0.0.1 and writes `control.json`.

    Args:
        commands: has a method for each route, see `commands.py`.
        path: where to write `control.json`.
        started_at, started_by: recorded in that file.
    """

    def __init__(self, commands: Any, path: Path, started_at: str, started_by: str) -> None:
        self._commands = commands
        self._path = path
        self._token, self._metrics_token = (secrets.token_urlsafe(TOKEN_BYTES) for _ in range(2))
        self._started = started_at, started_by
        self._port = 0
        self._server: asyncio.Server | None = None
        self._unauthenticated: dict[web.RequestHandler, None] = {}
        application = web.Application(middlewares=[self._guard], client_max_size=BODY_BYTES_MAX)
        for route in ROUTES:
            handler = self._watch if route is WATCH else partial(self._handle, route)
            application.router.add_route(route.method, route.path, handler)
        self._runner = web.AppRunner(application, access_log=None, shutdown_timeout=1.0)

    async def start(self) -> None:
        await self._runner.setup()
        self._server = await asyncio.get_running_loop().create_server(self._accept, "127.0.0.1", 0)
        self._port = self._server.sockets[0].getsockname()[1]
        endpoint = Endpoint(os.getpid(), self._port, self._token, __version__, *self._started)
        write_private(self._path, msgspec.json.encode(endpoint))
        self._write_metrics_files()

    async def close(self) -> None:
        if self._owns_file:
            self._path.unlink(missing_ok=True)
        if self._server is not None:
            self._server.close()
        await self._runner.cleanup()

    async def lost(self) -> None:
        """Wait until `control.json` is gone or replaced. Some users delete the home to stop the daemon."""
        while True:
            await asyncio.sleep(FILE_CHECK_EVERY_S)
            if not self._owns_file:
                return

    @property
    def _owns_file(self) -> bool:
        try:
            return self._token.encode() in self._path.read_bytes()
        except OSError as error:
            return not isinstance(error, FileNotFoundError)

    def _accept(self) -> web.RequestHandler:
        """Accept a connection. If too many are unauthenticated, close the oldest of them."""
        assert self._runner.server is not None
        connection = self._runner.server()
        self._unauthenticated[connection] = None
        if len(self._unauthenticated) > UNAUTHENTICATED_MAX:
            oldest = next(iter(self._unauthenticated))
            del self._unauthenticated[oldest]
            asyncio.get_running_loop().call_soon(oldest.force_close)  # it may still be opening
        return connection

    def _write_metrics_files(self) -> None:
        """Write the files with which Prometheus finds the daemon after each start (docs/CONTROL.md)."""
        folder = self._path.with_name("metrics")
        folder.mkdir(mode=0o700, exist_ok=True)
        write_private(folder / "token", self._metrics_token.encode())
        write_private(
            folder / "targets.json", msgspec.json.encode([{"targets": [f"127.0.0.1:{self._port}"]}])
        )

    @web.middleware
    async def _guard(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        if request.host not in (f"127.0.0.1:{self._port}", f"localhost:{self._port}"):
            return _refuse(403, "the Host header is not the daemon's address")
        if "Origin" in request.headers or request.headers.get("Sec-Fetch-Site", "none") != "none":
            return _refuse(403, "web pages may not talk to the daemon")
        if not self._is_authorised(request):
            return _refuse(401, "wrong token", "only the owner of this home can control its daemon")
        self._unauthenticated.pop(request.protocol, None)
        return await handler(request)

    def _is_authorised(self, request: web.Request) -> bool:
        """Accept the user's token for every route, and the metrics token for metrics only."""
        given = request.headers.get("Authorization", "").encode(errors="replace")
        tokens = [self._token, *([self._metrics_token] if request.path == METRICS.path else [])]
        return any(hmac.compare_digest(given, f"Bearer {token}".encode()) for token in tokens)

    async def _handle(self, route: Route[Any], request: web.Request) -> web.StreamResponse:
        args = [] if route.takes is None else [await _read(request, route.takes)]
        try:
            result = getattr(self._commands, route.name)(*args)
            value = await result if isawaitable(result) else result
        except P2PTrainError as error:
            return _refuse(409, error.message, error.hint)
        except Exception as error:  # noqa: BLE001 - a full disk or a bug: the user still needs a reply
            logger.error("%s failed", route.path, exc_info=error)
            return _refuse(500, f"`{route.name}` failed: {error}", "see `p2ptrain logs`")
        if isinstance(value, str):
            return web.Response(text=value, headers={"Content-Type": metrics.CONTENT_TYPE})
        return web.Response(body=msgspec.json.encode(value), content_type="application/json")

    async def _watch(self, request: web.Request) -> web.StreamResponse:
        try:
            every_s = min(EVERY_MAX_S, max(EVERY_MIN_S, float(request.query.get("every", "1"))))
        except ValueError:
            return _refuse(400, "`every` must be a number of seconds")
        response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
        with contextlib.suppress(ConnectionError):  # the reader left
            await response.prepare(request)
            async with contextlib.aclosing(self._commands.watch(every_s)) as frames:
                async for frame in frames:
                    await response.write(msgspec.json.encode(frame) + b"\n")
        return response


async def _read(request: web.Request, type_: type[Any]) -> Any:
    try:
        async with asyncio.timeout(BODY_S):
            data = await request.read()
        return msgspec.json.decode(data or b"{}", type=type_)
    except TimeoutError:
        problem = f"it did not arrive within {BODY_S:g} s"
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        problem = str(error)
    refused = Refused(f"the command cannot be read: {problem}")
    raise web.HTTPBadRequest(text=msgspec.json.encode(refused).decode(), content_type="application/json")


def _refuse(status: int, message: str, hint: str = "") -> web.Response:
    body = msgspec.json.encode(Refused(message, hint))
    return web.Response(status=status, body=body, content_type="application/json")
