"""Does what one member owes to the head, and keeps the result in step with the members' entries.

It keeps no plan. After every reply and every change of the entries, `go_on` looks for the next thing that is
missing. So a restart, a pause and a late entry need no rules of their own.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from p2ptrain.coordination.comparison import Metrics, metrics_of
from p2ptrain.coordination.contract import Context, fetch_s
from p2ptrain.coordination.result import Best, Solution
from p2ptrain.membership.blob_index import BlobIndex
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import (
    Declare,
    Effect,
    Evaluate,
    Fetch,
    Note,
    Publish,
    SetTimer,
    Solve,
    Summarise,
)
from p2ptrain.protocol.messages import Offer, PeerEvaluation, Piece
from p2ptrain.protocol.summaries import Entry, Tuned
from p2ptrain.protocol.types import SOLVED, BlobId, PeerId, Seconds, plural, short
from p2ptrain.strategies.summaries.pool import Model, Pool, evaluation_in

TAG = "node:head"
POLL_S: Seconds = 1.0
RETRY_S: Seconds = 5.0

PATIENCE_S: Seconds = 90.0
"""The wait for a partner's first summary, and for this member's to be taken. It is enough to load a model
and read a thousand pictures. A later summary still counts (guess)."""

CLOSING_S: Seconds = 1800.0
"""The wait for partners to end their steps, download the tuned weights and read their pictures (guess)."""

Then = Callable[[Any], list[Effect]]


class HeadKeeper:
    """One member's part; see the package.

    is_running: whether it has begun. It never does on a server.
    has_tuned: whether the inner strategy has ended.
    failure: why the last request to the trainer has failed; empty once one has succeeded.
    refused: why summaries are not in the head.
    absent: the classes of which the head has no examples.
    """

    def __init__(self, ctx: Context, blobs: BlobIndex) -> None:
        self._ctx = ctx
        self._blobs = blobs
        self._given = inputs.Pooled()
        self.pool = Pool()
        self.refused: dict[BlobId, str] = {}
        self.absent: tuple[str, ...] = ()
        self.is_running = self.has_tuned = False
        self.failure = self._doing = self._data = ""
        self._own = Entry(ctx.me)
        self._candidate: Tuned | None = None
        self._fixed: bytes | None = None
        self._measured: dict[bytes, Best] = {}
        self._then: Then | None = None
        self._busy_at: Seconds = 0.0
        self._retry_at: Seconds = -math.inf

    # -- events ----------------------------------------------------------------------------------------

    def begin(self, ready: inputs.TrainerReady) -> None:
        """Start with a new trainer. Call this while the record still says which data it was measured on."""
        self.is_running = True
        self.has_tuned = False
        self._data = ready.own_data
        self._fixed = self._candidate = None
        self._busy_at = self._ctx.now
        best = self._ctx.result.best
        if self._ctx.result.data != ready.own_data:
            self._measured = {}
        elif best is not None and best.solution is not None:
            self._measured[best.solution.name] = best

    @property
    def examples(self) -> int:
        """The examples of this member that are in the head."""
        return self._own.examples if self._own.author in self.pool.authors else 0

    def on_trainer_lost(self) -> None:
        self._then = None

    def on_pooled(self, event: inputs.Pooled) -> None:
        self._given = event
        self._own = next((one for one in event.entries if one.author == self._ctx.me), Entry(self._ctx.me))
        self._take_stock()

    def _take_stock(self) -> None:
        others = [one for one in self._given.entries if one.author != self._ctx.me]
        self.pool = Pool([*others, self._own], self.refused)

    def on_tuned(self, offer: Offer | None, step: int) -> None:
        """The inner strategy has ended, and these are its best weights."""
        self.has_tuned = True
        self._busy_at = self._ctx.now
        if offer is not None and self._ctx.holds(offer.blob):
            judges = max(1, len(self._ctx.scores.saved.best_figures))
            self._candidate = Tuned(Piece(offer.blob, offer.size_bytes), (judges, step))

    def on_reply(self, event: inputs.Input) -> list[Effect]:
        """Handle the reply to a request with `TAG`, or the end of the download."""
        then, self._then = self._then, None
        if then is None:
            return []
        if isinstance(event, inputs.LearnFailed | inputs.FetchFailed):
            if event != inputs.LearnFailed(TAG, inputs.HALTED):
                self.failure = event.reason
                self._retry_at = self._ctx.now + RETRY_S
            return []
        self.failure = ""
        self._busy_at = self._ctx.now
        return then(event)

    # -- what is missing -------------------------------------------------------------------------------

    def go_on(self) -> list[Effect]:
        """Return the next request, or a timer while it waits. Nothing is left to do once `is_done`."""
        if self._then is not None or self._ctx.paused:
            return []
        if (work := self._next()) is not None and self._ctx.now >= self._retry_at:
            return work()
        return [] if self.is_done else [SetTimer(TAG, POLL_S)]

    @property
    def has_work(self) -> bool:
        return self._then is not None or self._next() is not None

    @property
    def is_done(self) -> bool:
        return not (self.has_work or self._awaited())

    def _next(self) -> Callable[[], list[Effect]] | None:
        pool, own = self.pool, self._own
        if own.data != self._data and not self._given.is_left_out:
            return partial(self._summarise, None)
        if self._fixed != pool.base.name:
            return partial(self._solve, pool.base)
        if not pool.authors:
            return None
        if work := self._scoring(pool.base):
            return work
        if self.has_tuned and own.author in pool.authors and (work := self._closing()):
            return work
        tuned = pool.tuned
        return tuned and self._scoring(tuned)

    def _closing(self) -> Callable[[], list[Effect]] | None:
        """Return what is missing until this member has summarised with the same weights as all others."""
        pool, named, own = self.pool, self._own.tuned, self._candidate
        known = pool.proposal
        # Its own weights must be strictly better, or each restart would cost everybody a pass.
        if own is not None and (known is None or (own.rank or ()) > (known.rank or ())):
            is_same = named is not None and named.weights == own.weights
            return partial(self._declare, tuned=replace(named, rank=own.rank) if named and is_same else own)
        if known is None:
            return None
        if named is None or named.weights != known.weights:
            return partial(self._declare, tuned=Tuned(known.weights))
        if named.summary is None and len(pool.agreeing()) == len(pool.authors):
            return self._with(known.weights, partial(self._summarise, known.weights))
        return None

    def _scoring(self, model: Model) -> Callable[[], list[Effect]] | None:
        """Return what is missing if this member owes a verdict on a model, or that is the result."""
        verdict = evaluation_in(self._own, model)
        owes = self._own.author in self.pool.authors and (verdict is None or verdict.weights != model.name)
        if (best := self._held(model)) is not None:
            return partial(self._declare_evaluation, model, best.metrics) if owes else None
        is_needed = owes or model == self.pool.result
        return self._with(model.weights, partial(self._solve, model)) if is_needed else None

    def _held(self, model: Model) -> Best | None:
        best = self._measured.get(model.name)
        return best if best is not None and self._ctx.holds(best.offer.blob) else None

    def _with(
        self, weights: Piece | None, work: Callable[[], list[Effect]]
    ) -> Callable[[], list[Effect]] | None:
        """Return the work, or the download that it needs first. None if nobody in reach has the weights."""
        ctx = self._ctx
        if weights is None or ctx.holds(weights.blob):
            return work
        holders = [peer for peer in self.pool.agreeing() if peer != ctx.me and self._is_here(peer)]
        fetch = Fetch(weights.blob, weights.size_bytes, tuple(holders), fetch_s(weights.size_bytes))
        is_hopeless = self.failure and ctx.now - self._busy_at > CLOSING_S
        return None if is_hopeless or self._blobs.refusal(fetch) else partial(self._download, fetch)

    def _is_here(self, peer: PeerId) -> bool:
        return self._ctx.trusts(peer) and self._ctx.membership.reachable(peer, self._ctx.now)

    def _awaited(self) -> str:
        """Say what this member waits for; empty if it need not."""
        ctx, pool = self._ctx, self.pool
        waited_s = ctx.now - self._busy_at
        if not pool.authors:
            return "a summary to solve the head from"
        if self.has_tuned and waited_s < CLOSING_S and (lacking := pool.lacking()):
            others = [peer for peer in lacking if peer != ctx.me]
            if others and all(map(self._is_here, others)):
                return f"{short(others[0])} to read its {ctx.manifest.traits.examples} with the tuned model"
        if waited_s >= PATIENCE_S:
            return ""
        if silent := [peer for peer in ctx.active_partners() if peer not in pool.entries]:
            return f"the summary of {short(silent[0])}"
        return "" if self._given.is_settled else "the summaries to be passed on"

    def activity(self) -> str:
        if self._then is not None:
            return self._doing
        return f"waiting for {awaited}" if (awaited := self._awaited()) else ""

    # -- the requests ----------------------------------------------------------------------------------

    def _ask(self, doing: str, request: Effect, then: Then) -> list[Effect]:
        self._doing, self._then = doing, then
        return [request]

    def _declare(self, **fields: Any) -> list[Effect]:
        self._own = replace(self._own, **fields)
        self._given = replace(self._given, is_settled=False)
        self._take_stock()
        return [Declare(self._own), SetTimer(TAG, 0.0)]

    def _declare_evaluation(self, model: Model, metrics: Metrics) -> list[Effect]:
        verdict = PeerEvaluation(model.name, metrics.loss, metrics.accuracy)
        if model.weights is None or self._own.tuned is None:
            return self._declare(verdict=verdict)
        return self._declare(tuned=replace(self._own.tuned, verdict=verdict))

    def _download(self, fetch: Fetch) -> list[Effect]:
        if self._blobs.is_fetching(fetch.blob):  # for the strategy
            return [SetTimer(TAG, POLL_S)]
        return self._ask("downloading the tuned weights", fetch, lambda _: [])

    def _summarise(self, weights: Piece | None) -> list[Effect]:
        def then(event: inputs.Summarised) -> list[Effect]:
            fields = {"examples": event.examples, "kind": self._ctx.manifest.traits.examples}
            return [Note("summarised", fields), *declare(event)]

        def declare(event: inputs.Summarised) -> list[Effect]:
            tuned = self._own.tuned
            if self._given.is_left_out:
                return []
            if weights is None:
                tuned = tuned and Tuned(tuned.weights, tuned.rank)
                fields = {"data": self._data, "examples": event.examples, "summary": event.summary}
                return self._declare(**fields, verdict=None, tuned=tuned)
            if event.summary is None:  # its examples have gone since
                return self._declare(examples=0, summary=None, verdict=None, tuned=None)
            return self._declare(tuned=tuned and replace(tuned, summary=event.summary))

        return self._ask("", Summarise(TAG, weights.blob if weights else None), then)

    def _solve(self, model: Model) -> list[Effect]:
        doing = self._solving(model)

        def on_solved(event: inputs.Solved) -> list[Effect]:
            if model.weights is None:
                self._fixed, self.refused = model.name, dict(event.refused)
                self.absent = event.absent
                self._take_stock()
            if self._held(model) is not None or not self.pool.authors:
                return []
            return self._ask(doing, Evaluate(TAG, (SOLVED,)), on_evaluated)

        def on_evaluated(event: inputs.Evaluated) -> list[Effect]:
            metrics = self._metrics_of(event)
            if not math.isfinite(metrics.loss):  # a verdict must be finite, and this one must lose
                metrics = Metrics(1e9, 0.0)
            return self._ask(doing, Publish(TAG, SOLVED, codec="f32"), partial(self._keep, model, metrics))

        weights = model.weights.blob if model.weights else None
        return self._ask(doing, Solve(TAG, model.summaries, SOLVED, weights), on_solved)

    def _solving(self, model: Model) -> str:
        return f"solving the head from {plural(len(model.summaries), 'member')}"

    def _metrics_of(self, event: inputs.Evaluated) -> Metrics:
        return metrics_of(event)

    def _steps_in(self, model: Model) -> int:
        proposal = self.pool.proposal
        return proposal.rank[1] if model.weights and proposal and proposal.rank else 0

    def _keep(self, model: Model, metrics: Metrics, event: inputs.Published) -> list[Effect]:
        work = self._steps_in(model)
        offer = Offer(event.blob, event.size_bytes, metrics.loss)
        self._measured[model.name] = Best(offer, metrics.accuracy, work, work)
        fields = {"members": len(self.pool.authors), "loss": metrics.loss, "accuracy": metrics.accuracy}
        return [Note("solved", fields)]

    # -- the result ------------------------------------------------------------------------------------

    @property
    def _result(self) -> Model:
        """The pool's result, or the base while the tuned weights are not to be had."""
        return self.pool.result if self._held(self.pool.result) else self.pool.base

    def record(self) -> list[Effect]:
        """Write the result into the node's record, and delete heads that have outdated summaries."""
        ctx, pool = self._ctx, self.pool
        model = self._result
        best = self._held(model)
        if best is None and pool.authors:
            return []
        if best is not None:
            verdicts = {peer: one for peer, one in pool.peer_metrics(model).items() if peer != ctx.me}
            overall = pool.overall(model) if len(pool.authors) > 1 else None
            own = self._own.summary.blob if self._own.summary else None
            solution = Solution(model.name, pool.base.name, len(pool.authors), own)
            best = replace(best, verdicts=verdicts, overall=overall, solution=solution)
        if best != ctx.result.best:
            ctx.result = replace(ctx.result, best=best, may_be_outdated=False)
        needed = (ctx.result.offer, self._own.tuned.weights if self._own.tuned else None)
        self._blobs.pin_for_result([one.blob for one in needed if one is not None])
        names = [one.name for one in (pool.base, pool.tuned) if one is not None]
        outdated = [self._measured.pop(name) for name in list(self._measured) if name not in names]
        return [drop for one in outdated for drop in self._blobs.drop(one.offer.blob)]

    def outcome(self) -> str:
        """Say which model is the result, and after fine-tuning why."""
        pool = self.pool
        examples = self._ctx.manifest.traits.examples
        solved = f"solved the head from the {examples} of {plural(len(pool.authors), 'member')}"
        tuned = pool.tuned
        if not self.has_tuned:
            return solved
        if self._result == tuned:
            return f"{solved}, on the fine-tuned model"
        if tuned is not None and not pool.lacking() and pool.result != tuned:
            return f"{solved}; fine-tuning did not improve on that, so it is left out"
        who = " and ".join(short(peer) for peer in pool.lacking()[:3] if peer != self._ctx.me) or "you"
        return f"{solved}; the fine-tuned model is left out until the others are online together with {who}"
