"""A page full of hostile text, and a minimal WebDriver client."""

import json
import os
import shutil
import socket
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from http.client import HTTPConnection
from typing import Any

import pytest

from lab.daemon.helpers import until
from p2ptrain.control.overview import Overview, SwarmScore
from p2ptrain.control.run import Account, RunPoint
from p2ptrain.daemon.page.content import PageFacts, render, security_headers
from p2ptrain.daemon.page.link import LinkFacts
from p2ptrain.daemon.page.server import PageServer, WebSite
from p2ptrain.daemon.page.showcase import AgreedProgress, PublicSample
from p2ptrain.daemon.page.swarm_page import NOT_FOUND
from p2ptrain.home.swarms import free_port
from p2ptrain.membership.credit.table import CreditRow, CreditTable
from p2ptrain.trainer.process.messages import LabelledImage

needs_browser = pytest.mark.skipif(
    not (shutil.which("chromium") and shutil.which("chromedriver")), reason="needs chromium and chromedriver"
)

ID = "0123456789abcdef"


def facts_with(text: str, *, image: bytes | None = None, **others: Any) -> PageFacts:
    """Return a page with this text wherever a member or the founder chooses the words."""
    sample = PublicSample(60, text, () if image is None else (LabelledImage(image, text, 0.5, f"{text}."),))
    curve = RunPoint(0, 1, 0, 2.0, 0.1), RunPoint(60, 1, 500, 1.0, 0.7)
    score = SwarmScore(time=60, loss=1.0, accuracy=0.7)
    others = {"id": ID, "link": LinkFacts(swarm=ID, has_commands=True), **others}
    others.setdefault("account", Account(curve=curve))
    return PageFacts(
        overview=Overview(subject=text, data=text, state="training", score=score, caveats=(text,)),
        costs=(("time", text),),
        credit=CreditTable("2026-W01", (CreditRow("a" * 52, "a" * 52, text, text),)),
        progress=AgreedProgress(1000, 2.5, sample=sample, devices=(text,)),
        **dict.fromkeys(("name", "task", "strategy", "about", "licence", "founder"), text),
        **others,
    )


@asynccontextmanager
async def serving(facts: Callable[[], PageFacts], room: int = 16, prefix: str = "") -> AsyncIterator[int]:
    def build() -> WebSite:
        replies, events = render(facts())
        return WebSite(lambda path: replies.get(path, NOT_FOUND), events, security_headers())

    server = PageServer(build, room, prefix)
    server.start("127.0.0.1", 0)
    try:
        yield server.port
    finally:
        await server.close()


def fetch(port: int, path: str, method: str = "GET", body: str | None = None) -> tuple[int, bytes]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=90)) as connection:
        connection.request(method, path, body)
        with connection.getresponse() as response:
            return response.status, response.read()


class Browser:
    """Headless Chromium. It reaches only loopback, which as `page.test` is not a secure context."""

    def __init__(self, port: int) -> None:
        self._port, self._path = port, "/session"
        args = ["--headless", "--disable-gpu", "--disable-dev-shm-usage", "--disable-component-update"]
        args += [
            "--no-proxy-server",
            "--host-resolver-rules=MAP page.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        ]
        args += ["--no-sandbox"] if hasattr(os, "geteuid") and os.geteuid() == 0 else []
        phone = {"deviceMetrics": {"width": 360, "height": 740, "touch": False}, "userAgent": "Windows"}
        options = {"binary": shutil.which("chromium"), "args": args, "mobileEmulation": phone}
        wishes = {"goog:chromeOptions": options, "acceptInsecureCerts": True}
        self._path += "/" + self.call("", capabilities={"alwaysMatch": wishes})["sessionId"]

    def call(self, path: str, method: str = "POST", **body: Any) -> Any:
        status, reply = fetch(self._port, self._path + path, method, json.dumps(body))
        assert status == 200, reply
        return json.loads(reply)["value"]

    def allow_scripts(self, allows: bool) -> None:
        command = "Emulation.setScriptExecutionDisabled"
        self.call("/goog/cdp/execute", cmd=command, params={"value": not allows})

    def value(self, expression: str) -> Any:
        return self.call("/execute/sync", script=f"return {expression}", args=[])

    def text(self, selector: str) -> str:
        return self.value(f"document.querySelector('{selector}').textContent")

    def shown(self, selector: str = "body") -> str:
        """Return the text that a visitor can see."""
        return self.value(f"document.querySelector('{selector}').innerText")

    def is_on_first_screen(self, selector: str) -> bool:
        box = self.value(f"document.querySelector('{selector}').getBoundingClientRect()")
        return box["height"] > 0 and box["bottom"] + self.value("scrollY") <= self.value("innerHeight")

    def act(self, selector: str, action: str, **body: Any) -> None:
        """An update may replace the element between the two calls, and a visitor would then try again."""

        def has_acted() -> bool:
            (element,) = self.call("/element", using="css selector", value=selector).values()
            path = f"{self._path}/element/{element}/{action}"
            status, reply = fetch(self._port, path, "POST", json.dumps(body))
            assert status == 200 or b"stale element reference" in reply, reply
            return status == 200

        until(has_acted, f"{selector} is replaced all the time")


@contextmanager
def chromium() -> Iterator[Browser]:
    port = free_port()

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(["chromedriver", f"--port={port}", "--silent"]) as driver:
        try:
            until(listens, "chromedriver does not start")
            browser = Browser(port)
            try:
                yield browser
            finally:
                browser.call("", "DELETE")
        finally:
            driver.terminate()
