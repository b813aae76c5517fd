"""The founder's servers: their list, and the task that pairs with them and finds them again."""

import asyncio
from collections.abc import Callable
from datetime import timedelta
from operator import methodcaller

import msgspec
from filelock import FileLock
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.daemon.peers.contacts import ContactRegistry
from p2ptrain.daemon.peers.invites import entry_points
from p2ptrain.daemon.peers.membership import MembershipManager
from p2ptrain.daemon.public.profile import set_profile
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.addresses import Address
from p2ptrain.net.admission.admitting import JoinRefusedError, Refusal
from p2ptrain.net.admission.invite import EntryPoint, decode_invite
from p2ptrain.net.admission.join import JoinServer, resolve_entry
from p2ptrain.net.admission.server_pairing import Capacity, Handover, PairingCode, call_server
from p2ptrain.net.event_loop import wait_for_event
from p2ptrain.net.reach.client import explain
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.certificates import Membership, Role, wall_clock
from p2ptrain.net.trust.identity import read_private
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.system import durable

SERVERS_MAX = 4
"""As many as a profile has pages."""

CODE_LIFE = timedelta(days=7)
"""As long as an ordinary invite. A forgotten code must not stay able to appoint an issuer."""

EAGER = timedelta(minutes=15)
EAGER_RETRY_S, RETRY_S = 1.0, 30.0
"""At first a user is probably watching both screens (guess)."""

REDIAL_FIRST_S, REDIAL_MAX_S = 15.0, 300.0
"""How often a founder without any connection dials its paired servers (guess)."""


class Server(Struct, frozen=True):
    """A server that the founder named.

    Attributes:
        key: the public key that its code derives, which identifies this entry.
        code: None once the server has connected as a member.
        since: when the code was given, in Unix seconds.
        page_port: the expected port until the server has told; 0 if its page is not public.
        page: the URL that stands for it in the profile, if any.
        peer: its id, once it has proved that it holds the code.
        problem: why the last attempt to pair failed.
        capacity: what it had when it was paired.
    """

    host: str
    port: int
    key: bytes
    code: PairingCode | None
    since: int
    page_port: int
    page: str = ""
    peer: bytes = b""
    problem: str = ""
    capacity: Capacity | None = None

    @property
    def address(self) -> str:
        return str(Address(self.host, self.port))

    @property
    def page_url(self) -> str:
        return f"http://{Address(self.host, self.page_port)}" if self.page_port else ""


class ServerList:
    """The file `servers` of a swarm, which both commands and the daemon change."""

    def __init__(self, folder: SwarmFolder) -> None:
        self._path = folder.path / "servers"
        self._lock = FileLock(folder.path / "servers.lock")

    def all(self) -> list[Server]:
        if not self._path.exists():
            return []
        try:
            with self._lock:  # Windows cannot replace a file while it is being read
                return msgspec.msgpack.decode(read_private(self._path), type=list[Server])
        except OSError, msgspec.DecodeError, UnicodeDecodeError:
            raise ConfigError(f"{self._path} is damaged", "delete it: paired servers keep working") from None

    def find(self, key: bytes) -> Server | None:
        return next((one for one in self.all() if one.key == key), None)

    def change(self, change: Callable[[list[Server]], list[Server]]) -> None:
        with self._lock:
            before = self.all()
            if (after := change(before)) != before:
                durable.write(self._path, msgspec.msgpack.encode(after))

    def update(self, server: Server) -> None:
        """Replace the entry with the same key, unless a command has removed it meanwhile."""
        self.change(lambda servers: [server if one.key == server.key else one for one in servers])


