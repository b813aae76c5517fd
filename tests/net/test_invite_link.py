"""Invite links: what chats make of them, and what is asked of their pages."""

import html
import quopri
import textwrap
import time
from datetime import UTC, datetime
from urllib.parse import quote

import pytest

from p2ptrain.net.admission import web
from p2ptrain.net.admission.invite import EntryPoint, create_invite
from p2ptrain.net.admission.invite_link import (
    ENTRY_POINTS_MAX,
    check_base,
    encode_entry_points,
    make_link,
    page_url,
    read_invitation,
)
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import Role
from p2ptrain.protocol.errors import ConfigError, InviteError
from tests.helpers import peer
from tests.net import web_site
from tests.net.web_site import DRIP, WebSite

site = web_site.site

NOW = datetime(2030, 1, 1, tzinfo=UTC)
ROOT = Root.create(NOW)
OLD, FRESH = EntryPoint("203.0.113.7", 7070, peer(1)), EntryPoint("2001:db8::1", 7070, peer(2))
INVITE = create_invite(ROOT, bytes(16), NOW, entry_points=(OLD,))
BASE = "https://my-swarm.example:8443/Our_net"
LINK = make_link(BASE, INVITE)
PATH = f"{page_url('', INVITE.swarm)}/entry-points"
SAFE_LINK = f"https://eur01.safelinks.protection.outlook.com/?url={quote(LINK, safe='')}&data=05%7C02"
PROOFPOINT = LINK.translate(str.maketrans({"-": "-2D", "_": "-5F", ":": "-3A", "#": "-23", "/": "_"}))

MANGLED = {
    "sentence": f"See https://example.org/news and “{LINK}”.",
    "markdown": f"[join us]({LINK})",
    "markdown escapes": LINK.replace("_", "\\_").replace("#", "\\#"),
    "slack": f"<{LINK}|{LINK[:80]}…>",
    "encoded hash": LINK.replace("#", "%23"),
    "tracking": LINK.replace("#", "?utm_source=chat#"),
    "safe link": SAFE_LINK,
    "two wrappers": f"https://www.google.com/url?q={quote(SAFE_LINK, safe='')}&sa=D",
    "proofpoint 2": f"https://urldefense.proofpoint.com/v2/url?u={PROOFPOINT}&d=DwMFaQ",
    "proofpoint 3": f"https://urldefense.com/v3/__{LINK.replace('#', '*')}__;Iw!!abc$",
    "html": "<wbr>".join(textwrap.wrap(LINK, 30)),
    "escaped quote": html.escape("\n> ".join(textwrap.wrap(LINK, 30))),
    "quoted-printable": quopri.encodestring(f"{'word ' * 10}{LINK}".encode()).decode(),
    "zero width": "\u200b".join(textwrap.wrap(LINK, 10)),
    "encoded breaks": quote("\r\n".join(textwrap.wrap(LINK, 72))),
    "huge entity": f"{LINK} &#{'9' * 5000};",
}


@pytest.mark.parametrize("kind", MANGLED)
def test_a_link_survives_chats_and_mail(kind: str) -> None:
    found = read_invitation(MANGLED[kind])
    assert (found.invite, found.pages) == (INVITE, (BASE,))


def test_a_line_may_break_anywhere() -> None:
    for link in (LINK, SAFE_LINK):
        for at in range(160):
            found = read_invitation(f"> {link[:at]}\r\n> {link[at:]} thanks")
            assert (found.invite, found.pages) == (INVITE, (BASE,)), at


def test_another_swarms_page_is_not_asked() -> None:
    assert read_invitation(f"{BASE}/j/{'0' * 16}#{INVITE.encode()}").pages == ()


@pytest.mark.parametrize(
    "text",
    [
        "example.org",
        "ftp://a.example",
        "https://a:b@a.example",
        "http://a/$(id)",
        'http://a/"',
        "http://a:99999",
        "http://a/p2pt1b",
    ],
)
def test_only_plain_addresses_become_links(text: str) -> None:
    with pytest.raises(ConfigError):
        check_base(text)


def test_the_page_adds_entry_points_and_never_gets_the_secret(site: WebSite) -> None:
    site.replies = {PATH: "/moved", "/moved": encode_entry_points([FRESH, OLD])}
    for mark in ("#", "%23", "?", "/"):
        link = make_link(site.url, INVITE).replace("#", mark)
        assert web.resolve(read_invitation(link)) == (INVITE, (OLD, FRESH))
    assert len(site.requests) == 8
    assert "p2pt1" not in str(site.requests)


def test_a_page_adds_a_limited_number(site: WebSite) -> None:
    site.replies[PATH] = encode_entry_points(EntryPoint("203.0.113.8", 7070, peer(n)) for n in range(99))
    assert len(web.resolve(read_invitation(make_link(site.url, INVITE)))[1]) == 1 + ENTRY_POINTS_MAX


BROKEN = {
    "missing": None,
    "html": b"<html>",
    "nested": b'{"x":' + b"[" * 30_000,
    "large": encode_entry_points([FRESH]) + b" " * web.REPLY_BYTES_MAX,
    "escape": encode_entry_points([EntryPoint("\x1b[2J", 7070, peer(3))]),
    "loop": PATH,
    "scheme": "data:,{}",
    "slow": DRIP,
}


@pytest.mark.parametrize("kind", BROKEN)
def test_a_broken_page_costs_little(kind: str, site: WebSite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "REFRESH_S", 0.3)
    site.replies[PATH] = BROKEN[kind]
    began = time.monotonic()
    assert web.resolve(read_invitation(make_link(site.url, INVITE))) == (INVITE, (OLD,))
    assert time.monotonic() - began < 20 * web.REFRESH_S


def test_a_lost_invite_is_replaced_only_by_a_members_invite_of_that_swarm(site: WebSite) -> None:
    for link in (page_url(site.url, INVITE.swarm), make_link(site.url, INVITE)[:-40]):
        site.replies[PATH] = encode_entry_points([], INVITE.encode())
        assert web.resolve(read_invitation(link))[0] == INVITE
    foreign = create_invite(Root.create(NOW), bytes(16), NOW)
    for offered in ("", foreign.encode(), create_invite(ROOT, bytes(16), NOW, role=Role.ISSUER).encode()):
        site.replies[PATH] = encode_entry_points([], offered)
        with pytest.raises(InviteError, match="no public invite"):
            web.resolve(read_invitation(link))
