"""A small swarm on loopback, with real sockets and real TLS."""

import asyncio
import contextlib
import errno
import importlib
import os
import shutil
import socket
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from datetime import timedelta
from functools import partial
from types import ModuleType
from typing import Any

import pytest

from lab.net.namespaces import Computer, inside
from p2ptrain.net.addresses import is_dialable
from p2ptrain.net.admission import join
from p2ptrain.net.admission.admitting import Admission, AdmissionRegistry
from p2ptrain.net.admission.invite import EntryPoint, Invite, create_invite
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust import tls
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import Membership, Role, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.types import PeerId

LOOPBACK = partial(is_dialable, loopback=True)

CHUNK = 64 * limits.KIB
"""The size of a chunk under `small_chunks`."""


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Run tests marked `asyncio(loop_factories=("asyncio", "uvloop"))` on both loops, others on asyncio."""
    loops: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {"asyncio": asyncio.new_event_loop}
    if any("loop_factories" in mark.kwargs for mark in item.iter_markers("asyncio")):
        with contextlib.suppress(ImportError):  # there is none for Windows
            loops["uvloop"] = importlib.import_module("uvloop").new_event_loop
    return loops


def pytest_itemcollected(item: pytest.Item) -> None:
    """Leave the uvloop variants of the slow exhaustion tests to `-m thorough`."""
    if item.path.name == "test_resources.py" and "uvloop" in item.name:
        item.add_marker(pytest.mark.thorough)


class Recorder:
    """Records a transport's events."""

    def __init__(self) -> None:
        self.ups: list[PeerId] = []
        self.downs: list[tuple[PeerId, str]] = []
        self.frames: list[tuple[PeerId, bytes]] = []
        self.offences: list[tuple[PeerId, Offence]] = []

    def peer_up(self, peer: PeerId) -> None:
        self.ups.append(peer)

    def peer_down(self, peer: PeerId, reason: str) -> None:
        self.downs.append((peer, reason))

    def received(self, peer: PeerId, frame: bytes) -> None:
        self.frames.append((peer, frame))

    def offended(self, peer: PeerId, offence: Offence, detail: str) -> None:
        self.offences.append((peer, offence))


class Node:
    """One peer of a test swarm."""

    def __init__(self, identity: Identity, membership: Membership, **options: Any) -> None:
        self.identity = identity
        self.membership = membership
        self.peer = identity.peer
        self.events = Recorder()
        self.banned: set[PeerId] = set()
        options = {"allow": LOOPBACK, "refused": self.banned.__contains__, **options}
        self.transport = Transport(identity, membership, self.events, **options)

    @property
    def context(self) -> tls.PeerContext:
        """A TLS context for dialling as this node."""
        return tls.client_context(self.identity, self.membership, self.banned.__contains__)

    @property
    def addresses(self) -> list[str]:
        return [f"127.0.0.1:{self.transport.port}"]

    async def dial(self, other: Node) -> bool:
        return await self.transport.dial(other.peer, other.addresses)


class Swarm:
    """A root, an issuer, and the nodes that a test asks for."""

    def __init__(self) -> None:
        self.root = Root.create(wall_clock())
        self.issuer = self.root.appoint(wall_clock())
        self.nodes: list[Node] = []

    def certify(self, identity: Identity, role: Role = Role.MEMBER, slot: int = 0) -> Membership:
        return self.issuer.certify(identity.peer, role, slot, wall_clock())

    async def node(
        self,
        identity: Identity | None = None,
        membership: Membership | None = None,
        host: str = "127.0.0.1",
        second: bool = False,
        **options: Any,
    ) -> Node:
        identity = identity or Identity.create()
        node = Node(identity, membership or self.certify(identity), **options)
        self.nodes.append(node)
        await node.transport.start(host, second=second)
        return node

    async def pair(self, **options: Any) -> tuple[Node, Node]:
        """Return two unconnected nodes, ordered by id."""
        first, second = sorted((Identity.create(), Identity.create()), key=lambda one: one.peer)
        return await self.node(first, **options), await self.node(second, **options)

    async def close(self) -> None:
        await asyncio.gather(*(node.transport.close() for node in self.nodes))


@pytest.fixture
async def swarm() -> AsyncIterator[Swarm]:
    swarm = Swarm()
    yield swarm
    await swarm.close()


@pytest.fixture
async def other_swarm() -> AsyncIterator[Swarm]:
    swarm = Swarm()
    yield swarm
    await swarm.close()


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the chunks of blobs, because hashing takes most of a transfer's time."""
    monkeypatch.setattr(limits, "BLOB_CHUNK_BYTES", CHUNK)


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A loopback port that refuses connections. A fixed number could belong to a real service."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        if sys.platform != "linux":  # BSD ignores connections to a bound port instead of refusing them
            reserved.close()
        yield port


@pytest.fixture
async def private_network() -> AsyncIterator[None]:
    """Run a test in its own network namespace, so that its multicast DNS reaches no other program."""
    if sys.platform != "linux" or os.geteuid() != 0 or shutil.which("ip") is None:
        pytest.skip("network namespaces need Linux, root and `ip`")
    computer = Computer(f"p2pt-lab-{os.getpid()}-lan")
    with inside(computer.name):
        yield
    await computer.end()


@pytest.fixture
def until() -> Callable[..., Any]:
    async def until(condition: Callable[[], object], timeout_s: float = 20.0) -> None:
        async with asyncio.timeout(timeout_s):
            while not condition():
                await asyncio.sleep(0.005)

    return until


class Reception:
    """An issuer's node with its admission, started when the test is ready for it."""

    def __init__(self, swarm: Swarm) -> None:
        self.swarm = swarm
        self.identity = Identity.create()
        self.manifest = b"manifest"
        self.contacts: list[bytes] = []
        self.banned: set[PeerId] = set()
        self.saved: list[AdmissionRegistry] = []
        self.is_disk_full = False
        now = wall_clock()  # the book is saved again whenever the clock reaches a new second
        self.admission = Admission(
            swarm.issuer, AdmissionRegistry(), self._save, self.banned.__contains__, lambda: now
        )

    def _save(self, book: AdmissionRegistry) -> None:
        if self.is_disk_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        self.saved.append(book)

    async def start(self) -> Node:
        membership = self.admission.enroll(self.identity.peer, Role.ISSUER)
        reception = join.JoinServer(
            self.admission,
            self.identity.peer,
            self.manifest,
            self.swarm.root.sign_manifest(self.manifest),
            lambda: self.contacts,
        )
        return await self.swarm.node(
            self.identity, membership, reception=reception, refused=self.banned.__contains__
        )

    def invite(
        self, *entry_points: EntryPoint, root: Root | None = None, days: int = 7, uses: int = 1
    ) -> Invite:
        expires = wall_clock() + timedelta(days=days)
        return create_invite(
            root or self.swarm.root, os.urandom(16), expires, uses, entry_points=entry_points
        )


@pytest.fixture
def reception(swarm: Swarm) -> Reception:
    return Reception(swarm)


@pytest.fixture
def attacks() -> ModuleType:
    return importlib.import_module("tests.net.attacks")
