"""What is new, for front ends that watch: any number of them, each at its own speed.

Nothing waits for a reader, and nothing is queued for one: who is slow gets fewer frames, each with all that
is new since the one before.

The control server: HTTP on loopback for this computer's owner, and for nobody else.

Web pages are kept out by Host and Origin, other users by the token in a file that only the owner reads.
"""

import asyncio
import contextlib
import hmac
import os
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from functools import partial
from inspect import isawaitable
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from aiohttp import web

from p2ptrain import __version__
from p2ptrain.control.api import TOKEN_BYTES, Endpoint, Frame, Point, Refused, Status, Turn
from p2ptrain.control.routes import METRICS, ROUTES, WATCH, Route
from p2ptrain.daemon import metrics
from p2ptrain.daemon.history import read, read_turns
from p2ptrain.daemon.logs import Recent, events, logger
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import write_private
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.types import Seconds

BODY_BYTES_MAX = 64 * 1024
BODY_S = 5.0
"""Our own client sends its few bytes at once."""

STRANGERS_MAX = 64
"""Connections that have shown no token: the daemon needs its files for itself (guess)."""

FOUND_EVERY_S = 60.0
"""How often a daemon looks whether its owner can still find it."""

EVERY_MIN_S, EVERY_MAX_S = 0.1, 60.0
"""Between two frames of a watch."""


