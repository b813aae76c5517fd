"""Neighbour selection: a full mesh in a small swarm, and a few random links in a large one.

In a large swarm a member dials `DIALLED` random eligible peers, never ones that another peer suggests. It
accepts as many again, and keeps the nearest if more ask. Connections opened for strategies and downloads are
spare, and are closed when idle.

Eligibility stops hostile members from collecting links. Each member has eight points and one place on a ring
of size 2^64. All are hashes of its certificate, so it cannot choose them. It may request links only from the
dozen or so members whose places closely follow its points, and they can verify this. If 20 % of the members
are hostile, they therefore make up about 20 % of the eligible requests.
"""

import ipaddress
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from functools import lru_cache
from hashlib import blake2b
from heapq import heapify, heapreplace
from math import inf
from random import Random

from msgspec import Struct

from p2ptrain.membership.directory import Directory, SignedContact
from p2ptrain.membership.reputation import Reputation
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Dial, Effect, Hangup, Send, SetTimer
from p2ptrain.protocol.messages import Link
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import PeerId, Seconds, remember

POINTS = 8
RING = 1 << 64

FREE_MAX = 32
"""In swarms up to this size, every member is eligible (guess)."""

REACH = 12.0
"""The expected number of eligible peers. Fewer leaves some members with none, and more gives hostile
members more links (measured)."""

TIMER = "dial"
DIAL_EVERY_S: Seconds = 1.0
"""The shortest interval between checks for missing connections (guess)."""

MAINTAIN_EVERY_S: Seconds = 10.0
"""The interval when no link is missing or no peer can be dialled yet (guess)."""

BACKOFF_FIRST_S: Seconds = 1.0
BACKOFF_MAX_S: Seconds = 60.0
"""Backoff for dialling a member that does not respond (guess)."""

REFUSED_S: Seconds = 60.0
"""The wait after a member refuses a link, before 50 % jitter (guess)."""

DIALLED = 4
LINKS_MAX = 8
"""Links per member in a large swarm: 99.9 % stay reachable when 30 % die at once."""

CHOICE = 5
"""Links are drawn from this many of the nearest peers. More would favour hostile members (measured)."""

MESH_AGAIN = limits.MESH_PEERS_MAX - 2
"""A swarm that shrinks to this size becomes a mesh again. The gap provides hysteresis."""

ROTATE_S: Seconds = 600.0
"""One dialled link is replaced at this interval, so that an eclipse cannot last."""

REPLY_TIMEOUT_S: Seconds = 10.0
"""The timeout for a link request."""

IDLE_S: Seconds = 60.0
LINGER_S: Seconds = 5.0
"""Idle timeouts for a spare connection: normally, and after a refused link."""

BUSY_IDLE_S: Seconds = 2 * 3600.0
"""The same under a strategy in which all talk to all. Partners meet again in the next round, which may be an
hour away."""

SPARE_MAX = 16
"""More spare connections than most strategies need. Swarms up to this size close none (guess)."""

NETWORK_LINKS_MAX = 2
"""Links to members in one public network, /24 or /48."""

FORMER_DIALLED_MAX = limits.MESH_PEERS_MAX
"""Expired members that a nearly isolated node keeps dialling."""


@lru_cache(maxsize=limits.PEERS_MAX)
def points_of(certificate: bytes, peer: PeerId) -> list[int]:
    data = certificate + peer
    digest = blake2b(data, digest_size=8 * POINTS, person=b"points").digest()
    return [int.from_bytes(digest[at : at + 8], "big") for at in range(0, len(digest), 8)]


def distance(requester: SignedContact, place: int, members: int) -> float:
    """Estimate how many members are closer to the requester than the one at `place`."""
    nearest = min(
        (place - point) % RING for point in points_of(requester.message.certificate, requester.sender)
    )
    return nearest / RING * POINTS * members


def nearest(requester: SignedContact, directory: Directory) -> Iterator[PeerId]:
    """Yield the members that are eligible for a link, nearest first and possibly with repeats."""
    ring = directory.places
    reach = int(REACH / POINTS / len(ring) * RING)
    heads = []
    for point in points_of(requester.message.certificate, requester.sender):
        at = bisect_left(ring, (point,))
        heads.append(((ring[at % len(ring)][0] - point) % RING, at, point))
    heapify(heads)
    while heads[0][0] <= reach:
        _, at, point = heads[0]
        yield ring[at % len(ring)][1]
        heapreplace(heads, ((ring[(at + 1) % len(ring)][0] - point) % RING, at + 1, point))


class DialAttempt(Struct, frozen=True):
    """The number of consecutive failed dials to a peer, and when to try again."""

    failures: int
    due: Seconds


