"""Distant members behind routers: their weights go directly, and a path that drops large packets is named."""

import asyncio
import random
import socket

import pytest

from lab.net.lines import Line
from lab.net.nat_lab import Lab, needs_lines
from p2ptrain.net.addresses import Address, is_dialable
from p2ptrain.net.admission import join
from p2ptrain.net.admission.invite import EntryPoint
from p2ptrain.net.blobs.chunks import PIECES
from p2ptrain.net.blobs.pull import Puller
from p2ptrain.net.channel import sockets
from p2ptrain.net.reach import connector, identify
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.types import hash_blob, peer_text
from tests.net.conftest import Node, Swarm

pytestmark = [pytest.mark.nat, needs_lines]

PORT = 4001
TIMEOUT_S = 120.0
PIECES_DATA = [random.Random(seed).randbytes(200_000) for seed in range(2)]


async def until(condition):
    """Poll a condition that another thread will make true."""
    while not condition():
        await asyncio.sleep(0.05)


class Street:
    """A relay and two homes, which are 300 ms apart."""

    def __init__(self, lab, kinds, folder):
        self.swarm, self.folder = Swarm(), folder
        self.homes = [lab.home(f"home{at}", kind, line=Line(150)) for at, kind in enumerate(kinds)]
        self.public = lab.home("relay")
        self.relay, *self.members = (self._node() for _ in range(3))
        self.stage = [0, 0]
        self.carried = 0
        (folder / PIECES).mkdir()
        for data in PIECES_DATA:
            (folder / PIECES / hash_blob(data)).write_bytes(data)

    def _node(self):
        identity = Identity.create()
        return Node(identity, self.swarm.certify(identity), blobs=self.folder)

    async def run(self):
        """Return the route that each member names after it has pulled two pieces at once."""
        members = (home.call(self._member(at), TIMEOUT_S) for at, home in enumerate(self.homes))
        _, *routes = await asyncio.gather(self.public.call(self._relay(), TIMEOUT_S), *members)
        return routes

    async def _relay(self):
        await self.relay.transport.start(port=PORT, second=True)
        try:
            await until(lambda: min(self.stage) == 3)
            self.carried = self.relay.transport.rendezvous.relay.carried_bytes
        finally:
            await self.relay.transport.close()

    async def _meet(self, at, stage):
        self.stage[at] = stage
        await until(lambda: min(self.stage) >= stage)

    async def _member(self, at):
        transport, other = self.members[at].transport, self.members[1 - at].peer
        await until(lambda: self.relay.transport.port)
        transport.learn(self.relay.peer, [f"{self.public.outside}:{PORT}"])
        transport.learn(other, [f"via:{peer_text(self.relay.peer)}"])
        transport.rendezvous.candidates = lambda: [self.relay.peer]
        await transport.start(port=PORT)
        try:
            await until(lambda: transport.rendezvous.reservations.relays)
            await self._meet(at, 1)
            assert await transport.dial(other)
            await until(lambda: other in transport.connected and not transport.relayed_peers())
            await self._meet(at, 2)
            puller = Puller(transport, self.folder / str(at))
            await asyncio.gather(
                *(puller.pull([other], hash_blob(data), len(data), 60.0, print) for data in PIECES_DATA)
            )
            route = transport.weight_paths()[other].route
            await self._meet(at, 3)
            return route
        finally:
            await transport.close()


@pytest.mark.parametrize(
    ("kinds", "has_reuseport"),
    [
        (("port-preserving", "renumbering"), True),
        (("symmetric", "address-restricted"), True),
        (("port-preserving", "port-preserving"), False),
    ],
    ids=lambda value: "-".join(value) if isinstance(value, tuple) else "reuseport" if value else "reuseaddr",
)
async def test_every_connection_between_distant_members_is_punched(
    tmp_path, monkeypatch, kinds, has_reuseport
):
    """Windows has only SO_REUSEADDR. Both dial at the same moment, which needs two punches."""
    monkeypatch.setattr(sockets, "CAN_SHARE", has_reuseport)
    monkeypatch.setattr(connector, "KNOWN_ROUTE_S", 9.0)  # for a busy computer
    async with Lab() as lab:
        street = Street(lab, kinds, tmp_path)
        assert await street.run() == ["punched", "punched"]
    assert street.carried < len(PIECES_DATA[0]) / 4


@pytest.mark.parametrize("largest", [1400, 1500])
async def test_a_path_that_drops_large_packets_is_named(reception, monkeypatch, largest):
    is_broken = largest < 1500
    monkeypatch.setattr(connector, "HANDSHAKE_S", 1.0 if is_broken else 25.0)
    monkeypatch.setattr(identify, "STALL_S", 1.5 if is_broken else 25.0)
    membership = reception.swarm.certify(reception.identity)
    over = asyncio.Event()
    server = Node(reception.identity, membership)

    async def serve():
        await server.transport.start(port=PORT)
        await until(over.is_set)
        await server.transport.close()

    async def visit():
        identity = Identity.create()
        try:
            await until(lambda: server.transport.port)
            member = Node(identity, reception.swarm.certify(identity))
            stalls = await member.transport.stalls(Address(public.outside, PORT))
            invite = reception.invite(EntryPoint(public.outside, PORT, server.peer))
            with pytest.raises(UnreachableError) as failure:  # this server admits nobody
                await join.join(invite, identity, is_dialable)
            return stalls, "drops large packets" in failure.value.message, "MTU" in failure.value.hint
        finally:
            over.set()

    async with Lab() as lab:
        public, home = lab.home("server"), lab.home("home", "port-preserving", line=Line(largest=largest))
        _, found = await asyncio.gather(public.call(serve(), TIMEOUT_S), home.call(visit(), TIMEOUT_S))
    assert found == (is_broken,) * 3


async def test_a_line_has_its_delay_and_its_loss():
    """A packet carries its own time of sending, since a busy computer may read it after later ones left."""
    loop, delays = asyncio.get_running_loop(), []

    async def receive():
        while True:
            sent = float(await loop.sock_recv(receiver, 64))
            delays.append(loop.time() - sent)

    async def send():
        for _ in range(100):
            await loop.sock_sendto(sender, str(loop.time()).encode(), (public.outside, PORT))
            await asyncio.sleep(0.02)
        await asyncio.sleep(1)

    async with Lab() as lab:
        public, home = lab.home("server"), lab.home("home", "port-preserving", line=Line(20, loss=0.3))
        with (
            home.socket(type_=socket.SOCK_DGRAM) as sender,
            public.socket(PORT, type_=socket.SOCK_DGRAM) as receiver,
        ):
            receiving = asyncio.create_task(receive())
            await send()
            receiving.cancel()
            await asyncio.wait([receiving])
    assert 40 < len(delays) < 90
    assert min(delays) > 0.009
