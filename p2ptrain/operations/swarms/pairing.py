"""The founder's half of pairing: `publish --server`. `daemon/public/servers.py` does the calling."""

import re
import shlex
from collections.abc import Iterable
from contextlib import suppress

from msgspec.structs import replace

from p2ptrain.daemon.public.servers import SERVERS_MAX, Server, ServerList
from p2ptrain.home.config import PageSettings
from p2ptrain.home.home import modules_of
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.addresses import Address, ip_version, is_dialable, is_peer_port, plain_host
from p2ptrain.net.admission.invite_link import page_url
from p2ptrain.net.admission.server_pairing import DEFAULT_PORT, PairingCode
from p2ptrain.net.admission.swarm_state import Profile, ServerPlace
from p2ptrain.net.admission.web import REFRESH_S, REPLY_BYTES_MAX, fetch_all
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.operations.frontend import say, waiting, warn
from p2ptrain.protocol.errors import ConfigError, UnreachableError
from p2ptrain.protocol.types import PeerId, clean, short
from p2ptrain.system.polling import poll

_PLACE = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9](?:[a-z0-9.-]{0,150}[a-z0-9])?))(?::([0-9]{1,5}))?")


def name_server(folder: SwarmFolder, text: str, *, with_page: bool) -> Server:
    """Return the entry for `[CODE@]HOST[:PORT]`, which is the saved one unless the code is new.

    Raises:
        ConfigError: the text is invalid, or the swarm has too many servers.
    """
    written, _, place = text.strip().lower().rpartition("@")
    host, port = _parse_place(place)
    code, servers = PairingCode.parse(written) if written else None, ServerList(folder).all()
    for one in servers:
        if (one.host, one.port) == (host, port) and (code is None or code.identity.peer == one.key):
            return one
    code = code or PairingCode.create()
    server = Server(host, port, code.identity.peer, code, int(wall_clock().timestamp()), PageSettings().port)
    if sum(not _replaces(server, one) for one in servers) >= SERVERS_MAX:
        hint = "add more with `p2ptrain invite --role issuer`"
        raise ConfigError(f"this swarm already has {SERVERS_MAX} paired servers", hint)
    return replace(server, page=server.page_url) if with_page else server


def _parse_place(text: str) -> tuple[str, int]:
    if found := _PLACE.fullmatch(f"[{text}]" if ip_version(text) == 6 else text):
        host, port = found[1] or found[2], int(found[3] or DEFAULT_PORT)
        if port < 1 << 16 and is_peer_port(port):
            if ip_version(host) and is_dialable(Address(plain_host(host), port), loopback=True):
                return plain_host(host), port
            if not ip_version(host) and not found[1]:
                return host, port
    raise ConfigError(
        f"`{clean(text, 200)}` is not a server's address",
        "give its name or IP address, such as example.org or 203.0.113.7, and perhaps `:PORT`",
    )


def _replaces(new: Server, old: Server) -> bool:
    """Return whether a new entry takes the place of an old one.

    One pairing is open at a time, so that correcting a mistyped address withdraws its code.
    """
    return old.code is not None or old.key == new.key or (old.host, old.port) == (new.host, new.port)


def with_server_pages(folder: SwarmFolder, profile: Profile, server: Server) -> Profile:
    """Put the server's page after those that the user gave, and ahead of those of older servers."""
    servers = ServerList(folder).all()
    older = [one.page for one in servers if one.page in profile.pages and not _replaces(server, one)]
    own = [page for page in profile.pages if page not in (one.page for one in servers)]
    return replace(
        profile, pages=tuple(dict.fromkeys(filter(None, [*own, server.page, *older])))[:SERVERS_MAX]
    )


def save_server(folder: SwarmFolder, server: Server) -> None:
    servers, delegates = ServerList(folder), folder.swarm_state().delegates
    if any((one.key, one.address) == (server.key, server.address) for one in servers.all()):
        return
    for old in servers.all():
        if _replaces(server, old) and old.key != server.key and old.peer in delegates:
            revoke = f"p2ptrain swarm revoke {short(PeerId(old.peer))}"
            warn(f"the earlier server is still a member; `{revoke}` removes it")
    servers.change(lambda found: [*(one for one in found if not _replaces(server, one)), server])


def fate_of_invites(old: ServerPlace | Server, others: Iterable[ServerPlace | Server]) -> str:
    """Say what becomes of the invites that lead to a server, once it is gone."""
    sent = f"invites that were already sent lead to {old.host}"
    heir = next((one for one in others if one.port == old.port), None)
    if heir is not None and not ip_version(old.host):
        return f"{sent}: they keep working if you point that name to {heir.host}"
    return f"{sent}, and can stop working without it: post a new one, from `p2ptrain invite`"


def server_command(folder: SwarmFolder, server: Server) -> str:
    """Return the line to run on a server that is not paired yet."""
    assert server.code is not None
    words = ["p2ptrain", "bootstrap", "--pair", server.code.encode()]
    words += ["--port", str(server.port)] if server.port != DEFAULT_PORT else []
    words += [word for module in modules_of(folder.manifest()).values() for word in ("--trust", module)]
    return shlex.join([*words, "-d"])


def await_server(folder: SwarmFolder, server: Server, wait_s: float) -> Server:
    """Return the server's entry once the daemon has paired with it, the time is up or the user interrupts."""
    servers, latest = ServerList(folder), server
    with suppress(KeyboardInterrupt), waiting(f"waiting for {server.host}") as activity:

        def is_over() -> bool:
            nonlocal latest
            latest = servers.find(server.key) or latest
            activity.what = (
                f"waiting for {server.host} ({latest.problem or 'calling'}); Ctrl+C to stop watching"
            )
            return latest.code is None

        poll(is_over, wait_s)
    return latest


def check_page(folder: SwarmFolder, server: Server) -> None:
    """Warn if the page of a paired server cannot be seen from here: a firewall often has only one hole."""
    if not server.page:
        return
    url = f"{page_url(server.page, folder.swarm)}/entry-points"
    with waiting("checking the page"):
        (reply,) = fetch_all([url], REPLY_BYTES_MAX, 2 * REFRESH_S)
    if isinstance(reply, UnreachableError):
        warn(f"the page at {server.page} cannot be read from here: {reply.message}")
        warn(f"  fix: check that the server is running, and open TCP port {server.page_port} in its firewall")
        say("  if it was set up anew, run `p2ptrain bootstrap --pair -d` there")
