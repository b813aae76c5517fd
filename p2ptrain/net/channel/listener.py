"""Accepts connections: few per address, none that stays silent, and TLS, or who was expected.

Connections that this node made itself for a peer to use, to a relay or to whoever asked to be dialled, are
greeted in the same way: `adopt`.

Room for connections that have proved nothing yet: the slow give way to those that come.
"""

import asyncio
import contextlib
import errno
import ipaddress
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from aiohttp import web

from p2ptrain.net.addresses import WEB_PORTS, Path, plain_host
from p2ptrain.net.channel.preamble import Arrivals, read_preamble
from p2ptrain.net.channel.sockets import Background, cut, extra, share
from p2ptrain.net.trust.tls import PeerContext
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.types import PeerId, Seconds

HANDSHAKES_MAX = 32
"""TLS handshakes at once: each takes 0.3 MB (measured), ten times what the connection took before."""

SLOW_S: Seconds = 1.0
"""Two round trips around the world and the work of a slow computer take less (guess)."""

LOOK_S: Seconds = 0.02
"""How often those who wait look for a place."""


class Handshakes:
    """Connections between their beginning and the end of their TLS handshake."""

    def __init__(self) -> None:
        self._unproved: dict[socket.socket, None] = {}
        self._shaking: dict[socket.socket, Seconds] = {}

    @contextmanager
    def watch(self, connection: socket.socket) -> Iterator[None]:
        """Count a connection as one that has proved nothing, until the end of the block."""
        self._unproved[connection] = None
        try:
            yield
        finally:
            self._unproved.pop(connection, None)
            self._shaking.pop(connection, None)

    async def place(self, connection: socket.socket) -> None:
        """Wait for a place; whoever has one for long is cut. The caller bounds the time."""
        loop = asyncio.get_running_loop()
        while len(self._shaking) >= HANDSHAKES_MAX:
            oldest, since = next(iter(self._shaking.items()))
            if loop.time() - since > SLOW_S:
                cut(oldest)
            await asyncio.sleep(LOOK_S)
        self._shaking[connection] = loop.time()

    def make_room(self) -> bool:
        """Cut the oldest that has proved nothing; False: all have."""
        oldest = next(iter(self._unproved), None)
        if oldest is None:
            return False
        del self._unproved[oldest]
        cut(oldest)
        return True


CONNECTIONS_MAX = 256
"""Sixteen neighbours with five connections each leave room for those who come and go."""

CONNECTIONS_PER_ADDRESS_MAX = 64
"""Of those that have proved nothing yet."""

CONNECTIONS_PER_PEER_MAX = 32
"""The first gives way to the next. More than a member needs, which may have lost its line, and begun anew.
Strangers, who can only join, are one peer."""

HANDSHAKE_S: Seconds = 25.0
"""From a connection's beginning to the end of its TLS handshake. When room is short, the slow give way."""

HANDSHAKE_MIN_S: Seconds = 0.1
"""For whoever began at the last moment: asyncio wants more than 0."""

STRANGER_S: Seconds = 20.0
"""How long a stranger may stay: joining takes one request."""

EXHAUSTED_S: Seconds = 0.1
"""How long to wait when the system has no more sockets to give."""

SHUTDOWN_S: Seconds = 1.0
"""How long a peer may take to end TLS in order."""


