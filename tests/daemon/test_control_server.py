"""The control server accepts only the user's token, refuses web pages and rejects bad input."""

import asyncio
import logging
import os
import re
import socket
import stat
import subprocess
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from typing import Any, get_type_hints

import msgspec
import psutil
import pytest

from p2ptrain.control.api import Done, Endpoint, Frame, PauseCommand, Status, StopCommand
from p2ptrain.control.client import Client
from p2ptrain.control.routes import ROUTES, WATCH, Route
from p2ptrain.daemon import control_server
from p2ptrain.daemon.control_server import BODY_BYTES_MAX, UNAUTHENTICATED_MAX, ControlServer, DaemonCommands
from p2ptrain.home.home import Home
from p2ptrain.protocol.errors import ControlError
from tests.systems import IS_WINDOWS, windows_lacks, wine_lacks

TIMEOUT_S = 30.0
NOBODY = 65534

ALL_ROUTES = [f"{route.method} {route.path}" for route in ROUTES]

attack = pytest.mark.attack


class FakeCommands:
    """Records the commands that it receives."""

    def __init__(self) -> None:
        self.commands: list[object] = []

    def status(self) -> Status:
        self.commands.append("status")
        return Done("running")  # type: ignore[return-value]

    async def watch(self, every_s: float) -> AsyncGenerator[Frame]:
        self.commands.append(("watch", every_s))
        yield Frame(1.0, None)  # type: ignore[arg-type]

    def stop(self, command: StopCommand) -> Done:
        self.commands.append(("stop", command.now))
        return Done("stopping")

    def pause(self, command: PauseCommand) -> Done:
        self.commands.append(command)
        return Done("paused")

    def metrics(self) -> str:
        self.commands.append("metrics")
        return "p2ptrain_steps_total 7\n"

    def resume(self) -> Done:
        self.commands.append("resume")
        return Done("resumed")


