"""Ends that hold under every strategy: the target loss is reached, or the loss stops improving.

Only losses that were measured here count. A peer that claims the target is believed once its weights have
been fetched and measured.
"""

import math
from statistics import median_low

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.protocol.effects import Adopt, Effect, Evaluate, Finish, Halt, Note, SetTimer, Split, Tell
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, LearnFailed, TimerFired, TrainerReady
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Offer, Report
from p2ptrain.protocol.types import PeerId, Seconds, short
from p2ptrain.strategy.contract import Context, Event, Learned, tested_on
from p2ptrain.strategy.download_queue import OfferBackoff
from p2ptrain.strategy.finalisation import claim_limit

TAG = "node:target"
MARK = b"\xc1stopping"
"""Begins a checkpoint's memory that holds a `Record`. No msgpack and no UTF-8 begins with this byte."""

TOLERANCE = 0.1
"""Weights that reached the target elsewhere may measure higher here by this share: held-out data differ."""

IMPROVEMENT = 0.002
"""A loss is better if it lies below the best one by this share (guess)."""

PATIENCE_STEPS, PATIENCE_REPORTS, PATIENCE_S = 2000, 8, 120.0
"""A run gives up after at least so many steps, measurements and seconds of training without a better loss,
and at least half as many steps as it took to reach the best one (guess)."""


class Record(Struct):
    """What survives a restart.

    aim: the steps and the target loss that all this holds for.
    best, step: the last loss that was an improvement, and when. reports: measurements since.
    result, reason: the last report and why it is the last, once the run has stopped.
    """

    aim: tuple[int, float | None]
    best: float = math.inf
    step: int = 0
    reports: int = 0
    result: Report | None = None
    reason: str = ""