class Listener:
    """Hands encrypted connections to an HTTP server.

    Args:
        server: makes a protocol a connection.
        context: whom this node trusts and what it shows.
        opened: told of every socket, and how it leads to a peer if it did not come to the port.
        arrivals: takes those that begin with something else.
    """

    def __init__(
        self,
        server: web.Server,
        context: PeerContext,
        opened: Callable[[socket.socket, Path | None], None],
        arrivals: Arrivals,
    ) -> None:
        self._server = server
        self._context = context
        self._opened = opened
        self._arrivals = arrivals
        self._socket: socket.socket | None = None
        # Whom each counts for: an address at first, then a peer, None for strangers.
        self._open: dict[socket.socket, str | PeerId | None] = {}
        self._handshakes = Handshakes()
        self._background = Background()

    @property
    def port(self) -> int:
        """The TCP port; 0 while not listening."""
        return int(self._socket.getsockname()[1]) if self._socket else 0

    def start(self, host: str, port: int) -> None:
        """Listen.

        Args:
            host: an IP address of this computer; empty for all of them.
            port: 0 for any free one.

        Raises:
            P2PTrainError: the address or the port is not to be had.
        """
        self._socket = _listen(host, port)
        share(self._socket)
        self._socket.setblocking(False)
        self._accepting = self._background.start(self._accept(self._socket))

    async def close(self) -> None:
        """Accept no more, and drop those that are still shaking hands."""
        if self._socket:
            with contextlib.suppress(NotImplementedError):  # Windows
                asyncio.get_running_loop().remove_reader(self._socket)
            await asyncio.sleep(0)  # whoever was just accepted would be lost if that were cancelled now
            self._accepting.cancel()
            await asyncio.sleep(0)  # and closes it only if it began
        await self._background.cancel()
        if self._socket:
            self._socket.close()
            self._socket = None

    def cut_off(self, peer: PeerId) -> None:
        """End all connections with a member."""
        for connection, other in self._open.items():
            if other == peer:
                cut(connection)

    def adopt(self, connection: socket.socket, path: Path) -> None:
        """Serve whoever is at the other end of a socket that did not come to the port.

        Args:
            connection: connected and non-blocking; belongs to the listener from now on.
            path: how the other end is reached.
        """
        if self._admit(connection, str(path.relay or path.address), path):
            self._background.start(self._serve(connection, HANDSHAKE_S))

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection, where = await loop.sock_accept(listening)
            except OSError:
                await asyncio.sleep(EXHAUSTED_S)
                continue
            if not where:  # macOS, where the other side left again at once
                connection.close()
            elif self._admit(connection, _home(plain_host(where[0]))):
                self._background.start(self._watch(connection))

    async def _watch(self, connection: socket.socket) -> None:
        with self._handshakes.watch(connection):
            await self._greet(connection)

    def _admit(self, connection: socket.socket, host: str, path: Path | None = None) -> bool:
        """Count a connection, or close it if there are too many."""
        self._open = {one: name for one, name in self._open.items() if one.fileno() != -1}
        if sum(name == host for name in self._open.values()) >= CONNECTIONS_PER_ADDRESS_MAX or (
            len(self._open) >= CONNECTIONS_MAX and not self._handshakes.make_room()
        ):
            connection.close()
            return False
        self._open[connection] = host
        self._opened(connection, path)
        return True

    async def _greet(self, connection: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + HANDSHAKE_S
        try:
            async with asyncio.timeout_at(deadline):
                preamble = await read_preamble(connection)
                if preamble is None:
                    await self._handshakes.place(connection)
        except OSError:  # a time-out is one
            connection.close()
            return
        except asyncio.CancelledError:
            connection.close()
            raise
        if preamble is None:
            await self._serve(connection, deadline - loop.time())
        elif self._arrivals.bring(preamble, connection):
            self._open.pop(connection, None)  # there are bounds on what may be awaited
        else:
            connection.close()

    async def _serve(self, connection: socket.socket, handshake_s: Seconds) -> None:
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.connect_accepted_socket(
                self._server,
                connection,
                ssl=self._context,
                ssl_handshake_timeout=max(handshake_s, HANDSHAKE_MIN_S),
                ssl_shutdown_timeout=SHUTDOWN_S,
            )
        except OSError:
            return
        proved = extra(transport, "ssl_object")
        if proved is None:
            return
        if proved.peer is None:
            loop.call_later(STRANGER_S, transport.abort)
        same = [one for one, peer in self._open.items() if peer == proved.peer and one.fileno() != -1]
        if len(same) >= CONNECTIONS_PER_PEER_MAX:
            cut(same[0])
        self._open[connection] = proved.peer


def _listen(host: str, port: int) -> socket.socket:
    try:
        if host:
            return socket.create_server((host, port), family=_family(host))
        return _listen_everywhere(port)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise P2PTrainError(
                f"port {port} is in use by another program", "choose another port, or stop that program"
            ) from None
        if error.errno == errno.EACCES and port in WEB_PORTS:
            raise P2PTrainError(
                f"this user may not listen on port {port}; on Linux, "
                f"`sudo sysctl net.ipv4.ip_unprivileged_port_start={port}` allows it"
            ) from None
        raise P2PTrainError(
            f"this computer cannot listen on {host or 'any address'} port {port}: {error.strerror}",
            "choose an address of this computer and a port from 1024 on",
        ) from None


def _listen_everywhere(port: int) -> socket.socket:
    if socket.has_dualstack_ipv6():
        try:
            return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                raise
    return socket.create_server(("", port))


def _home(host: str) -> str:
    """Return an address; with IPv6 the network, since each computer there has as many as it likes."""
    return host if ":" not in host else str(ipaddress.ip_network((host, 64), strict=False))


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET
