"""Only holders of an invite become members."""

import asyncio
import socket
import ssl
import threading
from datetime import timedelta

import msgspec
import pytest
from aiohttp import web

from p2ptrain.net.admission import join as joining
from p2ptrain.net.admission.admitting import AdmissionRegistry, JoinRefusedError, Refusal, Welcome
from p2ptrain.net.admission.invite import EntryPoint, Invite
from p2ptrain.net.admission.join import join
from p2ptrain.net.channel import server as listener
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import Role, check_member, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import RefusedError, UnreachableError
from p2ptrain.protocol.types import PeerId


def entry_point(host, port: int | None = None) -> EntryPoint:
    return EntryPoint("127.0.0.1", port or host.transport.port, host.peer)


async def ask(invite, identity=None, allow=None, clock=wall_clock):
    return await join(invite, identity or Identity.create(), allow or (lambda _: True), clock)


async def test_join_and_talk(reception, swarm, until):
    host = await reception.start()
    reception.contacts = [b"contact one", b"contact two"]
    identity = Identity.create()
    welcome = await ask(reception.invite(entry_point(host)), identity)
    member = check_member(swarm.root.certificate, welcome.membership.chain, wall_clock())
    assert (member.peer, member.slot) == (identity.peer, 1)
    assert (welcome.manifest, welcome.contacts) == (b"manifest", (b"contact one", b"contact two"))
    guest = await swarm.node(identity, welcome.membership)
    assert await guest.dial(host)
    await until(lambda: host.events.ups == [identity.peer])
    host.transport.send(guest.peer, b"hello")
    await until(lambda: guest.events.frames)


async def test_joining_again_renews(reception):
    host = await reception.start()
    identity, once = Identity.create(), reception.invite(entry_point(host))
    first, second = await ask(once, identity), await ask(once, identity)
    assert first.membership.leaf != second.membership.leaf
    assert first.membership.member.slot == second.membership.member.slot == 1
    assert len(reception.saved) == 2


async def test_a_full_disk_is_named_and_does_not_use_up_the_invite(reception):
    once = reception.invite(entry_point(await reception.start()))
    reception.is_disk_full = True
    with pytest.raises(JoinRefusedError, match="disk is full"):
        await ask(once)
    reception.is_disk_full = False
    assert (await ask(once)).membership.member.slot == 1


async def test_refusals_have_reasons(reception):
    host = await reception.start()
    once = reception.invite(entry_point(host))
    await ask(once)
    with pytest.raises(JoinRefusedError, match="no uses") as error:
        await ask(once)
    assert error.value.refusal is Refusal.USED_UP
    with pytest.raises(JoinRefusedError, match="has expired"):
        await ask(reception.invite(entry_point(host), days=-1))
    with pytest.raises(JoinRefusedError, match="does not recognise"):
        await ask(reception.invite(entry_point(host), root=Root.create(wall_clock())))
    revoked = reception.invite(entry_point(host))
    reception.admission.book = AdmissionRegistry(revoked=(revoked.key,))
    with pytest.raises(JoinRefusedError, match="revoked"):
        await ask(revoked)


@pytest.mark.attack
@pytest.mark.asyncio(loop_factories=("asyncio", "uvloop"))
async def test_idle_non_members_do_not_block_joins(reception, attacks, monkeypatch):
    """One computer can fill all the slots for non-members."""
    monkeypatch.setattr(listener, "CONNECTIONS_PER_PEER_MAX", 4)
    host = await reception.start()
    context = attacks.careless(ssl.PROTOCOL_TLS_CLIENT)
    idle = [await asyncio.open_connection("127.0.0.1", host.transport.port, ssl=context) for _ in range(6)]
    async with asyncio.timeout(15.0):
        await ask(reception.invite(entry_point(host)))
        for reader, _ in idle[:2]:
            assert await reader.read() == b""
    for _, writer in idle:
        writer.transport.abort()


