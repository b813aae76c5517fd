"""Keeps membership up to date: certificate renewal, the right to admit members, and revocations."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from operator import methodcaller

from aiohttp import web
from msgspec.structs import replace

from p2ptrain.daemon.peers.settling import Settler
from p2ptrain.daemon.public.stewardship import Stewardship
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.admitting import (
    RENEWAL_CHECK_S,
    Admission,
    AdmissionRegistry,
    JoinRefusedError,
    ProvedRequest,
    Refusal,
    Renewer,
    check_request,
    is_public_request,
)
from p2ptrain.net.admission.invite_uses import InviteUses
from p2ptrain.net.admission.join import (
    ISSUERS_MAX,
    WELCOME_BYTES_MAX,
    JoinServer,
    ask_issuer,
    forward_request,
)
from p2ptrain.net.admission.revocations import read_revocations
from p2ptrain.net.admission.state_gossip import StateGossip
from p2ptrain.net.admission.swarm_state import SwarmState, SwarmStateStore
from p2ptrain.net.channel.server import JOIN_PATH
from p2ptrain.net.event_loop import wait_for_event
from p2ptrain.net.reach.client import ask
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.authority import Issuer, Root, is_ahead, is_due
from p2ptrain.net.trust.certificates import (
    Clock,
    MemberCertificate,
    Membership,
    Role,
    check_member,
    read_chain,
    wall_clock,
)
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import ConfigError, Offence, P2PTrainError, RemoteProtocolError
from p2ptrain.protocol.types import PeerId, Seconds, peer_from_text, short

WAS_REVOKED = "this computer was removed from the swarm, which has revoked it; contact the swarm's founder"
IS_VOID = "the computer that admitted this one was removed with its members; `p2ptrain join` an invite again"

CLAIM_EVERY_S: Seconds = 60.0
"""How often an invited issuer asks the founder to confirm it (guess)."""


class IssuerRole:
    """Maintains this node's right to admit and renew members, by its own issuer key or by delegation.

    On the computer with the root key, it renews that right for the delegates too.

    Args:
        slots: returns the slots of known members.
        stewardship: supplies the standby issuer and the owners' decisions.

    Attributes:
        admission: None while this node cannot admit members.
        decided: called after this node has signed and saved a new swarm state.
    """

    def __init__(
        self,
        folder: SwarmFolder,
        identity: Identity,
        state: Callable[[], SwarmState],
        slots: Callable[[], Iterable[int]],
        refused: Callable[[PeerId], bool],
        clock: Clock,
        stewardship: Stewardship,
    ) -> None:
        self._stewardship = stewardship
        self.admission: Admission | None = None
        self._admission: Admission | None = None
        self.decided: Callable[[], object] = lambda: None
        self._folder = folder
        self._identity = identity
        self._state = state
        self._slots = slots
        self._refused = refused
        self._clock = clock
        self._own = folder.issuer()
        self._warned = False
        self.refresh()

    def refresh(self) -> None:
        """Apply the current swarm state."""
        issuer = self._own or self._delegated()
        standby = self._stewardship.issuer if not self._own else None
        if standby and (issuer is None or is_due(issuer.certificate, self._clock())):
            issuer = standby
        self.admission = self.admission_by(issuer) if issuer else None

    def admission_by(self, issuer: Issuer) -> Admission:
        """Return this node's admission with this issuer. Its book and rates outlast a change of issuer."""
        self._admission = self._admission or Admission(
            issuer,
            self._folder.admitted(),
            self._save_book,
            self._refused,
            withdrawn=self.is_withdrawn,
            taken=self._slots,
            voted=self.is_voted,
        )
        self._admission.issuer = issuer
        return self._admission

    def renew_due(self) -> None:
        """Renew the issuer certificates that are due. This needs the root key."""
        root = self._folder.root()
        if root is None:
            self._warn()
            return
        now = self._clock()
        if now >= root.expires:  # nothing can outlast the root, and more likely the clock is wrong
            return

        def needs_renewal(certificate: bytes) -> bool:
            return is_due(certificate, now) or is_ahead(certificate, root, now)

        if self._own is not None and needs_renewal(self._own.certificate):
            self._own = root.appoint(now)
            self._folder.save_issuer(self._own)
            self.refresh()
            logger.info("the right to admit members was renewed until %s", f"{self._own.expires:%Y-%m-%d}")
        self._delegate(root, [peer for peer, one in self._state().delegates.items() if needs_renewal(one)])

    def _save_book(self, book: AdmissionRegistry) -> None:
        """Also delegate to members that used an issuer invite. A certificate's role is no proof of one."""
        self._folder.save_admitted(book)
        root = self._folder.root()
        if root is None:
            return
        state = self._state()
        named = {
            peer_from_text(name)
            for name, entry in book.members.items()
            if entry.role is Role.ISSUER and entry.invite
        }
        self._delegate(root, named - {self._identity.peer} - state.delegates.keys() - state.revoked)

    def _delegate(self, root: Root, peers: Iterable[PeerId]) -> None:
        for peer in sorted(peers):
            grant = methodcaller("delegate", root.delegate(peer, self._clock()))
            try:
                self._folder.decide(grant, self._clock)
            except ConfigError as error:
                logger.warning("%s cannot admit members: %s", short(peer), error.message)
                continue
            logger.info("%s may admit and renew members", short(peer))
            self.decided()

    def _delegated(self) -> Issuer | None:
        certificate = self._state().delegates.get(self._identity.peer)
        if certificate is None:
            return None
        return Issuer.delegated(self._identity, certificate, self._folder.membership().root)

    def is_withdrawn(self, invite: bytes) -> bool:
        return invite in self._stewardship.tally.withdrawn or invite in self._state().invites

    def is_voted(self, digest: bytes) -> bool:
        return digest in self._stewardship.tally.invites

    def _warn(self) -> None:
        admission = self.admission
        if admission and not self._warned and is_due(admission.issuer.certificate, self._clock()):
            self._warned = True
            logger.warning(
                "this computer can admit members only until %s: start p2ptrain on the founder's computer",
                f"{admission.issuer.expires:%Y-%m-%d}",
            )