class ControlServer:
    """Listens on a random port of 127.0.0.1 and writes `control.json`.

    Args:
        commands: does what is asked, as `daemon/commands.py`: a method for each route.
        path: of `control.json`.
        started_at, started_by: what that says of the start.
    """

    def __init__(self, commands: Any, path: Path, started_at: str, started_by: str) -> None:
        self._commands = commands
        self._path = path
        self._token, self._scraper = (secrets.token_urlsafe(TOKEN_BYTES) for _ in range(2))
        self._started = started_at, started_by
        self._port = 0
        self._listening: asyncio.Server | None = None
        self._strangers: dict[web.RequestHandler, None] = {}
        application = web.Application(middlewares=[self._guard], client_max_size=BODY_BYTES_MAX)
        for route in ROUTES:
            answer = self._watch if route is WATCH else partial(self._answer, route)
            application.router.add_route(route.method, route.path, answer)
        self._runner = web.AppRunner(application, access_log=None, shutdown_timeout=1.0)

    async def start(self) -> None:
        """Listen, and say where."""
        await self._runner.setup()
        self._listening = await asyncio.get_running_loop().create_server(self._receive, "127.0.0.1", 0)
        self._port = self._listening.sockets[0].getsockname()[1]
        endpoint = Endpoint(os.getpid(), self._port, self._token, __version__, *self._started)
        write_private(self._path, msgspec.json.encode(endpoint))
        self._tell_scrapers()

    async def close(self) -> None:
        """Stop to listen, and take the file away."""
        if self._is_found:
            self._path.unlink(missing_ok=True)
        if self._listening is not None:
            self._listening.close()
        await self._runner.cleanup()

    async def lost(self) -> None:
        """Wait until its owner cannot find this daemon any more: some delete its home to be rid of it."""
        while True:
            await asyncio.sleep(FOUND_EVERY_S)
            if not self._is_found:
                return

    @property
    def _is_found(self) -> bool:
        """Whether the file is there, and not another daemon's."""
        try:
            return self._token.encode() in self._path.read_bytes()
        except OSError as error:
            return not isinstance(error, FileNotFoundError)

    def _receive(self) -> web.RequestHandler:
        """Take a connection; of too many that have shown no token the oldest ends."""
        assert self._runner.server is not None
        connection = self._runner.server()
        self._strangers[connection] = None
        if len(self._strangers) > STRANGERS_MAX:
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            asyncio.get_running_loop().call_soon(oldest.force_close)  # it may only just begin
        return connection

    def _tell_scrapers(self) -> None:
        """Write what a Prometheus needs to find the daemon again after each start, see docs/CONTROL.md."""
        folder = self._path.with_name("metrics")
        folder.mkdir(mode=0o700, exist_ok=True)
        write_private(folder / "token", self._scraper.encode())
        write_private(
            folder / "targets.json", msgspec.json.encode([{"targets": [f"127.0.0.1:{self._port}"]}])
        )

    @web.middleware
    async def _guard(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        if request.host not in (f"127.0.0.1:{self._port}", f"localhost:{self._port}"):
            return _refuse(403, "this address is not the daemon's")
        if "Origin" in request.headers or request.headers.get("Sec-Fetch-Site", "none") != "none":
            return _refuse(403, "web pages may not talk to the daemon")
        if not self._knows(request):
            return _refuse(401, "wrong token", "only the owner of this home can control its daemon")
        self._strangers.pop(request.protocol, None)
        return await handler(request)

    def _knows(self, request: web.Request) -> bool:
        """Say whether a request carries the owner's token, or that for scrapers, which opens one door."""
        given = request.headers.get("Authorization", "").encode(errors="replace")
        good = [self._token, *([self._scraper] if request.path == METRICS.path else [])]
        return any(hmac.compare_digest(given, f"Bearer {token}".encode()) for token in good)

    async def _answer(self, route: Route[Any], request: web.Request) -> web.StreamResponse:
        words = [] if route.takes is None else [await _read(request, route.takes)]
        try:
            done = getattr(self._commands, route.name)(*words)
            value = await done if isawaitable(done) else done
        except P2PTrainError as error:
            return _refuse(409, error.message, error.hint)
        except Exception as error:  # noqa: BLE001 - a full disk or our own mistake: the owner waits for a sentence
            logger.error("%s failed", route.path, exc_info=error)
            return _refuse(500, f"`{route.name}` failed: {error}", "`p2ptrain logs` says more")
        if isinstance(value, str):
            return web.Response(text=value, headers={"Content-Type": metrics.CONTENT_TYPE})
        return web.Response(body=msgspec.json.encode(value), content_type="application/json")

    async def _watch(self, request: web.Request) -> web.StreamResponse:
        try:
            every_s = min(EVERY_MAX_S, max(EVERY_MIN_S, float(request.query.get("every", "1"))))
        except ValueError:
            return _refuse(400, "`every` is a number of seconds")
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
        problem = f"it did not come within {BODY_S:g} s"
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        problem = str(error)
    refused = Refused(f"the command cannot be read: {problem}")
    raise web.HTTPBadRequest(text=msgspec.json.encode(refused).decode(), content_type="application/json")


def _refuse(status: int, message: str, hint: str = "") -> web.Response:
    body = msgspec.json.encode(Refused(message, hint))
    return web.Response(status=status, body=body, content_type="application/json")


EVENTS_FIRST = 200
"""They fill a screen and some more."""

PAST_MAX = 1000
"""Points of the past, and turns: no screen is wider."""

KEPT = 1000
"""New ones, for readers that sleep: 17 minutes of points."""

T = TypeVar("T", Point, Turn)


class Watching:
    """Makes the frames of `GET /v1/watch`.

    Args:
        status: shows everything.
        folder: where the history lies.

    last: the newest point, if there is one.
    """

    def __init__(self, status: Callable[[], Status], folder: Path) -> None:
        self._status = status
        self._folder = folder
        self._points: Recent[Point] = Recent(KEPT)
        self._turns: Recent[Turn] = Recent(KEPT)
        self._closing = asyncio.Event()
        self.last: Point | None = None

    def add(self, one: Point | Turn) -> None:
        """Take what was measured."""
        if isinstance(one, Point):
            self._points.add(one)
            self.last = one
        else:
            self._turns.add(one)

    def close(self) -> None:
        """Have all watches end, each with a last frame."""
        self._closing.set()

    async def frames(self, every_s: Seconds) -> AsyncGenerator[Frame, None]:
        """Show the past, and then what is new, until the daemon ends."""
        old_points, old_turns = await asyncio.to_thread(_past, self._folder)
        told, new_events = events.since(events.count - EVENTS_FIRST)
        (drawn, points), (turned, turns) = self._points.since(0), self._turns.since(0)
        points, turns = _thinned(_joined(old_points, points)), _thinned(_joined(old_turns, turns))
        while True:
            ends = self._closing.is_set()
            yield Frame(wall_clock().timestamp(), self._status(), new_events, points, turns)
            if ends:
                return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(every_s):
                    await self._closing.wait()
            told, new_events = events.since(told)
            (drawn, points), (turned, turns) = self._points.since(drawn), self._turns.since(turned)


def _past(folder: Path) -> tuple[list[Point], list[Turn]]:
    """Read the history; whoever trains nothing has none."""
    try:
        return read(folder), read_turns(folder)
    except ConfigError:
        return [], []


def _joined(old: Sequence[T], new: Sequence[T]) -> Sequence[T]:
    """Put what is new behind what is on disk; part of it is there already."""
    there = {(one.boot, one.time) for one in new}
    return [one for one in old if (one.boot, one.time) not in there] + list(new)


def _thinned(line: Sequence[T]) -> tuple[T, ...]:
    """Choose evenly, the first and the last among them."""
    if len(line) <= PAST_MAX:
        return tuple(line)
    return tuple(line[round(at * (len(line) - 1) / (PAST_MAX - 1))] for at in range(PAST_MAX))
