"""What a strategy is: the contract between the node and one file in `strategies/`.

A strategy sees events and returns effects. It owns its own state and nothing else: no clock, no
randomness but the given one, no weights. Its messages are Structs listed in the file's `MESSAGES`,
its settings a Struct called `Config`, its class is called `Strategy`.
"""

import math
from collections.abc import Callable
from random import Random
from typing import Any, Protocol

from msgspec import Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Accuse, Effect, Fetch, Split
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import (
    Adopted,
    Combined,
    Evaluated,
    Fetched,
    FetchFailed,
    LearnFailed,
    PeerDown,
    PeerUp,
    Published,
    Reduced,
    ReduceFailed,
    Staged,
    TimerFired,
    Trained,
    TrainerReady,
)
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Message, Offer
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.strategy.pacing import Pacing
from p2ptrain.swarm.blob_index import BlobIndex
from p2ptrain.swarm.membership import Membership
from p2ptrain.swarm.report_store import ReportStore, Stated
from p2ptrain.swarm.reputation import Reputation


class Told(Struct, frozen=True, gc=False):
    """A message of this strategy came from a peer."""

    sender: PeerId
    message: Message


class Learned(Struct, frozen=True, gc=False):
    """A report came to be known that offers better weights than any before."""

    report: Stated


Event = (
    Adopted
    | Combined
    | Evaluated
    | Fetched
    | FetchFailed
    | LearnFailed
    | Learned
    | PeerDown
    | PeerUp
    | Published
    | Reduced
    | ReduceFailed
    | Staged
    | TimerFired
    | Told
    | Trained
)