class Stopping:
    """Watches a node's reports and those of its peers; `settings` are the strategy's."""

    def __init__(self, manifest: Manifest, settings: object) -> None:
        self._target = manifest.target_loss
        # Nobody can stop a loop of its owner's, and it would go on without the others.
        self._may_give_up = not (manifest.steps or manifest.is_attached or getattr(settings, "rounds", 0))
        self._has_whole_offers = not manifest.by_columns and tested_on(settings) is Split.TEST
        self._tolerance: float = getattr(settings, "tolerance", TOLERANCE)
        self._record = Record((manifest.steps, manifest.target_loss))
        self._told: Report | None = None
        self._claim: tuple[PeerId, Offer] | None = None
        self._tried = OfferBackoff()

    @property
    def has_stopped(self) -> bool:
        """Whether the run is over: then the strategy has no say any more."""
        return self._record.result is not None

    # -- restarts ----------------------------------------------------------------------------------

    def memory(self, of_strategy: bytes) -> bytes:
        """Return what a checkpoint keeps."""
        is_needed = self.has_stopped or self._record.reports > 0
        return MARK + msgspec.msgpack.encode((self._record, of_strategy)) if is_needed else of_strategy

    def resume(self, ready: TrainerReady) -> TrainerReady:
        """Take what a checkpoint kept, unless the swarm has a new aim; return the rest, for the strategy."""
        self._claim, self._record = None, Record(self._record.aim, step=ready.step)
        if not ready.memory.startswith(MARK):
            return ready
        record, rest = msgspec.msgpack.decode(ready.memory[len(MARK) :], type=tuple[Record, bytes])
        self._record = record if record.aim == self._record.aim else self._record
        return replace(ready, memory=rest)

    def conclude(self, ctx: Context) -> list[Effect]:
        """State the result of a run that has stopped, and finish."""
        result = self._record.result
        assert result is not None
        offer = result.offer if result.offer and ctx.holds(result.offer.blob) else None
        return [Tell(replace(result, offer=offer)), Finish(self._record.reason)]

    # -- the own loss ------------------------------------------------------------------------------

    def on_report(self, ctx: Context, report: Report) -> list[Effect]:
        """The strategy states a loss."""
        before, self._told = self._told, report
        best = report.offer if self._has_whole_offers else None
        loss = report.loss if best is None else best.loss
        if self._target is not None and loss <= self._target:
            return self._stop(ctx, report, best, f"target reached here: loss {loss:.4g}")
        if (
            self._may_give_up
            and (before is None or before.step != report.step)
            and self._gives_up(ctx, report)
        ):
            waited = f"the loss has not improved for {report.step - self._record.step:,} steps"
            aim = "the founder's `p2ptrain swarm set steps=N` trains on"
            return self._stop(ctx, report, best, f"{waited}; kept the result, loss {loss:.4g}; {aim}")
        return self._seek(ctx)

    def _gives_up(self, ctx: Context, report: Report) -> bool:
        record, pacing = self._record, ctx.pacing
        record.reports += 1
        if report.loss + IMPROVEMENT * abs(report.loss) < record.best:
            record.best, record.step, record.reports = report.loss, report.step, 0
        waited = report.step - record.step
        patience = max(PATIENCE_STEPS, record.step / 2)
        if waited > patience / 4:  # a newcomer to an old swarm needs the swarm's patience
            reports = (entry.report for entry in ctx.ledger.entries())
            steps = [one.message.step - waited for one in reports if ctx.is_working(one.sender)]
            patience = max(patience, median_low(steps or [0]) / 2)
        waited_s: Seconds = waited * pacing.gauges.step_s or math.inf  # steps of a pipeline are not timed
        stall = min(1.0, waited / patience, record.reports / PATIENCE_REPORTS, waited_s / PATIENCE_S)
        pacing.on_stall(stall)
        return stall == 1

    def _stop(self, ctx: Context, report: Report, best: Offer | None, reason: str) -> list[Effect]:
        if best is not None and best.loss != report.loss:
            report = replace(report, loss=best.loss, accuracy=None)
        self._record.result, self._record.reason = report, reason
        return [Halt(), *([Adopt("back", best.blob)] if best else []), *self.conclude(ctx)]

    # -- a target that somebody else reached -------------------------------------------------------

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        """Answer an event; the strategy sees it too."""
        if self._target is None:
            return []
        if self._claim is None:
            return self._seek(ctx) if isinstance(event, Learned) or event == TimerFired(TAG) else []
        author, offer = self._claim
        match event:
            case Fetched(blob=offer.blob):
                return [Evaluate(TAG + offer.blob, (offer.blob,))]
            case Evaluated() if event.tag == TAG + offer.blob:
                return self._on_measured(ctx, author, offer, event)
            case FetchFailed(blob=name) | LearnFailed(tag=name) if name.removeprefix(TAG) == offer.blob:
                self._claim = None
                return [SetTimer(TAG, self._tried.on_lost(offer.blob, ctx.now))]
            case _:
                return []

    def _seek(self, ctx: Context) -> list[Effect]:
        target = self._target
        if target is None or ctx.ledger.best_rank[0] > target or not self._has_whole_offers:
            return []
        reached = [
            (stated.sender, offer)
            for stated, offer in ctx.ledger.ranked(ctx.now, math.inf, ctx.me)
            if offer.loss <= target and ctx.trusts(stated.sender) and self._tried.may_try(offer.blob, ctx.now)
        ]
        if not reached or self._claim is not None or ctx.paused:
            return []
        self._claim = ctx.rng.choice(reached)  # among liars the best claim is always a lie
        return [ctx.fetch(*self._claim)]

    def _on_measured(self, ctx: Context, author: PeerId, offer: Offer, event: Evaluated) -> list[Effect]:
        assert self._target is not None
        self._claim, loss = None, event.losses[0]
        if not loss <= self._target + self._tolerance * abs(self._target):
            is_lie = not loss <= claim_limit(offer.loss, self._tolerance, event.errors[0])
            self._tried.on_lie(offer.blob)
            return [*(ctx.refute(author, offer, loss) if is_lie else []), *self._seek(ctx)]
        told, best = self._told or Report(0, 0, loss), replace(offer, loss=loss)
        notes: list[Effect] = [Note("adopted", {"from": short(author), "loss": loss, "step": told.step})]
        if told.offer is not None and told.offer.loss < loss:
            best, notes = told.offer, []
        accuracy = event.accuracies[0] if math.isfinite(event.accuracies[0]) else None
        report = replace(told, loss=loss, accuracy=accuracy, offer=best)
        return [*notes, *self._stop(ctx, report, best, f"target reached by {short(author)}: loss {loss:.4g}")]
