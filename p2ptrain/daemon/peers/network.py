"""Assembles this node's networking, and decides which peers it refuses."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import Any

from msgspec.structs import replace

from p2ptrain.control.api import Checkup, Finding
from p2ptrain.control.overview import Pace
from p2ptrain.daemon.doctor.network import CheckupContext, examine
from p2ptrain.daemon.doctor.reachability import CloneEvidence
from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.kept.weight_keeper import WeightKeeper
from p2ptrain.daemon.peers.clock import are_all_out_of_date, clock_trouble, watch_clock
from p2ptrain.daemon.peers.contacts import FORMER_MAX, ContactRegistry, saved_contacts
from p2ptrain.daemon.peers.copies import CopyGuard
from p2ptrain.daemon.peers.invites import choose_entry_points
from p2ptrain.daemon.peers.lan import JoinApproval, LanService
from p2ptrain.daemon.peers.membership import MembershipManager
from p2ptrain.daemon.peers.peer_registry import PeerRegistry
from p2ptrain.daemon.peers.reachability import NatTraversal, is_only_here, own_addresses
from p2ptrain.daemon.peers.relaying import relay_limits, relay_trouble
from p2ptrain.daemon.peers.removal_notices import RemovalNotices
from p2ptrain.daemon.peers.server_search import ServerSearch
from p2ptrain.daemon.peers.versions import VersionWatch
from p2ptrain.daemon.public.servers import ServerConnector
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.home.config import LimitSettings, NetworkSettings
from p2ptrain.home.result import outcome_of
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.addresses import Address, is_dialable, is_link_local, is_wildcard
from p2ptrain.net.admission.invite import EntryPoint
from p2ptrain.net.admission.join import JoinServer
from p2ptrain.net.admission.succession import OnlineMember
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.net.relay.server import RelayLimits
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.certificates import (
    Clock,
    MemberCertificate,
    Membership,
    SwarmVerifier,
    read_chain,
    wall_clock,
)
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.messages import Contact, Message
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.signed_envelope import MessageCodec, Opener, Sealer, Verified
from p2ptrain.protocol.types import PeerId, Seconds, clean, plural, short

REDIAL_FIRST_S, REDIAL_MAX_S = 5.0, 600.0
"""Delays between attempts to find the swarm again after a long absence (guess)."""

CLOCK_CHECK_EVERY_S: Seconds = 10.0
"""How often to recheck a wrong clock, and then to retry known members (guess)."""

CANDIDATES_MAX = 256
"""Members among which to look for eight that newcomers can reach (guess)."""

INTRODUCTIONS_MIN = 4
"""Under succession, departed members fill a welcome only up to this: a newcomer would dial them in vain."""


class SwarmNetwork:
    """The components that talk to peers. The driver needs `opener`, so `attach` finishes construction.

    Args:
        caps: the user's limits at startup; `ResourceEnforcer` applies later changes.
        contact: this node's initial contact.
        book: the user's aliases for peers.

    Attributes:
        membership: this node's current certificates.
        on_connect: each is called when a peer connects.
        pace: returns the run's measured pace, which newcomers are told.
    """

    def __init__(
        self,
        config: NetworkSettings,
        caps: LimitSettings,
        folder: SwarmFolder,
        identity: Identity,
        contact: Contact,
        codec: MessageCodec,
        book: PeerRegistry,
    ) -> None:
        self.membership = folder.membership()
        self._config = config
        self._caps = caps
        self._folder = folder
        self._identity = identity
        self._contact = contact
        self._codec = codec
        self._name_at_start = folder.manifest().name
        self._rejects_all = False
        self._book = book
        self.manager = MembershipManager(
            folder,
            identity,
            lambda: self.contacts.certificates(),
            self._renewed,
            self._on_removed,
            lambda *offence: self._driver.offended(*offence),
            self.is_refused,
        )
        root = self.membership.root
        verifier = SwarmVerifier(root, self.is_refused, void=self.manager.voids)
        self.opener = Opener(verifier, self.membership.swarm, codec)
        self.contacts = ContactRegistry(folder, self.opener)
        record = folder.record()
        self._join_server = JoinServer(
            None, identity.peer, record.manifest, record.manifest_signature, self._introductions
        )
        self._join_server.outcome = lambda: outcome_of(folder)
        self.pace: Callable[[], Pace | None] = lambda: None
        self._join_server.pace = lambda: self.pace()
        self.join_requests = JoinApproval(identity.peer, folder, self._join_server, self.is_refused)
        self.keeper = WeightKeeper(folder, lambda: self.manager.state.succession, trains=contact.trains)
        self.manager.stewardship.online = self._online
        self._seen_online: dict[PeerId, OnlineMember] = {}
        self.on_connect: list[Callable[[PeerId], None]] = []
        self._background = Background()
        self._notices = RemovalNotices(self.manager, self.contacts)
        self._driver: Driver
        self.transport: Transport
        self.discovery: LanService

    def attach(self, driver: Driver) -> None:
        """Build the transport and connect it to the driver."""
        manifest = self._folder.manifest()
        self._driver = self.keeper.driver = driver
        self._copies = CopyGuard(driver, self._identity.peer, self._folder.record().boots, self._reboot)
        self.transport = Transport(
            self._identity,
            self.membership,
            driver,
            blobs=self._folder.blobs,
            reception=self._join_server,
            routes=[
                *self.manager.routes(),
                *self.join_requests.routes(),
                *self._notices.routes(),
            ],
            refused=lambda peer: self._copies.stands_back or self.is_refused(peer),
            void=self.manager.voids,
            allow=self._may_dial,
            relay=self._relay_bounds(),
        )
        self.nat = NatTraversal(
            self._config, self._identity, self._port, self.transport, self.contacts, self._on_new_addresses
        )
        self.discovery = LanService(
            self._config,
            self.membership.swarm,
            self._identity.peer,
            self.transport,
            (manifest.name, manifest.task),
            self.join_requests.is_open,
            lambda: self.swarm_name,
        )
        self._search = ServerSearch(
            self.manager, self.contacts, self.transport, self._identity.peer, lambda: len(driver.node.members)
        )
        self.versions = VersionWatch(
            driver.node, self.transport, self.contacts, self.is_refused, self.name_of
        )
        self.manager.attach(self.transport, self._join_server, is_bootstrap=not self._contact.trains)
        self.transport.blobs.kept = self._folder.kept
        driver.transport = self._notices.transport = self.transport
        me, slot = self._identity.peer, self.membership.member.slot
        driver.slot_of = lambda peer: slot if peer == me else self.contacts.slot_of(peer)
        driver.on_connect = self._on_connect
        driver.on_disconnect = self._notices.on_disconnect

    @property
    def swarm_name(self) -> str:
        """The swarm's present name, sanitised. The founder can change it while this node runs."""
        return clean(self.manager.state.name) or self._name_at_start

    def is_refused(self, peer: PeerId) -> bool:
        """Return whether a peer is refused. Every handshake, signature check and admission asks here.

        The swarm may have revoked the peer, or the node may reject it for a ban or a bad reputation.
        """
        return self.manager.revokes(peer) or not self._driver.node.admits(peer, loop_time())

    # -- lifecycle -----------------------------------------------------------------------------------

    async def listen(self) -> None:
        """Start listening. Raise P2PTrainError if the address or port is unavailable."""
        second = not self._contact.trains
        await self.transport.start(self._config.listen, self._port, second=second)
        self.discovery.start()

    def known(self) -> tuple[Verified[Message], ...]:
        """Load the saved contacts and pass their addresses to the transport."""
        contacts = self.contacts.load()
        self._rejects_all = not contacts and are_all_out_of_date(self._folder)
        for contact in contacts:
            if isinstance(contact.message, Contact):
                self.transport.learn(contact.sender, contact.message.addresses)
        return contacts

    def start(self) -> None:
        """Start the background tasks. The node must already have started."""
        self._driver.observers.append(self._copies.observe)
        self._background.start(self.contacts.run())
        self._background.start(self.manager.run())
        self._background.start(self.keeper.run())
        if self.manager.state.succession is not None:
            self._background.start(self._dial_former())
            # Many members may have left, but the one that admitted this node and the servers rarely have.
            for peer, _ in (*self.contacts.some(bool, 1), *self.contacts.some(lambda one: not one.trains, 2)):
                self._background.start(self.transport.dial(peer))
        self._background.start(connect_when_clock_is_set(self.membership.begins, self._dial_known))
        self._background.start(watch_clock(self._on_clock_set))
        self._background.start(self._search.run())
        self.nat.start()
        servers = ServerConnector(
            self._folder,
            self.manager,
            self._join_server,
            self.transport,
            self.contacts,
            lambda: self.addresses,
        )
        self.manager.reloaded = servers.wake.set
        self._background.start(servers.run())

    def stop(self) -> None:
        """Withdraw the local announcement and start no new work."""
        self.discovery.stop()
        self._copies.close()
        self._background.stop()

    async def close(self) -> None:
        """Close all connections gracefully and save the contacts."""
        await self._notices.close()
        await self._background.cancel()
        await self.manager.close()
        await asyncio.gather(self.nat.close(), self.transport.close())
        await self.discovery.close()
        self.contacts.save()

    # -- status and commands -------------------------------------------------------------------------

    @property
    def name(self) -> str:
        return self._contact.name

    @property
    def data(self) -> str:
        """The description of this node's data that peers see."""
        return self._contact.data

    def announce(self, **fields: Any) -> None:
        """Change fields of this node's contact, and tell the members if it differs."""
        if (contact := replace(self._contact, **fields)) != self._contact:
            self._contact = contact
            self._driver.introduce(contact)

    @property
    def can_relay(self) -> bool:
        """Whether the user allows relaying, and members have reached this node directly."""
        return self._config.relay and self.nat.reachability.is_reachable

    @property
    def is_offline(self) -> bool:
        """Whether this computer has no network, and no connection to a member on loopback."""
        paths = filter(None, map(self.transport.path_to, self.transport.connected))
        if any(is_only_here((str(path.address),)) for path in paths):
            return False
        return is_wildcard(self._config.listen) and is_only_here(own_addresses("", self.transport.port))

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses that this node advertises."""
        return self._contact.addresses

    @property
    def listens(self) -> str:
        """The address at which local programs can reach this node."""
        return str(Address(self._config.listen or "127.0.0.1", self.transport.port))

    @property
    def refusal_warning(self) -> str:
        """Why members refuse this node, or an empty string if none is known to."""
        now = wall_clock()
        if now < self.membership.begins:
            return clock_warning(now)
        if self.manager.removal or self.transport.connected or not self.transport.refusers:
            return self.manager.removal
        who = plural(len(self.transport.refusers), "member")
        return f"alone: {who} refused this computer, for a ban or for a certificate that has expired"

    def troubles(self) -> list[Finding]:
        """Return what keeps this node's work from other members, each with its remedy."""
        clock = clock_trouble(self.membership, self.nat.clock_offsets_s, self._rejects_all)
        copies = self._copies.trouble
        # A copy explains why no server is connected. A server is not troubled by the absence of another.
        server = self._search.trouble if self._contact.trains and not copies else None
        relay = relay_trouble(self.transport.rendezvous, self._name)
        return [one for one in (copies, clock, server, relay) if one is not None]

    def entry_points(self) -> tuple[EntryPoint, ...]:
        """Return up to eight addresses at which a newcomer can join now."""
        oldest = sorted(self._online(), key=lambda one: (one.trains, one.expires))[:CANDIDATES_MAX]
        others = ((one.peer, contact) for one in oldest if (contact := self.contacts.of(one.peer)))
        return choose_entry_points(self.manager.state, (self._identity.peer, self._contact), others)

    async def checkup(self, signed: int, replaced: int) -> Checkup:
        """Ask members how they see this node. See `CloneEvidence` for the arguments."""
        members = [peer for peer in self._driver.node.members if peer != self._identity.peer]
        router, lan = self.nat.reachability.router, self.discovery.finding()
        evidence = CloneEvidence(signed, self.discovery.twin, replaced)
        dialable = self.nat.dialable_members()
        return await examine(
            CheckupContext(self.transport, len(members), self._name, router, lan, evidence, dialable)
        )

    # -- helpers -------------------------------------------------------------------------------------

    @property
    def _port(self) -> int:
        return self._config.port or self._folder.record().port

    def name_of(self, prefix: str) -> str:
        """Return the alias or name of the peer with this id prefix, falling back to the prefix."""
        if prefix == short(self.membership.member.peer):
            return self.name
        return self._book.alias(prefix) or self.contacts.name(prefix) or prefix

    def _name(self, peer: PeerId) -> str:
        return self.name_of(short(peer))

    def _relay_bounds(self) -> RelayLimits | None:
        """Return the relay limits, or None if the user disabled relaying. Servers always relay."""
        is_server = not self._contact.trains
        bounds = relay_limits(self._caps, is_server=is_server)
        return bounds if self._config.relay or is_server else None

    def _may_dial(self, address: Address) -> bool:
        """Return whether to dial a member's address. Loopback is allowed only while there is no network."""
        if is_link_local(address.host) and not any(map(is_link_local, self.addresses)):
            return False
        return is_dialable(address, loopback=is_only_here(self.addresses))

    async def _dial_known(self) -> bool:
        """Dial saved contacts until one responds; it will introduce the others."""
        for contact in () if self.transport.connected else self.known():
            if await self.transport.dial(contact.sender):
                break
        return bool(self.transport.connected)

    def _on_clock_set(self) -> None:
        self.manager.on_clock_set()
        self.nat.clock_offsets_s = []
        self.nat.reachability.verify_soon()
        self._background.start(self._dial_known())  # their contacts looked invalid by the wrong clock

    def _reboot(self, above: int) -> int:
        boot = self._folder.count_boot(above=above).boots
        self._driver.sign_with(Sealer(self._identity, self.membership.swarm, self._codec, boot))
        self._driver.introduce(self._contact)
        return boot

    async def _dial_former(self) -> None:
        """Until a peer connects, dial members whose saved contacts have expired: they may have renewed."""
        saved = saved_contacts(self._folder, expired=True)
        former = [one for one in saved.items() if self.contacts.of(one[0]) is None]
        former, retries = sorted(former, key=lambda one: one[1].trains)[:FORMER_MAX], 0
        while former and not self.transport.connected:
            await asyncio.sleep(backoff(retries, REDIAL_FIRST_S, REDIAL_MAX_S))
            await asyncio.gather(*(self.transport.dial(peer, one.addresses) for peer, one in former))
            retries += 1

    def _online(self) -> list[OnlineMember]:
        """Return this node and the members that are not known to be unreachable."""
        me, before, self._seen_online = self._identity.peer, self._seen_online, {}
        for peer in (me, *self._driver.node.reachable(loop_time())):
            if peer in before:  # reading thousands of certificates again would take seconds
                self._seen_online[peer] = before[peer]
            elif contact := (self._contact if peer == me else self.contacts.of(peer)):
                expires = read_chain(contact.certificate).expires.timestamp()
                self._seen_online[peer] = OnlineMember(peer, expires, contact.trains)
        return [one for one in self._seen_online.values() if not self.manager.revokes(one.peer)]

    def _on_connect(self, peer: PeerId) -> None:
        self.transport.refusers.clear()
        self._rejects_all = False
        self.manager.on_connect(peer)
        self.nat.on_connect()
        if (rules := self.manager.state.succession) is not None:
            self.contacts.forget_departed({*self._driver.node.members, PeerId(rules.founder)})
        for notify in self.on_connect:
            notify(peer)

    def _on_new_addresses(self, addresses: tuple[str, ...]) -> None:
        logger.info("advertising this computer at %s", ", ".join(addresses))
        self.announce(addresses=addresses)

    def _on_removed(self, member: MemberCertificate) -> None:
        """Tell a removed member, hang up, and discard what it has reported."""
        peer = member.peer
        if peer in self.transport.connected:
            self._notices.tell(member)
        self.transport.hangup(peer, "the swarm has revoked it")
        self.contacts.forget(peer)
        if peer in self._driver.node.members:
            self._driver.offended(peer, Offence.FOREIGN, "the swarm revoked it")

    def _renewed(self, membership: Membership) -> None:
        self.membership = membership
        self.announce(certificate=membership.chain)

    def _introductions(self) -> list[bytes]:
        node = self._driver.node
        if self.manager.state.succession is None:
            return self.contacts.introductions(node.own_contact, node.members)
        online = node.reachable(loop_time())
        found = self.contacts.introductions(node.own_contact, online)
        return found[: max(INTRODUCTIONS_MIN, 1 + len(online))]


async def connect_when_clock_is_set(
    valid_from: datetime, connect: Callable[[], Awaitable[bool]], clock: Clock = wall_clock
) -> None:
    """If the clock is wrong, connect once it is corrected: until then every contact looks invalid.

    A computer with a flat clock battery often gets the time from the internet after the daemon has started.

    Args:
        valid_from: the start of this node's certificate.
        connect: dials known members and returns whether any is connected.
        clock: the wall clock.
    """
    if clock() >= valid_from:
        return
    logger.warning("cannot connect to peers yet: %s", clock_warning(clock()))
    while True:
        await asyncio.sleep(CLOCK_CHECK_EVERY_S)
        if clock() >= valid_from and await connect():
            return


def clock_warning(now: datetime) -> str:
    return f"this computer's clock says {now:%Y-%m-%d}, which is before it joined; correct the clock"