class MembershipManager:
    """Keeps memberships valid while the daemon runs.

    Args:
        certificates: returns the other members' certificates from their contacts.
        renewed: called with this node's new membership once it is saved.
        on_removed: called for each known member that is removed while the daemon runs.
        offended: called when a peer violates the protocol.

    Attributes:
        revocations: the founder's and the owners'.
        reloaded: called after `reload`, since a command may have written other files too.
    """

    def __init__(
        self,
        folder: SwarmFolder,
        identity: Identity,
        certificates: Callable[[], Iterable[tuple[PeerId, bytes]]],
        renewed: Callable[[Membership], None],
        on_removed: Callable[[MemberCertificate], None],
        offended: Callable[[PeerId, Offence, str], None],
        refused: Callable[[PeerId], bool],
    ) -> None:
        self._transport: Transport
        self._join_server: JoinServer
        self._folder = folder
        self._identity = identity
        self._me = identity.peer
        self._claim = folder.claim()
        self._certificates = certificates
        self._renewed = renewed
        own = folder.membership()
        self._renewer = Renewer(own, self._issuers, self._request_renewal, self._on_renewal, logger.info)
        self._on_removed = on_removed
        self._state_store = SwarmStateStore(
            own.root_key, folder.state(), self._save_state, self._state_changed
        )
        self.stewardship = Stewardship(folder, identity, lambda: self.state, offended)
        self.stewardship.changed, self.stewardship.decided = self._apply_decisions, self.reload
        self._told = folder.told_revocations()
        self.revocations = self.stewardship.tally.revocations(self._told)
        self._uses = InviteUses(self._me, lambda: self.admission, self._other_issuers, self._may_be_online)
        self._is_bootstrap = False
        self._state_gossip = StateGossip(self._state_store, offended)
        self._state_gossip.compared = self._on_compared
        self._settler = Settler(folder, lambda: (peer for peer, _ in certificates()))
        self._is_unsaved = False
        self._issuer_role = IssuerRole(
            folder, identity, lambda: self.state, self._slots, refused, wall_clock, self.stewardship
        )
        self._issuer_role.decided = self.reload
        self._wake = asyncio.Event()
        self.changed = asyncio.Event()
        self.reloaded: Callable[[], None] = lambda: None

    @property
    def admission(self) -> Admission | None:
        """None while this node cannot admit members."""
        return None if self.removal else self._issuer_role.admission

    @property
    def membership(self) -> Membership:
        return self._renewer.membership

    def routes(self) -> list[web.RouteDef]:
        return [*self._state_gossip.routes(), *self.stewardship.routes(), *self._uses.routes()]

    def attach(self, transport: Transport, join_server: JoinServer, *, is_bootstrap: bool) -> None:
        """Finish construction. Call this before using the network."""
        self._transport = self._state_gossip.transport = self.stewardship.transport = transport
        self._uses.transport, join_server.uses = transport, self._uses
        transport.state_name = lambda: self._state_gossip.name
        self._join_server, self._is_bootstrap = join_server, is_bootstrap
        join_server.stand_in = self._stand_in
        join_server.state = lambda: self._state_store.raw
        self._update_admission()

    async def run(self) -> None:
        """Keep certificates and the swarm state up to date until cancelled."""
        if self.removal:
            logger.warning(self.removal)
        await asyncio.gather(self._renew_periodically(), self._state_gossip.run(), self.stewardship.run())

    async def close(self) -> None:
        await self._state_gossip.close()
        await self.stewardship.close()
        await self._uses.close()

    # -- the swarm's state ---------------------------------------------------------------------------

    def revokes(self, peer: PeerId) -> bool:
        return peer in self.revocations.revoked

    def voids(self, member: MemberCertificate) -> bool:
        return self.revocations.voids(member)

    @property
    def removal(self) -> str:
        """That this node was removed and what to do, or an empty string."""
        if self.revokes(self._me):
            return WAS_REVOKED
        return IS_VOID if self.voids(self.membership.member) else ""

    def hear_of_removal(self, raw: bytes) -> None:
        """Take signed revocations that remove this node. Raises RemoteProtocolError if they are forged."""
        told = read_revocations(self.membership.root_key, raw)
        if told.version > self.revocations.version and told.removes(self.membership.member):
            self._told = told
            with suppress(OSError):  # it is told again after a restart
                self._folder.save_removal(raw)
            self._apply_decisions()

    def withdraws(self, invite: bytes) -> bool:
        """Return whether the founder or the owners have revoked the invite with this key."""
        return self._issuer_role.is_withdrawn(invite)

    @property
    def state(self) -> SwarmState:
        return self._state_store.state

    def on_connect(self, peer: PeerId) -> None:
        """Compare swarm states with a newly connected peer, and renew through it if needed."""
        self._state_gossip.greet(peer)
        self.stewardship.greet(peer)
        if peer in self.state.delegates:
            self._uses.share(peer)
        if self._claim is not None and peer in self._founders():
            self._wake.set()
        if self._renewer.is_due and peer in self._issuers():
            self._wake.set()  # the issuer may be online only briefly

    def on_clock_set(self) -> None:
        """Check the certificates at once, since those that were issued by the wrong clock are useless."""
        self._wake.set()

    def reload(self) -> str:
        """Load and broadcast a swarm state that a command has written, and return its description."""
        self._announce_saved_state()
        self.stewardship.reload()
        self.reloaded()
        return self._state_store.describe()

    def _announce_saved_state(self) -> None:
        self._settler.settle()
        if self._state_store.adopt(self._folder.state()):
            self._state_gossip.broadcast()

    def _on_compared(self, peer: PeerId) -> None:
        if self._is_unsaved:
            self._save_state(self._state_store.raw)
            self.changed.set()  # a new goal is read from the disk
        if self._settler.on_compared(peer, self.state):
            self._announce_saved_state()

    def _save_state(self, raw: bytes) -> None:
        try:
            self._folder.save_state(raw)
        except OSError as error:  # the state still applies, and the next comparison saves it again
            if not self._is_unsaved:
                logger.error("the state of the swarm could not be saved: %s", error.strerror)
            self._is_unsaved = True
            return
        self._is_unsaved = False
        if self._folder.state() != raw:  # the founder's provisional decisions were applied to it
            asyncio.get_running_loop().call_soon(self._announce_saved_state)

    def _state_changed(self) -> None:
        logger.info("%s", self._state_store.describe())
        self.stewardship.on_state()
        self._apply_decisions()

    def _apply_decisions(self) -> None:
        revocations, removal = self.stewardship.tally.revocations(self._told), self.removal
        is_news = (revocations.peers, revocations.retired) != (
            self.revocations.peers,
            self.revocations.retired,
        )
        # Once they apply, the contacts of those that they remove are no longer valid.
        known = [read_chain(chain) for _, chain in self._certificates()] if is_news else []
        self.revocations = revocations
        for member in filter(revocations.removes, known):
            self._on_removed(member)
        for peer in [one for one in self._transport.connected if self.revokes(one)]:
            self._transport.hangup(peer, "the swarm has revoked it")
        if self.removal and not removal:
            logger.warning(self.removal)
        self._update_admission()
        self._wake.set()
        self.changed.set()

    def _update_admission(self) -> None:
        self._issuer_role.refresh()
        self._join_server.admission = self.admission
        forwards = (self._is_bootstrap or self.state.succession) and not self.removal
        self._join_server.forward = self._forward if forwards else None
        self._transport.accept_non_members(self._join_server.admits)

    def _check_request(self, request: bytes, here: PeerId) -> ProvedRequest:
        asked = check_request(request, self.membership.root_key, here, self._issuer_role.is_voted)
        if self.withdraws(asked.key) or self.revokes(asked.peer):
            raise JoinRefusedError(Refusal.REVOKED)
        return asked

    async def _stand_in(self, request: bytes, here: PeerId) -> Admission | None:
        """Let a steward admit by a public invite as soon as the founder is unreachable.

        Other invites wait for the stated absence, because each issuer would count their uses afresh.
        """
        if self.stewardship.standby is None or not is_public_request(request):
            return None
        self._check_request(request, here)
        if await self.stewardship.reaches(self._founders()[0]):
            return None
        standby = self.stewardship.standby  # the rules may have changed meanwhile
        return self.admission or (self._issuer_role.admission_by(standby) if standby else None)

    async def _forward(self, request: bytes) -> Membership:
        """Get a certificate for a newcomer. Issuers are asked only if its invite is genuine."""
        asked, issuers = self._check_request(request, self._me), list(self._issuers())
        named = [*self.state.delegates, *self.stewardship.tally.owners, *self._founders()]
        trusted = named if asked.uses is None else issuers  # asking others would multiply the invite's uses
        return await forward_request(lambda one: self._ask(one, asked.peer, request), issuers, trusted)

    async def _ask(self, issuer: PeerId, peer: PeerId, request: bytes | None = None) -> Membership:
        """Like `ask_issuer`, but accept only a certificate for `peer` that members will accept too."""
        membership, root = await ask_issuer(self._transport, issuer, request), self.membership.root
        member = check_member(root, membership.chain, wall_clock())
        if membership.root != root or member.peer != peer or self.voids(member):
            raise RemoteProtocolError(Offence.FOREIGN, "its certificate is void or for another peer")
        return membership

    def _slots(self) -> Iterator[int]:
        yield self.membership.member.slot
        yield from (read_chain(chain).slot for _, chain in self._certificates())

    # -- certificates --------------------------------------------------------------------------------

    async def _renew_periodically(self) -> None:
        while True:
            try:
                self._issuer_role.renew_due()
                self._update_admission()
                self._certify_founder()
                await self._present_claim()
                delay_s = await self._renewer.step()
            except (OSError, P2PTrainError) as error:  # from local files
                logger.error("certificates could not be renewed: %s", error)
                delay_s = RENEWAL_CHECK_S
            delay_s = delay_s if self._claim is None else min(delay_s, CLAIM_EVERY_S)
            await wait_for_event(self._wake, delay_s)
            self._wake.clear()

    def _certify_founder(self) -> None:
        """Replace the certificate of a founder that joined again: voiding its issuer would lock it out."""
        if self.membership.member.issuer and self.admission and self._folder.root():
            self._renewer.membership = self.admission.enroll(self._me, Role.ISSUER)
            self._on_renewal(self._renewer.membership)

    def _issuers(self) -> Iterator[PeerId]:
        """Yield issuers by preference: this node, connected peers, the rest, then likely stewards."""
        if self._own_admission() is not None:
            yield self._me
        issuers = self._other_issuers()
        up = set(self._transport.connected)
        yield from sorted(issuers, key=lambda peer: (peer not in up, peer))
        yield from islice(
            (one for one in self.stewardship.likely_stewards() if one not in issuers), ISSUERS_MAX
        )

    def _other_issuers(self) -> list[PeerId]:
        return [peer for peer, chain in self._certificates() if self._may_issue(peer, chain)]

    def _may_be_online(self, peer: PeerId) -> bool:
        """A server is always on, but in a large swarm it is not everybody's neighbour."""
        return peer in self._transport.connected or any(one.peer == peer for one in self.state.servers)

    def _own_admission(self) -> Admission | None:
        """Return what this node can renew its own certificate with.

        Nobody accepts a certificate that is not valid, so no other issuer can be asked to replace it. A
        steward then uses its key even if the founder is not away. A wrong clock would else lock it out.
        """
        if self.admission is not None or self._renewer.is_valid:
            return self.admission
        standby = self.stewardship.standby
        return self._issuer_role.admission_by(standby) if standby else None

    def _founders(self) -> list[PeerId]:
        """Return the issuers that are not delegates. The founder, who holds the root key, is among them."""
        if self.state.succession is not None:
            return [PeerId(self.state.succession.founder)]
        return [peer for peer in self._issuers() if peer not in self.state.delegates]

    async def _present_claim(self) -> None:
        """Present this node's issuer invite to the founder, if it was a delegate that admitted this node."""
        if self._claim is None:
            return
        if self._me in self.state.delegates or self._folder.issuer() is not None:
            self._folder.save_claim(None)
            self._claim = None
            return
        for founder in self._founders():
            request = self._claim.request(self._identity, founder)
            with suppress(P2PTrainError):
                await ask(
                    self._transport, "POST", founder, JOIN_PATH, data=request, bytes_max=WELCOME_BYTES_MAX
                )

    def _may_issue(self, peer: PeerId, chain: bytes) -> bool:
        rules = self.state.succession  # a steward could write any role into a certificate
        may = peer == rules.founder if rules else read_chain(chain).role is Role.ISSUER
        return (may or peer in self.state.delegates) and peer != self._me

    async def _request_renewal(self, issuer: PeerId) -> Membership:
        if issuer != self._me:
            return await self._ask(issuer, self._me)
        admission = self._own_admission()
        assert admission is not None
        # An issuer that returns after its own certificate has expired needs no invite.
        return admission.renew(replace(self.membership.member, expires=admission.issuer.expires))

    def _on_renewal(self, membership: Membership) -> None:
        self._folder.save_membership(membership)
        self._transport.renew(membership)
        self._renewed(membership)