class Control:
    """A control server, and hand-written requests to it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.fake = FakeCommands()
        self.heads: list[bytes] = []
        self.server = ControlServer(self.fake, path, "now", "test")

    @property
    def endpoint(self) -> Endpoint:
        return msgspec.json.decode(self.path.read_bytes(), type=Endpoint)

    async def request(
        self,
        line: str = "GET /v1/status",
        *headers: str,
        body: bytes = b"",
        host: str | None = None,
        token: str | None = None,
        length: int | None = None,
    ) -> tuple[int, bytes]:
        """Send a request, which is valid by default."""
        port, right = self.endpoint.port, self.endpoint.token
        lines = [f"{line} HTTP/1.1", f"Host: {host or f'127.0.0.1:{port}'}", "Connection: close"]
        lines += [f"Authorization: Bearer {right if token is None else token}"] if token != "" else []
        lines += [f"Content-Length: {len(body) if length is None else length}", *headers]
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write("\r\n".join(lines).encode("utf-8", "surrogateescape") + b"\r\n\r\n" + body)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                head = await reader.readuntil(b"\r\n\r\n")
                self.heads.append(head)
                size = re.search(rb"Content-Length: (\d+)", head)
                return int(head.split()[1]), await reader.readexactly(int(size[1]) if size else 0)
        finally:
            writer.close()
            await writer.wait_closed()


@pytest.fixture
async def control(tmp_path: Path) -> AsyncIterator[Control]:
    control = Control(tmp_path / "control.json")
    await control.server.start()
    yield control
    await control.server.close()


def message(body: bytes) -> str:
    return str(msgspec.json.decode(body)["message"])


# -- authentication --------------------------------------------------------------------------------


async def test_the_right_token_is_accepted(control: Control) -> None:
    assert (await control.request())[0] == 200
    assert (await control.request("POST /v1/pause", body=b'{"reason":"dinner"}'))[0] == 200
    assert (await control.request("POST /v1/pause"))[0] == 200
    assert (await control.request("POST /v1/resume"))[0] == 200
    assert (await control.request("POST /v1/stop", body=b'{"now":true}'))[0] == 200
    assert control.fake.commands == [
        "status",
        PauseCommand("dinner"),
        PauseCommand(),
        "resume",
        ("stop", True),
    ]


async def refuses(control: Control, token: str) -> None:
    for line in (*ALL_ROUTES, "GET /v1/nothing"):
        status, body = await control.request(line, token=token)
        assert status == 401
        assert "wrong token" in message(body)
    assert control.fake.commands == []


@pytest.mark.parametrize("route", ROUTES, ids=[route.name for route in ROUTES])
def test_handler_types_match_the_routes(route: Route[Any]) -> None:
    method = getattr(DaemonCommands, route.name)
    hints = get_type_hints(method)
    if route is WATCH:
        assert hints == {"every_s": float, "return": AsyncGenerator[Frame]}
        return
    assert hints.pop("return") is route.gives
    assert list(hints.values()) == ([] if route.takes is None else [route.takes])


@attack
async def test_control_01_a_missing_token_is_refused(control: Control) -> None:
    await refuses(control, "")


@attack
@pytest.mark.parametrize("token", ["wrong", "ungülti\udcff"], ids=["wrong", "not text"])
async def test_control_02_a_wrong_token_is_refused(control: Control, token: str) -> None:
    await refuses(control, token)


@attack
async def test_control_03_a_truncated_or_extended_token_is_refused(control: Control) -> None:
    assert (await control.request(token=control.endpoint.token[:-1]))[0] == 401
    assert (await control.request(token=control.endpoint.token + "a"))[0] == 401


@attack
@pytest.mark.parametrize(
    "host", ["evil.example", "evil.example:{port}", "127.0.0.1", "127.0.0.1:1", "[::1]:{port}"]
)
async def test_control_04_dns_rebinding_is_refused(control: Control, host: str) -> None:
    """The page's host name resolves to loopback, so the browser treats the daemon as the page's server."""
    status, body = await control.request(host=host.format(port=control.endpoint.port))
    assert status == 403
    assert control.endpoint.token.encode() not in body
    assert control.fake.commands == []


async def is_refused(control: Control, header: str) -> None:
    for line in ALL_ROUTES:
        status, body = await control.request(line, header)
        assert (status, "web pages" in message(body)) == (403, True)
    assert control.fake.commands == []


@attack
@pytest.mark.parametrize("origin", ["https://evil.example", "null", "http://127.0.0.1:8000"])
async def test_control_05_an_origin_header_is_refused_even_with_the_token(
    control: Control, origin: str
) -> None:
    await is_refused(control, f"Origin: {origin}")


@attack
@pytest.mark.parametrize("site", ["cross-site", "same-site", "same-origin"])
async def test_control_06_a_page_request_without_an_origin_is_refused(control: Control, site: str) -> None:
    await is_refused(control, f"Sec-Fetch-Site: {site}")


@attack
async def test_control_07_a_browser_that_simply_opens_the_address_learns_nothing(control: Control) -> None:
    status, body = await control.request("GET /", "Sec-Fetch-Site: none", "User-Agent: Mozilla/5.0", token="")
    assert status == 401
    assert b"p2ptrain" not in body.lower()


@attack
async def test_control_08_cors_is_never_allowed(control: Control) -> None:
    """Preflight requests are refused, and no response has a CORS header."""
    origin = "Origin: https://evil.example"
    asks = [origin, "Access-Control-Request-Method: POST"]
    assert (await control.request("OPTIONS /v1/stop", *asks, token=""))[0] == 403
    assert (await control.request("OPTIONS /v1/stop", *asks))[0] == 403
    assert (await control.request("OPTIONS /v1/stop"))[0] == 405
    await control.request("GET /v1/status")
    await control.request("GET /v1/nothing")
    await control.request("GET /v1/status", token="")
    assert len(control.heads) == 6
    assert b"access-control" not in b"".join(control.heads).lower()


@attack
async def test_control_12_the_metrics_token_only_reads_metrics(control: Control) -> None:
    folder = control.path.with_name("metrics")
    token = (folder / "token").read_text()
    for line in ALL_ROUTES:
        opens = line == "GET /metrics"
        assert (await control.request(line, token=token))[0] == (200 if opens else 401)
    assert control.fake.commands == ["metrics"]
    assert (await control.request("GET /metrics", token=token[:-1]))[0] == 401
    (target,) = msgspec.json.decode((folder / "targets.json").read_bytes())
    assert target == {"targets": [f"127.0.0.1:{control.endpoint.port}"]}
    assert IS_WINDOWS or {stat.S_IMODE(one.stat().st_mode) for one in folder.iterdir()} == {0o600}


# -- invalid requests ------------------------------------------------------------------------------


@attack
async def test_control_09_other_paths_and_methods_are_refused(control: Control) -> None:
    for line in ("GET /v2/status", "GET /v1/../control.json", "GET /", "DELETE /v1/other"):
        status, body = await control.request(line)
        assert status == 404
        assert body == b"404: Not Found"
    for route in ROUTES:
        for method in {"GET", "POST", "PUT", "TRACE"} - {route.method}:
            assert (await control.request(f"{method} {route.path}"))[0] == 405
    assert control.fake.commands == []


@pytest.mark.parametrize(
    "body", [b"garbage", b"{", b"[]", b'{"reason":7}', b'{"reason":"\xff"}', b"\xff\xfe", b"null"]
)
async def test_an_invalid_body_gets_an_explanation(control: Control, body: bytes) -> None:
    status, reply = await control.request("POST /v1/pause", body=body)
    assert status == 400
    assert message(reply).startswith("the command cannot be read: ")
    assert len(message(reply)) > 40
    assert control.fake.commands == []


@pytest.mark.parametrize(
    "body", [b'{"uses":0}', b'{"uses":65536}', b'{"expires_s":0}', b'{"expires_s":1e300}']
)
async def test_invalid_invite_options_are_refused(control: Control, body: bytes) -> None:
    status, reply = await control.request("POST /v1/invite", body=body)
    assert (status, "cannot be read: Expected" in message(reply)) == (400, True)


@attack
async def test_control_10_a_body_that_is_too_large_is_refused(control: Control) -> None:
    body = b'{"reason":"' + b"a" * BODY_BYTES_MAX + b'"}'
    assert (await control.request("POST /v1/pause", body=body))[0] == 413
    assert control.fake.commands == []


async def test_an_incomplete_body_times_out(control: Control, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_server, "BODY_S", 0.1)
    status, reply = await control.request("POST /v1/pause", body=b'{"reas', length=100)
    assert status == 400
    assert "0.1 s" in message(reply)
    assert control.fake.commands == []


async def test_a_failing_command_is_reported(control: Control, monkeypatch: pytest.MonkeyPatch) -> None:
    def fails() -> Done:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(control.fake, "resume", fails)
    with pytest.raises(ControlError, match=r"`resume` failed: .*No space left"):
        await asyncio.to_thread(Client(control.path).resume)


async def test_an_incomplete_body_does_not_block_other_requests(control: Control) -> None:
    slow = asyncio.create_task(control.request("POST /v1/pause", length=100))
    await asyncio.sleep(0)
    assert (await control.request())[0] == 200
    slow.cancel()
    with pytest.raises(asyncio.CancelledError):
        await slow


async def test_bad_requests_log_no_warnings_or_tokens(
    control: Control, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.DEBUG):
        await control.request(token="wrong\udcff")
        await control.request("POST /v1/pause", body=b"garbage")
        await control.request("GET /v1/nothing")
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []
    assert control.endpoint.token not in caplog.text


# -- control.json ----------------------------------------------------------------------------------


@attack
@windows_lacks("file modes")
async def test_control_11_another_user_of_this_computer_cannot_read_the_token() -> None:
    """This holds for any umask, and even if a readable file already exists."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        await assert_token_is_private(Home(Path(folder) / "home"))


