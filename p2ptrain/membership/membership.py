"""Membership: which peers belong to the swarm, and which are reachable.

This module connects four parts. `directory` stores contacts, `neighbours` chooses connections, `broadcast`
spreads changes along them, and `anti_entropy` repairs anything that the broadcast missed.
"""

from collections.abc import Iterable
from random import Random
from typing import Any, cast

from p2ptrain.membership import anti_entropy, broadcast, neighbours
from p2ptrain.membership.anti_entropy import AntiEntropy
from p2ptrain.membership.broadcast import Plumtree
from p2ptrain.membership.directory import (
    RENEW_S,
    ContactRecord,
    Directory,
    Members,
    SignedContact,
    contact_id,
)
from p2ptrain.membership.neighbours import NeighbourSelection
from p2ptrain.membership.reputation import Reputation
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect, Note, Remember, Send, SetTimer, Sign
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.messages import (
    ID_BYTES,
    Compare,
    Contact,
    Contacts,
    Graft,
    Have,
    Link,
    Message,
    Prune,
    Push,
    Tags,
    Want,
)
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import PeerId, Seconds, short

RENEW_TIMER = "renew"
TIMERS = (neighbours.TIMER, broadcast.TIMER, anti_entropy.TIMER, RENEW_TIMER)
MESSAGES = (Contacts, Compare, Tags, Want, Link, Push, Have, Graft, Prune)

SMALL_PEERS_MAX = broadcast.FLOOD_PEERS_MAX
"""Directories up to this size are sent whole on connection. Larger ones rely on anti-entropy."""


