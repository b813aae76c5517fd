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
    AdmissionBook,
    JoinRefusedError,
    ProvedRequest,
    Refusal,
    Renewer,
    check_request,
    is_public_request,
)
from p2ptrain.net.admission.join import (
    ISSUERS_MAX,
    WELCOME_BYTES_MAX,
    JoinServer,
    ask_issuer,
    forward_request,
)
from p2ptrain.net.admission.state_gossip import StateGossip
from p2ptrain.net.admission.swarm_state import SwarmState, SwarmStateStore
from p2ptrain.net.channel.server import JOIN_PATH
from p2ptrain.net.event_loop import wait_for_event
from p2ptrain.net.reach.client import TURNED_AWAY, ask
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.authority import Issuer, Root, is_ahead, is_due
from p2ptrain.net.trust.certificates import Clock, Membership, Role, check_member, read_chain, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import ConfigError, Offence, P2PTrainError, RemoteProtocolError
from p2ptrain.protocol.types import PeerId, Seconds, peer_from_text, remember, short

REVOKED = "the swarm revoked this membership"
"""The close reason sent to a revoked peer. Peers match on this text."""

REMEMBERED_MAX = 64

CONTACT_HINT = "contact the swarm's founder"
WAS_REVOKED = f"this computer was revoked and members no longer accept it; {CONTACT_HINT}"
BY_ROOT = f"revoked: members no longer accept this computer; {CONTACT_HINT}"
BY_A_MEMBER = f"alone: a member says that {REVOKED}; {CONTACT_HINT}"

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

    def _save_book(self, book: AdmissionBook) -> None:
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


class Rejections:
    """Tracks the peers that have refused this node since its last successful connection."""

    def __init__(self) -> None:
        self._claims_revoked: dict[PeerId, bool] = {}

    def on_connect(self) -> None:
        self._claims_revoked.clear()

    def on_disconnect(self, peer: PeerId, reason: str) -> None:
        if REVOKED in reason or TURNED_AWAY in reason:
            claims = REVOKED in reason or self._claims_revoked.get(peer, False)
            remember(self._claims_revoked, peer, claims, REMEMBERED_MAX)

    @property
    def summary(self) -> str:
        """Why this node is alone, or an empty string if no peer refused it."""
        if any(self._claims_revoked.values()):
            return BY_A_MEMBER
        if not self._claims_revoked:
            return ""
        count = len(self._claims_revoked)
        who = "a member" if count == 1 else f"{count} members"
        return (
            f"alone: {who} {TURNED_AWAY}; perhaps it was revoked, or its certificate expired; {CONTACT_HINT}"
        )


