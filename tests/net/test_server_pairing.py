"""The pairing protocol: only the holders of one code can claim a server, or be taken for it."""

from collections.abc import AsyncIterator

import msgspec
import pytest

from p2ptrain.net.address_book import AddressBook
from p2ptrain.net.admission.server_pairing import (
    PAIR_PATH,
    REASON_CHARS_MAX,
    REQUEST_BYTES_MAX,
    Handover,
    PairingCode,
    PairingRequest,
    PairingServer,
    ServerDetails,
    call_server,
)
from p2ptrain.net.reach.client import ask_once
from p2ptrain.net.reach.connector import PeerConnector
from p2ptrain.net.trust import tls
from p2ptrain.protocol.errors import ConfigError, RefusedError, UnreachableError

CODE, OTHER = PairingCode(bytes(range(16))), PairingCode(bytes(16))
DETAILS = ServerDetails(bytes(range(32)), 8080)
HANDOVER = Handover(bytes(32), b"welcome", "5.5.5.2:7070")
REQUEST = msgspec.msgpack.encode(PairingRequest(HANDOVER))


class Waiting(PairingServer):
    """A server that waits with `CODE`, and records or refuses what it is handed."""

    def __init__(self) -> None:
        super().__init__(CODE, DETAILS, self.accept)
        self.accepted: list[Handover] = []
        self.refusal = ""

    def accept(self, handover: Handover) -> None:
        if self.refusal:
            raise ConfigError(self.refusal, "add --trust")
        self.accepted.append(handover)

    @property
    def addresses(self) -> list[str]:
        return [f"127.0.0.1:{self.port}"]

    async def post(self, body: bytes) -> int:
        """Send a request as someone who has seen the server's certificate, but not the code."""
        key, book = CODE.identity.peer, AddressBook(lambda _: True)
        book.learn(key, self.addresses)
        return (await ask_once(PeerConnector(book, tls.joining_context()), key, PAIR_PATH, 4096, body)).status


@pytest.fixture
async def server() -> AsyncIterator[Waiting]:
    waiting = Waiting()
    await waiting.start("127.0.0.1", 0)
    yield waiting
    await waiting.close()


def test_a_code_is_read_in_any_case_and_every_typo_is_noticed() -> None:
    text = CODE.encode()
    assert PairingCode.parse(f" {text.upper()}\n") == CODE
    typos = [text[:at] + ("b" if text[at] == "a" else "a") + text[at + 1 :] for at in range(len(text))]
    for wrong in (*typos, text[:-1], text[:24], text * 2, "", "password", "é" * 32):
        with pytest.raises(ConfigError, match="pairing code"):
            PairingCode.parse(wrong)


def test_the_keys_of_a_code_never_change() -> None:
    """Computers with different versions must derive the same ones."""
    found = CODE.encode(), CODE.identity.peer.hex()[:16], CODE.token.hex()[:16]
    assert found == ("aaaqeayeaudaocajbifqydiob67elszg", "06a2884ddfe44a4a", "593000f7e1b7062d")


async def test_the_holder_of_the_code_hands_over_once(server: Waiting) -> None:
    assert await call_server(CODE, server.addresses) == (DETAILS, server.addresses[0])
    assert not server.paired.is_set()
    await call_server(CODE, server.addresses, HANDOVER)
    assert server.paired.is_set()
    with pytest.raises(RefusedError, match="already paired"):
        await call_server(CODE, server.addresses, Handover(b"x" * 32, b"another swarm", ""))
    assert server.accepted == [HANDOVER]


@pytest.mark.attack
async def test_a_stranger_cannot_claim_the_server(server: Waiting) -> None:
    for body in (b"", b"short", REQUEST, OTHER.token + REQUEST, CODE.identity.peer + REQUEST):
        assert await server.post(body) == 403
    assert (server.accepted, server.paired.is_set()) == ([], False)
    assert await server.post(CODE.token + REQUEST) == 200, "strangers used up the founder's chance"


@pytest.mark.attack
async def test_an_impostor_is_sent_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = []

    async def record(_: PairingServer, request: object) -> None:
        requests.append(request)

    monkeypatch.setattr(PairingServer, "_serve", record)
    impostor = Waiting()
    await impostor.start("127.0.0.1", 0)
    try:
        with pytest.raises(UnreachableError, match="does not hold this pairing code"):
            await call_server(OTHER, impostor.addresses, HANDOVER)
    finally:
        await impostor.close()
    assert requests == []


async def test_malformed_and_oversized_requests_are_refused(server: Waiting) -> None:
    huge = PairingRequest(Handover(bytes(32), bytes(REQUEST_BYTES_MAX), ""))
    assert await server.post(CODE.token + b"\xc1") == 400
    with pytest.raises((RefusedError, UnreachableError)):  # the server may hang up before all is sent
        await call_server(CODE, server.addresses, huge.handover)
    assert server.accepted == []


async def test_a_refusal_reaches_the_founder_as_short_plain_text(server: Waiting) -> None:
    server.refusal = "no\x1b[2J module"
    with pytest.raises(RefusedError, match="module; add --trust") as refused:
        await call_server(CODE, server.addresses, HANDOVER)
    assert "\x1b" not in refused.value.message
    server.refusal = "€" * 10_000
    with pytest.raises(RefusedError) as refused:
        await call_server(CODE, server.addresses, HANDOVER)
    assert len(refused.value.message) < 2 * REASON_CHARS_MAX
    assert not server.paired.is_set()
