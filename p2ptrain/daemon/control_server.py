"""The commands of a running daemon, and their server: HTTP on loopback, for this computer's user only.

Host and Origin checks keep web pages out. A token in a private file keeps other users out.
"""

import asyncio
import contextlib
import hmac
import os
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable
from datetime import timedelta
from functools import partial
from inspect import isawaitable
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import web
from msgspec.structs import replace

from p2ptrain import __version__
from p2ptrain.control import api
from p2ptrain.control.routes import METRICS, ROUTES, WATCH, Route
from p2ptrain.daemon.kept.result_exchange import ResultExchange
from p2ptrain.daemon.page.swarm_page import SwarmPage
from p2ptrain.daemon.peers.invites import Invites, entry_points
from p2ptrain.daemon.peers.peer_registry import apply_peer_command
from p2ptrain.daemon.peers.public_invite import invite_to_pass_on
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.daemon.reporting.recorder import WatchFeed
from p2ptrain.daemon.reporting.status import METRICS_TYPE, Components, StatusReporter, format_metrics
from p2ptrain.daemon.training.snapshot_download import SnapshotDownloads
from p2ptrain.daemon.training.trainer import HANGS_S
from p2ptrain.display.formatting import clock
from p2ptrain.display.roster import names_by_id
from p2ptrain.home import consent
from p2ptrain.home.settings import LiveSettings
from p2ptrain.net.admission.invite import Invite
from p2ptrain.net.admission.invite_link import link_of
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.node.checkpoints import SAVE_NOW
from p2ptrain.node.lifecycle import State, Trigger, next_state
from p2ptrain.protocol import inputs
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.types import PeerId, Seconds, clean, peer_from_text, short
from p2ptrain.system import durable, portable
from p2ptrain.trainer.process.messages import SampleRequest

BODY_BYTES_MAX = 64 * 1024
BODY_S = 5.0
"""Timeout for a request body. The client sends its few bytes at once."""

UNAUTHENTICATED_MAX = 64
"""Limits connections without a token, so that they cannot use up file descriptors (guess)."""

FILE_CHECK_EVERY_S = 60.0
"""How often to check that `control.json` still points to this daemon."""

EVERY_MIN_S, EVERY_MAX_S = 0.1, 60.0
"""Bounds on the interval between watch frames."""

SAMPLE_LINES_MAX, LINE_CHARS_MAX = 200, 2000


class DaemonCommands:
    """One method for each route in `control/routes.py`. Failures raise P2PTrainError."""

    downloads: SnapshotDownloads
    results: ResultExchange

    def __init__(
        self,
        parts: Components,
        reporter: StatusReporter,
        watch_feed: WatchFeed,
        settings: LiveSettings,
        stop: Callable[..., None],
        page: SwarmPage,
    ) -> None:
        self._page = page
        self._reused: tuple[api.InviteCommand, Invite] | None = None
        self._parts = parts
        self._driver, self._network, self._enforcer = parts.driver, parts.network, parts.enforcer
        self._reporter, self._watch_feed, self._settings, self._stop = reporter, watch_feed, settings, stop

    def status(self) -> api.Status:
        return self._reporter.status()

    def watch(self, every_s: Seconds) -> AsyncGenerator[api.Frame]:
        return self._watch_feed.frames(every_s)

    def metrics(self) -> str:
        return format_metrics(self.status(), self._watch_feed.last)

    def stop(self, command: api.StopCommand) -> api.Done:
        self._stop(now=command.now)
        return api.Done("stopping")

    def pause(self, command: api.PauseCommand) -> api.Done:
        """Pause for the given time, or until `resume`."""
        state = self._driver.node.state
        if next_state(state, Trigger.PAUSE) is not State.PAUSED:
            return api.Done(f"there is nothing to pause: {state}")
        until = self._enforcer.pause(command)
        when = f" until {clock(until, wall_clock().astimezone())}" if until else ""
        return api.Done(f"paused{when}; run `p2ptrain resume` to continue")

    def resume(self) -> api.Done:
        """Lift the user's pause. Other resource rules may still prevent training."""
        was_paused = self._enforcer.resume()
        state = self._driver.node.state
        if state is State.PAUSED:
            return api.Done(f"still paused: {self._enforcer.manners.sentence}")
        return api.Done("resumed" if was_paused else f"not paused: {state}")

    async def save(self) -> api.Done:
        if self._driver.saving is None:
            self._driver.feed(SAVE_NOW)
        if not await self._driver.saved(HANGS_S):
            raise P2PTrainError(self._driver.save_failure or "the trainer did not answer in time")
        return api.Done("saved")

    def snapshot(self, command: api.SnapshotCommand) -> api.SnapshotDownload:
        return self.downloads.advance(command.id)

    def fetch(self, command: api.FetchCommand) -> api.FetchState:
        return self.results.advance(command.bytes_max)

    async def credit(self) -> api.Credit:
        credit = self._parts.credit
        is_current = await credit.refresh()
        return api.Credit(credit.own(), credit.fresh_table(), is_current)

    def reload(self) -> api.Done:
        """Apply changes that a command or the user made in the home folder."""
        swarm = self._network.manager.reload()
        self._network.announce(allows_public=consent.allows_public(self._parts.folder))
        try:
            changed = self._settings.reload()
        except ConfigError as error:  # bad settings must not hold up the swarm's state
            return api.Done(f"{swarm}; the settings are unchanged: {error.message}")
        return api.Done(f"the settings changed: {changed}" if changed else swarm)

    def seen(self) -> api.Done:
        self._parts.highlights.mark_seen()
        return api.Done("the next summary starts now")

    def settings(self) -> api.Settings:
        return self._settings.show()

    def set(self, command: api.SetCommand) -> api.Done:
        return self._settings.set(command)

    def page(self) -> api.Done:
        return api.Done(self._page.preview())

    def requests(self) -> api.Requests:
        return self._network.join_requests.requests()

    def admit(self, command: api.AdmitCommand) -> api.Done:
        return self._network.join_requests.admit(command.code)

    def refuse(self, command: api.AdmitCommand) -> api.Done:
        return self._network.join_requests.refuse(command.code)

    async def checkup(self) -> api.Checkup:
        notes = self._parts.notes
        found = await self._network.checkup(notes.counts["identity_used_elsewhere"], notes.replaced)
        # A trouble has been watched for longer than a check, so it replaces the one of its name.
        findings = {one.name: one for one in (*found.findings, *self._reporter.troubles())}
        return api.Checkup((*findings.values(), *self._reporter.training_troubles()))

    def invite(self, command: api.InviteCommand) -> api.Invited:
        public = invite_to_pass_on(self._parts.folder)
        if public is not None and replace(command, reuses=False) == api.InviteCommand():  # it has no limits
            invite, uses = public, None
        elif command.reuses and (again := self._reusable(command)):
            invite, uses = again
        else:
            invite, uses = self._new_invite(command), command.uses
            self._reused = (command, invite) if command.reuses else self._reused
        expires = f"{invite.expires_at:%Y-%m-%dT%H:%M:%SZ}"
        link = link_of(self._network.manager.state.profile, invite) or ""
        return api.Invited(invite.encode(), self._network.swarm_name, expires, uses, link, invite.is_endless)

    def _reusable(self, command: api.InviteCommand) -> tuple[Invite, int] | None:
        """Return the earlier invite and its uses that are left, if it has half its life and its addresses."""
        if self._reused is None or self._reused[0] != command:
            return None
        parts, invite, now = self._parts, self._reused[1], wall_clock()
        listed = (one for one in Invites(parts.folder).listed(now) if one.id == short(PeerId(invite.key)))
        left = next((one.left for one in listed), 0)
        points = entry_points(parts.folder, parts.here, self._network.addresses)
        is_fresh = (invite.expires_at - now).total_seconds() > command.expires_s / 2
        return (invite, left) if left and is_fresh and set(points) == set(invite.entry_points) else None

    def _new_invite(self, command: api.InviteCommand) -> Invite:
        parts, uses = self._parts, command.uses or api.INVITE_USES_MAX
        view = self._driver.node.view(loop_time())
        away = [peer_from_text(one.peer) for one in view.peers if one.trouble and not one.connected]
        lifetime = timedelta(seconds=command.expires_s)
        invite = Invites(parts.folder).make(parts.here, self._network.addresses, away, lifetime, uses)
        self._network.manager.reload()  # on an owner's computer, the invite is a vote
        return invite

    def peer(self, command: api.PeerCommand) -> api.Done:
        parts, names = self._parts, names_by_id(self._reporter.status())
        peer, done = apply_peer_command(parts.folder, parts.book, parts.here, command, names)
        if command.ban is not None:
            self._driver.feed(inputs.Banned(peer, lifted=not command.ban))
        return done

    async def sample(self, command: api.SampleCommand) -> api.Sample:
        reply = await self._parts.trainer.sample(
            SampleRequest(command.prompt, temperature=command.temperature)
        )
        lines = reply.text.splitlines()[:SAMPLE_LINES_MAX]
        return api.Sample(reply.step, "\n".join(clean(line, LINE_CHARS_MAX) for line in lines))


class ControlServer:
    """Listens on a random port of 127.0.0.1 and writes `control.json` at `path`."""

    def __init__(self, commands: DaemonCommands, path: Path, started_at: str, started_by: str) -> None:
        self._commands = commands
        self._path = path
        self._token, self._metrics_token = (secrets.token_urlsafe(api.TOKEN_BYTES) for _ in range(2))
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
        endpoint = api.Endpoint(os.getpid(), self._port, self._token, __version__, *self._started)
        durable.write(self._path, msgspec.json.encode(endpoint))
        self._write_metrics_files()

    async def close(self) -> None:
        if self._owns_file:
            portable.discard(self._path)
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
        """Write the files with which Prometheus finds the daemon after each start (CONTROL.md)."""
        folder = self._path.with_name("metrics")
        folder.mkdir(mode=0o700, exist_ok=True)
        durable.write(folder / "token", self._metrics_token.encode())
        durable.write(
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
        try:
            async with asyncio.timeout(BODY_S):
                body = await request.read() if route.takes else b""
            args = [msgspec.json.decode(body or b"{}", type=route.takes)] if route.takes else []
        except TimeoutError:
            return _refuse(400, f"the command cannot be read: it did not arrive within {BODY_S:g} s")
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            return _refuse(400, f"the command cannot be read: {error}")
        try:
            result = getattr(self._commands, route.name)(*args)
            value = await result if isawaitable(result) else result
        except P2PTrainError as error:
            return _refuse(409, error.message, error.hint)
        except Exception as error:  # noqa: BLE001 - a full disk or a bug: the user still needs a reply
            logger.error("%s failed", route.path, exc_info=error)
            return _refuse(500, f"`{route.name}` failed: {error}", "see `p2ptrain logs`")
        if isinstance(value, str):
            return web.Response(text=value, headers={"Content-Type": METRICS_TYPE})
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


def _refuse(status: int, message: str, hint: str = "") -> web.Response:
    body = msgspec.json.encode(api.Refused(message, hint))
    return web.Response(status=status, body=body, content_type="application/json")