class Context:
    """What a strategy may look at while it handles an event."""

    __slots__ = (
        "_blobs",
        "_conduct",
        "ledger",
        "manifest",
        "me",
        "membership",
        "now",
        "pacing",
        "paused",
        "rng",
    )

    def __init__(
        self,
        me: PeerId,
        manifest: Manifest,
        rng: Random,
        ledger: ReportStore,
        membership: Membership,
        conduct: Reputation,
        blobs: BlobIndex,
    ) -> None:
        self.now: Seconds = 0.0
        self.paused = False  # then nothing that peers say comes to the strategy
        self.me = me
        self.manifest = manifest
        self.rng = rng
        self.ledger = ledger
        self.membership = membership
        self.pacing = Pacing(manifest)
        self._conduct = conduct
        self._blobs = blobs

    def partners(self) -> list[PeerId]:
        """Members that train, can be reached now and are not paused, without this node, sorted."""
        return [peer for peer in self.membership.partners(self.now) if not self._is_paused(peer)]

    def is_partner(self, peer: PeerId) -> bool:
        """Say whether a peer is another member that trains, can be reached now and is not paused."""
        trains = peer != self.me and self.membership.trains(peer)
        return trains and self.membership.reachable(peer, self.now) and not self._is_paused(peer)

    def trusted_partners(self) -> list[PeerId]:
        """Partners whose statements count, sorted."""
        return list(filter(self.trusts, self.partners()))

    def is_trusted_partner(self, peer: PeerId) -> bool:
        """Say whether a peer is a partner whose statements count."""
        return self.is_partner(peer) and self.trusts(peer)

    def can_take_part(self, peer: PeerId) -> bool:
        """Say whether this node, or a trusted partner, could have a part in a round: it has not finished."""
        return (peer == self.me or self.is_trusted_partner(peer)) and not self.has_finished(peer)

    def is_working(self, peer: PeerId) -> bool:
        """Say whether a peer is a trusted partner with steps left."""
        return self.is_trusted_partner(peer) and self.still_trains(peer)

    def is_alone(self) -> bool:
        """Say whether there is no trusted partner."""
        return not any(map(self.is_trusted_partner, self.membership.trainers))

    def expects_others(self) -> bool:
        """Say whether another member that trains is known, here now or not."""
        return len(self.membership.trainers) > 1

    def has_finished(self, peer: PeerId) -> bool:
        """Say whether a peer reported its end."""
        entry = self.ledger.of(peer)
        return entry is not None and entry.report.message.finished

    def step_of(self, peer: PeerId) -> int:
        """Return the steps that a peer last reported; 0 if it has not."""
        entry = self.ledger.of(peer)
        return entry.report.message.step if entry is not None else 0

    def still_trains(self, peer: PeerId) -> bool:
        """Say whether a peer has steps left, as far as is known: who has said nothing may have."""
        entry = self.ledger.of(peer)
        report = entry.report.message if entry is not None else None
        return report is None or not (report.finished or 0 < self.manifest.steps <= report.step)

    def _is_paused(self, peer: PeerId) -> bool:
        entry = self.ledger.of(peer)
        return entry is not None and entry.report.message.paused

    def trusts(self, peer: PeerId) -> bool:
        """Say whether a peer's statements count now."""
        return self._conduct.believes(peer, self.now)

    def blame(self, peer: PeerId, detail: str, loss: float) -> list[Effect]:
        """Charge a peer with weights that have this loss here, worse than it claims.

        Where peers hold examples of other kinds out, honest weights look like that: only useless ones count.
        """
        is_sure = self.manifest.has_common_measure or not math.isfinite(loss)
        return [Accuse(peer, Offence.FALSE_CLAIM, detail)] if is_sure and peer != self.me else []

    def refute(self, author: PeerId, offer: Offer, loss: float) -> list[Effect]:
        """Charge the author of an offer whose weights have this loss here; it counts as the best no more."""
        charged = self.blame(author, f"claimed {offer.loss:.4g}, measured {loss:.4g}", loss)
        if charged:
            self.ledger.refute(offer.blob, loss)
        return charged

    def holds(self, blob: BlobId) -> bool:
        """Say whether weights are here."""
        return blob in self._blobs.held

    def best_kept(self, saved: Offer | None) -> Offer | None:
        """Return the best own offer whose weights are still here, and keep them here.

        It is the saved one or the one last told: a checkpoint may be older.
        """
        told = self.ledger.of(self.me)
        offers = (saved, told.report.message.offer if told else None)
        held = [offer for offer in offers if offer is not None and self.holds(offer.blob)]
        best = min(held, key=lambda offer: offer.loss, default=None)
        if best is not None:
            self._blobs.pin(best.blob)
        return best

    def fetch(self, author: PeerId, offer: Offer) -> Fetch:
        """Build the effect that brings offered weights here, from the author or any other holder."""
        known = self._blobs.holders(offer.blob)
        holders = [peer for peer in known if self.membership.reachable(peer, self.now) and self.trusts(peer)]
        self.rng.shuffle(holders)
        sources = tuple(dict.fromkeys([author, *holders])) if author != self.me else tuple(holders)
        return Fetch(offer.blob, offer.size_bytes, sources, fetch_s(offer.size_bytes))


def fetch_s(size_bytes: int) -> Seconds:
    """Return how long a fetch may take: on the slowest line, which all fetches share."""
    return max(10.0, limits.FETCHES_MAX * size_bytes / limits.UPLOAD_MIN)


class Strategy(Protocol):
    """One way of cooperating. Built anew at each start of the trainer."""

    def start(self, ctx: Context, ready: TrainerReady) -> list[Effect]:
        """Begin, or go on where `ready.memory` left off."""
        ...

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        """Answer an event. Never raises for anything a peer did."""
        ...

    def memory(self) -> bytes:
        """What to keep across a restart, at most `limits.MEMORY_BYTES_MAX`."""
        ...

    def activity(self) -> str:
        """What goes on, in words for the owner."""
        ...


class Rules(Struct, frozen=True):
    """A strategy's file, loaded.

    config: the type of its settings.
    messages: its private messages; a message's place is its kind, so the list is append only.
    build: makes a strategy from settings.
    """

    name: str
    config: Any
    messages: tuple[type[Message], ...]
    build: Callable[[Any], Strategy]


def weighs_layers(settings: object) -> bool:
    """Say whether it matters what each layer of the net costs to train.

    A `Config` whose `weighs_layers` is true says so.
    """
    return bool(getattr(settings, "weighs_layers", False))


def tested_on(settings: object) -> Split:
    """Return the examples that results are reported on.

    A `Config` whose `is_personal` is true says that every peer's result is for data like its own part.
    """
    return Split.ALIKE if getattr(settings, "is_personal", False) else Split.TEST
