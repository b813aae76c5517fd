"""Ends a run: waits for stragglers, then keeps the best of all results.

Peers' results are only claims, so each is downloaded and evaluated. They form a greedy model soup (Wortsman
2022): a result is averaged in only if that lowers the validation loss. The soup is therefore never worse than
the best single result on that data. It helps when the results share a lineage.

`BaseStrategy` is a base class for strategies that end this way.
"""

import math
from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Generic, TypeVar

from msgspec import Meta

from p2ptrain.protocol.effects import Adopt, Combine, Effect, Evaluate, Finish, Note, Publish, SetTimer
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, LearnFailed, Published, TimerFired
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ref, Seconds, Slot, short
from p2ptrain.strategy import progress
from p2ptrain.strategy.bookkeeping import finite_or_inf
from p2ptrain.strategy.contract import Context, Event
from p2ptrain.strategy.progress import Progress
from p2ptrain.swarm.report_store import SignedReport

SOUP_SLOTS = (Slot(Ref("soup-a")), Slot(Ref("soup-b")))
"""The next mixture is written to the slot that does not hold the current one."""

TRIES = 4
"""Peers' results to evaluate, since some may be lies (guess)."""

POLL_S = 0.5

GAPS = 3.0
"""A peer has stalled after this many times its longest gap between reports (guess)."""


class ModelSoup:
    """The best result so far.

    ref: its weights.
    loss: its last evaluated loss; inf before the first evaluation.
    why: a description for the user.
    is_own: whether it includes the local result.
    others: the peers whose results it includes.
    """

    def __init__(self, first: Ref) -> None:
        self.ref = first
        self.loss = math.inf
        self.why = "this computer's result is the best known"
        self.is_own = True
        self.others: tuple[str, ...] = ()
        self._parts = 1

    @property
    def is_mixed(self) -> bool:
        """Whether the soup averages several results."""
        return self.ref in SOUP_SLOTS

    def taste(self, tag: str, other: BlobId) -> list[Effect]:
        """Evaluate the soup, another result and their mixture on the same examples."""
        slot = self._spare_slot()
        share = 1 / (self._parts + 1)
        mix = Combine(tag, slot, ((1 - share, self.ref), (share, other)))
        return [mix, Evaluate(tag, (self.ref, other, slot))]

    def judge(self, other: BlobId, name: str, losses: tuple[float, ...]) -> None:
        """Keep the best of the three. A tie changes nothing."""
        own, alone, mixed = finite_or_inf(losses)
        self.loss = own
        if mixed < min(own, alone):
            self.ref, self.loss, self._parts = self._spare_slot(), mixed, self._parts + 1
            self.why = f"the mean of {self._parts} results is better than each"
            self.others = (*self.others, name)
        elif alone < own:
            self.ref, self.loss, self._parts = other, alone, 1
            self.why = f"the result of {name} is the best"
            self.is_own, self.others = False, (name,)

    def _spare_slot(self) -> Slot:
        return SOUP_SLOTS[1] if self.ref == SOUP_SLOTS[0] else SOUP_SLOTS[0]


def settle_s(least_s: Seconds, worked_s: Seconds) -> Seconds:
    """Return how long a finished node waits for stragglers: a quarter of its running time (guess)."""
    return max(least_s, worked_s / 4)


def claim_limit(claimed: float, tolerance: float, error: float) -> float:
    """Return the highest local loss that is consistent with an honest claim.

    Args:
        claimed: the loss that the author reported.
        tolerance: the relative error allowed.
        error: the standard error of the local evaluation.
    """
    return claimed + tolerance * abs(claimed) + 3 * error + 1e-3


def is_acceptable(loss: float, error: float, claimed: float, known: float, tolerance: float) -> bool:
    """Return whether weights are as good as claimed, or no worse than a `known` loss."""
    limits = (claim_limit(one, tolerance, error) for one in (claimed, known) if math.isfinite(one))
    return math.isfinite(loss) and loss <= max(limits, default=-math.inf)


def awaits_stragglers(ctx: Context, until: Seconds) -> bool:
    """Return whether a partner has steps left and the deadline has not passed."""
    return ctx.now < until and any(map(ctx.still_trains, ctx.partners()))


class Stragglers:
    """Tracks which peers are still making progress, according to their reports."""

    def __init__(self) -> None:
        self._known: dict[PeerId, tuple[int, Seconds, Seconds]] = {}  # step, reached at, longest gap

    def look(self, ctx: Context) -> None:
        """Record the current step of each partner."""
        known: dict[PeerId, tuple[int, Seconds, Seconds]] = {}
        for peer in ctx.partners():
            step = ctx.step_of(peer)
            before, since, gap = self._known.get(peer, (step, ctx.now, 0.0))
            known[peer] = (step, ctx.now, max(gap, ctx.now - since)) if step > before else (step, since, gap)
        self._known = known

    def moving(self, ctx: Context, patience_s: Seconds) -> bool:
        """Return whether a peer has advanced within `patience_s` or `GAPS` times its longest gap."""
        self.look(ctx)
        return any(
            ctx.now - since <= max(patience_s, GAPS * gap) and ctx.is_working(peer)
            for peer, (_, since, gap) in self._known.items()
        )