class Membership:
    """Members, their contacts and the connections to them."""

    __slots__ = (
        "_anti_entropy", "_bootstraps", "_compared_at", "_directory", "_down", "_links", "_me", "_members",
        "_own", "_plumtree", "_reputation", "_rng", "_trainers",
    )  # fmt: skip

    def __init__(self, me: PeerId, rng: Random, reputation: Reputation, members: Members) -> None:
        self._me = me
        self._rng = rng
        self._reputation = reputation
        self._members = members.plus(me)
        self._directory = Directory(members.directory)
        self._links = NeighbourSelection(me, rng, reputation, self._directory)
        self._plumtree = Plumtree(rng)
        self._anti_entropy = AntiEntropy(self._directory, rng)
        self._compared_at = -anti_entropy.EVERY_S
        self._own: SignedContact | None = None
        self._down: dict[PeerId, str] = {}
        self._bootstraps: dict[PeerId, None] = {}
        self._trainers: tuple[Members, tuple[PeerId, ...]] | None = None

    # -- queries -------------------------------------------------------------------------------------

    @property
    def members(self) -> tuple[PeerId, ...]:
        """All members, including this node, sorted."""
        return self._members.order

    @property
    def trainers(self) -> tuple[PeerId, ...]:
        """All members that train, including this node if it does, sorted."""
        if not self._bootstraps:
            return self._members.order
        if self._trainers is None or self._trainers[0] is not self._members:
            self._trainers = self._members, tuple(filter(self.trains, self._members.order))
        return self._trainers[1]

    @property
    def has_server(self) -> bool:
        return bool(self._bootstraps)

    def trains(self, peer: PeerId) -> bool:
        """Return True unless the member is known to be a server."""
        return peer not in self._bootstraps

    def reachable(self, peer: PeerId, now: Seconds) -> bool:
        """Return whether a message to the member is expected to arrive."""
        return peer not in self._down and peer in self._members.index and self._reputation.admits(peer, now)

    def allowed(self, peer: PeerId, now: Seconds) -> bool:
        """Return whether the peer is a member and is not refused."""
        return peer in self._members.index and self._reputation.admits(peer, now)

    def trusts(self, peer: PeerId, now: Seconds) -> bool:
        """Return whether the peer is a member and its reports are trusted."""
        return peer in self._members.index and self._reputation.believes(peer, now)

    def others(self, now: Seconds) -> list[PeerId]:
        """Return the other reachable members, sorted."""
        return [peer for peer in self.members if peer != self._me and self.reachable(peer, now)]

    def partners(self, now: Seconds) -> list[PeerId]:
        """Return the other reachable members that train, sorted."""
        return [peer for peer in self.trainers if peer != self._me and self.reachable(peer, now)]

    @property
    def neighbours(self) -> tuple[PeerId, ...] | None:
        """The sorted overlay neighbours in a large swarm, or None in a full mesh."""
        return None if self._links.is_mesh else self._links.neighbours

    def audience(self, now: Seconds) -> list[PeerId]:
        """Return the peers that can be reached without opening a new connection."""
        return self.others(now) if self._links.is_mesh else list(self._links.neighbours)

    def contact(self, peer: PeerId) -> Contact | None:
        record = self._directory.get(peer)
        return record.contact.message if record else None

    def signed_contact(self, peer: PeerId) -> bytes | None:
        record = self._directory.get(peer)
        return record.contact.raw if record else None

    @property
    def own_contact(self) -> bytes | None:
        """This node's signed contact, or None until it is signed."""
        return self._own.raw if self._own else None

    def connected(self, peer: PeerId) -> bool:
        return peer in self._links.connected

    def trouble(self, peer: PeerId) -> str:
        """Return why a member is unreachable, or an empty string if no failure is known."""
        return self._down.get(peer, "")

    # -- events --------------------------------------------------------------------------------------

    def start(self, contacts: Iterable[Verified[Message]], now: Seconds) -> list[Effect]:
        """Load the stored contacts and start dialling."""
        effects = self._introduce([(cast("SignedContact", contact), 0.0) for contact in contacts], now)[1]
        return [*effects, *self._maintain_links(now)]

    def on_timer(self, key: str, now: Seconds) -> list[Effect]:
        if key == neighbours.TIMER:
            return self._maintain_links(now)
        if key == broadcast.TIMER:
            return self._plumtree.on_timer(now)
        if key == anti_entropy.TIMER:
            return self._synchronise(now)
        return [Sign(self._own.message)] if self._own else []

    def on_up(self, peer: PeerId, now: Seconds) -> list[Effect]:
        """Register a new connection and synchronise directories over it."""
        self._members = self._members.plus(peer)
        self._down.pop(peer, None)
        self._directory.revive(peer, now)
        effects: list[Effect] = [Note("peer_up", {"peer": short(peer)}), *self._introductions(peer, now)]
        if self._own and now - self._compared_at >= anti_entropy.EVERY_S:
            self._compared_at = now
            effects += self._anti_entropy.ask(peer, now)
        effects += self._links.on_up(peer, now)
        self._rewire()
        return effects

    def on_down(self, peer: PeerId, reason: str, now: Seconds) -> list[Effect]:
        """Handle a closed connection or a failed dial."""
        unexpected, effects = self._links.on_down(peer, now)
        self._anti_entropy.forget(peer)
        self._rewire()
        if not unexpected:
            return effects
        if peer not in self._down:
            effects.append(Note("peer_down", {"peer": short(peer), "reason": reason[:200]}))
        self._down[peer] = reason[:200]
        if len(self._down) > limits.PEERS_MAX:
            del self._down[next(iter(self._down))]
        return effects

    def on_leave(self, peer: PeerId, reason: str) -> list[Effect]:
        """Mark a departing member as down until it sends again. The member closes the connection."""
        self._down[peer] = reason[:200]
        return [Note("peer_down", {"peer": short(peer), "reason": reason[:200]})]

    def on_activity(self, peer: PeerId) -> None:
        """Mark a peer as alive because a message from it arrived."""
        self._down.pop(peer, None)
        if peer not in self._members.index and len(self._members) < limits.PEERS_MAX:
            self._members = self._members.plus(peer)

    def on_used(self, peer: PeerId, now: Seconds) -> None:
        """Keep a connection open because the strategy is using it."""
        self._links.on_used(peer, now)

    def allow_busy(self, count: int) -> None:
        """Keep this many more connections open while the strategy uses them."""
        self._links.busy_max = count

    def on_own_contact(self, contact: SignedContact, now: Seconds) -> list[Effect]:
        """Broadcast this node's new or renewed contact."""
        timers: list[Effect] = [SetTimer(RENEW_TIMER, self._jittered(RENEW_S))]
        if self._own is None:
            timers.append(SetTimer(anti_entropy.TIMER, self._jittered(anti_entropy.EVERY_S)))
        self._own = contact
        self._record_role(contact)
        record = self._directory.learn(contact, now, own=True)
        return [*timers, *(self._broadcast([record], None, now) if record else [])]

    def on_message(self, via: PeerId, message: Verified[Message], now: Seconds) -> list[Effect]:
        """Handle one of `MESSAGES`. An invalid message counts against its sender."""
        try:
            return self._dispatch(via, message, now)
        except RemoteProtocolError as error:
            return self._reputation.charge(via, error.offence, error.detail, now)

    # -- messages ----------------------------------------------------------------------------------

    def _dispatch(self, via: PeerId, verified: Verified[Any], now: Seconds) -> list[Effect]:
        match message := verified.message:
            case Push():
                return self._on_push(via, verified, now)
            case Have():
                ids = anti_entropy.split(message.ids, ID_BYTES)
                return self._plumtree.on_have(via, ids, now) if via in self._links.neighbours else []
            case Contacts():
                return self._on_contacts(via, verified, now)
            case Link():
                effects = self._links.on_link(via, message.wanted, now)
                self._rewire()
                return effects
            case Compare():
                return self._anti_entropy.on_compare(via, message, now)
            case Tags():
                return self._anti_entropy.on_tags(via, message, now)
            case Want():
                return self._anti_entropy.on_want(via, message, now)
            case Graft():
                return self._on_graft(via, message, now)
            case Prune():
                self._plumtree.on_prune(via)
        return []

    def _on_contacts(self, via: PeerId, message: Verified[Contacts], now: Seconds) -> list[Effect]:
        """Store the contacts, and broadcast the sender's own if it is new."""
        ages = dict(zip(message.message.carried, message.message.ages, strict=False))
        contacts = [(c, 0.0 if c.sender == via else float(ages.get(c.raw, 0))) for c in message.carried]
        records, effects = self._introduce(contacts, now)
        for record in records:
            self._plumtree.mark_seen(record.name, record.contact.sender, now)
        itself = [record for record in records if record.contact.sender == via]
        return [*effects, *self._broadcast(itself, via, now), *(self._maintain_links(now) if effects else [])]

    def _on_push(self, via: PeerId, message: Verified[Push], now: Seconds) -> list[Effect]:
        new = []
        for contact in message.carried:
            name = contact_id(contact.raw)
            self._plumtree.mark_known_to(via, name)
            if not self._plumtree.has_seen(name):
                self._plumtree.mark_seen(name, contact.sender, now)
                new.append((contact, 0.0))
        if not new:
            return self._plumtree.on_duplicate(via) if message.carried else []
        records, effects = self._introduce(new, now)
        return effects + self._broadcast(records, via, now) + (self._maintain_links(now) if effects else [])

    def _on_graft(self, via: PeerId, graft: Graft, now: Seconds) -> list[Effect]:
        subjects = self._plumtree.on_graft(via, anti_entropy.split(graft.ids, ID_BYTES))
        records = [record for subject in subjects if (record := self._directory.get(subject))]
        found = self._anti_entropy.allow(via, records, now)
        return [Send(via, Push(page.carried)) for page in anti_entropy.pages(found, now)]

    # -- helpers -------------------------------------------------------------------------------------

    @property
    def _present(self) -> dict[PeerId, None]:
        """Members known to be alive: this node and its connected peers."""
        return dict.fromkeys((self._me, *self._links.connected))

    def _maintain_links(self, now: Seconds) -> list[Effect]:
        effects = self._links.maintain(now)
        self._rewire()
        return effects

    def _rewire(self) -> None:
        self._plumtree.set_links(self._links.neighbours, len(self._directory))

    def _synchronise(self, now: Seconds) -> list[Effect]:
        """Expire old records and start anti-entropy with a random neighbour."""
        gone = dict.fromkeys(self._directory.expire(now, self._present))
        effects: list[Effect] = [SetTimer(anti_entropy.TIMER, self._jittered(anti_entropy.EVERY_S))]
        if gone:
            self._members = self._members.minus(gone)
            for peer in gone:
                self._bootstraps.pop(peer, None)
            self._trainers = None
            effects += [Note("members_expired", {"count": len(gone)}), *self._maintain_links(now)]
        if self._links.neighbours:
            self._compared_at = now
            effects += self._anti_entropy.ask(self._rng.choice(self._links.neighbours), now)
        return [*effects, *self._links.dial_if_isolated(now)]

    def _introduce(
        self, contacts: list[tuple[SignedContact, Seconds]], now: Seconds
    ) -> tuple[list[ContactRecord], list[Effect]]:
        """Store (contact, age) pairs. Return the new records and the effects that persist them."""
        records: list[ContactRecord] = []
        effects: list[Effect] = []
        for contact, age in contacts:
            peer = contact.sender
            known = self._directory.get(peer)
            if peer == self._me:
                if self._own and contact.boot > self._own.boot:
                    effects.append(Note("identity_used_elsewhere"))
                continue
            record = self._directory.learn(contact, now, age, kept=self._present)
            if record is None:
                continue
            records.append(record)
            self._record_role(contact)
            if peer not in self._links.connected:
                self._down.pop(peer, None)  # a new signature shows that it is alive
            if known is None or known.contact.message.addresses != contact.message.addresses:
                self._links.on_new_address(peer)
            if known is None or known.contact.message != contact.message:
                effects.append(Remember(peer, contact.raw))
        self._members = self._members.plus(*(record.contact.sender for record in records))
        if len(self._members) > limits.PEERS_MAX:
            self._members = self._members.minus(dict.fromkeys(filter(self._was_evicted, self.members)))
        return records, effects

    def _was_evicted(self, peer: PeerId) -> bool:
        """Return whether a member was evicted from the full directory."""
        return peer != self._me and peer not in self._links.connected and self._directory.get(peer) is None

    def _broadcast(self, records: list[ContactRecord], via: PeerId | None, now: Seconds) -> list[Effect]:
        urgent = [record for record in records if record.urgent]
        for record in urgent:
            self._plumtree.mark_seen(record.name, record.contact.sender, now)
        return self._plumtree.broadcast(urgent, via, now) if urgent else []

    def _introductions(self, peer: PeerId, now: Seconds) -> list[Effect]:
        """Send the whole directory in a small swarm, and only this node's contact in a large one."""
        if len(self._directory) <= SMALL_PEERS_MAX:
            records = [record for record in self._directory if record.contact.sender != peer]
            return [Send(peer, page) for page in anti_entropy.pages(records, now)]
        return [Send(peer, Contacts((self._own.raw,), (0,)))] if self._own else []

    def _record_role(self, contact: SignedContact) -> None:
        if contact.message.trains == self.trains(contact.sender):
            return
        if contact.message.trains:
            del self._bootstraps[contact.sender]
        else:
            self._bootstraps[contact.sender] = None
        self._trainers = None

    def _jittered(self, seconds: Seconds) -> Seconds:
        """Add up to 20 % jitter either way, so that members do not act in lockstep."""
        return seconds * (0.8 + 0.4 * self._rng.random())
