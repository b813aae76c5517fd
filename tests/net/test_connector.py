"""All routes to a peer are raced, and the first to authenticate it wins."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable

import aiohttp
import pytest

from p2ptrain.net.address_book import AddressBook
from p2ptrain.net.addresses import Address, parse_address
from p2ptrain.net.channel import server
from p2ptrain.net.reach import connector
from p2ptrain.net.reach.client import explain, open_session
from p2ptrain.net.reach.connector import LastPaths, PeerConnector, connect
from p2ptrain.net.routes import ConnectionPath, NoRouteError, OpenSocket, RouteError
from p2ptrain.net.trust.certificates import host_name
from p2ptrain.protocol.types import PeerId
from tests.net.conftest import LOOPBACK

pytestmark = pytest.mark.asyncio(loop_factories=("asyncio", "uvloop"))

RELAY = PeerId(b"r" * 32)


class FakeRoute:
    """A scripted route. `tried` counts the attempts."""

    def __init__(self, name: str, open_it: Callable[[], Awaitable[socket.socket]]) -> None:
        self.name = name
        self.tried = 0
        self._open = open_it

    async def open(self, peer: PeerId) -> OpenSocket:
        self.tried += 1
        relay = RELAY if self.name == "relay" else None
        return OpenSocket(await self._open(), ConnectionPath(self.name, None, relay))


def leads_to(address: str) -> Callable[[], Awaitable[socket.socket]]:
    return lambda: connect(parse_address(address))


def fails(error: OSError) -> Callable[[], Awaitable[socket.socket]]:
    async def fail() -> socket.socket:
        raise error

    return fail


async def never() -> socket.socket:
    await asyncio.sleep(60)
    raise AssertionError


class Dialler:
    """A connector of one node, with what it opened."""

    def __init__(self, node, addresses=(), routes=(), **options) -> None:
        self.book = AddressBook(LOOPBACK)
        self.opened: list[tuple[socket.socket, ConnectionPath]] = []
        self.connector = PeerConnector(
            self.book,
            node.context,
            fallbacks=routes,
            opened=lambda *one: self.opened.append(one),
            **options,
        )
        self.session = open_session(self.connector)
        self.addresses = addresses

    async def get(self, peer: PeerId) -> str:
        """Request a missing page and return the connection's route. Raises aiohttp's errors."""
        self.book.learn(peer, self.addresses)
        before = len(self.opened)
        async with self.session.get(f"https://{host_name(peer)}/nothing") as answer:
            assert answer.status == 404
        route = next(path.route for one, path in reversed(self.opened) if one.fileno() != -1)
        return route if len(self.opened) > before else f"again {route}"

    async def why(self, peer: PeerId) -> str:
        with pytest.raises((OSError, aiohttp.ClientError)) as error:
            await self.get(peer)
        return explain(error.value)

    def open_now(self) -> int:
        return sum(one.fileno() != -1 for one, _ in self.opened)


@pytest.fixture
async def dialler(swarm, until, monkeypatch):
    monkeypatch.setattr(connector, "STAGGER_S", 9.0)  # a busy computer must not let a later route win
    made: list[Dialler] = []

    def make(*words, **options) -> Dialler:
        made.append(Dialler(*words, **options))
        return made[-1]

    yield make
    for one in made:
        await one.session.close()
    await until(lambda: not any(one.open_now() for one in made), timeout_s=5)


class SilentServer:
    """Accepts connections and stays silent, like an unrelated service."""

    def __init__(self) -> None:
        self.heard = b""
        self.ended = 0

    async def __aenter__(self) -> SilentServer:
        self._server = await asyncio.start_server(self._listen, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        await asyncio.sleep(0.02)

    async def _listen(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while piece := await reader.read(4096):
                self.heard += piece
        self.ended += 1
        writer.transport.abort()


async def test_a_working_address_needs_no_fallback(swarm, dialler):
    one, two = await swarm.pair()
    relay = FakeRoute("relay", never)
    assert await dialler(one, two.addresses, [relay]).get(two.peer) == "direct"
    assert relay.tried == 0


async def test_a_silent_address_is_skipped_and_gets_only_tls(swarm, dialler, until, monkeypatch):
    monkeypatch.setattr(connector, "STAGGER_S", 0.02)
    one, two = await swarm.pair()
    async with SilentServer() as silent:
        dial = dialler(one, [silent.address, *two.addresses])
        assert await dial.get(two.peer) == "direct"
        await until(lambda: silent.ended == 1)
        assert dial.open_now() == 1
        assert silent.heard[:2] == b"\x16\x03"
        assert b"HTTP" not in silent.heard


async def test_routes_are_tried_in_order(swarm, dialler, closed_port):
    one, two = await swarm.pair()
    broken = RouteError("no")
    routes = [
        FakeRoute("reverse", fails(broken)),
        FakeRoute("punched", fails(broken)),
        FakeRoute("relay", leads_to(two.addresses[0])),
    ]
    assert await dialler(one, [f"127.0.0.1:{closed_port}"], routes).get(two.peer) == "relay"
    assert [route.tried for route in routes] == [1, 1, 1]


async def test_a_route_to_another_peer_does_not_count(swarm, dialler):
    one, two = await swarm.pair()
    third = await swarm.node()
    routes = [
        FakeRoute("reverse", leads_to(third.addresses[0])),
        FakeRoute("relay", leads_to(two.addresses[0])),
    ]
    dial = dialler(one, (), routes)
    assert await dial.get(two.peer) == "relay"
    assert dial.open_now() == 1


async def test_the_last_successful_route_comes_first(swarm, dialler, closed_port):
    one, two = await swarm.pair()
    last = LastPaths()
    punched = FakeRoute("punched", leads_to(two.addresses[0]))
    routes = [FakeRoute("reverse", fails(RouteError("no"))), punched]
    assert await dialler(one, (), routes, last=last).get(two.peer) == "punched"
    again = dialler(one, [f"127.0.0.1:{closed_port}"], routes, last=last)
    assert await again.get(two.peer) == "punched"
    assert [route.tried for route in routes] == [1, 2]
    assert [path.route for _, path in again.opened] == ["punched"]


async def test_a_relay_is_not_first_for_ever(swarm, dialler, monkeypatch):
    """With its head start the relay would keep winning long after a better route appears."""
    one, two = await swarm.pair()
    last, relay = LastPaths(), FakeRoute("relay", leads_to(two.addresses[0]))
    assert await dialler(one, (), [relay], last=last).get(two.peer) == "relay"
    assert await dialler(one, two.addresses, [relay], last=last).get(two.peer) == "relay"
    monkeypatch.setattr(connector, "RELAY_FIRST_S", 0.0)
    assert await dialler(one, two.addresses, [relay], last=last).get(two.peer) == "direct"


async def test_the_last_good_address_is_first(swarm, dialler, monkeypatch):
    one, two = await swarm.pair()
    last = LastPaths()
    async with SilentServer() as silent:
        monkeypatch.setattr(connector, "STAGGER_S", 0.01)
        addresses = [silent.address, *two.addresses]
        await dialler(one, addresses, last=last).get(two.peer)
        monkeypatch.setattr(connector, "STAGGER_S", 9.0)
        again = dialler(one, addresses, last=last)
        await again.get(two.peer)
        assert [path.address for _, path in again.opened] == [parse_address(two.addresses[0])]


async def test_relayed_routes_can_be_excluded(swarm, dialler):
    one, two = await swarm.pair()
    relay = FakeRoute("relay", leads_to(two.addresses[0]))
    last = LastPaths()
    assert await dialler(one, (), [relay], last=last).get(two.peer) == "relay"
    assert await dialler(one, (), [relay], relayed=False, last=last).why(two.peer) == "no address is known"
    assert relay.tried == 1


async def test_relays_are_left_after_the_current_request(swarm, dialler):
    one, two = await swarm.pair()
    routes = [FakeRoute("relay", leads_to(two.addresses[0]))]
    dial = dialler(one, (), routes)
    assert await dial.get(two.peer) == "relay"
    assert await dial.get(two.peer) == "again relay"
    dial.connector.leave_relays(two.peer)
    dial.addresses = two.addresses
    assert await dial.get(two.peer) == "again relay"
    routes.clear()
    assert await dial.get(two.peer) == "direct"


FAILURES = [
    (False, [], "no address is known"),
    (True, [], "Connection refused"),
    (True, [NoRouteError("no relay")], "Connection refused"),
    (True, [RouteError("its relay does not answer")], "its relay does not answer"),
    (False, [TimeoutError(), NoRouteError("nothing")], "no answer"),
    (False, [NoRouteError("nothing")], "no address is known"),
    (True, [TimeoutError()], "Connection refused"),
    (False, [ssl.SSLError("x"), TimeoutError()], "does not speak p2ptrain"),
    (False, [ssl.SSLError("x"), RouteError("declined")], "declined"),
]


async def test_the_most_relevant_failure_is_reported(swarm, dialler, closed_port):
    one, two = await swarm.pair()
    for has_address, errors, reason in FAILURES:
        routes = list(map(FakeRoute, ("punched", "relay"), map(fails, errors), strict=False))
        addresses = [f"127.0.0.1:{closed_port}"] if has_address else []
        assert reason in await dialler(one, addresses, routes).why(two.peer), errors


async def test_a_wrong_peer_is_more_relevant_than_a_timeout(swarm, dialler, monkeypatch):
    monkeypatch.setattr(connector, "CONNECT_S", 1.0)
    monkeypatch.setattr(connector, "HANDSHAKE_S", 1.5)
    monkeypatch.setattr(connector, "STAGGER_S", 0.02)
    one, two = await swarm.pair()
    third = await swarm.node()
    async with SilentServer() as silent:
        dial = dialler(one, [*third.addresses, silent.address], [FakeRoute("relay", never)])
        assert "not the expected peer" in await dial.why(two.peer)
        monkeypatch.setattr(connector, "HANDSHAKE_S", 0.1)
        assert await dialler(one, [silent.address]).why(two.peer) == (
            "no answer after it accepted the connection; a likely cause is a path that drops large packets"
        )


async def test_cancellation_leaves_nothing_open(swarm, dialler, until):
    """Cancel at every step: uvloop leaks a handshake that is cancelled before it starts."""
    one, two = await swarm.pair()
    async with SilentServer() as silent:
        dial = dialler(one, [silent.address], [FakeRoute("relay", leads_to(silent.address))])
        steps = 0
        while steps < 150 or len(dial.opened) <= 10:  # a busy computer needs more steps to connect
            task = asyncio.create_task(dial.get(two.peer))
            for _ in range(steps):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            steps += 1
        await until(lambda: dial.open_now() == 0, timeout_s=10)


async def test_the_client_drops_idle_connections_before_the_server(swarm, dialler):
    """aiohttp retries only idempotent requests, so a call to a relay would be lost."""
    assert dialler(await swarm.node()).connector._keepalive_timeout <= server.IDLE_S - 1.0


async def test_connections_to_a_peer_are_bounded(swarm, dialler, until):
    one, two = await swarm.pair()
    route = FakeRoute("relay", never)
    dial = dialler(one, (), [route])
    tries = [asyncio.create_task(dial.get(two.peer)) for _ in range(connector.CONNECTIONS_PER_PEER_MAX + 3)]
    await until(lambda: route.tried >= connector.CONNECTIONS_PER_PEER_MAX)
    await asyncio.sleep(0.05)
    assert route.tried == connector.CONNECTIONS_PER_PEER_MAX
    for task in tries:
        task.cancel()
    await asyncio.wait(tries)


async def test_no_address_that_the_filter_refuses_is_dialled(swarm, dialler):
    """This holds for hints and for announced addresses."""
    one, two = await swarm.pair()
    async with SilentServer() as silent:
        dial = dialler(one)
        dial.book.allow = lambda one: LOOPBACK(one) and str(one) != silent.address
        dial.book.hint(two.peer, [parse_address(silent.address)])
        dial.addresses = [silent.address]
        assert await dial.why(two.peer) == "no address is known"
        assert dial.opened == []


async def test_only_peers_are_reached(swarm, dialler):
    one, _ = await swarm.pair()
    dial = dialler(one)
    for url in (f"https://{one.addresses[0]}/", "http://x.peer.invalid/", "https://x.peer.invalid/"):
        with pytest.raises(aiohttp.ClientError):
            await dial.session.get(url)


async def test_last_paths_are_bounded(monkeypatch):
    monkeypatch.setattr(connector.limits, "PEERS_MAX", 3)
    last = LastPaths()
    for number in range(9):
        last.remember(PeerId(bytes([number]) * 32), ConnectionPath("direct", Address("10.0.0.1", 5000)))
    assert [number for number in range(9) if last.of(PeerId(bytes([number]) * 32))] == [6, 7, 8]


async def test_the_route_that_worked_is_waited_for(swarm, dialler, monkeypatch):
    """A punch between distant members takes longer than the relay."""
    monkeypatch.setattr(connector, "STAGGER_S", 0.01)
    one, two = await swarm.pair()

    async def slowly() -> socket.socket:
        await asyncio.sleep(0.5)
        return await leads_to(two.addresses[0])()

    routes, last = [FakeRoute("punched", slowly), FakeRoute("relay", leads_to(two.addresses[0]))], LastPaths()
    last.remember(two.peer, ConnectionPath("punched"))
    assert await dialler(one, (), routes, last=last).get(two.peer) == "punched"
    assert routes[1].tried == 0