class MembershipManager:
    """Keeps memberships valid while the daemon runs.

    Args:
        certificates: returns the other members' certificates from their contacts.
        renewed: called with this node's new membership once it is saved.
        on_revoked: called for each peer that is revoked while the daemon runs.
        offended: called when a peer violates the protocol.

    Attributes:
        reloaded: called after `reload`, since a command may have written other files too.
    """

    def __init__(
        self,
        folder: SwarmFolder,
        identity: Identity,
        certificates: Callable[[], Iterable[tuple[PeerId, bytes]]],
        renewed: Callable[[Membership], None],
        on_revoked: Callable[[PeerId], None],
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
        self._on_revoked = on_revoked
        self._state_store = SwarmStateStore(
            own.root_key, folder.state(), self._save_state, self._state_changed
        )
        self.stewardship = Stewardship(folder, identity, lambda: self.state, offended)
        self.stewardship.changed, self.stewardship.decided = self._apply_decisions, self.reload
        self._known_revoked = self._state_store.revoked | self.stewardship.tally.revoked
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
        self._rejections = Rejections()

    @property
    def admission(self) -> Admission | None:
        """None while this node cannot admit members."""
        return self._issuer_role.admission

    def routes(self) -> list[web.RouteDef]:
        return [*self._state_gossip.routes(), *self.stewardship.routes()]

    def attach(self, transport: Transport, join_server: JoinServer, *, is_bootstrap: bool) -> None:
        """Finish construction. Call this before using the network."""
        self._transport = self._state_gossip.transport = self.stewardship.transport = transport
        transport.state_name = lambda: self._state_gossip.name
        self._join_server, self._is_bootstrap = join_server, is_bootstrap
        join_server.stand_in = self._stand_in
        join_server.state = lambda: self._state_store.raw
        self._update_admission()

    async def run(self) -> None:
        """Keep certificates and the swarm state up to date until cancelled."""
        if self.revokes(self._me):
            logger.warning(WAS_REVOKED)
        await asyncio.gather(self._renew_periodically(), self._state_gossip.run(), self.stewardship.run())

    async def close(self) -> None:
        await self._state_gossip.close()
        await self.stewardship.close()

    # -- the swarm's state ---------------------------------------------------------------------------

    def revokes(self, peer: PeerId) -> bool:
        return self._state_store.revokes(peer) or peer in self.stewardship.tally.revoked

    def withdraws(self, invite: bytes) -> bool:
        """Return whether the founder or the owners have revoked the invite with this key."""
        return self._issuer_role.is_withdrawn(invite)

    @property
    def state(self) -> SwarmState:
        return self._state_store.state

    def on_connect(self, peer: PeerId) -> None:
        """Compare swarm states with a newly connected peer, and renew through it if needed."""
        self._rejections.on_connect()
        self._state_gossip.greet(peer)
        self.stewardship.greet(peer)
        if self._claim is not None and peer in self._founders():
            self._wake.set()
        if self._renewer.is_due and peer in self._issuers():
            self._wake.set()  # the issuer may be online only briefly

    def on_clock_set(self) -> None:
        """Check the certificates at once, since those that were issued by the wrong clock are useless."""
        self._wake.set()

    def on_disconnect(self, peer: PeerId, reason: str) -> None:
        self._rejections.on_disconnect(peer, reason)

    @property
    def refusal_warning(self) -> str:
        """Why members refuse this node, or an empty string if none is known to."""
        if self.revokes(self._me):
            return BY_ROOT
        return "" if self._transport.connected else self._rejections.summary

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
        self.changed.set()

    def _apply_decisions(self) -> None:
        revoked = self._state_store.revoked | self.stewardship.tally.revoked
        for peer in self._expelled(revoked - self._known_revoked):
            self._transport.hangup(peer, REVOKED)
            self._on_revoked(peer)
        if self._me in revoked - self._known_revoked:
            logger.warning(WAS_REVOKED)
        self._known_revoked = revoked
        self._update_admission()
        self._wake.set()

    def _update_admission(self) -> None:
        self._issuer_role.refresh()
        self._join_server.admission = self.admission
        self._join_server.forward = self._forward if self._is_bootstrap or self.state.succession else None
        self._transport.accept_non_members(self._join_server.admits)

    def _check_request(self, request: bytes, here: PeerId) -> ProvedRequest:
        asked = check_request(request, self._renewer.membership.root_key, here, self._issuer_role.is_voted)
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
        membership, root = await ask_issuer(self._transport, issuer, request), self._renewer.membership.root
        member = check_member(root, membership.chain, wall_clock())
        if membership.root != root or member.peer != peer or (member.issuer and self.revokes(member.issuer)):
            raise RemoteProtocolError(Offence.FOREIGN, "its certificate is void or for another peer")
        return membership

    def _expelled(self, revoked: frozenset[PeerId]) -> Iterator[PeerId]:
        """Yield the revoked peers and those whose certificates they issued."""
        yield from revoked - {self._me}
        for peer, chain in list(self._certificates()) if revoked else ():
            if peer not in revoked and read_chain(chain).issuer in revoked:
                yield peer

    def _slots(self) -> Iterator[int]:
        yield self._renewer.membership.member.slot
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
        if self._renewer.membership.member.issuer and self.admission and self._folder.root():
            self._renewer.membership = self.admission.enroll(self._me, Role.ISSUER)
            self._on_renewal(self._renewer.membership)

    def _issuers(self) -> Iterator[PeerId]:
        """Yield issuers by preference: this node, connected peers, the rest, then likely stewards."""
        if self._own_admission() is not None:
            yield self._me
        issuers = [peer for peer, chain in self._certificates() if self._may_issue(peer, chain)]
        up = set(self._transport.connected)
        yield from sorted(issuers, key=lambda peer: (peer not in up, peer))
        yield from islice(
            (one for one in self.stewardship.likely_stewards() if one not in issuers), ISSUERS_MAX
        )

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
        return admission.renew(replace(self._renewer.membership.member, expires=admission.issuer.expires))

    def _on_renewal(self, membership: Membership) -> None:
        self._folder.save_membership(membership)
        self._transport.renew(membership)
        self._renewed(membership)
