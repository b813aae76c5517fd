"""The contract between a node and its strategy.

A strategy receives events and returns requested effects. It owns only its state: it has no clock, no weights
and no randomness except `ctx.rng`. Its module defines the class `Strategy`, the settings Struct `Config` and
the tuple of message types `MESSAGES`.
"""

import math
from collections.abc import Callable
from random import Random
from typing import Any, Protocol

from msgspec import Struct

from p2ptrain.coordination.bookkeeping import describe_claim
from p2ptrain.coordination.different_data.scores import Scores
from p2ptrain.coordination.pacing import Pacing
from p2ptrain.coordination.result import Result
from p2ptrain.coordination.shared_state import ModelCount, SharedState
from p2ptrain.membership.blob_index import BlobIndex
from p2ptrain.membership.membership import Membership
from p2ptrain.membership.report_store import ReportStore, SignedReport
from p2ptrain.membership.reputation import Reputation
from p2ptrain.membership.step_count import StepCount
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Accuse, Effect, Fetch, Split
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import (
    Adopted,
    Checked,
    Combined,
    Encoded,
    Evaluated,
    Fetched,
    FetchFailed,
    LearnFailed,
    PeerDown,
    PeerUp,
    Published,
    Pulled,
    PullFailed,
    Reduced,
    ReduceFailed,
    Shared,
    SpotChecked,
    Staged,
    TimerFired,
    Trained,
    TrainerReady,
)
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import CANNOT_TRAIN, NOT_BEGUN, Message, Offer
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import BlobId, PeerId, Seconds


class PeerMessage(Struct, frozen=True, gc=False):
    """A peer sent one of this strategy's messages.

    raw: its signed envelope, if the message `is_forwarded`.
    carried: the verified messages that it `carries`.
    """

    sender: PeerId
    message: Message
    raw: bytes = b""
    carried: tuple[Verified[Any], ...] = ()


class Learned(Struct, frozen=True, gc=False):
    """A report offers better weights than any seen before."""

    report: SignedReport


Event = (
    Adopted
    | Checked
    | Combined
    | Encoded
    | Evaluated
    | Fetched
    | FetchFailed
    | LearnFailed
    | Learned
    | PeerDown
    | PeerUp
    | Published
    | Pulled
    | PullFailed
    | Reduced
    | ReduceFailed
    | Shared
    | SpotChecked
    | Staged
    | TimerFired
    | PeerMessage
    | Trained
)


