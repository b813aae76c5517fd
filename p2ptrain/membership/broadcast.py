"""Plumtree broadcast (Leitao 2007): contacts are pushed along a tree and announced on all other links.

A lazy link becomes eager when a contact announced on it fails to arrive. An eager link becomes lazy when it
delivers a duplicate. The tree thus builds itself, and heals when members die. Small swarms flood instead,
skipping the links on which the contact has arrived in the meantime.

Unlike in the paper, links start lazy. Starting eager delivers 6.6 copies to each member at first (measured).
"""

from collections.abc import Iterable
from random import Random

from msgspec import Struct

from p2ptrain.membership.directory import ContactRecord
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.messages import Graft, Have, Prune, Push
from p2ptrain.protocol.types import PeerId, Seconds

TIMER = "broadcast"

FLOOD_PEERS_MAX = 32
"""Swarms up to this size flood every link."""

FLOOD_WITHIN_S: Seconds = 1.0
"""The longest random delay before flooding. A contact reaches 16 members in half a second, with 65
messages instead of 105 (simulated)."""

HAVE_AFTER_S: Seconds = 0.1
GRAFT_AFTER_S: Seconds = 0.5
GRAFT_AGAIN_S: Seconds = 0.25
SEEN_S: Seconds = 600.0

EARLY_S: Seconds = 0.001
"""Tolerance for timers that fire early because of rounding."""

ANNOUNCERS_MAX = 8
"""One per link."""


class MissingContact(Struct):
    """An announced contact that has not arrived. `due` is when to ask the next announcer."""

    announcers: list[PeerId]
    due: Seconds


class Plumtree:
    """One node's state in the broadcast tree."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._flood = True
        self._eager: dict[PeerId, None] = {}
        self._lazy: dict[PeerId, None] = {}
        self._seen: dict[bytes, tuple[PeerId, Seconds]] = {}
        self._missing: dict[bytes, MissingContact] = {}
        self._queued: dict[PeerId, dict[bytes, bytes]] = {}
        """The contacts waiting to be sent or announced to each neighbour, by id."""
        self._have_at: Seconds = 0.0
        self._wake: Seconds | None = None

    def set_links(self, neighbours: Iterable[PeerId], members: int) -> None:
        """Update the set of links. New links start lazy."""
        now_linked = dict.fromkeys(neighbours)
        self._flood = members <= FLOOD_PEERS_MAX
        self._eager = {peer: None for peer in self._eager if peer in now_linked}
        self._lazy = {peer: None for peer in now_linked if peer not in self._eager}
        self._queued = {peer: queue for peer, queue in self._queued.items() if peer in now_linked}

    def has_seen(self, name: bytes) -> bool:
        return name in self._seen

    def mark_seen(self, name: bytes, subject: PeerId, now: Seconds) -> None:
        """Record that a contact has arrived, and stop waiting for it."""
        self._missing.pop(name, None)
        self._seen[name] = (subject, now)
        while len(self._seen) > limits.IDS_MAX or now - next(iter(self._seen.values()))[1] > SEEN_S:
            del self._seen[next(iter(self._seen))]

    def broadcast(self, fresh: list[ContactRecord], via: PeerId | None, now: Seconds) -> list[Effect]:
        """Broadcast new contacts. `via` is the link they arrived on, or None for this node's contact."""
        if via is not None:
            self._make_eager(via)
        first, later = [*self._eager], [*self._lazy]
        if self._flood and via is None:
            first, later = first + later, []
        elif self._flood:
            first, later = [], first + later
        push = Push(tuple(record.contact.raw for record in fresh))
        effects: list[Effect] = [Send(peer, push) for peer in first if peer != via]
        if not self._queued:
            self._have_at = now + (FLOOD_WITHIN_S * self._rng.random() if self._flood else HAVE_AFTER_S)
        for peer in later:
            if peer != via:
                queue = self._queued.setdefault(peer, {})
                room = limits.IDS_PER_MESSAGE_MAX - len(queue)
                queue.update((record.name, record.contact.raw) for record in fresh[:room])
        return [*effects, *self._arm(now)]

    def mark_known_to(self, peer: PeerId, name: bytes) -> None:
        """Skip sending a contact that the neighbour already has."""
        if (queue := self._queued.get(peer)) is not None:
            queue.pop(name, None)

    def on_duplicate(self, via: PeerId) -> list[Effect]:
        """Prune a link that delivered only duplicates."""
        if self._flood or via not in self._eager:
            return []
        self._make_lazy(via)
        return [Send(via, Prune())]

    def on_prune(self, via: PeerId) -> None:
        """Stop pushing to a neighbour that has another route."""
        if via in self._eager:
            self._make_lazy(via)

    def on_have(self, via: PeerId, ids: list[bytes], now: Seconds) -> list[Effect]:
        """Start waiting for any announced contacts that have not arrived."""
        for name in ids:
            self.mark_known_to(via, name)
            missing = self._missing.get(name)
            if name in self._seen:
                continue
            if missing is None and len(self._missing) < limits.MISSING_MAX:
                self._missing[name] = MissingContact([via], now + (GRAFT_AFTER_S if self._eager else 0.0))
            elif missing and via not in missing.announcers and len(missing.announcers) < ANNOUNCERS_MAX:
                missing.announcers.append(via)
        return self._arm(now)

    def on_graft(self, via: PeerId, ids: list[bytes]) -> list[PeerId]:
        """Resume pushing to a neighbour, and return the members whose contacts it requests."""
        self._make_eager(via)
        return list(dict.fromkeys(self._seen[name][0] for name in ids if name in self._seen))

    def on_timer(self, now: Seconds) -> list[Effect]:
        """Flush the queues and request overdue contacts."""
        self._wake = None
        effects: list[Effect] = []
        due = now + EARLY_S
        if self._queued and due >= self._have_at:
            for peer, queue in self._queued.items():
                if self._flood:
                    effects += [Send(peer, Push((raw,))) for raw in queue.values()]
                elif queue:
                    effects.append(Send(peer, Have(b"".join(queue))))
            self._queued = {}
        asked: dict[PeerId, list[bytes]] = {}
        for name, missing in list(self._missing.items()):
            if due < missing.due:
                continue
            linked = [peer for peer in missing.announcers if peer in self._eager or peer in self._lazy]
            if not linked:
                del self._missing[name]
                continue
            asked.setdefault(linked[0], []).append(name)
            missing.announcers = linked[1:]
            missing.due = now + GRAFT_AGAIN_S
        for peer, ids in asked.items():
            self._make_eager(peer)
            effects.append(Send(peer, Graft(b"".join(ids[: limits.IDS_PER_MESSAGE_MAX]))))
        return [*effects, *self._arm(now)]

    def _arm(self, now: Seconds) -> list[Effect]:
        """Set the timer for the earliest deadline, unless it will already fire by then."""
        due = [missing.due for missing in self._missing.values()]
        if self._queued:
            due.append(self._have_at)
        if not due or (self._wake is not None and self._wake <= min(due)):
            return []
        self._wake = min(due)
        return [SetTimer(TIMER, max(0.0, self._wake - now))]

    def _make_eager(self, peer: PeerId) -> None:
        if self._lazy.pop(peer, self) is None:
            self._eager[peer] = None

    def _make_lazy(self, peer: PeerId) -> None:
        del self._eager[peer]
        self._lazy[peer] = None
