"""Joining without an invite needs matching codes and the user's approval."""

import asyncio
from typing import Any

import msgspec
import pytest

from p2ptrain.net.address_book import AddressBook
from p2ptrain.net.addresses import Address
from p2ptrain.net.admission import join, join_request
from p2ptrain.net.admission.admitting import JoinRefusedError, Refusal, Welcome
from p2ptrain.net.admission.join_request import (
    HELLOS_BURST,
    JoinChallenge,
    JoinHello,
    JoinPoll,
    JoinRequestServer,
    code_of,
    commit,
    request_to_join,
    statement,
)
from p2ptrain.net.channel.server import JOIN_REQUEST_PATH
from p2ptrain.net.interfaces import Interface
from p2ptrain.net.lan import OpenSwarm, SwarmListing, search
from p2ptrain.net.reach.client import open_session
from p2ptrain.net.reach.connector import PeerConnector
from p2ptrain.net.trust import tls
from p2ptrain.net.trust.certificates import Role, host_name
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import RefusedError, RemoteProtocolError, UnreachableError
from p2ptrain.protocol.types import SwarmId


class Scene:
    """An issuer that strangers may ask, and one stranger."""

    def __init__(self, reception: Any) -> None:
        self.reception = reception
        self.open = True
        self.refusal: Refusal | None = None
        self.codes: list[str] = []
        self.asked: list[str] = []
        self.guest = Identity.create()
        self.here = reception.identity.peer
        self.server = JoinRequestServer(
            self.here, self._welcome, lambda: self.open, lambda applicant: self.asked.append(applicant.code)
        )

    def _welcome(self, peer: Any) -> Welcome:
        if self.refusal:
            raise JoinRefusedError(self.refusal)
        membership = self.reception.admission.enroll(peer, Role.MEMBER)
        manifest = self.reception.manifest
        return Welcome(membership, manifest, self.reception.swarm.root.sign_manifest(manifest))

    async def build(self) -> None:
        membership = self.reception.admission.enroll(self.here, Role.ISSUER)
        reception = join_server(self.reception)
        self.node = await self.reception.swarm.node(
            self.reception.identity, membership, reception=reception, routes=self.server.routes()
        )
        self.address = Address("127.0.0.1", self.node.transport.port)

    def apply(self, swarm: SwarmId | None = None) -> asyncio.Task[Welcome]:
        here = swarm or self.reception.swarm.root.swarm
        allow = lambda _: True  # noqa: E731
        asking = request_to_join(self.here, [self.address], here, self.guest, self.codes.append, allow)
        return asyncio.create_task(asking)

    async def post(self, message: object) -> tuple[int, bytes]:
        book = AddressBook(lambda _: True)
        book.learn(self.here, [str(self.address)])
        data = message if isinstance(message, bytes) else msgspec.msgpack.encode(message)
        async with (
            open_session(PeerConnector(book, tls.joining_context())) as session,
            session.post(f"https://{host_name(self.here)}{JOIN_REQUEST_PATH}", data=data) as answer,
        ):
            return answer.status, await answer.read()

    async def greet(self, nonce: bytes) -> JoinChallenge:
        status, body = await self.post(JoinHello(self.guest.peer, commit(self.guest.peer, nonce)))
        assert status == 200
        return msgspec.msgpack.decode(body, type=JoinChallenge)

    def signed(self, challenge: JoinChallenge, nonce: bytes) -> JoinPoll:
        stated = statement(self.here, self.guest.peer, nonce, challenge.nonce)
        return JoinPoll(challenge.ticket, nonce, self.guest.sign(stated))


def join_server(reception: Any) -> Any:

    signature = reception.swarm.root.sign_manifest(reception.manifest)
    return join.JoinServer(
        reception.admission, reception.identity.peer, reception.manifest, signature, lambda: []
    )


@pytest.fixture
async def scene(reception: Any, monkeypatch: pytest.MonkeyPatch) -> Scene:
    monkeypatch.setattr(join_request, "POLL_S", 0.02)
    scene = Scene(reception)
    await scene.build()
    return scene


