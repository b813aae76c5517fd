"""How a search ends: the slower ones are waited for, then everybody keeps the best of all results.

Results of others are claims: they are fetched and measured here, and averaged in where that is better still.

Greedy soup: one result after the other is averaged in, as long as the loss does not rise.

Never worse than the best single one on the examples it is measured on. It helps where results descend
from each other, and is refused by the measurement where they do not. Source: Wortsman 2022.
"""

import math

from p2ptrain.protocol.effects import Adopt, Combine, Effect, Evaluate, Finish, Note, Publish, SetTimer
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, LearnFailed, Published, TimerFired
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, BlobId, Ref, Seconds, Slot, short
from p2ptrain.strategy import progress
from p2ptrain.strategy.contract import Context, Event
from p2ptrain.strategy.progress import Progress
from p2ptrain.swarm.report_store import Stated

POTS = (Slot(Ref("soup-a")), Slot(Ref("soup-b")))
"""The next mixture is made in the pot that the last good one is not in."""


class ModelSoup:
    """The best result so far.

    ref: its weights.
    loss: as measured last; inf before that.
    why: what it is, in words.
    others: whose results are in it, besides the own; `is_own` says whether that is.
    """

    def __init__(self, first: Ref) -> None:
        self.ref = first
        self.loss = math.inf
        self.why = "the own result is the best known"
        self.is_own = True
        self.others: tuple[str, ...] = ()
        self._parts = 1

    @property
    def is_mixed(self) -> bool:
        """Whether it is of several results."""
        return self.ref in POTS

    def taste(self, tag: str, other: BlobId) -> list[Effect]:
        """Measure the soup, another result, and both together, on the same examples."""
        pot = self._pot()
        share = 1 / (self._parts + 1)
        mix = Combine(tag, pot, ((1 - share, self.ref), (share, other)))
        return [mix, Evaluate(tag, (self.ref, other, pot))]

    def judge(self, other: BlobId, name: str, losses: tuple[float, ...]) -> None:
        """Keep what did best; ties change nothing."""
        own, alone, mixed = (loss if math.isfinite(loss) else math.inf for loss in losses)
        self.loss = own
        if mixed < min(own, alone):
            self.ref, self.loss, self._parts = self._pot(), mixed, self._parts + 1
            self.why = f"the mean of {self._parts} results is better than each"
            self.others = (*self.others, name)
        elif alone < own:
            self.ref, self.loss, self._parts = other, alone, 1
            self.why = f"the result of {name} is the best"
            self.is_own, self.others = False, (name,)

    def _pot(self) -> Slot:
        return POTS[1] if self.ref == POTS[0] else POTS[0]


TRIES = 4
"""So many results of others are measured: some may be lies (guess)."""

LOOK_EVERY_S = 0.5


def settle_s(least_s: Seconds, worked_s: Seconds) -> Seconds:
    """Return how long a member that is done waits for slower ones: a quarter of its own time (guess)."""
    return max(least_s, worked_s / 4)


def claim_limit(claimed: float, tolerance: float, error: float) -> float:
    """Return the largest loss that an honest claim may show here.

    Args:
        claimed: the loss that its author states.
        tolerance: a claim may be wrong by this share.
        error: standard error of the measurement here.
    """
    return claimed + tolerance * abs(claimed) + 3 * error + 1e-3


class Finalisation:
    """The last part of one peer's run, once its own steps are done.

    Args:
        settle_s: so long at most is waited for the others.
        tolerance: of `claim_limit`.

    Attributes:
        is_over: nothing changes any more.
    """

    def __init__(self, settle_s: Seconds, tolerance: float) -> None:
        self.is_over = self._is_measured = False
        self._settle_s, self._tolerance = settle_s, tolerance
        self._soup = ModelSoup(OWN)
        self._until: Seconds = 0.0
        self._claim: tuple[Stated, Offer] | None = None
        self._tasted: dict[BlobId, None] = {}

    def settle(self, ctx: Context, event: Event, own: Progress) -> list[Effect]:
        """Answer every event after `own.look("last")`: keep and report the result, then `begin`."""
        match event:
            case Evaluated(tag="own" | "last"):
                self._is_measured |= event.tag == "last"
                told = (own.propose() or own.tell()) if own.measure(event) else []
            case Published(tag=progress.TAG) | LearnFailed(tag=progress.TAG):
                told = own.on_kept(event)
            case _:
                return self.handle(ctx, event, own)
        return [*told, *self.begin(ctx, own)] if self._is_measured and not own.keep.is_writing else told

    def begin(self, ctx: Context, own: Progress) -> list[Effect]:
        """The own steps are done, and the best own weights are written."""
        self._soup = ModelSoup(own.keep.offer.blob if own.keep.offer else OWN)
        self._until = ctx.now + self._settle_s
        return [SetTimer("settle", 0.0)]

    def handle(self, ctx: Context, event: Event, own: Progress) -> list[Effect]:
        """Answer an event; a mixture that is better than each result becomes the own offer."""
        match event:
            case TimerFired(key="settle") if self._claim is None:
                return self._wait(ctx)
            case Fetched(blob=blob) if self._awaits(blob):
                return self._soup.taste(self._tag(), blob)
            case FetchFailed(blob=blob) if self._awaits(blob):
                return self._next(ctx)
            case Evaluated() if event.tag == self._tag() and self._claim is not None:
                return self._on_tasted(ctx, self._claim, event)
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
        return f"taste:{len(self._tasted)}"

    def _wait(self, ctx: Context) -> list[Effect]:
        """Let slower peers finish, so that everyone chooses from the same offers."""
        if ctx.now < self._until and any(map(ctx.still_trains, ctx.partners())):
            return [SetTimer("settle", LOOK_EVERY_S)]
        return self._next(ctx)

    def _next(self, ctx: Context) -> list[Effect]:
        """Taste one result after the other, the best first; then keep what tasted best."""
        self._claim = None
        left = [
            (stated, offer)
            for stated, offer in ctx.ledger.ranked(ctx.now, math.inf, ctx.me)
            if ctx.trusts(stated.sender) and offer.blob not in self._tasted
        ]
        if left and len(self._tasted) < TRIES:
            stated, offer = self._claim = left[0]
            self._tasted[offer.blob] = None
            return [ctx.fetch(stated.sender, offer)]
        soup, adopt = self._soup, Adopt("final", self._soup.ref)
        if not soup.others:
            return [adopt, *self._end()]
        note = Note("result", {"from": soup.others, "with_own": soup.is_own, "loss": soup.loss})
        return [note, adopt, Publish("final", soup.ref)] if soup.is_mixed else [note, adopt, *self._end()]

    def _on_tasted(self, ctx: Context, claim: tuple[Stated, Offer], event: Evaluated) -> list[Effect]:
        stated, offer = claim
        measured = event.losses[1]
        is_true = measured <= claim_limit(offer.loss, self._tolerance, event.errors[1])
        charged = [] if is_true else ctx.refute(stated.sender, offer, measured)
        # Good weights are good, whoever lied about them: they may be somebody else's.
        self._soup.judge(offer.blob, short(stated.sender), event.losses)
        return [*charged, *self._next(ctx)]

    def _end(self) -> list[Effect]:
        self.is_over = True
        return [Finish(f"all steps done; {self._soup.why}")]