class Context:
    """A strategy's view of the node and the swarm."""

    def __init__(
        self,
        me: PeerId,
        manifest: Manifest,
        rng: Random,
        reports: ReportStore,
        membership: Membership,
        reputation: Reputation,
        blobs: BlobIndex,
    ) -> None:
        self.now: Seconds = 0.0
        self.paused = False  # the strategy receives no messages while paused
        self.me = me
        self.manifest = manifest
        self.rng = rng
        self.reports = reports
        self.membership = membership
        self.pacing = Pacing(manifest)
        step_s = manifest.plan.step_s if manifest.plan else 0.0
        self.count = StepCount(
            me, manifest.swarm_steps, reports, membership, step_s, lambda: self.shared_state.brief
        )
        self.shared_state = SharedState()
        self.scores = Scores(me, reports, membership, is_text=manifest.task == "text")
        self.result = Result()
        if manifest.has_history:
            self.count = ModelCount(me, manifest.swarm_steps, reports, membership, self.shared_state)
        self._reputation = reputation
        self._blobs = blobs

    def partners(self) -> list[PeerId]:
        """Return the other training members that are reachable and not paused, sorted."""
        return [peer for peer in self.membership.partners(self.now) if not self._is_paused(peer)]

    def is_partner(self, peer: PeerId) -> bool:
        """Return whether a peer is one of `partners`."""
        trains = peer != self.me and self.membership.trains(peer)
        return trains and self.membership.reachable(peer, self.now) and not self._is_paused(peer)

    def trusted_partners(self) -> list[PeerId]:
        return list(filter(self.trusts, self.partners()))

    def is_trusted_partner(self, peer: PeerId) -> bool:
        return self.is_partner(peer) and self.trusts(peer)

    def available_peers(self) -> list[PeerId]:
        """Return this node and its trusted partners, sorted."""
        return sorted([self.me, *self.trusted_partners()])

    def is_available(self, peer: PeerId) -> bool:
        """Return whether a peer is this node or a trusted partner."""
        return peer == self.me or self.is_trusted_partner(peer)

    def can_take_part(self, peer: PeerId) -> bool:
        """Return whether a peer is available for a round and has not finished."""
        return self.is_available(peer) and not self.has_finished(peer)

    def active_partners(self) -> list[PeerId]:
        """Return the partners that can take part in a round, sorted."""
        return [peer for peer in self.trusted_partners() if not self.has_finished(peer)]

    def is_working(self, peer: PeerId) -> bool:
        """Return whether a peer is a trusted partner with steps left."""
        return self.is_trusted_partner(peer) and self.still_trains(peer)

    @property
    def has_partners_with_other_data(self) -> bool:
        """Whether others have trained on data of their own, online or not."""
        return bool(self.scores.others)

    def is_alone(self) -> bool:
        """Return whether this node has no trusted partner."""
        return not any(map(self.is_trusted_partner, self.membership.trainers))

    def expects_others(self) -> bool:
        """Return whether another training member is known, online or not."""
        return len(self.membership.trainers) > 1

    def has_finished(self, peer: PeerId) -> bool:
        entry = self.reports.of(peer)
        return entry is not None and entry.report.message.finished

    def step_of(self, peer: PeerId) -> int:
        """Return the steps that a peer last reported; 0 if it has not."""
        entry = self.reports.of(peer)
        return entry.report.message.step if entry is not None else 0

    def still_trains(self, peer: PeerId) -> bool:
        """Return whether a peer has steps left. A peer that has not reported is assumed to."""
        if self.count.is_reached_by(peer):
            return False
        entry = self.reports.of(peer)
        report = entry.report.message if entry is not None else None
        return report is None or not (report.finished or 0 < self.manifest.steps <= report.step)

    def _is_paused(self, peer: PeerId) -> bool:
        """Only a member with a trainer reports. Of one without, the status in its contact tells."""
        entry, contact = self.reports.of(peer), self.membership.contact(peer)
        state = contact.status.state if contact and contact.status else ""
        return state in CANNOT_TRAIN or (entry.report.message.paused if entry else state in NOT_BEGUN)

    def trusts(self, peer: PeerId) -> bool:
        """Return whether a peer's reputation is currently good enough to use its messages."""
        return self._reputation.believes(peer, self.now)

    def blame(self, peer: PeerId, detail: str, loss: float) -> list[Effect]:
        """Accuse a peer whose weights have a higher `loss` here than it claimed.

        Honest weights can look like that if peers have different validation data. In such a swarm only a
        non-finite loss counts.
        """
        is_sure = self.manifest.has_comparable_losses or not math.isfinite(loss)
        return [Accuse(peer, Offence.FALSE_CLAIM, detail)] if is_sure and peer != self.me else []

    def refute(self, author: PeerId, offer: Offer, loss: float) -> list[Effect]:
        """Blame the author of an offer that evaluated to `loss`, and correct the offer's ranking."""
        charged = self.blame(author, describe_claim(offer.loss, loss), loss)
        if charged:
            self.reports.refute(offer.blob, loss)
        return charged

    def holds(self, blob: BlobId) -> bool:
        """Return whether a blob is stored locally."""
        return blob in self._blobs.held

    def held(self, offer: Offer | None) -> Offer | None:
        """Return the offer if its blob is stored locally."""
        return offer if offer is not None and self.holds(offer.blob) else None

    def lend(self, peer: PeerId, blob: BlobId) -> None:
        """Keep a blob for a peer to download, however many newer ones arrive meanwhile."""
        self._blobs.lend(peer, blob, self.now)

    def take_back(self, peer: PeerId, blob: BlobId) -> Seconds | None:
        """Return how long a blob was lent to a peer that no longer needs it; None if it was not."""
        since = self._blobs.take_back(peer, blob)
        return None if since is None else self.now - since

    def best_kept(self, saved: Offer | None) -> Offer | None:
        """Return and pin this node's best offer that is still stored.

        The record of the result comes first, because the checkpoint may be older, or of other data.
        Without one, the last reported offer competes with `saved`.
        """
        entry = self.reports.of(self.me)
        held = filter(None, map(self.held, (saved, entry.report.message.offer if entry else None)))
        best = (
            None if self.manifest.summaries.give_head else self.held(self.result.offer)
        )  # it is not the strategy's
        if best is None and self.scores.has_mixed:  # the best common model need not have the lowest loss here
            best = next(held, None)
        elif best is None:
            best = min(held, key=lambda one: one.loss, default=None)
        if best is not None:
            self._blobs.pin(best.blob)
        return best

    def fetch(self, author: PeerId, offer: Offer) -> Fetch:
        """Return the effect that downloads an offer from its author or any other holder."""
        known = self._blobs.holders(offer.blob)
        holders = [peer for peer in known if self.membership.reachable(peer, self.now) and self.trusts(peer)]
        self.rng.shuffle(holders)
        sources = tuple(dict.fromkeys([author, *holders])) if author != self.me else tuple(holders)
        return Fetch(offer.blob, offer.size_bytes, sources, fetch_s(offer.size_bytes))


def fetch_s(size_bytes: int) -> Seconds:
    """Return the timeout of a download, assuming that all downloads share the slowest link."""
    return max(10.0, limits.FETCHES_MAX * size_bytes / limits.UPLOAD_MIN)


class Strategy(Protocol):
    """A way of training together. A new instance is built whenever the trainer starts."""

    def start(self, ctx: Context, ready: TrainerReady) -> list[Effect]:
        """Start, or resume from `ready.memory`."""
        ...

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        """Handle an event. Nothing that a peer does may make this raise."""
        ...

    def memory(self) -> bytes:
        """Return the state to keep across a restart, at most `limits.MEMORY_BYTES_MAX` bytes."""
        ...

    def activity(self) -> str:
        """Describe the current activity for the user."""
        ...


class Rules(Struct, frozen=True):
    """A loaded strategy module.

    config: the type of its settings.
    messages: its message types. The index is the kind on the wire, so only append.
    build: creates a strategy from settings.
    combines_quietly: every `Combine` is made `quiet`. Only for strategies that ignore the reply.
    """

    name: str
    config: Any
    messages: tuple[type[Message], ...]
    build: Callable[[Any], Strategy]
    combines_quietly: bool = False


def weighs_layers(settings: object) -> bool:
    """Return whether the strategy needs each layer's training cost (`Config.weighs_layers`)."""
    return bool(getattr(settings, "weighs_layers", False))


def tested_on(settings: object) -> Split:
    """Return the split that results are reported on: data like the local part if `Config.is_personal`."""
    return Split.ALIKE if getattr(settings, "is_personal", False) else Split.TEST