async def test_a_refused_applicant_is_told_at_once(scene, until):
    asking = scene.apply()
    await until(lambda: scene.server.waiting)
    assert not scene.server.refuse("another code")
    assert scene.server.refuse(scene.codes[0])
    with pytest.raises(RefusedError, match="said no"):
        await asking


async def test_an_applicant_is_told_of_a_full_disk(scene, until):
    scene.reception.is_disk_full = True
    asking = scene.apply()
    await until(lambda: scene.server.waiting)
    scene.server.admit(scene.codes[0])
    with pytest.raises(RefusedError, match="disk is full"):
        await asking


async def test_an_approved_applicant_becomes_a_member(scene, until):
    asking = scene.apply()
    await until(lambda: scene.server.waiting)
    assert scene.codes == scene.asked == [scene.server.waiting[0].code]
    assert len(scene.codes[0]) == 7
    await asyncio.sleep(0.1)
    assert not asking.done()
    admitted = scene.server.admit(scene.codes[0].replace(" ", ""))
    assert admitted is not None
    assert admitted.peer == scene.guest.peer
    welcome = await asking
    member = await scene.reception.swarm.node(scene.guest, welcome.membership)
    assert await member.dial(scene.node)


async def test_waiting_outlasts_the_connection_timeout(reception, until, monkeypatch):
    """A non-member's connection is cut after a while, which would lose a request in flight."""
    monkeypatch.setattr(join_request, "POLL_S", 0.02)
    scene, used = Scene(reception), set()
    answer = scene.server.reply

    async def answer_once(request):
        if request.transport in used:
            request.transport.abort()
        used.add(request.transport)
        return await answer(request)

    monkeypatch.setattr(scene.server, "reply", answer_once)
    await scene.build()
    asking = scene.apply()
    await until(lambda: len(used) > 4 or asking.done())
    assert scene.server.admit(scene.codes[0])
    await asking


async def test_a_wrong_code_is_not_approved(scene, until):
    asking = scene.apply()
    await until(lambda: scene.server.waiting)
    wrong = f"{(int(scene.codes[0].replace(' ', '')) + 1) % 10**6:06d}"
    for code in (wrong, "", "x", scene.codes[0][:-1]):
        assert scene.server.admit(code) is None
    await asyncio.sleep(0.1)
    assert not asking.done()
    asking.cancel()


async def test_a_duplicate_code_admits_neither_applicant(scene, until):
    asking = [scene.apply(), scene.apply()]
    await until(lambda: len(scene.server.waiting) == 2)
    for applicant in scene.server.waiting:
        applicant.code = "123 456"
    assert scene.server.admit("123 456") is None
    for one in asking:
        one.cancel()


async def test_a_hidden_swarm_takes_no_requests(scene):
    scene.open = False
    with pytest.raises(RefusedError, match="no longer open"):
        await scene.apply()
    assert (await scene.post(b"x"))[0] == 404


async def test_an_ineligible_applicant_is_refused(scene, until):
    scene.refusal = Refusal.REVOKED
    asking = scene.apply()
    await until(lambda: scene.server.waiting)
    scene.server.admit(scene.codes[0])
    with pytest.raises(RefusedError, match="refused"):
        await asking


async def test_the_swarm_must_be_the_one_that_was_shown(scene, until):
    asking = scene.apply(SwarmId(bytes(32)))
    await until(lambda: scene.server.waiting)
    scene.server.admit(scene.codes[0])
    with pytest.raises(RemoteProtocolError, match="another swarm"):
        await asking


async def test_an_unreachable_issuer_is_reported(scene, closed_port):
    scene.address = Address("127.0.0.1", closed_port)
    with pytest.raises(UnreachableError, match="that computer does not answer"):
        await scene.apply()


async def test_an_absent_applicant_is_forgotten(scene, until, monkeypatch):
    asking = scene.apply()
    await until(lambda: scene.server.waiting)
    asking.cancel()
    monkeypatch.setattr(join_request, "FORGOTTEN_S", 0.05)
    await until(lambda: not scene.server.waiting)
    assert scene.server.admit(scene.codes[0]) is None