def answers(monkeypatch, response: web.Response) -> None:
    """Make every issuer in this test send the same reply."""

    async def answer(*_) -> web.Response:
        return response

    monkeypatch.setattr(joining.JoinServer, "routes", lambda _: [web.post(joining.JOIN_PATH, answer)])


async def test_an_unknown_refusal_is_not_shown(reception, monkeypatch):
    answers(monkeypatch, web.Response(status=403, text="because \x1b[2J"))
    host = await reception.start()
    with pytest.raises(RefusedError, match="does not know") as error:
        await ask(reception.invite(entry_point(host)))
    assert "\x1b" not in str(error.value)


@pytest.fixture
def no_names(monkeypatch):
    """Let no test ask a name server."""
    look_up = socket.getaddrinfo

    def numeric_only(host, *rest, **options):
        if host.endswith(".invalid"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return look_up(host, *rest, **options)

    monkeypatch.setattr(socket, "getaddrinfo", numeric_only)


@pytest.mark.usefixtures("no_names")
async def test_every_address_is_tried(reception, swarm, closed_port):
    """A non-issuer, an unknown name, a closed port, another peer's port, and finally the issuer."""
    host, member = await reception.start(), await swarm.node()
    entry_points = (
        entry_point(member),
        EntryPoint("nowhere.invalid", 5000, host.peer),
        EntryPoint("127.0.0.1", closed_port, host.peer),
        EntryPoint("127.0.0.1", member.transport.port, host.peer),
        entry_point(host),
    )
    welcome = await ask(reception.invite(*entry_points))
    assert welcome.membership.member.slot == 1


async def test_a_silent_issuer_is_asked_last(reception, monkeypatch, closed_port):
    """Asking it takes 10 s."""
    host = await reception.start()
    there, question, asked = joining.connect, Invite.request, []

    async def connect(address):
        if address.port == closed_port:
            await asyncio.Event().wait()
        return await there(address)

    def request(invite, identity, issuer):
        asked.append(issuer)
        return question(invite, identity, issuer)

    monkeypatch.setattr(joining, "connect", connect)
    monkeypatch.setattr(Invite, "request", request)
    silent = EntryPoint("127.0.0.1", closed_port, Identity.create().peer)
    welcome = await ask(reception.invite(silent, entry_point(host)))
    assert welcome.membership.member.slot == 1
    assert asked == [host.peer]


async def test_a_dns_timeout_does_not_block_ip_addresses(reception, monkeypatch):
    """An invite also contains IP addresses, which work on a network without internet access."""
    look_up, answered = socket.getaddrinfo, threading.Event()

    def wait_for_names(host, *rest, **options):
        return answered.wait() and [] if host == "home.invalid" else look_up(host, *rest, **options)

    monkeypatch.setattr(socket, "getaddrinfo", wait_for_names)
    monkeypatch.setattr(joining, "LOOKUP_S", 2.0)
    monkeypatch.setattr(joining, "PROBE_S", 0.2)
    host = await reception.start()
    try:
        await ask(reception.invite(EntryPoint("home.invalid", 5000, host.peer), entry_point(host)))
    finally:
        answered.set()


@pytest.mark.usefixtures("no_names")
async def test_no_issuer_replies(reception, swarm, closed_port):
    member = await swarm.node()
    one, two = Identity.create().peer, Identity.create().peer
    entry_points = (
        EntryPoint("127.0.0.1", closed_port, one),
        EntryPoint("127.0.0.1", member.transport.port, one),
        EntryPoint("127.0.0.1", member.transport.port, two),
        EntryPoint("nowhere.invalid", 5000, member.peer),
        EntryPoint("no..where", 5000, PeerId(bytes(32))),  # entry points are unsigned
    )
    with pytest.raises(UnreachableError) as error:
        await ask(reception.invite(*entry_points), allow=lambda address: address.port == closed_port)
    assert error.value.message.endswith(
        f"127.0.0.1 port {closed_port}, 127.0.0.1 port {member.transport.port}: Connection refused; "
        f"127.0.0.1 port {member.transport.port}: no address that can be dialled; "
        "nowhere.invalid port 5000: no address that can be dialled; "
        "no..where port 5000: no address that can be dialled"
    )
    with pytest.raises(UnreachableError, match="no address is known"):
        await ask(reception.invite())


@pytest.mark.attack
@pytest.mark.parametrize("who", ["a member", "another swarm's issuer"])
async def test_an_impostor_hears_nothing(reception, other_swarm, attacks, who):
    """A peer with another key listens at the issuer's address."""
    impostor = Identity.create()
    foreign = other_swarm.issuer.certify(impostor.peer, Role.ISSUER, 0, wall_clock())
    membership = reception.swarm.certify(impostor) if who == "a member" else foreign
    context = attacks.careless(ssl.PROTOCOL_TLS_SERVER, impostor, membership)
    async with attacks.Impostor(context) as server:
        port = int(server.address.rpartition(":")[2])
        with pytest.raises(UnreachableError, match="another peer answers"):
            await ask(reception.invite(EntryPoint("127.0.0.1", port, reception.identity.peer)))
        assert server.heard == b""


@pytest.mark.attack
@pytest.mark.parametrize(
    "lie", ["another root", "unsigned manifest", "somebody else's", "expired", "garbage", "endless"]
)
async def test_a_lying_issuer(reception, other_swarm, monkeypatch, lie):
    """The expected peer replies, but its reply does not match the invite's root."""
    identity = Identity.create()
    swarm = reception.swarm
    now = wall_clock()
    given = {
        "another root": (other_swarm.certify(identity), other_swarm.root.sign_manifest(b"manifest")),
        "unsigned manifest": (swarm.certify(identity), other_swarm.root.sign_manifest(b"manifest")),
        "somebody else's": (swarm.certify(Identity.create()), swarm.root.sign_manifest(b"manifest")),
        "expired": (
            swarm.issuer.certify(identity.peer, "member", 0, now - timedelta(days=50)),
            swarm.root.sign_manifest(b"manifest"),
        ),
    }
    if lie in given:
        body = msgspec.msgpack.encode(Welcome(given[lie][0], b"manifest", given[lie][1]))
    else:
        body = b"\xc1" if lie == "garbage" else bytes(joining.WELCOME_BYTES_MAX + 1)
    answers(monkeypatch, web.Response(body=body))
    host = await reception.start()
    with pytest.raises(
        UnreachableError, match=r"cannot be read|its reply|its certificate|certificate expired|more than"
    ):
        await ask(reception.invite(entry_point(host)), identity)


async def test_requests_are_bounded(reception, attacks, monkeypatch):
    """Short, long and slow requests are refused and admit no peer."""
    monkeypatch.setattr(joining, "REQUEST_S", 0.1)
    host = await reception.start()
    context = attacks.careless(ssl.PROTOCOL_TLS_CLIENT)
    head = b"POST /v3/join HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: %d\r\n\r\n"
    for length, body in ((3, b"abc"), (233, bytes(233)), (10**9, bytes(300)), (232, bytes(100))):
        answer = await attacks.exchange(host.transport.port, context, host.peer, head % length + body)
        assert answer.startswith(b"HTTP/1.1 403")
        assert answer.endswith(b"malformed")
    assert len(reception.admission.book.members) == 1


@pytest.mark.attack
async def test_joins_are_rate_limited(reception, monkeypatch):
    monkeypatch.setattr(joining, "JOINS_BURST", 2)
    monkeypatch.setattr(joining, "JOINS_PER_S", 0.001)
    host = await reception.start()
    invite = reception.invite(entry_point(host), uses=9)
    await ask(invite)
    await ask(invite)
    with pytest.raises(JoinRefusedError, match="busy"):
        await ask(invite)


async def test_a_class_room_joins_at_once(reception):
    host = await reception.start()
    invite = reception.invite(entry_point(host), uses=12)
    welcomes = await asyncio.gather(*(ask(invite) for _ in range(12)))
    assert sorted(welcome.membership.member.slot for welcome in welcomes) == list(range(1, 13))
