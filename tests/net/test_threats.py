"""Attempts by members and outsiders to misuse this node. See THREATS.md."""

import ast
import asyncio
import contextlib
import re
import socket
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import p2ptrain
from p2ptrain.net.address_book import AddressBook
from p2ptrain.net.addresses import Address, is_dialable
from p2ptrain.net.channel import link
from p2ptrain.net.transport import NEW_ADDRESSES_BURST, Transport
from p2ptrain.net.trust.certificates import host_name
from p2ptrain.net.trust.identity import Identity
from tests.net.conftest import Recorder

pytestmark = pytest.mark.attack

AMPLIFICATION_MAX = 3.0


class Bystander:
    """A service of this computer that has nothing to do with the swarm."""

    def __init__(self) -> None:
        self.touched: list[object] = []

    async def __aenter__(self) -> Bystander:
        both = {"family": socket.AF_INET6, "dualstack_ipv6": True} if socket.has_dualstack_ipv6() else {}
        self._server = await asyncio.start_server(self._serve, sock=socket.create_server(("", 0), **both))
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        await self._server.wait_closed()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.touched.append(writer.get_extra_info("peername"))
        writer.close()


HOSTS = [
    "127.0.0.1",
    "127.0.0.2",
    "127.255.255.254",
    "0.0.0.0",
    "[::1]",
    "[::]",
    "[::ffff:127.0.0.1]",
    "[::ffff:7f00:1]",
    "[::1%lo]",
    "localhost",
    "127.1",
    "2130706433",
    "0x7f000001",
    "0177.0.0.1",
    "１２７.０.０.１",
]


@pytest.mark.parametrize(
    "host",
    [
        "[::127.0.0.1]",
        "[64:ff9b::7f00:1]",
        "169.254.169.254",
        "[fe80::1]",
        "224.0.0.1",
        "255.255.255.255",
        "127.0.0.1.",
        "example.org",
    ],
)
def test_special_addresses_never_enter_the_address_book(host):
    """Checked without dialling, so that a broken filter cannot make the test contact a real host."""
    addresses = [f"{host}:{port}" for port in (80, 5000)]
    assert AddressBook(is_dialable).learn(Identity.create().peer, addresses) == ()


async def test_no_advertised_address_leads_to_a_service_of_this_computer(swarm):
    """No spelling of a local address results in a connection."""
    identity = Identity.create()
    node = Transport(identity, swarm.certify(identity), Recorder())
    await node.start("127.0.0.1")
    async with Bystander() as bystander:
        addresses = [f"{host}:{bystander.port}" for host in HOSTS]
        for address in addresses:
            peer = Identity.create().peer
            assert not await node.dial(peer, [address])
            with contextlib.suppress(Exception):
                async with node.get(peer, "/state"):
                    pass
        assert not await node.dial(Identity.create().peer, addresses)
        assert bystander.touched == []
    await node.close()


async def test_a_peer_cannot_make_this_node_scan_a_network(swarm):
    """Of 320 announced addresses, only as many are accepted as a roaming computer needs."""
    identity, peer = Identity.create(), Identity.create().peer
    node = Transport(identity, swarm.certify(identity), Recorder())
    named: dict[Address, None] = {}
    for number in range(40):
        node.learn(peer, [f"192.168.{number}.{last}:8080" for last in range(1, 9)])
        named.update(dict.fromkeys(node._book.addresses_of(peer)))
    assert len(named) == NEW_ADDRESSES_BURST
    node.learn(peer, [str(next(reversed(named)))] * 8)  # known addresses do not count
    node.learn(other := Identity.create().peer, ["192.168.1.1:8080"])
    assert node._book.addresses_of(other) == (Address("192.168.1.1", 8080),)