async def test_the_nonce_must_match_its_commitment(scene):
    """Choosing the nonce after the challenge would allow a search for any code."""
    nonce, other = bytes(32), b"x" * 32
    challenge = await scene.greet(nonce)
    assert (await scene.post(scene.signed(challenge, other)))[0] == 403
    assert (await scene.post(scene.signed(challenge, nonce)))[0] == 202


async def test_an_applicant_must_hold_its_key(scene):
    nonce = bytes(32)
    challenge = await scene.greet(nonce)
    stated = statement(scene.here, scene.guest.peer, nonce, challenge.nonce)
    assert (await scene.post(JoinPoll(challenge.ticket, nonce, Identity.create().sign(stated))))[0] == 403
    assert (await scene.post(JoinPoll(bytes(16), nonce, scene.guest.sign(stated))))[0] == 403
    assert scene.server.waiting == []


async def test_malformed_requests_are_refused(scene):
    for rubbish in (b"", b"\xc1", bytes(512), b"x" * 10_000, msgspec.msgpack.encode([0, b"a", b"b"])):
        assert (await scene.post(rubbish))[0] == 400


async def test_requests_are_rate_limited(scene):
    for _ in range(HELLOS_BURST):
        await scene.greet(bytes(32))
    with pytest.raises(RefusedError, match="too many"):
        await scene.apply()


def test_codes_depend_on_both_keys_and_both_numbers():
    peers = [Identity.create().peer for _ in range(2)]
    base = (peers[0], peers[1], bytes(32), bytes(32))
    others = [
        statement(*(b"o" * 32 if at == place else part for place, part in enumerate(base)))  # type: ignore[arg-type]
        for at in range(4)
    ]
    codes = {code_of(stated) for stated in (statement(*base), *others)}
    assert len(codes) == 5  # fails by collision once in 100,000 runs


# -- which swarms are shown ------------------------------------------------------------------------

HERE = (Interface("lo", ("127.0.0.1",), ("127.0.0.0/8",)),)


async def test_only_swarms_that_are_shown_can_be_read(private_network, until):
    from zeroconf import ServiceInfo
    from zeroconf.asyncio import AsyncZeroconf

    from p2ptrain.net.lan import OPEN_SERVICE, LanDiscovery

    swarm, hidden, peer = (Identity.create().peer for _ in range(3))
    options = {"interfaces": lambda: HERE, "look_every_s": 0.02}
    shown: list[SwarmListing | None] = [SwarmListing("Freunde \x1b[31m", "digits")]
    lans = [
        LanDiscovery(SwarmId(swarm), peer, 5001, print, lambda _: None, visible=lambda: shown[0], **options),  # type: ignore[arg-type]
        LanDiscovery(SwarmId(hidden), peer, 5002, print, lambda _: None, **options),  # type: ignore[arg-type]
    ]
    tasks = [asyncio.create_task(lan.run()) for lan in lans]
    async with AsyncZeroconf(interfaces=["127.0.0.1"]) as stranger:
        rubbish: list[Any] = [{}, {"k": b"short", "s": swarm}, {"k": peer, "s": b"\xff"}, b"\xff\0rubbish"]
        for number, properties in enumerate(rubbish):
            info = ServiceInfo(
                OPEN_SERVICE,
                f"{number}.{OPEN_SERVICE}",
                port=5003,
                properties=properties,
                server=f"x{number}.local.",
                parsed_addresses=["127.0.0.1"],
            )
            await stranger.async_register_service(info, cooperating_responders=True)
        async with asyncio.timeout(30):
            while not (found := [one for one in await search(HERE, 0.8) if one.peer == peer]):
                pass
    assert found == [
        OpenSwarm("Freunde ·[31m", "digits", SwarmId(swarm), peer, (Address("127.0.0.1", 5001),))
    ]
    shown[0] = None
    await until(lambda: lans[0].state == "announced on lo")
    assert [one for one in await search(HERE, 0.4) if one.peer == peer] == []
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
