"""The node's network endpoint: it listens, dials, and keeps one message connection per peer.

Each path is sent behind the protocol's number; see `channel.versions`.

GET  /ws                    messages in both directions; `?instead` replaces a relayed connection
GET  /blob/{id}[/chunks]    weights and their chunk hashes, see `blobs`
GET  /flow/{name}           a byte stream, see `streams`
POST /join, /knock          admission, open to non-members; see `admission`
POST, PUT /removal          tells a removed member so; the only other route open to non-members
POST /admit, /renew         forwarded join requests and renewals, see `admission.join`
GET, PUT /state             the root's signed decisions, see `admission.state_gossip`
POST, PUT /dial-back        reachability check, see `reach.dial_back`
GET, PUT /speed             see `speed_test`
GET  /where                 the caller's observed address, see `reach._observed_address`
GET  /alive                 keeps a connection open, see `reach._keep_alive`
/relay                      see `relay`
"""

import asyncio
import random
import socket
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import aiohttp
from aiohttp import web

from p2ptrain.net.address_book import AddressBook
from p2ptrain.net.addresses import Address, AddressFilter, is_dialable
from p2ptrain.net.admission.join import JoinServer
from p2ptrain.net.blobs.server import BlobServer, ChunkLists
from p2ptrain.net.channel.link import (
    CLOSE_S,
    CloseCode,
    LinkPool,
    LinkTimeouts,
    PeerLink,
    PendingFrames,
    TransportEvents,
    WebSocket,
)
from p2ptrain.net.channel.server import Listener, accept_websocket, add_routes, make_runner, peer_of, throttle
from p2ptrain.net.channel.sockets import Sockets
from p2ptrain.net.channel.throttle import Throttle
from p2ptrain.net.channel.traffic import Bandwidth, TrafficMeter
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.net.reach import firewall
from p2ptrain.net.reach.client import (
    CONNECTION_ERRORS,
    DIAL_S,
    Headers,
    HttpReply,
    PeerClient,
    PendingResponse,
    ask_once,
    explain,
    is_refusal,
)
from p2ptrain.net.reach.connector import PeerConnector
from p2ptrain.net.reach.dial_back import DialBack
from p2ptrain.net.reach.identify import identify, stalls
from p2ptrain.net.reach.keep_alive import ALIVE_PATH, KeepAlive
from p2ptrain.net.reach.observed_address import AddressObserver, AddressReflector
from p2ptrain.net.reach.upgrades import RelayUpgrader
from p2ptrain.net.relay.rendezvous import Rendezvous
from p2ptrain.net.relay.server import RelayLimits
from p2ptrain.net.routes import ConnectionPath
from p2ptrain.net.speed_test import SpeedTestServer
from p2ptrain.net.streams import Streams
from p2ptrain.net.trust import tls
from p2ptrain.net.trust.certificates import Membership
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import LocalProtocolError, UnreachableError
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds

WS_PATH = "/ws"
INSTEAD = "instead"
"""Query parameter of a peer that redials over a better route and continues its session."""

SUBPROTOCOL = "p2ptrain"
"""WebSocket subprotocol. A peer first offers it with the tag of its swarm state appended."""

HEARTBEAT_S: Seconds = 5.0
"""A silent peer is pinged after this time and dropped after twenty times as long; see `LinkTimeouts`."""

ACCEPTS_PER_S = 0.5
ACCEPTS_BURST = 8
"""Connections accepted per peer: enough for reconnecting, but not for a reconnect loop."""

NEW_ADDRESSES_PER_S = 20 / 3600
NEW_ADDRESSES_BURST = 20
"""A peer that keeps announcing new addresses may be using this node to scan a network."""

UNLIMITED = RelayLimits()