async def assert_token_is_private(home: Home) -> None:
    before = os.umask(0)
    try:
        home.prepare()
        home.control.write_text("readable by all")
        home.control.chmod(0o666)
        control = Control(home.control)
        await control.server.start()
    finally:
        os.umask(before)
    try:
        assert [stat.S_IMODE(path.stat().st_mode) for path in (home.path, home.swarms)] == [0o700, 0o700]
        assert stat.S_IMODE(home.control.stat().st_mode) == 0o600
        assert [path.name for path in home.path.iterdir() if path.is_file()] == ["control.json"]
        if os.geteuid() == 0:
            home.path.chmod(0o755)
            assert not await asyncio.to_thread(other_user_can_read, home.control)
            home.control.chmod(0o644)  # confirm that the mode is what protects it
            assert await asyncio.to_thread(other_user_can_read, home.control)
        assert (await control.request(token="guess"))[0] == 401
    finally:
        await control.server.close()


def other_user_can_read(path: Path) -> bool:
    return subprocess.run(["cat", path], user=NOBODY, group=NOBODY, capture_output=True).returncode == 0


@attack
async def test_control_13_unauthenticated_connections_are_limited(control: Control) -> None:
    """Otherwise another local user could exhaust the daemon's file descriptors."""
    where, loop = ("127.0.0.1", control.endpoint.port), asyncio.get_running_loop()
    strangers = [socket.create_connection(where) for _ in range(UNAUTHENTICATED_MAX + 20)]
    async with asyncio.timeout(TIMEOUT_S):
        for one in strangers[:20]:
            one.setblocking(False)
            assert await loop.sock_recv(one, 1) == b""
    assert (await control.request())[0] == 200
    for one in strangers:
        one.close()