class Finalisation:
    """The last phase of a run, after the local steps are done.

    Args:
        settle_s: the longest wait for stragglers.
        tolerance: see `claim_limit`.

    Attributes:
        is_over: whether the result is final.
    """

    def __init__(self, settle_s: Seconds, tolerance: float) -> None:
        self.is_over = self._is_measured = False
        self._settle_s, self._tolerance = settle_s, tolerance
        self._soup = ModelSoup(OWN)
        self._until: Seconds = 0.0
        self._claim: tuple[SignedReport, Offer] | None = None
        self._evaluated: dict[BlobId, None] = {}

    def settle(self, ctx: Context, event: Event, own: Progress) -> list[Effect]:
        """Handle every event after `own.look("last")`: save and report the result, then `begin`."""
        match event:
            case Evaluated(tag="own" | "last"):
                self._is_measured |= event.tag == "last"
                report = (own.propose() or own.tell()) if own.measure(event) else []
            case Published(tag=progress.TAG) | LearnFailed(tag=progress.TAG):
                report = own.on_kept(event)
            case _:
                return self.handle(ctx, event, own)
        return [*report, *self.begin(ctx, own)] if self._is_measured and not own.keep.is_writing else report

    def begin(self, ctx: Context, own: Progress) -> list[Effect]:
        """Start waiting for stragglers. The best local weights must already be published."""
        self._soup = ModelSoup(own.keep.offer.blob if own.keep.offer else OWN)
        self._until = ctx.now + self._settle_s
        return [SetTimer("settle", 0.0)]

    def handle(self, ctx: Context, event: Event, own: Progress) -> list[Effect]:
        """Handle an event. A soup that beats every single result becomes this node's offer."""
        match event:
            case TimerFired(key="settle") if self._claim is None:
                return self._wait(ctx)
            case Fetched(blob=blob) if self._awaits(blob):
                return self._soup.taste(self._tag(), blob)
            case FetchFailed(blob=blob) if self._awaits(blob):
                return self._next(ctx)
            case Evaluated() if event.tag == self._tag() and self._claim is not None:
                return self._on_evaluated(ctx, self._claim, event)
            case LearnFailed() if event.tag == self._tag() and self._claim is not None:
                return self._next(ctx)
            case Published(tag="final") if self._soup.is_mixed:
                own.keep.offer = Offer(event.blob, event.size_bytes, self._soup.loss, own.lr_scale)
                return [*own.tell(), *self._end()]
            case LearnFailed(tag="final"):
                return self._end()
            case _:
                return []

    def _awaits(self, blob: BlobId) -> bool:
        return self._claim is not None and self._claim[1].blob == blob

    def _tag(self) -> str:
        return f"taste:{len(self._evaluated)}"

    def _wait(self, ctx: Context) -> list[Effect]:
        """Let slower peers finish, so that all choose from the same offers."""
        if awaits_stragglers(ctx, self._until):
            return [SetTimer("settle", POLL_S)]
        return self._next(ctx)

    def _next(self, ctx: Context) -> list[Effect]:
        """Try the next best result, or adopt the soup if none is left."""
        self._claim = None
        left = [
            (signed, offer)
            for signed, offer in ctx.ledger.ranked(ctx.now, math.inf, ctx.me)
            if ctx.trusts(signed.sender) and offer.blob not in self._evaluated
        ]
        if left and len(self._evaluated) < TRIES:
            signed, offer = self._claim = left[0]
            self._evaluated[offer.blob] = None
            return [ctx.fetch(signed.sender, offer)]
        soup, adopt = self._soup, Adopt("final", self._soup.ref)
        if not soup.others:
            return [adopt, *self._end()]
        note = Note("result", {"from": soup.others, "with_own": soup.is_own, "loss": soup.loss})
        return [note, adopt, Publish("final", soup.ref)] if soup.is_mixed else [note, adopt, *self._end()]

    def _on_evaluated(
        self, ctx: Context, claim: tuple[SignedReport, Offer], event: Evaluated
    ) -> list[Effect]:
        signed, offer = claim
        measured = event.losses[1]
        is_true = measured <= claim_limit(offer.loss, self._tolerance, event.errors[1])
        charged = [] if is_true else ctx.refute(signed.sender, offer, measured)
        # Use good weights even if the claim was false: another peer may have trained them.
        self._soup.judge(offer.blob, short(signed.sender), event.losses)
        return [*charged, *self._next(ctx)]

    def _end(self) -> list[Effect]:
        self.is_over = True
        return [Finish(f"all steps done; {self._soup.why}")]


PositiveInt = Annotated[int, Meta(ge=1)]
Positive = Annotated[float, Meta(gt=0.0)]
NonNegative = Annotated[float, Meta(ge=0.0)]
Share = Annotated[float, Meta(ge=0.0, le=1.0)]
PositiveShare = Annotated[float, Meta(gt=0.0, le=1.0)]

STEPS_DONE, RESULT_CHOSEN = "local steps done", "best result chosen"
"""The causes of the transitions into the finalisation and out of it."""

P = TypeVar("P", bound=StrEnum)


class BaseStrategy(Generic[P]):
    """Holds a strategy's phase and progress, and ends its run. Subclasses add `start` and `handle`.

    `phases` maps (phase, cause) to the next phase. Finalisation runs in the one that `RESULT_CHOSEN` leaves.
    """

    def __init__(
        self, phases: Mapping[tuple[P, str], P], first: P, settle_s: Seconds, tolerance: float
    ) -> None:
        self._phases, self._phase = phases, first
        self._own = Progress()
        self._finalisation = Finalisation(settle_s, tolerance)

    def memory(self) -> bytes:
        return self._own.memory()

    def _advance(self, cause: str) -> None:
        self._phase = self._phases[self._phase, cause]

    def _end_training(self) -> list[Effect]:
        """Enter the finalisation, which starts by evaluating the local weights."""
        self._advance(STEPS_DONE)
        return self._own.look("last")

    def _settle(self, ctx: Context, event: Event) -> list[Effect]:
        """Pass an event to the finalisation. In any other phase, ignore it."""
        if (self._phase, RESULT_CHOSEN) not in self._phases:
            return []
        effects = self._finalisation.settle(ctx, event, self._own)
        if self._finalisation.is_over:
            self._advance(RESULT_CHOSEN)
        return effects
