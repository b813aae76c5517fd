"""Requests to web servers, limited in time and size: for a link's entry points, and for lists of swarms."""

import ssl
import time
from collections.abc import Sequence
from contextlib import suppress
from http.client import HTTPException
from threading import Thread
from urllib import request
from urllib.parse import urldefrag, urljoin, urlsplit

import certifi
import msgspec

from p2ptrain.net.addresses import ip_version
from p2ptrain.net.admission.invite import EntryPoint, Invite, decode_invite
from p2ptrain.net.admission.invite_link import ENTRY_POINTS_MAX, Invitation, PageReply
from p2ptrain.net.trust.certificates import Role
from p2ptrain.protocol.errors import InviteError, UnreachableError
from p2ptrain.protocol.types import Seconds, clean

REFRESH_S: Seconds = 2.5
"""All that a silent page costs a complete link. DNS, TCP, TLS and HTTP take four round trips (guess)."""

FETCH_S: Seconds = 15.0
"""For a reply that nothing can replace (guess)."""

REPLY_BYTES_MAX = 32 * 1024
REDIRECTS_MAX = 3

_NAMED_MAX = 4
"""As many as a swarm has paired servers."""


def resolve(invitation: Invitation) -> tuple[Invite, tuple[EntryPoint, ...]]:
    """Return the invite and all its known entry points, after asking the invitation's pages. This blocks.

    The invite's own entry points come first, so that a false page cannot delay an invite that works.

    Raises:
        InviteError: the link has lost its invite, and the page offers none.
    """
    invite, prefix = invitation.invite, invitation.swarm_prefix
    urls = [f"{base}/j/{prefix}/entry-points" for base in invitation.pages]
    fresh: list[EntryPoint] = []
    why = "offers no public invite"
    for body in fetch_all(urls, REPLY_BYTES_MAX, REFRESH_S if invite else FETCH_S):
        if isinstance(body, UnreachableError):
            why = f"cannot be read ({body.message})"
            continue
        with suppress(ValueError, RecursionError, msgspec.DecodeError, InviteError):
            reply = msgspec.json.decode(body, type=PageReply)
            fresh += [entry.parse() for entry in reply.entry_points]
            if invite is None:
                offered = decode_invite(reply.invite)
                if offered.swarm.hex().startswith(prefix) and offered.role is Role.MEMBER:
                    invite = offered
    if invite is None:
        raise InviteError(
            f"the invite after this link's `#` is missing or damaged, and its page {why}",
            "copy the whole link again, and put it in double quotes",
        )
    hints = list(dict.fromkeys([*fresh, *invitation.entry_points]))[:ENTRY_POINTS_MAX]
    known = [*invite.entry_points, *hints]
    return invite, tuple(dict.fromkeys([*known, *_by_name(invitation.pages, known)]))


def _by_name(pages: Sequence[str], known: Sequence[EntryPoint]) -> list[EntryPoint]:
    """Return the first entry points, which are the servers', under the name in the link.

    Only the name leads to a server that has moved, or to an IPv4 server from a network with IPv6 alone.
    """
    hosts = [host for page in pages if (host := urlsplit(page).hostname) and not ip_version(host)]
    servers = list(dict.fromkeys((entry.port, entry.peer) for entry in known))[:_NAMED_MAX]
    return [EntryPoint(host, port, peer) for host in hosts for port, peer in servers]


def fetch_all(urls: Sequence[str], bytes_max: int, timeout_s: Seconds) -> list[bytes | UnreachableError]:
    """Fetch URLs at the same time, and return each one's body or failure within `timeout_s`."""
    results: list[bytes | UnreachableError] = [UnreachableError("no reply in time")] * len(urls)

    def fetch(index: int) -> None:
        try:
            results[index] = _get(urls[index], bytes_max, timeout_s)
        except (OSError, HTTPException, ValueError, OverflowError) as error:
            results[index] = UnreachableError(clean(str(getattr(error, "reason", error)), 200))

    # A name lookup cannot be cancelled, and asyncio would wait for it. A daemon thread can be left behind.
    threads = [Thread(target=fetch, args=(index,), daemon=True) for index in range(len(urls))]
    deadline = time.monotonic() + timeout_s
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return list(results)


def _get(url: str, bytes_max: int, timeout_s: Seconds) -> bytes:
    """Follow redirects here, since urllib would read their bodies without a limit."""
    opener = request.OpenerDirector()
    opener.addheaders = [("User-Agent", "p2ptrain")]
    for handler in (request.ProxyHandler(), request.HTTPHandler(), request.UnknownHandler()):
        opener.add_handler(handler)
    is_secure = False
    for _ in range(1 + REDIRECTS_MAX):
        scheme = urlsplit(url).scheme
        if scheme != "https" and (is_secure or scheme != "http"):
            raise ValueError("it redirects to an insecure address")
        if scheme == "https" and not is_secure:
            is_secure, context = True, ssl.create_default_context()
            context.load_verify_locations(certifi.where())  # some Pythons have no roots of their own
            opener.add_handler(request.HTTPSHandler(context=context))
        with opener.open(urldefrag(url).url, timeout=timeout_s) as reply:
            if reply.status == 200:
                body: bytes = reply.read(bytes_max + 1)
                if len(body) > bytes_max:
                    raise ValueError(f"it is larger than {bytes_max:,} bytes")
                return body
            if reply.status not in (301, 302, 303, 307, 308):
                raise ValueError(f"HTTP status {reply.status}")
            url = urljoin(url, reply.headers.get("Location", ""))
    raise ValueError("it redirects too often")