@wine_lacks("the table of a process's sockets")
async def test_only_this_computer_can_connect(control: Control) -> None:
    listening = [one for one in psutil.Process().net_connections("tcp") if one.status == "LISTEN"]
    assert {one.laddr.ip for one in listening if one.laddr.port == control.endpoint.port} == {"127.0.0.1"}


async def test_every_start_has_a_token_of_its_own(control: Control) -> None:
    first = control.endpoint.token
    await control.server.close()
    control.server = ControlServer(control.fake, control.path, "later", "test")
    await control.server.start()
    assert control.endpoint.token != first
    assert (await control.request(token=first))[0] == 401


async def test_a_daemon_notices_a_deleted_home_and_keeps_its_successors_file(
    control: Control, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_server, "FILE_CHECK_EVERY_S", 0.01)
    lost = asyncio.create_task(control.server.lost())
    await asyncio.sleep(0.05)
    assert not lost.done()
    control.path.unlink()
    async with asyncio.timeout(TIMEOUT_S):
        await lost
    following = ControlServer(control.fake, control.path, "later", "test")
    await following.start()
    await control.server.close()
    assert control.path.exists()
    await following.close()


async def test_closing_deletes_the_control_file(control: Control) -> None:
    await control.server.close()
    assert not control.path.exists()
    with pytest.raises(ControlError, match="not running"):
        Client(control.path)


# -- the client ------------------------------------------------------------------------------------


def test_a_damaged_control_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / "control.json").write_text('{"pid": "no"')
    with pytest.raises(ControlError, match=r"control\.json cannot be read"):
        Client(tmp_path / "control.json")


async def test_a_reply_from_another_program_is_reported(tmp_path: Path) -> None:
    """Another program may have taken over the port of a killed daemon."""

    async def stranger(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello")
        writer.close()

    async with await asyncio.start_server(stranger, "127.0.0.1") as server:
        port = server.sockets[0].getsockname()[1]
        endpoint = Endpoint(1, port, "token", "0", "", "")
        (tmp_path / "control.json").write_bytes(msgspec.json.encode(endpoint))
        with pytest.raises(ControlError, match="version"):
            await asyncio.to_thread(Client(tmp_path / "control.json").status)
