"""Ends a run: waits for stragglers, then keeps the best of all results.

Peers' results are only claims, so each is downloaded and evaluated. They form a greedy model soup (Wortsman
2022): a result is averaged in only if that lowers the validation loss. The soup is therefore never worse than
the best single result on that data. It helps when the results share a lineage.
"""

import math
from functools import partial

from p2ptrain.coordination import progress
from p2ptrain.coordination.bookkeeping import finite_or_inf
from p2ptrain.coordination.claims import claim_limit
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.offer_check import OfferCheck
from p2ptrain.coordination.progress import Progress
from p2ptrain.coordination.stragglers import awaits_stragglers
from p2ptrain.membership.report_store import SignedReport
from p2ptrain.protocol.effects import Adopt, Combine, Effect, Evaluate, Finish, Note, Publish, SetTimer
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published, TimerFired
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, BlobId, Ref, Seconds, Slot, short

SOUP_SLOTS = (Slot(Ref("soup-a")), Slot(Ref("soup-b")))
"""The next mixture is written to the slot that does not hold the current one."""

TRIES = 4
"""Peers' results to evaluate, since some may be lies (guess)."""

POLL_S = 0.5


def node_chooses(manifest: Manifest) -> bool:
    """Return whether `node/ending/` picks one result from those of all members."""
    return manifest.has_comparable_losses and not manifest.is_attached


class ModelSoup:
    """The best result so far. `name` is that of the member whose result is `first`.

    ref: its weights.
    loss: its last evaluated loss; inf before the first evaluation.
    why: a description for the user.
    is_own: whether it includes the local result.
    others: the peers whose results it includes.
    """

    def __init__(self, first: Ref, name: str = "this computer") -> None:
        self._name = name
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
            self.others = (*self.others, name)
            earlier = (self._name, *self.others[:-1]) if self.is_own else self.others[:-1]
            self.why = f"the mean of the results of {', '.join(earlier)} and {name} is the best"
        elif alone < own:
            self.ref, self.loss, self._parts = other, alone, 1
            self.why = f"the result of {name} is the best"
            self.is_own, self.others = False, (name,)

    def _spare_slot(self) -> Slot:
        return SOUP_SLOTS[1] if self.ref == SOUP_SLOTS[0] else SOUP_SLOTS[0]


class Finalisation:
    """The last phase of a run, after the local steps are done.

    Args:
        settle_s: the longest wait for stragglers.
        tolerance: see `claim_limit`.
        shares_weights: the members have trained one model, so their results differ by a round at most. They
            are then not tried here, if the node chooses among them anyway.

    Attributes:
        is_over: whether the result is final.
    """

    def __init__(self, settle_s: Seconds, tolerance: float, *, shares_weights: bool = False) -> None:
        self._shares_weights = shares_weights
        self.is_over = self._is_measured = False
        self._settle_s, self._tolerance = settle_s, tolerance
        self._soup = ModelSoup(OWN)
        self._until: Seconds = 0.0
        self._check = OfferCheck()
        self._evaluated: dict[BlobId, None] = {}

    def settle(self, ctx: Context, event: Event, own: Progress) -> list[Effect]:
        """Handle every event after `own.evaluate("last")`: save and report the result, then `begin`."""
        match event:
            case Evaluated(tag="own" | "last"):
                self._is_measured |= event.tag == "last"
                report = (own.propose() or own.report()) if own.measure(event) else []
            case Published(tag=progress.TAG) | LearnFailed(tag=progress.TAG):
                report = own.on_kept(event)
            case _:
                return self.handle(ctx, event, own)
        return [*report, *self.begin(ctx, own)] if self._is_measured and not own.keep.is_writing else report

    def begin(self, ctx: Context, own: Progress) -> list[Effect]:
        """Start waiting for stragglers. The best local weights must already be published."""
        self._soup = ModelSoup(own.keep.offer.blob if own.keep.offer else OWN, short(ctx.me))
        self._until = ctx.now + self._settle_s
        return [SetTimer("settle", 0.0)]

    def handle(self, ctx: Context, event: Event, own: Progress) -> list[Effect]:
        """Handle an event. A soup that beats every single result becomes this node's offer."""
        match event:
            case TimerFired(key="settle") if not self._check.is_busy:
                return self._wait(ctx)
            case Published(tag="final") if self._soup.is_mixed:
                own.keep.offer = Offer(event.blob, event.size_bytes, self._soup.loss, own.lr_scale)
                return [*own.report(), *self._end()]
            case LearnFailed(tag="final"):
                return self._end()
            case _:
                return self._check.handle(event) or []

    def _wait(self, ctx: Context) -> list[Effect]:
        """Let slower peers finish, so that all choose from the same offers."""
        if awaits_stragglers(ctx, self._until):
            return [SetTimer("settle", POLL_S)]
        return self._next(ctx)

    def _next(self, ctx: Context) -> list[Effect]:
        """Try the next best result, or adopt the soup if none is left."""
        left = [
            (signed, offer)
            for signed, offer in ctx.reports.ranked(ctx.now, math.inf, ctx.me)
            if ctx.trusts(signed.sender) and offer.blob not in self._evaluated
        ]
        is_left_to_node = self._shares_weights and node_chooses(ctx.manifest)
        if left and len(self._evaluated) < TRIES and not is_left_to_node:
            signed, offer = left[0]
            self._evaluated[offer.blob] = None
            taste = partial(self._soup.taste, f"taste:{len(self._evaluated)}", offer.blob)
            decide = partial(self._on_checked, ctx, signed, offer)
            return self._check.begin(ctx, signed.sender, offer, taste, decide)
        soup, adopt = self._soup, Adopt("final", self._soup.ref)
        if is_left_to_node:
            self.is_over = True
            return [adopt, Finish("all steps done")]
        if not soup.others:
            if ctx.expects_others():  # they may show this reason too
                soup.why = f"the result of {short(ctx.me)} is the best"
            return [adopt, *self._end()]
        note = Note("result", {"from": soup.others, "with_own": soup.is_own, "loss": soup.loss})
        return [note, adopt, Publish("final", soup.ref)] if soup.is_mixed else [note, adopt, *self._end()]

    def _on_checked(
        self, ctx: Context, signed: SignedReport, offer: Offer, event: Evaluated | None
    ) -> list[Effect]:
        if event is None:
            return self._next(ctx)
        measured = event.losses[1]
        is_true = measured <= claim_limit(offer.loss, self._tolerance, event.errors[1])
        charged = [] if is_true else ctx.refute(signed.sender, offer, measured)
        # Use good weights even if the claim was false: another peer may have trained them.
        self._soup.judge(offer.blob, short(signed.sender), event.losses)
        return [*charged, *self._next(ctx)]

    def _end(self) -> list[Effect]:
        self.is_over = True
        return [Finish(f"all steps done; {self._soup.why}")]
