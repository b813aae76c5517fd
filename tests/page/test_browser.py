"""The page in a real browser: on a narrow screen, over plain HTTP and below a path prefix."""

import asyncio
import shutil

import pytest
from msgspec.structs import replace

from p2ptrain.daemon.page import server
from p2ptrain.daemon.page.content import invite_mark
from p2ptrain.net.admission.invite import create_invite
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import wall_clock
from tests.daemon.helpers import until
from tests.page.helpers import HOSTILE, ID, chromium, facts_with, jpeg, serving

CONTROL_V = "\ue009v"


@pytest.mark.skipif(
    not (shutil.which("chromium") and shutil.which("chromedriver")), reason="needs chromium and chromedriver"
)
async def test_a_visitor_gets_a_safe_join_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "REFRESH_S", 0.3)
    invite, foreign = (create_invite(Root.create(wall_clock()), bytes(16), wall_clock(), 1) for _ in "ab")
    shown = [facts_with("".join(HOSTILE), image=jpeg(), invite_mark=invite_mark(invite.root_key))]

    def visit(page: str) -> None:
        link = f"{page}#{invite.encode()}"
        with chromium() as browser:

            def expect(selector: str, text: str) -> None:
                until(lambda: browser.text(selector) == text, f"{selector} does not show {text}", 20)

            browser.call("/url", url=link)
            assert not browser.value("isSecureContext")
            assert browser.value("document.documentElement.scrollWidth") <= 360
            assert browser.value("document.querySelector('#systems :checked').value") == "windows"
            assert browser.value("document.querySelector('canvas').height") < 150, "no QR code was drawn"

            browser.act("#to-join", "click")
            browser.act("#join-command + button", "click")
            browser.value("document.body.append(document.createElement('textarea'))")
            browser.act("textarea", "value", text=CONTROL_V)
            assert browser.value("document.querySelector('textarea').value") == f'p2ptrain join "{link}"'

            shown[0] = replace(shown[0], name=HOSTILE[0])
            expect("h1", HOSTILE[0])
            assert browser.value("[...document.images].map(image => image.naturalWidth)") == [8]
            assert "/swarm/badge/" in browser.value("document.querySelector('#members a').href")

            for fragment in (f"{invite.encode()}$(id)", f'{invite.encode()}";id', foreign.encode(), "p2pt1"):
                browser.call("/url", url=f"{page}#{fragment}")
                expect("#join-command", 'p2ptrain join "LINK"')
                assert not browser.value("document.querySelector('#bad-invite').hidden")
            shown[0] = replace(shown[0], invite=invite.encode())
            expect("#join-command", f'p2ptrain join "{link}"')
            assert browser.call("/se/log", type="browser") == []

    async with serving(lambda: shown[0], prefix="/swarm") as port:
        await asyncio.to_thread(visit, f"http://page.test:{port}/swarm/j/{ID}")