async def test_a_handshake_does_not_amplify_traffic(swarm, attacks):
    """Replies are at most a small multiple of the request. TCP also prevents spoofed senders."""
    victim = await swarm.node()
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    name = host_name(victim.peer)
    hello = attacks.careless(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(incoming, outgoing, server_hostname=name)
    with contextlib.suppress(ssl.SSLWantReadError):
        hello.do_handshake()
    greeting = outgoing.read()
    requests = (b"", b"\x16", b"P2cn", b"P2cn" + bytes(17), attacks.REQUESTS, bytes(5000), greeting[:-1])
    replies = [
        attacks.exchange(victim.transport.port, None, victim.peer, said, wait_s=0.3) for said in requests
    ]
    for said, heard in zip(requests, await asyncio.gather(*replies), strict=True):
        assert len(heard) <= AMPLIFICATION_MAX * len(said)
    heard = await attacks.exchange(victim.transport.port, None, victim.peer, greeting, b"\x16")
    assert 0 < len(heard) <= AMPLIFICATION_MAX * len(greeting)


async def test_a_flood_is_cut_before_it_costs_signatures(swarm, attacks, until):
    """Frames beyond the rate limit are never processed."""
    victim, identity = await swarm.node(), Identity.create()
    context = attacks.careless(ssl.PROTOCOL_TLS_CLIENT, identity, swarm.certify(identity))
    flood = attacks.REQUESTS + (b"\x82\x84" + bytes(4) + b"junk") * 20_000
    began = time.monotonic()
    await attacks.exchange(victim.transport.port, context, victim.peer, flood)
    await until(lambda: victim.events.offences)
    seconds = time.monotonic() - began
    assert [offence.name for _, offence in victim.events.offences] == ["FLOODING"]
    assert len(victim.events.frames) <= link.FRAMES_BURST + link.FRAMES_PER_S * seconds + 1


BAD_PATHS = (
    "/v3/blob/",
    "/v3/blob",
    "/v3/",
    "/",
    "/v3/blob/../identity.pem",
    "/v3/blob/..%2fidentity.pem",
    "/v3/blob/..%5cidentity.pem",
    "/v3/blob/%2e%2e/identity.pem",
    "/v3/blob/%2e%2e%2fidentity.pem",
    "/v3/blob//etc/passwd",
    "/v3/blob/" + "0" * 63,
    "/v3/blob/" + "0" * 65,
    "/v3/blob/" + "0" * 64 + ".part",
    "/v3/blob/" + "0" * 63 + "%00",
    "/v3/blob/" + "0" * 64 + "%00",
    "/v3/blob/" + "0" * 64 + "%0a",
    "/v3/blob/" + "A" * 64,
    "/v3/blob/" + "0" * 64 + "/../../identity.pem",
)


async def test_no_path_leads_out_of_the_blobs_nor_lists_them(swarm, attacks, tmp_path):
    folder = tmp_path / "blobs"
    folder.mkdir()
    for name in ("../identity.pem", "0" * 64 + ".part", "A" * 64):
        (folder / name).write_bytes(b"the secret")
    victim, identity = await swarm.node(blobs=folder), Identity.create()
    context = attacks.careless(ssl.PROTOCOL_TLS_CLIENT, identity, swarm.certify(identity))
    for path in BAD_PATHS:
        request = f"GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode()
        answer = await attacks.exchange(victim.transport.port, context, victim.peer, request)
        assert answer.startswith(b"HTTP/1.1 404"), path
        assert b"secret" not in answer, path
        assert b"AAAA" not in answer, path


async def test_garbage_in_a_header_leaves_no_traceback_in_the_log(swarm, attacks, caplog):
    """aiohttp echoes an unknown `Expect` header and fails if it is not valid text."""
    victim, identity = await swarm.node(), Identity.create()
    context = attacks.careless(ssl.PROTOCOL_TLS_CLIENT, identity, swarm.certify(identity))
    request = b"GET /v3/ws HTTP/1.1\r\nHost: x\r\nExpect: \xff\xfe\r\n\r\n"
    answer = await attacks.exchange(victim.transport.port, context, victim.peer, request, b"\r\n\r\n")
    assert answer.startswith((b"HTTP/1.1 417", b"HTTP/1.1 500"))
    assert caplog.records == []


def names_in(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Import(names=names):
                yield from (alias.name.partition(".")[0] for alias in names)
            case ast.ImportFrom(module=str(module), names=names):
                yield module.partition(".")[0]
                yield from (f"{module}.{alias.name}" for alias in names)
            case ast.Attribute(value=ast.Name(id=name), attr=attribute):
                yield f"{name}.{attribute}"
            case ast.Call(func=ast.Name(id=name)):
                yield f"{name}()"


CODE = {"pickle", "cPickle", "dill", "cloudpickle", "joblib", "marshal", "shelve", "yaml"}
CODE |= {
    "torch.load",
    "torch.jit.load",
    "np.load",
    "numpy.load",
    "eval()",
    "exec()",
    "compile()",
    "__import__()",
}


OWN_FILES = {
    "importing.py": {"torch.load", "pickle"},
    "loaders/images.py": {"np.load"},
    "loaders/cifar.py": {"pickle"},
}
"""These modules read only local files, with code execution disabled."""

CARDS = {"sources/layout.py": {"yaml"}}
"""It reads a data set's card with `safe_load`, which `test_a_card_cannot_run_code` checks."""


def test_no_bytes_become_code():
    """No module of the program can unpickle or run what it was sent."""
    sources = sorted(Path(p2ptrain.__file__).parent.rglob("*.py"))
    assert len(sources) > 100
    modules = "|".join(name for name in CODE if name.isalpha())
    builtins = "|".join(name.removesuffix("()") for name in CODE if name.endswith("()"))
    loaders = r"(torch|jit|np|numpy)\.load\b|from (torch|torch\.jit|numpy) import (\(|.*\bload\b)"
    suspect = re.compile(rf"\b({modules})\b|(?<![.\w])({builtins})\(|{loaders}")  # parsing is slow
    for path in sources:
        text = path.read_text(encoding="utf-8")
        found = CODE & set(names_in(ast.parse(text))) if suspect.search(text) else set()
        assert found == next(
            (names for file, names in (OWN_FILES | CARDS).items() if path.match(file)), set()
        ), path


@pytest.mark.parametrize(
    ("file", "loader", "demand"),
    [
        ("importing.py", "torch.load", "weights_only=True"),
        ("loaders/images.py", "np.load", "allow_pickle=False"),
    ],
)
def test_the_loaders_of_own_files_run_no_code(file, loader, demand):
    (path,) = Path(p2ptrain.__file__).parent.rglob(file)
    calls = [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Call)]
    loads = [ast.unparse(call) for call in calls if ast.unparse(call.func) == loader]
    assert loads
    assert all(demand in load for load in loads)
    assert not [call for call in calls if ast.unparse(call.func).startswith("_pickle.")]
