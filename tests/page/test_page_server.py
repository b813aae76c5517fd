"""The page's HTML, and its server with crowds and idle connections."""

import asyncio
import re
import socket
from contextlib import ExitStack
from html import unescape
from html.parser import HTMLParser
from random import Random

import aiohttp
import pytest
from msgspec.structs import replace

from lab.page.hostile import HOSTILE, jpeg
from p2ptrain.control.run import Account, RunPoint
from p2ptrain.daemon.page import server
from p2ptrain.daemon.page.content import PageFacts, render
from p2ptrain.membership.credit.table import CreditRow, CreditTotals
from tests.page.helpers import facts_with, fetch, serving

PLAIN = facts_with("plain")


def html(facts: PageFacts) -> str:
    return render(facts)[0]["/"].body.decode()


def structure(page: str) -> list[object]:
    found, parser = [], HTMLParser()
    parser.handle_starttag = lambda tag, attributes: found.append((tag, [name for name, _ in attributes]))
    parser.handle_endtag = found.append
    parser.feed(page)
    return found


@pytest.mark.parametrize("image", [None, jpeg()], ids=["text", "images"])
@pytest.mark.parametrize("text", HOSTILE)
def test_hostile_text_changes_no_element(text: str, image: bytes | None) -> None:
    facts = facts_with(text, image=image)
    assert structure(html(facts)) == structure(html(facts_with("plain", image=image)))
    assert not re.search("[\u202e\x00\x1b]", html(facts))
    assert not any(b"\n" in event for event in render(facts)[1])


def test_visitors_learn_that_training_has_finished_before_they_join() -> None:
    facts = facts_with("plain")
    assert "finished" not in html(facts)
    finished = html(replace(facts, overview=replace(facts.overview, state="ended")))
    before, after = finished.split('id="join"')
    assert ("run has ended" in before, "p2ptrain export" in before, "finished" in after) == (True,) * 3
    assert "p2ptrain join" not in finished


def test_only_small_jpegs_are_shown() -> None:
    assert "<img" in html(facts_with("plain", image=jpeg()))
    for image in (b"", b"<svg onload=alert(1)>", jpeg(400), jpeg()[:40]):
        assert "<img" not in html(facts_with("plain", image=image))


def test_any_valid_curve_can_be_drawn() -> None:
    rng, losses = Random(1), (0.0, 5e-324, 1e-9, 1.0, 1 + 1e-15, -1e30, 1e30)
    for _ in range(60):
        curve = tuple(
            RunPoint(at, 1, at, rng.choice(losses), rng.choice((None, 0.0, 1.0))) for at in range(2)
        )
        charts = 1 + all(one.accuracy is not None for one in curve)
        assert html(replace(PLAIN, account=Account(curve=curve))).count("<polyline") == charts


def test_a_loss_that_stays_draws_no_plateau_and_looks_old() -> None:
    fresh, old = html(replace(PLAIN, time=70)), html(replace(PLAIN, time=3 * 3600 + 60))
    assert re.findall("<svg.*?</figure>", old, re.DOTALL) == re.findall("<svg.*?</figure>", fresh, re.DOTALL)
    assert (fresh.count('class="old"'), old.count('class="old"')) == (0, 3)
    assert (fresh.count(" ago"), old.count("3 h ago")) == (0, 2)


def test_the_page_says_what_to_install_and_to_bring() -> None:
    source = "https://example.org/p2ptrain"
    own = unescape(html(replace(PLAIN, needs_files=True, extras=("models",), source=source)))
    counts = [own.count(f'"p2ptrain[{extras}] @ git+{source}"') for extras in ("models", "gpu,models")]
    assert counts == [1, 2], "a Mac needs no compiler for a GPU"
    assert '"LINK" --data PATH' in own
    shared = html(replace(PLAIN, shares_data=True))
    assert ("need no data" in shared, "--data" in shared, "[models]" in shared) == (True, False, False)


def test_a_bootstrap_has_no_row_among_those_that_train() -> None:
    rows = (*PLAIN.credit.rows, CreditRow("b" * 52, "b" * 52, "the-server", "none"))
    table, _, rest = html(replace(PLAIN, credit=replace(PLAIN.credit, rows=rows))).partition("</table>")
    assert ("the-server" in table, "the-server" in rest) == (False, True)


def test_checked_work_is_shown_only_where_there_is_some() -> None:
    row = replace(PLAIN.credit.rows[0], total=CreditTotals(checked=50_000, checked_tokens=3_200_000))
    assert "3.2 million tokens" in html(replace(PLAIN, credit=replace(PLAIN.credit, rows=(row,))))
    assert "Checked" not in html(PLAIN)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_only_a_page_with_https_has_commands(scheme: str) -> None:
    page = html(replace(PLAIN, link=replace(PLAIN.link, invite="p2pt1abc", has_commands=scheme == "https")))
    assert ("p2ptrain join" in page, "tool install" in page) == (scheme == "https",) * 2


def test_a_public_invite_needs_no_script() -> None:
    facts = replace(PLAIN, link=replace(PLAIN.link, invite="p2pt1abc"))
    assert 'p2ptrain join "p2pt1abc"<' in unescape(html(facts))
    assert 'P2PTRAIN_INVITE="p2pt1abc"<' in unescape(html(replace(facts, is_attached=True)))


async def test_visitors_can_only_read_the_page() -> None:
    async with serving(lambda: PLAIN, prefix="/secret") as port:
        for method, path, status in (
            ("HEAD", "/secret/", 200),
            ("HEAD", "/secret/events", 200),
            ("POST", "/secret/", 405),
            ("PUT", "/secret/events", 405),
            ("GET", "/", 404),
            ("GET", "/events", 404),
            ("GET", "/secret/../content.py", 404),
            ("GET", "/secret/j/%ff%00", 404),
        ):
            assert (await asyncio.to_thread(fetch, port, path, method))[0] == status, path


async def test_a_crowd_shares_one_build_and_streams_leave_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "REFRESH_S", 600)
    async with (
        serving([PLAIN].pop, room=16) as port,  # a second build would fail
        aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session,
    ):
        streams = await asyncio.gather(*(session.get("/events") for _ in range(60)))
        for stream in streams:
            assert b"plain" in await stream.content.readuntil(b"</h1>")
        async with session.get("/") as page:
            assert await page.text() == html(PLAIN)
            assert "default-src 'none'" in page.headers["Content-Security-Policy"]
        assert sum(not stream.content.is_eof() for stream in streams) == 8
        for stream in streams:
            stream.close()


async def test_silent_connections_make_way(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CROWDED_REQUEST_S", 0.2)
    async with serving(lambda: PLAIN, room=4) as port:
        with ExitStack() as stack:
            silent = [stack.enter_context(socket.create_connection(("127.0.0.1", port), 5)) for _ in range(8)]
            assert (await asyncio.to_thread(fetch, port, "/"))[0] == 200
            assert silent[0].recv(1) == b""
