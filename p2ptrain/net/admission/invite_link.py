"""Invite links, and how to find one in whatever a chat or an email made of it. This module does no I/O.

    BASE/j/ID#p2pt1…          the link; ID is the first 16 hex digits of the swarm's id
    BASE/j/ID/entry-points    a `PageReply` as JSON

Browsers and p2ptrain send nothing after the `#` to a server. The page is not trusted: its addresses are only
hints, and its invite must belong to the swarm that the link names.
"""

import html
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Annotated
from urllib.parse import unquote, urlsplit

import msgspec
from msgspec import Meta, Struct

from p2ptrain.net.admission.invite import INVITE_CHARS_MAX, PREFIX, EntryPoint, Invite, decode_invite
from p2ptrain.net.admission.swarm_state import Profile
from p2ptrain.net.trust.certificates import Role
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, InviteError
from p2ptrain.protocol.types import SwarmId, clean, peer_from_text, peer_text

ID_CHARS = 16
BASE_CHARS_MAX = 200
TEXT_CHARS_MAX = 4 * INVITE_CHARS_MAX

ENTRY_POINTS_MAX = 32
"""Limits the connections that a page can make a new member open."""

WRAPPERS_MAX = 4
"""Each mail filter that a forwarded link passes encodes it once more (guess)."""

# No character here means anything to a shell inside double quotes.
_PLACE = r"(?:[a-z0-9][a-z0-9.-]{0,199}|\[[0-9a-f:.]{2,45}\])(?::[0-9]{1,5})?(?:/[a-z0-9._~-]{1,199}){0,16}"
_BASE = re.compile(rf"https?://{_PLACE}", re.IGNORECASE | re.ASCII)
_LINK = re.compile(rf"(https?)://?({_PLACE})/j/([0-9a-f]{{{ID_CHARS}}})", re.IGNORECASE | re.ASCII)
_PROOFPOINT = re.compile(r"https?-3A__[\w.-]+")
_TAGS = re.compile(r"</?(?:wbr|br|span|div|p) ?/?>", re.IGNORECASE)
_BREAKS = re.compile(r"=\s|[\s>\\\u00ad\u200b-\u200f\u2060\ufeff]")
"""Line breaks, mail's soft breaks and quote marks, Markdown's escapes, and invisible characters."""


class Invitation(Struct, frozen=True):
    """What a user was given in order to join.

    Attributes:
        swarm_prefix: the start of the swarm's id, in hex.
        invite: None if a link has lost all or part of it.
        pages: the base URLs at which fresh entry points may be found.
        entry_points: known in addition to the invite's own.
    """

    swarm_prefix: str
    invite: Invite | None
    pages: tuple[str, ...] = ()
    entry_points: tuple[EntryPoint, ...] = ()


class EntryPointText(Struct, frozen=True):
    """An entry point as JSON holds it."""

    host: Annotated[str, Meta(pattern=r"^[a-z0-9.:-]+\Z", max_length=limits.ADDRESS_CHARS_MAX)]
    port: Annotated[int, Meta(ge=1, le=65535)]
    peer: Annotated[str, Meta(pattern=r"^[a-z2-7]{52}\Z")]

    @classmethod
    def of(cls, entry: EntryPoint) -> EntryPointText:
        return cls(entry.host, entry.port, peer_text(entry.peer))

    def parse(self) -> EntryPoint:
        return EntryPoint(self.host, self.port, peer_from_text(self.peer))


class PageReply(Struct, frozen=True):
    """Where new members are admitted now, and the swarm's public invite if it has one."""

    entry_points: tuple[EntryPointText, ...] = ()
    invite: str = ""


def encode_entry_points(entry_points: Iterable[EntryPoint], public_invite: str = "") -> bytes:
    """Return the body of `/j/ID/entry-points`."""
    return msgspec.json.encode(PageReply(tuple(map(EntryPointText.of, entry_points)), public_invite))


def page_url(base: str, swarm: SwarmId) -> str:
    return f"{base}/j/{swarm.hex()[:ID_CHARS]}"


def make_link(base: str, invite: Invite) -> str:
    return f"{page_url(base, invite.swarm)}#{invite.encode()}"


def link_of(profile: Profile | None, invite: Invite) -> str | None:
    """Return an invite's link, if the swarm has a page. A page's scripts must not see an issuer invite."""
    pages = valid_pages(profile.pages if profile else ())
    return make_link(pages[0], invite) if pages and invite.role is Role.MEMBER else None


def check_base(text: str) -> str:
    """Return a base URL without its final slash. Raises ConfigError unless links can be built on it."""
    base = text.strip().rstrip("/")
    with suppress(ValueError):  # from an invalid port or IPv6 address
        is_plain = len(base) <= BASE_CHARS_MAX and _BASE.fullmatch(base) and PREFIX not in base.lower()
        if is_plain and urlsplit(base).port != 0:
            return base
    raise ConfigError(
        f"`{clean(text, BASE_CHARS_MAX)}` is not a plain web address",
        "use a form such as https://example.org/swarm or http://203.0.113.7:8080",
    )


def valid_pages(pages: Iterable[str]) -> list[str]:
    """Return the base URLs that are safe to show and to fetch. A founder can sign any text."""
    valid = []
    for page in pages:
        with suppress(ConfigError):
            valid.append(check_base(page))
    return valid


def read_invitation(text: str) -> Invitation:
    """Find a link or an invite in a text. Raises InviteError if it holds neither."""
    readings = list(dict.fromkeys(_readings(text[:TEXT_CHARS_MAX])))
    links = [
        (prefix.lower(), base)
        for reading in readings
        for scheme, place, prefix in _LINK.findall(reading)
        for base in valid_pages([f"{scheme.lower()}://{place}"])
    ]
    errors = []
    for reading in readings:
        try:
            invite = decode_invite(reading)
        except InviteError as error:
            errors.append(error)
            continue
        own = invite.swarm.hex()[:ID_CHARS]
        return Invitation(own, invite, tuple(base for prefix, base in links if prefix == own)[:1])
    if not links:
        raise errors[0]
    prefix, base = links[0]
    return Invitation(prefix, None, (base,))


def _readings(text: str) -> Iterator[str]:
    """Yield what the sender may have written, the least altered first."""
    yield text
    yield (unwrapped := _unwrap(text))
    yield _BREAKS.sub("", unwrapped)
    yield _unwrap(_BREAKS.sub("", text))  # a line can also break inside an escape


def _unwrap(text: str) -> str:
    """Undo the encodings of HTML, redirectors and mail filters."""
    for _ in range(WRAPPERS_MAX):
        text = _PROOFPOINT.sub(lambda found: found[0].replace("-", "%").replace("_", "/"), text)
        text = re.sub(r"&#?\w{1,8};", lambda found: html.unescape(found[0]), unquote(text))
    return _TAGS.sub(" ", text)