class ServerConnector:
    """Dials the founder's servers, since they cannot dial a founder behind NAT. Idle on other computers.

    Args:
        addresses: returns this node's advertised addresses.

    Attributes:
        wake: set it when the list may have changed.
    """

    def __init__(
        self,
        folder: SwarmFolder,
        manager: MembershipManager,
        join_server: JoinServer,
        transport: Transport,
        contacts: ContactRegistry,
        addresses: Callable[[], tuple[str, ...]],
    ) -> None:
        self.wake = asyncio.Event()
        self._folder, self._manager, self._join_server = folder, manager, join_server
        self._transport, self._contacts, self._addresses = transport, contacts, addresses
        self._list = ServerList(folder)
        self._redials = 0

    async def run(self) -> None:
        while True:
            self.wake.clear()
            try:
                delay_s = await self._step()
            except (OSError, P2PTrainError) as error:  # from local files
                logger.error("the servers cannot be contacted: %s", error)
                delay_s = RETRY_S
            await (self.wake.wait() if delay_s is None else wait_for_event(self.wake, delay_s))

    async def _step(self) -> Seconds | None:
        """Contact each server that needs it, and return the delay until the next step."""
        servers = self._list.all()
        if not self._manager.state.servers:  # a stored state may lack them
            self._sign([one for one in servers if one.code is None and one.peer in self._delegates])
        waiting = [one for one in servers if one.code is not None]
        paired = [] if self._transport.connected else [one for one in servers if one.code is None]
        await asyncio.gather(*map(self._dial, paired), *map(self._tend, waiting))
        if waiting:
            return EAGER_RETRY_S if min(map(_age, waiting)) < EAGER else RETRY_S
        self._redials = 0 if self._transport.connected else self._redials + 1
        return backoff(self._redials, REDIAL_FIRST_S, REDIAL_MAX_S) if servers else None

    async def _dial(self, server: Server) -> bool:
        """Look the name up each time: a server that has moved cannot tell a founder behind NAT."""
        return bool(server.peer) and await self._transport.dial(PeerId(server.peer), await _resolve(server))

    async def _tend(self, server: Server) -> None:
        # The reply to a handover can be lost, so only a connection between members shows that it worked.
        if await self._dial(server):
            if self._contacts.of(PeerId(server.peer)) is not None:
                self._finish(server)
        elif _age(server) > CODE_LIFE:
            logger.warning("gave up pairing with %s; run `p2ptrain publish --server` again", server.address)
            self._publish(server, "")
            self._list.change(lambda servers: [one for one in servers if one.key != server.key])
        else:
            await self._pair(server)

    async def _pair(self, server: Server) -> None:
        assert server.code is not None
        code, before = server.code, server.problem
        try:
            details, address = await call_server(code, await _resolve(server))
            if self._list.find(server.key) is None:  # the user has withdrawn the code meanwhile
                return
            membership = self._appoint(PeerId(details.peer))
            server = replace(
                server, peer=details.peer, page_port=details.page_port, capacity=details.capacity, problem=""
            )
            self._list.update(server)
            welcome = msgspec.msgpack.encode(self._join_server.welcome(membership))
            await call_server(code, [address], Handover(membership.swarm, welcome, address))
        except P2PTrainError as error:
            problem = explain(error)
            if problem != before:
                logger.info("not yet paired with the server %s: %s", server.address, problem)
            self._list.update(replace(server, problem=problem))

    def _appoint(self, peer: PeerId) -> Membership:
        """Admit a server and delegate to it. The code that it has proved stands for an issuer invite."""
        manager, root = self._manager, self._folder.need_root()
        if peer == self._folder.membership().member.peer:
            raise ConfigError("it has this computer's identity")
        if manager.revokes(peer) or manager.admission is None:
            raise JoinRefusedError(Refusal.REVOKED if manager.revokes(peer) else Refusal.CLOSED)
        membership = manager.admission.enroll(peer, Role.ISSUER)
        if peer not in manager.state.delegates:
            self._folder.decide(lambda state: state.delegate(root.delegate(peer, wall_clock())))
            manager.reload()
        return membership

    def _finish(self, server: Server) -> None:
        self._contacts.save()  # invites are made from the saved contacts
        self._sign([server])
        page = server.page and server.page_url
        self._publish(server, page)
        self._list.update(replace(server, code=None, page=page, problem=""))
        logger.info("paired with the server %s", server.address)

    @property
    def _delegates(self) -> dict[PeerId, bytes]:
        return self._manager.state.delegates

    def _sign(self, servers: list[Server]) -> None:
        """Tell members where to look for these servers."""
        for one in servers:
            self._folder.decide(methodcaller("with_server", one.host, one.port, PeerId(one.peer)))
            self._manager.reload()

    def _publish(self, server: Server, page: str) -> None:
        """Replace the server's page in the profile, and bring the public invite's addresses up to date."""
        folder = self._folder
        if (profile := folder.swarm_state().profile) is None:
            return
        pages = (page if one == server.page else one for one in profile.pages)
        profile = replace(profile, pages=tuple(dict.fromkeys(filter(None, pages))))
        if profile.invite:
            points = entry_points(folder, folder.membership().member.peer, self._addresses())
            invite = replace(decode_invite(profile.invite), entry_points=points)
            profile = replace(profile, invite=invite.encode())
        set_profile(folder, profile)
        self._manager.reload()


def _age(server: Server) -> timedelta:
    return timedelta(seconds=wall_clock().timestamp() - server.since)


async def _resolve(server: Server) -> list[str]:
    return await resolve_entry(EntryPoint(server.host, server.port, PeerId(server.peer)))
