"""The page in a real browser: on a narrow screen, with hostile text and below a path prefix."""

import asyncio
from datetime import timedelta
from random import Random

import pytest
from msgspec.structs import replace

from lab.daemon.helpers import until
from lab.page.hostile import HOSTILE, jpeg
from p2ptrain.daemon.page import server
from p2ptrain.daemon.page.link import KEY_BYTES, LinkFacts
from p2ptrain.net.admission.invite import create_invite
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import wall_clock
from tests.page.helpers import chromium, facts_with, needs_browser, serving

CONTROL_V = "\ue009v"


pytestmark = needs_browser


async def test_a_visitor_gets_a_safe_join_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "REFRESH_S", 0.3)
    tomorrow = wall_clock() + timedelta(days=1)
    invite, foreign = (create_invite(Root.create(wall_clock()), bytes(16), tomorrow, 1) for _ in "ab")
    id_ = invite.swarm.hex()[:16]
    facts = LinkFacts(swarm=id_, url=f"https://example.org/j/{id_}", has_commands=True)
    shown = [facts_with("".join(HOSTILE), image=jpeg(), id=id_, link=facts)]

    def visit(page: str) -> None:
        link = f"{facts.url}#{invite.encode()}"
        with chromium() as browser:

            def expect(selector: str, text: str) -> None:
                until(lambda: browser.text(selector) == text, f"{selector} does not show {text}", 20)

            browser.call("/url", url=f"{page}#{invite.encode()}")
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
                assert not browser.value("document.querySelector('[data-when=damaged]').hidden")
            shown[0] = replace(shown[0], link=replace(facts, invite=invite.encode()))
            expect("#join-command", f'p2ptrain join "{link}"')
            assert browser.call("/se/log", type="browser") == []

    async with serving(lambda: shown[0], prefix="/swarm") as port:
        await asyncio.to_thread(visit, f"http://127.0.0.1:{port}/swarm/j/{id_}")


async def test_the_browser_reads_the_same_key_from_an_invite_as_the_swarm() -> None:
    rng, root = Random(7), Root.create(wall_clock())
    ends = [wall_clock() + timedelta(days=rng.randrange(9999)) for _ in range(40)]
    invites = [create_invite(root, rng.randbytes(16), end, rng.randrange(1, 1 << 16)) for end in ends]

    def read(port: int) -> list[dict[str, object]]:
        with chromium() as browser:
            browser.call("/url", url=f"http://page.test:{port}/")
            texts = [one.encode() for one in invites]
            return browser.value(f"import('./invite.js').then(module => {texts}.map(module.readInvite))")

    async with serving(lambda: facts_with("test")) as port:
        found = await asyncio.to_thread(read, port)
    assert found == [
        {"swarm": one.swarm.hex(), "key": one.key[:KEY_BYTES].hex(), "expires": one.expires, "uses": one.uses}
        for one in invites
    ]