class Transport:
    """Connections to members.

    Args:
        blobs: the folder of blobs to serve, if any.
        reception: handles join requests on an issuer.
        routes: additional HTTP routes for members.
        refused: whether a peer is refused; checked on every handshake and request.
        void: whether a certificate has fallen with its issuer.
        allow: which addresses may be dialled.
        bandwidth: limits on transfers of weights; unlimited by default.
        relay: limits on relaying for other peers; None disables relaying.

    Attributes:
        rendezvous: the daemon sets its `own` and `candidates`.
        throttle: keeps uploads of weights below the speed of the uplink.
        other_protocols: the members that were refused for the number of their protocol.
        state_name: returns the tag of this node's swarm state.
    """

    def __init__(
        self,
        identity: Identity,
        membership: Membership,
        events: TransportEvents,
        *,
        blobs: Path | None = None,
        reception: JoinServer | None = None,
        routes: Iterable[web.RouteDef] = (),
        refused: Callable[[PeerId], bool] = lambda _: False,
        void: tls.CertificateTest = lambda _: False,
        allow: AddressFilter = is_dialable,
        heartbeat_s: Seconds = HEARTBEAT_S,
        bandwidth: Bandwidth | None = None,
        relay: RelayLimits | None = UNLIMITED,
    ) -> None:
        self.traffic = TrafficMeter()
        self.chunk_lists = ChunkLists()
        self.bandwidth = bandwidth or Bandwidth()
        self.throttle = Throttle()
        self.throttle.trip_s = self.rtt_s
        self.state_name: Callable[[], str] = lambda: ""
        self._identity = identity
        self._events = events
        self._refused = refused
        self._heartbeat_s = heartbeat_s
        new_addresses = Buckets(NEW_ADDRESSES_PER_S, NEW_ADDRESSES_BURST, limits.PEERS_MAX)
        self._book = AddressBook(allow, lambda peer: new_addresses.take(peer, loop_time()))
        self._sockets = Sockets()
        self._context = tls.client_context(identity, membership, refused, void)
        self.client = PeerClient(self._book, self._context, refused, self._sockets.add)
        admits = reception is not None and reception.admits
        self._server = tls.server_context(identity, membership, refused, void, admits=admits)
        self._pool = LinkPool(events, self.traffic)
        self.refusers: set[PeerId] = set()
        """The members that have turned a dial away. The owner clears it."""
        self._pending = PendingFrames()
        rng = random.Random(identity.peer)
        self._upgrades = RelayUpgrader(self._upgradable, self._upgrade, rng)
        self.client.connected = self._on_connection
        self._keep_alive = KeepAlive(self.client, self._may_download)
        self.observer = AddressObserver(
            self._book, self._context, self._sockets.add, self._listen_address, self._observers
        )
        self.rendezvous = Rendezvous(
            identity.peer,
            self.client,
            self._book,
            refused=refused,
            opened=self._sockets.add,
            adopt=self._adopt,
            bounds=relay,
            rng=rng,
            open_port=self.observer.open_port,
        )
        self.client.fallbacks += self.rendezvous.fallbacks
        self.other_protocols = self.client.other_protocols
        self.other_protocols.updated = self._on_updated
        self._dials: dict[PeerId, asyncio.Task[bool]] = {}
        self._accept_rates = Buckets(ACCEPTS_PER_S, ACCEPTS_BURST, limits.PEERS_MAX)
        self._background = Background()
        self._listeners: list[Listener] = []
        self._host = ""
        self._leaving = False
        self.dial_back = DialBack(self._context, allow, self._sockets.path, opened=self._sockets.add)
        self.streams = Streams(identity.peer, self, refused)
        routes = [*routes, *self._standard_routes()]
        if blobs:
            sent = partial(self.traffic.add, "blobs_up")
            self.blobs = BlobServer(blobs, sent, refused, self.bandwidth.up, self.chunk_lists)
            self.blobs.throttle = self.throttle
            routes += self.blobs.routes()
        if reception:
            routes += reception.routes()
        self._runner = make_runner(routes, refused, saw=self.other_protocols.saw)

    def _standard_routes(self) -> list[web.RouteDef]:
        return [
            *self.dial_back.routes(),
            *SpeedTestServer(self.bandwidth, self.traffic).routes(),
            *AddressReflector(lambda: [one.port for one in self._listeners]).routes(),
            *self.rendezvous.routes(),
            *self.streams.routes(),
            *self._keep_alive.routes(),
            web.get(WS_PATH, self._accept, allow_head=False),
        ]

    def add_routes(self, routes: Iterable[web.RouteDef]) -> None:
        """Serve more routes to members. Call it before `start`."""
        add_routes(self._runner.app, routes)

    @property
    def port(self) -> int:
        return self._listeners[0].port if self._listeners else 0

    async def start(self, host: str = "", port: int = 0, *, second: bool = False) -> None:
        """Start listening and get ready to dial.

        Args:
            host: a local IP address; empty for all.
            port: 0 for any free port.
            second: also listen on a second port, so that peers can detect a symmetric NAT.

        Raises:
            P2PTrainError: the address or port is unavailable.
        """
        await self._runner.setup()
        assert self._runner.server is not None
        self._host = host
        for number in (port, 0) if second else (port,):
            listener = Listener(
                self._runner.server, self._server, self._sockets.add, self.rendezvous.arrivals
            )
            listener.start(host, number)
            self._listeners.append(listener)
        self.client.open()
        self.rendezvous.start()
        self._background.start(self._upgrades.run())
        self._background.start(self._keep_alive.run())

    async def close(self, reason: str = "this computer is leaving") -> None:
        """Flush the outboxes, close all connections gracefully and release every socket."""
        self._leaving = True
        for listener in self._listeners:
            await listener.close()
        await self._background.cancel()
        await self._pool.close(reason, 2 * CLOSE_S)
        await self.rendezvous.close()
        await self.client.close()
        await self._runner.cleanup()
        await self._sockets.closed(CLOSE_S)

    def renew(self, membership: Membership) -> None:
        """Present new certificates from the next handshake on."""
        tls.present(self._context, self._identity, membership)
        tls.present(self._server, self._identity, membership)

    def accept_non_members(self, admits: bool) -> None:
        """Set whether non-members may connect to ask for admission."""
        tls.allow_non_members(self._server, admits)

    @property
    def moved(self) -> tuple[int, int]:
        """Bytes sent and received since the start, including relayed traffic."""
        total, relay = self.traffic.total, self.rendezvous.relay
        passed = relay.carried_bytes if relay else 0
        return total.up + passed, total.down + passed

    def bound(self, up: float, down: float, *, is_blocked: bool) -> None:
        """Limit transfers of weights in bytes per second (0 is unlimited), or block them entirely."""
        relay = self.rendezvous.relay
        self.bandwidth.up.bytes_per_s, self.bandwidth.down.bytes_per_s = up, down
        for cap in (self.bandwidth.up, self.bandwidth.down, *([relay.cap] if relay else [])):
            cap.is_blocked = is_blocked

    def block_uploads(self) -> None:
        """Serve and relay nothing until the next `bound`."""
        self.bandwidth.up.is_blocked = True
        if relay := self.rendezvous.relay:
            relay.cap.is_blocked = True

    @property
    def connected(self) -> Collection[PeerId]:
        """The peers with an open message connection."""
        return [link.peer for link in self._pool.links()]

    def path(self, peer: PeerId) -> str:
        """Describe the path to a peer for the user; empty if it is not connected."""
        return str(self.path_to(peer) or "")

    def path_to(self, peer: PeerId) -> ConnectionPath | None:
        """Return the path to a peer, or None if it is not connected."""
        link = self._pool.link(peer)
        return link.path if link else None

    def weight_paths(self) -> dict[PeerId, ConnectionPath]:
        """Return the path that weights take to and from each connected peer.

        Weights have connections of their own. If any of those is relayed, so is the path.
        """
        paths = {link.peer: link.path for link in self._pool.links() if link.path}
        for relayed in (self.client.relayed_paths(), *(one.relayed_paths() for one in self._listeners)):
            paths |= {peer: path for peer, path in relayed.items() if peer in paths}
        return paths

    def agrees(self, peer: PeerId) -> bool:
        """Return whether a peer had the same swarm state when it connected."""
        link = self._pool.link(peer)
        return link is not None and link.protocol == self._protocols()[0] != SUBPROTOCOL

    def rtt_s(self, peer: PeerId) -> Seconds | None:
        """Return the round-trip time to a peer, or None if it is not measured yet."""
        link = self._pool.link(peer)
        return link.rtt_s if link else None

    def learn(self, peer: PeerId, addresses: Iterable[str]) -> None:
        """Remember where a peer can be reached."""
        before = self._book.addresses_of(peer), self._book.relays_of(peer)
        self._book.learn(peer, addresses)
        if before != (self._book.addresses_of(peer), self._book.relays_of(peer)):
            self._pending.forgive(peer)  # a newcomer is often dialled just before it has a relay

    def meet(self, peer: PeerId, addresses: Collection[Address]) -> None:
        """Record addresses that were found for a peer, and dial it. No addresses means it has left."""
        self._book.hint(peer, addresses)
        if addresses and not self._is_up(peer) and not self._leaving and not self._refused(peer):
            self._background.start(self.dial(peer))

    async def identify(self, address: Address) -> PeerId:
        """Return the member that listens at an address, or raise UnreachableError."""
        if not self._book.allow(address):
            raise UnreachableError("its address cannot be dialled")
        return await identify(address, self._context)

    async def stalls(self, address: Address) -> bool:
        """Return whether an address accepts a connection and then falls silent."""
        return self._book.allow(address) and await stalls(address, self._context)

    async def dial(self, peer: PeerId, addresses: Iterable[str] = ()) -> bool:
        """Connect unless already connected. The outcome is also reported as `peer_up` or `peer_down`."""
        self.learn(peer, addresses)
        if self._is_up(peer) or self._leaving:
            return self._is_up(peer)
        if peer not in self._dials:
            self._dials[peer] = self._background.start(self._dial(peer))
        return await asyncio.shield(self._dials[peer])

    def send(self, peer: PeerId, frame: bytes) -> None:
        """Queue a frame for a peer, dialling it if necessary. Raises LocalProtocolError if too long."""
        if len(frame) > limits.FRAME_BYTES_MAX:
            raise LocalProtocolError(f"a frame of {len(frame)} bytes")
        if link := self._pool.link(peer):
            link.send(frame)
        elif not self._leaving and not self._refused(peer) and self._book.knows(peer):
            if self._pending.put(peer, frame, loop_time()):
                self._background.start(self.dial(peer))
            else:
                self.traffic.add("dropped", peer, 1)

    def hangup(self, peer: PeerId, reason: str) -> None:
        """Close the message connection with a reason. A refused peer soon loses its other ones too."""
        if link := self._pool.link(peer):
            link.close(reason)
        if self._refused(peer):
            asyncio.get_running_loop().call_later(2 * CLOSE_S, self._cut_off, peer)

    def get(self, peer: PeerId, path: str, headers: Headers = None) -> PendingResponse:
        return self.request("GET", peer, path, headers)

    @asynccontextmanager
    async def download(
        self, peer: PeerId, path: str, headers: Headers = None
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Like `get`, for weights: the connection stays open for the next ones."""
        async with self._keep_alive.using(peer), self.get(peer, path, headers) as response:
            yield response

    def request(
        self, method: str, peer: PeerId, path: str, headers: Headers = None, data: bytes | None = None
    ) -> PendingResponse:
        """Send an HTTP request to a peer, at the addresses last given to `dial` or `learn`.

        Raises:
            UnreachableError: this node is stopping, or the peer is refused.
        """
        if self._leaving:
            raise UnreachableError("this computer is leaving")
        return self.client.request(method, peer, path, headers, data)

    async def ask_as_stranger(
        self, method: str, peer: PeerId, path: str, data: bytes, bytes_max: int
    ) -> HttpReply:
        """Send a small request directly, and without a certificate. The caller sets the timeout."""
        connector = PeerConnector(self._book, tls.joining_context())
        return await ask_once(connector, peer, path, bytes_max, data, method)

    def address_changed(self) -> None:
        """Handle a change of network: relayed peers may now be reachable directly."""
        self.observer.forget()
        self.rendezvous.reservations.renew()
        for peer in self.connected:
            self.client.drop_idle(peer)
        self._upgrades.try_now()

    async def _dial(self, peer: PeerId) -> bool:
        try:
            websocket = await self._connect(peer)
        except CONNECTION_ERRORS as error:
            if self._is_up(peer):  # the peer dialled this node meanwhile
                return True
            lost = self._pending.give_up(peer, loop_time())
            self.traffic.add("dropped", peer, lost)
            neighbour = firewall.suspect(error, self._book.addresses_of(peer))
            blocked = (
                f"; if it is running, its firewall blocks TCP port {neighbour.port}" if neighbour else ""
            )
            if is_refusal(error):
                self.refusers.add(peer)
            self._events.peer_down(peer, explain(error) + blocked)
            return False
        finally:
            del self._dials[peer]
        self._start_link(peer, websocket, self._identity.peer)
        return True

    def _listen_address(self) -> Address:
        return Address(self._host, self.port)

    def _observers(self) -> list[PeerId]:
        """Return the peers to ask for this node's observed address: relays, then dialled peers."""
        dialled = [peer for peer in self.connected if self.client.where(peer)]
        return [*self.rendezvous.reservations.relays, *self.rendezvous.candidates(), *dialled]

    def _adopt(self, connection: socket.socket, path: ConnectionPath) -> None:
        if not self._listeners or self._leaving:
            connection.close()
            return
        self._listeners[0].adopt(connection, path)
        self._sockets.add(connection, path)

    def _cut_off(self, peer: PeerId) -> None:
        """Close a refused peer's long-lived connections, such as streams and relay reservations."""
        if self._refused(peer):
            self.client.cut_off(peer)
            for listener in self._listeners:
                listener.cut_off(peer)

    def relayed_peers(self) -> list[PeerId]:
        """Return the connected peers whose weights take a relay."""
        return [peer for peer, path in self.weight_paths().items() if path.is_relayed]

    def _upgradable(self) -> list[PeerId]:
        """Return the peers with a relayed connection that this node can replace."""
        opened = self.client.relayed_paths()
        return [link.peer for link in self._pool.links() if link.is_relayed or link.peer in opened]

    def _on_connection(self, peer: PeerId, path: ConnectionPath) -> None:
        if path.is_relayed and not self._leaving:
            self._upgrades.try_soon(peer)

    def _on_updated(self, peer: PeerId) -> None:
        """Forget the failures that the peer's other protocol caused."""
        self._pending.forgive(peer)
        self.rendezvous.reservations.forgive(peer)

    async def _redial(self, peer: PeerId) -> None:
        """Try to replace a silent connection."""
        with suppress(*CONNECTION_ERRORS):
            self._start_link(peer, await self._connect(peer), self._identity.peer)
            self.observer.forget()  # the router may have got another address

    async def _upgrade(self, peer: PeerId) -> None:
        """Try to replace relayed connections with direct ones."""
        with suppress(*CONNECTION_ERRORS):
            if (link := self._pool.link(peer)) and link.is_relayed:
                self._start_link(
                    peer, await self._connect(peer, instead=True), self._identity.peer, instead=True
                )
            else:  # the client remembers the route that works, for the next transfer
                async with asyncio.timeout(DIAL_S), self.client.request_unrelayed(peer, ALIVE_PATH):
                    self.client.leave_relays(peer)

    async def _connect(self, peer: PeerId, *, instead: bool = False) -> aiohttp.ClientWebSocketResponse[bool]:
        if not instead:
            self.client.drop_idle(peer)
        async with asyncio.timeout(DIAL_S):
            return await self.client.connect(
                peer,
                f"{WS_PATH}?{INSTEAD}" if instead else WS_PATH,
                limits.FRAME_BYTES_MAX,
                protocols=self._protocols(),
                autoping=False,
                relayed=not instead,
            )

    async def _accept(self, request: web.Request) -> web.StreamResponse:
        peer = peer_of(request)
        throttle(self._accept_rates, request)
        websocket = await accept_websocket(
            request, limits.FRAME_BYTES_MAX, protocols=self._protocols(), autoping=False
        )
        instead = INSTEAD in request.query
        if not instead:  # the peer may have restarted or moved
            self.client.drop_idle(peer)
        if path := self._sockets.path(websocket):
            self.client.on_accepted(peer, path)
        await self._start_link(peer, websocket, peer, instead=instead)
        return websocket

    def _protocols(self) -> tuple[str, ...]:
        name = self.state_name()
        return (f"{SUBPROTOCOL}.{name}", SUBPROTOCOL) if name else (SUBPROTOCOL,)

    def _start_link(
        self, peer: PeerId, websocket: WebSocket, dialler: PeerId, *, instead: bool = False
    ) -> asyncio.Task[None]:
        path, now = self._sockets.path(websocket), loop_time()
        is_watched = path is not None and not path.is_relayed and self._sockets.watch(websocket)
        has_dialled = dialler == self._identity.peer
        timeouts = LinkTimeouts.of(self._heartbeat_s, has_dialled=has_dialled, is_watched=is_watched)
        link = PeerLink(
            peer, websocket, dialler, path, now, self.traffic, timeouts, partial(self._redial, peer)
        )
        running = self._pool.begin(link, instead=instead)
        if path is not None:
            self._on_connection(peer, path)
        if not link.is_relayed:
            self.client.leave_relays(peer)
        for frame in self._pending.pop(peer):
            self.send(peer, frame)
        if self._leaving:
            link.close("this computer is leaving", CloseCode.LEAVING)
        return running

    def _may_download(self, peer: PeerId) -> bool:
        return self._is_up(peer) and not self.bandwidth.down.is_blocked

    def _is_up(self, peer: PeerId) -> bool:
        return self._pool.link(peer) is not None
