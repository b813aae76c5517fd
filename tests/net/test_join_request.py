"""Joining without an invite needs matching codes and the user's approval."""

import asyncio
from typing import Any

import msgspec
import pytest

from p2ptrain.net.addresses import Address, AddressBook
from p2ptrain.net.channel.server import JOIN_REQUEST_PATH
from p2ptrain.net.lan.discovery import OpenSwarm, SwarmListing, search
from p2ptrain.net.lan.interfaces import Interface
from p2ptrain.net.members import join_request
from p2ptrain.net.members import join_request as knock_module
from p2ptrain.net.members.admission import JoinRefusedError, Refusal, Welcome
from p2ptrain.net.members.join_request import (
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
from p2ptrain.net.reach.client import open_session
from p2ptrain.net.reach.connector import PeerConnector
from p2ptrain.net.trust import tls
from p2ptrain.net.trust.certificates import Role, host_name
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import RefusedError, RemoteProtocolError, UnreachableError
from p2ptrain.protocol.types import SwarmId


class House:
    """An issuer that strangers may ask, and one stranger."""

    def __init__(self, reception: Any) -> None:
        self.reception = reception
        self.open = True
        self.refusal: Refusal | None = None
        self.codes: list[str] = []
        self.asked: list[str] = []
        self.guest = Identity.create()
        self.here = reception.identity.peer
        self.visitors = JoinRequestServer(
            self.here, self._welcome, lambda: self.open, lambda visitor: self.asked.append(visitor.code)
        )

    def _welcome(self, peer: Any) -> Welcome:
        if self.refusal:
            raise JoinRefusedError(self.refusal)
        membership = self.reception.admission.enroll(peer, Role.MEMBER)
        manifest = self.reception.manifest
        return Welcome(membership, manifest, self.reception.swarm.root.sign_manifest(manifest))

    async def build(self) -> None:
        membership = self.reception.admission.enroll(self.here, Role.ISSUER)
        reception = knock_reception(self.reception)
        self.node = await self.reception.swarm.node(
            self.reception.identity, membership, reception=reception, routes=self.visitors.routes()
        )
        self.address = Address("127.0.0.1", self.node.transport.port)

    def knock(self, swarm: SwarmId | None = None) -> asyncio.Task[Welcome]:
        here = swarm or self.reception.swarm.root.swarm
        allow = lambda _: True  # noqa: E731
        asking = request_to_join(self.here, [self.address], here, self.guest, self.codes.append, allow)
        return asyncio.create_task(asking)

    async def post(self, question: object) -> tuple[int, bytes]:
        book = AddressBook(lambda _: True)
        book.learn(self.here, [str(self.address)])
        data = question if isinstance(question, bytes) else msgspec.msgpack.encode(question)
        async with (
            open_session(PeerConnector(book, tls.joining_context())) as session,
            session.post(f"https://{host_name(self.here)}{JOIN_REQUEST_PATH}", data=data) as answer,
        ):
            return answer.status, await answer.read()

    async def greet(self, nonce: bytes) -> JoinChallenge:
        status, body = await self.post(JoinHello(self.guest.peer, commit(self.guest.peer, nonce)))
        assert status == 200
        return msgspec.msgpack.decode(body, type=JoinChallenge)

    def signed(self, greeting: JoinChallenge, nonce: bytes) -> JoinPoll:
        stated = statement(self.here, self.guest.peer, nonce, greeting.nonce)
        return JoinPoll(greeting.ticket, nonce, self.guest.sign(stated))


def knock_reception(reception: Any) -> Any:
    from p2ptrain.net.members import join

    signature = reception.swarm.root.sign_manifest(reception.manifest)
    return join.JoinServer(
        reception.admission, reception.identity.peer, reception.manifest, signature, lambda: []
    )


@pytest.fixture
async def house(reception: Any, monkeypatch: pytest.MonkeyPatch) -> House:
    monkeypatch.setattr(knock_module, "POLL_S", 0.02)
    house = House(reception)
    await house.build()
    return house


async def test_an_approved_applicant_becomes_a_member(house, until):
    asking = house.knock()
    await until(lambda: house.visitors.waiting)
    assert house.codes == house.asked == [house.visitors.waiting[0].code]
    assert len(house.codes[0]) == 7
    await asyncio.sleep(0.1)
    assert not asking.done()
    admitted = house.visitors.admit(house.codes[0].replace(" ", ""))
    assert admitted is not None
    assert admitted.peer == house.guest.peer
    welcome = await asking
    member = await house.reception.swarm.node(house.guest, welcome.membership)
    assert await member.dial(house.node)


async def test_waiting_outlasts_the_connection_timeout(reception, until, monkeypatch):
    """A non-member's connection is cut after a while, which would lose a request in flight."""
    monkeypatch.setattr(knock_module, "POLL_S", 0.02)
    house, used = House(reception), set()
    answer = house.visitors.reply

    async def answer_once(request):
        if request.transport in used:
            request.transport.abort()
        used.add(request.transport)
        return await answer(request)

    monkeypatch.setattr(house.visitors, "reply", answer_once)
    await house.build()
    asking = house.knock()
    await until(lambda: len(used) > 4 or asking.done())
    assert house.visitors.admit(house.codes[0])
    await asking


async def test_a_wrong_code_is_not_approved(house, until):
    asking = house.knock()
    await until(lambda: house.visitors.waiting)
    wrong = f"{(int(house.codes[0].replace(' ', '')) + 1) % 10**6:06d}"
    for code in (wrong, "", "x", house.codes[0][:-1]):
        assert house.visitors.admit(code) is None
    await asyncio.sleep(0.1)
    assert not asking.done()
    asking.cancel()


async def test_two_with_one_code_are_both_not_admitted(house, until):
    asking = [house.knock(), house.knock()]
    await until(lambda: len(house.visitors.waiting) == 2)
    for visitor in house.visitors.waiting:
        visitor.code = "123 456"
    assert house.visitors.admit("123 456") is None
    for one in asking:
        one.cancel()


async def test_a_hidden_swarm_takes_no_requests(house):
    house.open = False
    with pytest.raises(RefusedError, match="no longer open"):
        await house.knock()
    assert (await house.post(b"x"))[0] == 404


async def test_an_ineligible_applicant_is_refused(house, until):
    house.refusal = Refusal.REVOKED
    asking = house.knock()
    await until(lambda: house.visitors.waiting)
    house.visitors.admit(house.codes[0])
    with pytest.raises(RefusedError, match="refused"):
        await asking


async def test_the_swarm_must_be_the_one_that_was_shown(house, until):
    asking = house.knock(SwarmId(bytes(32)))
    await until(lambda: house.visitors.waiting)
    house.visitors.admit(house.codes[0])
    with pytest.raises(RemoteProtocolError, match="another swarm"):
        await asking


async def test_an_unreachable_issuer_is_reported(house, closed_port):
    house.address = Address("127.0.0.1", closed_port)
    with pytest.raises(UnreachableError, match="that computer does not answer"):
        await house.knock()


async def test_an_absent_applicant_is_forgotten(house, until, monkeypatch):
    asking = house.knock()
    await until(lambda: house.visitors.waiting)
    asking.cancel()
    monkeypatch.setattr(join_request, "FORGOTTEN_S", 0.05)
    await until(lambda: not house.visitors.waiting)
    assert house.visitors.admit(house.codes[0]) is None


async def test_the_random_number_was_chosen_before(house):
    """Choosing the nonce after the challenge would allow a search for any code."""
    nonce, other = bytes(32), b"x" * 32
    greeting = await house.greet(nonce)
    assert (await house.post(house.signed(greeting, other)))[0] == 403
    assert (await house.post(house.signed(greeting, nonce)))[0] == 202


async def test_an_applicant_must_hold_its_key(house):
    nonce = bytes(32)
    greeting = await house.greet(nonce)
    stated = statement(house.here, house.guest.peer, nonce, greeting.nonce)
    assert (await house.post(JoinPoll(greeting.ticket, nonce, Identity.create().sign(stated))))[0] == 403
    assert (await house.post(JoinPoll(bytes(16), nonce, house.guest.sign(stated))))[0] == 403
    assert house.visitors.waiting == []


async def test_malformed_requests_are_refused(house):
    for rubbish in (b"", b"\xc1", bytes(512), b"x" * 10_000, msgspec.msgpack.encode([0, b"a", b"b"])):
        assert (await house.post(rubbish))[0] == 400


async def test_requests_are_rate_limited(house):
    for _ in range(HELLOS_BURST):
        await house.greet(bytes(32))
    with pytest.raises(RefusedError, match="too many"):
        await house.knock()


def test_codes_depend_on_both_keys_and_both_numbers():
    peers = [Identity.create().peer for _ in range(2)]
    base = (peers[0], peers[1], bytes(32), bytes(32))
    others = [
        statement(*(b"o" * 32 if at == place else part for place, part in enumerate(base)))  # type: ignore[arg-type]
        for at in range(4)
    ]
    codes = {code_of(stated) for stated in (statement(*base), *others)}
    assert len(codes) == 5  # less: once in 100,000


# -- which swarms are shown ------------------------------------------------------------------------

HERE = (Interface("lo", ("127.0.0.1",), ("127.0.0.0/8",)),)


async def test_only_swarms_that_are_shown_can_be_read(private_network):
    from zeroconf import ServiceInfo
    from zeroconf.asyncio import AsyncZeroconf

    from p2ptrain.net.lan.discovery import OPEN_SERVICE, LanDiscovery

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
        found = [one for one in await search(HERE, 0.8) if one.peer == peer]
    assert found == [
        OpenSwarm("Freunde ·[31m", "digits", SwarmId(swarm), peer, (Address("127.0.0.1", 5001),))
    ]
    shown[0] = None
    await asyncio.sleep(0.6)
    assert [one for one in await search(HERE, 0.4) if one.peer == peer] == []
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