class NeighbourSelection:
    """Decides which connections to open and close.

    connected: when each connection was established.
    is_mesh: whether the swarm is small enough to be fully connected.
    neighbours: the linked peers, sorted.
    """

    def __init__(self, me: PeerId, rng: Random, reputation: Reputation, directory: Directory) -> None:
        self.connected: dict[PeerId, Seconds] = {}
        self.is_mesh = True
        self.neighbours: tuple[PeerId, ...] = ()
        self._me = me
        self._rng = rng
        self._reputation = reputation
        self._directory = directory
        self._dialled: dict[PeerId, None] = {}
        self._accepted: dict[PeerId, None] = {}
        self._requested: dict[PeerId, Seconds] = {}
        self.busy_max = 0  # further spare connections, for a strategy in which all talk to all
        self._spare: dict[PeerId, Seconds] = {}
        self._closing: dict[PeerId, Seconds] = {}
        self._attempts: dict[PeerId, DialAttempt] = {}
        self._rotate_at: Seconds | None = None

    # -- events --------------------------------------------------------------------------------------

    def maintain(self, now: Seconds) -> list[Effect]:
        """Dial missing links and close surplus connections as they fall due."""
        self._choose_topology(now)
        if self.is_mesh:
            return self._maintain_mesh(now)
        self._expire_requests(now)
        effects = [*self._rotate(now), *self._request_links(now), *self._close_spare(now)]
        missing = len(self._dialled) < DIALLED
        self._update_neighbours()
        return [*effects, SetTimer(TIMER, self._until_due(now) if missing else MAINTAIN_EVERY_S)]

    def on_up(self, peer: PeerId, now: Seconds) -> list[Effect]:
        self.connected[peer] = now
        self._closing.pop(peer, None)
        self._attempts.pop(peer, None)
        was_mesh = self.is_mesh
        self._choose_topology(now)
        if was_mesh != self.is_mesh:
            return self.maintain(now)
        effects: list[Effect] = []
        if peer in self._requested:
            self._requested[peer] = now + REPLY_TIMEOUT_S
            effects = [Send(peer, Link(True))]
        elif not self.is_mesh and not self._is_link(peer):
            self._spare[peer] = now
            effects = self._close_spare(now)
        self._update_neighbours()
        return effects

    def on_down(self, peer: PeerId, now: Seconds) -> tuple[bool, list[Effect]]:
        """Schedule a retry after a disconnect or failed dial. Also return whether it was unexpected."""
        was_closing = self._closing.pop(peer, None) is not None
        was_spare = self._spare.pop(peer, None) is not None
        was = self.connected.pop(peer, None)
        linked = self._is_link(peer)
        self._dialled.pop(peer, None)
        self._accepted.pop(peer, None)
        self._requested.pop(peer, None)
        failures = 0 if was is not None else self._attempts.get(peer, DialAttempt(0, now)).failures + 1
        wait_s = backoff(failures, BACKOFF_FIRST_S, BACKOFF_MAX_S)
        effects: list[Effect] = []
        if self._directory.get(peer) is not None:
            self._wait(peer, DialAttempt(failures, now + wait_s * (0.5 + self._rng.random())))
            effects = [SetTimer(TIMER, DIAL_EVERY_S)]
        self._update_neighbours()
        if linked and not self.is_mesh:
            effects = self.maintain(now)
        return not (was_spare or was_closing), effects

    def on_link(self, peer: PeerId, wanted: bool, now: Seconds) -> list[Effect]:
        """Handle a `Link` message, which requests, accepts, refuses or ends a link."""
        if peer not in self.connected:
            return []
        asked = self._requested.pop(peer, None) is not None
        if not wanted:
            return self._on_refused(peer, asked, now)
        effects: list[Effect] = []
        if asked:
            self._accepted.pop(peer, None)
            self._dialled[peer] = None
            if self._accepted and len(self._dialled) + len(self._accepted) > LINKS_MAX and not self.is_mesh:
                effects = self._unlink(max(self._accepted, key=self._distance), now)
        elif not self._is_link(peer):
            effects = self._on_request(peer, now)
        if self._is_link(peer):
            self._spare.pop(peer, None)
        self._update_neighbours()
        return effects

    def dial_if_isolated(self, now: Seconds) -> list[Effect]:
        """If this node has no links, dial any member, eligible or not, to refresh the directory."""
        if self.is_mesh or self.neighbours:
            return []
        members = [record.contact.sender for record in self._directory]
        self._rng.shuffle(members)
        return [self._dial(contact, now) for contact in self._usable(members, 1, now)]

    def on_used(self, peer: PeerId, now: Seconds) -> None:
        """Reset a spare connection's idle timeout."""
        if peer in self._spare:
            self._spare[peer] = now

    def on_new_address(self, peer: PeerId) -> None:
        """Reset the backoff for a member whose address changed."""
        self._attempts.pop(peer, None)

    # -- a small swarm -----------------------------------------------------------------------------

    def _choose_topology(self, now: Seconds) -> None:
        count = len(self._directory)
        if self.is_mesh and count > limits.MESH_PEERS_MAX:
            self.is_mesh = False
            self._spare = {peer: now for peer in self.connected if not self._is_link(peer)}
        elif not self.is_mesh and count <= MESH_AGAIN:
            self.is_mesh = True
            self._spare.clear()
            self._requested.clear()

    def _maintain_mesh(self, now: Seconds) -> list[Effect]:
        wanted = [record.contact for record in self._directory]
        wanted += list(self._directory.former)[-FORMER_DIALLED_MAX:]
        missing = [c for c in wanted if self._is_dialable(c) and c.sender not in self.connected]
        self._update_neighbours()
        dials = [self._dial(c, now) for c in missing if self._is_due(c.sender, now)]
        return [*dials, SetTimer(TIMER, self._until_due(now))] if missing else []

    # -- a large swarm -----------------------------------------------------------------------------

    def _request_links(self, now: Seconds) -> list[Effect]:
        effects: list[Effect] = []
        for contact in self._choose(DIALLED - len(self._dialled) - len(self._requested), now):
            peer = contact.sender
            if peer in self.connected:
                self._requested[peer] = now + REPLY_TIMEOUT_S
                self._spare.pop(peer, None)
                effects.append(Send(peer, Link(True)))
            else:
                self._requested[peer] = now + BACKOFF_MAX_S
                effects.append(self._dial(contact, now))
        return effects

    def _choose(self, count: int, now: Seconds) -> list[SignedContact]:
        """Pick up to `count` peers at random from the nearest available ones."""
        own, directory = self._directory.get(self._me), self._directory
        if count <= 0 or own is None:
            return []
        if len(directory) <= FREE_MAX:
            peers = [record.contact.sender for record in directory]
            self._rng.shuffle(peers)
            found = self._usable(peers, CHOICE, now)
        else:
            found = self._usable(nearest(own.contact, directory), CHOICE, now)
        if not found and not self._dialled:
            former = [c for c in directory.former if self._is_dialable(c) and self._is_due(c.sender, now)]
            found = former[-FORMER_DIALLED_MAX:]
        chosen: list[SignedContact] = []
        for contact in self._rng.sample(found, len(found)):
            if len(chosen) < count and self._has_room(contact, chosen):
                chosen.append(contact)
        return chosen

    def _usable(self, peers: Iterable[PeerId], most: int, now: Seconds) -> list[SignedContact]:
        found: dict[PeerId, SignedContact] = {}
        for peer in peers:
            record = self._directory.get(peer)
            free = not self._is_link(peer) and peer not in self._requested and self._is_due(peer, now)
            if record is None or not free or not self._is_dialable(record.contact):
                continue
            found[peer] = record.contact
            if len(found) == most:
                break
        return list(found.values())

    def _has_room(self, contact: SignedContact, chosen: Iterable[SignedContact] = ()) -> bool:
        """Return whether a link to this member would stay within `NETWORK_LINKS_MAX`."""
        records = map(self._directory.get, (*self._dialled, *self._accepted, *self._requested))
        others = [*chosen, *(record.contact for record in records if record)]
        taken = [network for other in others for network in networks_of(other.message.addresses)]
        return all(taken.count(one) < NETWORK_LINKS_MAX for one in networks_of(contact.message.addresses))

    def _on_request(self, peer: PeerId, now: Seconds) -> list[Effect]:
        """Accept or refuse a link request."""
        effects: list[Effect] = []
        if not self.is_mesh:
            record, own = self._directory.get(peer), self._directory.get(self._me)
            far = record is None or own is None or not self._is_eligible(record.contact, own.place)
            if far or record is None or not self._has_room(record.contact):
                return [Send(peer, Link(False))]
            if len(self._accepted) >= LINKS_MAX - min(DIALLED, len(self._dialled) + len(self._requested)):
                farthest = max([*self._accepted, peer], key=self._distance)
                if farthest == peer:
                    return [Send(peer, Link(False))]
                effects = self._unlink(farthest, now)
        self._accepted[peer] = None
        return [*effects, Send(peer, Link(True))]

    def _is_eligible(self, requester: SignedContact, place: int) -> bool:
        members = len(self._directory)
        return members <= FREE_MAX or distance(requester, place, members) <= REACH

    def _distance(self, peer: PeerId) -> float:
        record, own = self._directory.get(peer), self._directory.get(self._me)
        return distance(record.contact, own.place, 1) if record and own else POINTS

    def _unlink(self, peer: PeerId, now: Seconds) -> list[Effect]:
        """End a link, but keep the connection briefly in case it is still in use."""
        self._dialled.pop(peer, None)
        self._accepted.pop(peer, None)
        self._spare[peer] = now - IDLE_S + LINGER_S
        return [Send(peer, Link(False))]

    def _on_refused(self, peer: PeerId, asked: bool, now: Seconds) -> list[Effect]:
        """Handle a peer that refused or ended a link."""
        mine = asked or peer in self._dialled
        self._dialled.pop(peer, None)
        self._accepted.pop(peer, None)
        if self.is_mesh:
            return []
        self._spare.setdefault(peer, now - IDLE_S + LINGER_S)
        if not mine:
            self._update_neighbours()
            return []
        self._wait(peer, DialAttempt(0, now + REFUSED_S * (0.5 + self._rng.random())))
        return self.maintain(now)

    def _expire_requests(self, now: Seconds) -> None:
        for peer in [peer for peer, due in self._requested.items() if now >= due]:
            del self._requested[peer]
            self._wait(peer, DialAttempt(0, now + REFUSED_S * (0.5 + self._rng.random())))
            if peer in self.connected:
                self._spare.setdefault(peer, now - IDLE_S)

    def _rotate(self, now: Seconds) -> list[Effect]:
        due, full = self._rotate_at, len(self._dialled) == DIALLED
        if due is None or (now >= due and full):
            self._rotate_at = now + ROTATE_S * (0.8 + 0.4 * self._rng.random())
        if due is None or now < due or not full:
            return []
        peer = self._rng.choice(list(self._dialled))
        self._wait(peer, DialAttempt(0, now + ROTATE_S))
        return self._unlink(peer, now)

    def _close_spare(self, now: Seconds) -> list[Effect]:
        """Close idle spare connections, and the least recently used if there are too many."""
        if len(self._directory) <= SPARE_MAX:
            return []  # a peer that knows fewer members wants a full mesh and would redial
        order = sorted(self._spare, key=lambda peer: self._spare[peer])
        many = order[: max(0, len(order) - SPARE_MAX - self.busy_max)]
        idle_s = BUSY_IDLE_S if self.busy_max else IDLE_S
        closing = [peer for peer in order if peer in many or now - self._spare[peer] >= idle_s]
        for peer in closing:
            self._closing[peer] = self._spare.pop(peer)
        return [Hangup(peer, "this connection is not needed now") for peer in closing]

    # -- helpers -------------------------------------------------------------------------------------

    def _is_link(self, peer: PeerId) -> bool:
        return peer in self._dialled or peer in self._accepted

    def _is_dialable(self, contact: SignedContact) -> bool:
        return contact.sender != self._me and bool(contact.message.addresses)

    def _is_due(self, peer: PeerId, now: Seconds) -> bool:
        attempt = self._attempts.get(peer)
        return (attempt is None or now >= attempt.due) and self._reputation.admits(peer, now)

    def _until_due(self, now: Seconds) -> Seconds:
        """Return the delay until the next backoff or request expires."""
        dues = [*self._requested.values(), *[attempt.due for attempt in self._attempts.values()]]
        soon = min([due for due in dues if due > now], default=inf)
        return min(MAINTAIN_EVERY_S, max(DIAL_EVERY_S, soon - now))

    def _dial(self, contact: SignedContact, now: Seconds) -> Dial:
        failures = self._attempts.get(contact.sender, DialAttempt(0, now)).failures
        self._wait(contact.sender, DialAttempt(failures, now + BACKOFF_MAX_S))
        return Dial(contact.sender, contact.message.addresses)

    def _wait(self, peer: PeerId, attempt: DialAttempt) -> None:
        remember(self._attempts, peer, attempt, limits.PEERS_MAX)

    def _update_neighbours(self) -> None:
        linked = self.connected if self.is_mesh else {**self._dialled, **self._accepted}
        self.neighbours = tuple(sorted(linked))


@lru_cache(maxsize=limits.PEERS_MAX)
def networks_of(addresses: tuple[str, ...]) -> list[str]:
    """Return the public /24 and /48 networks of these addresses."""
    found: dict[str, None] = {}
    for text in addresses:
        host = text.rpartition(":")[0].strip("[]").partition("%")[0]
        try:
            address = ipaddress.ip_address(host)
        except ValueError:
            continue  # a relay, or an address format from a newer version
        if address.is_global:
            bits = 24 if address.version == 4 else 48
            found[str(ipaddress.ip_network((address, bits), strict=False))] = None
    return list(found)
