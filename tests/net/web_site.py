"""A web server on loopback that serves what a test puts there."""

from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread

import pytest

DRIP = b"drip"
"""A reply that sends single bytes until the test ends."""


class WebSite(ThreadingHTTPServer):
    """`replies` maps a path to a body, or to a text to redirect to. `requests` holds paths and headers."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), SiteHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.replies: dict[str, bytes | str | None] = {}
        self.requests: list[str] = []
        self.closing = Event()


class SiteHandler(BaseHTTPRequestHandler):
    server: WebSite

    def do_GET(self) -> None:
        self.server.requests.append(f"{self.path}\n{self.headers}")
        reply = self.server.replies.get(self.path)
        self.send_response_only(404 if reply is None else 302 if isinstance(reply, str) else 200)
        if isinstance(reply, str):
            self.send_header("Location", reply)
        with suppress(OSError):
            self.end_headers()
            while reply is DRIP and not self.server.closing.wait(0.05):
                self.wfile.write(b" ")
            self.wfile.write(reply if isinstance(reply, bytes) else b"")


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[WebSite]:
    monkeypatch.setenv("no_proxy", "*")
    with WebSite() as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.closing.set()
        server.shutdown()
