"""Evaluates the best weights of members with other data, so that each knows the true score of its result.

A member downloads the weights that a partner offers, evaluates them on its own held-out data, and puts the
*verdict* into its reports. Nobody waits for a verdict, so a member may leave some out.

The strategy does not notice these downloads. They take none of its places, and are not timed as its own.
"""

import math

from p2ptrain.coordination.comparison import metrics_of
from p2ptrain.coordination.contract import fetch_s
from p2ptrain.node.ending.contract import Parts
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import Effect, Evaluate, Fetch, SendReport
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, LearnFailed
from p2ptrain.protocol.limits import MIB
from p2ptrain.protocol.messages import VERDICTS_MAX, Offer, PeerEvaluation, Report, weights_name
from p2ptrain.protocol.rate_limit import TokenBucket
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, remember

EVALUATION_TAG = "node:verdict"

BYTES_PER_S, BYTES_AT_ONCE = 2000.0, 32 * MIB
"""Downloads during a run take under 0.2 GB a day, and none is of a large model."""

TIME_SHARE = 0.01
"""The share of the time that these evaluations take during a run."""

PARTNERS_MAX = VERDICTS_MAX - 1
"""One verdict is on the member's own best weights."""


class PeerEvaluator:
    """One member's verdicts on the weights that others offer. It checks one offer at a time."""

    def __init__(self, parts: Parts) -> None:
        self._ctx = parts.ctx
        self._run = parts.run
        self._blobs = parts.blobs
        self._requests = parts.requests
        self._requests.expect(EVALUATION_TAG, self._on_evaluated)
        self._given: dict[PeerId, PeerEvaluation] = {}
        self._tried: dict[PeerId, BlobId] = {}
        self._bytes = TokenBucket(BYTES_PER_S, BYTES_AT_ONCE)
        self._rests_until: Seconds = -math.inf
        self._author: PeerId | None = None
        self._borrowed: BlobId | None = None

    @property
    def given(self) -> tuple[PeerEvaluation, ...]:
        return tuple(self._given.values())

    def cancel(self) -> None:
        """Give up the check in progress, because the trainer is gone."""
        if self._author is not None:
            del self._tried[self._author]
        self._author = self._borrowed = None

    def leave_to_strategy(self, blob: BlobId) -> None:
        """Keep weights after their verdict, because the strategy has asked for them too."""
        if blob == self._borrowed:
            self._borrowed = None

    def go_on(self) -> list[Effect]:
        """Begin to check the next offer that has no verdict."""
        ctx = self._ctx
        best = ctx.result.best
        if self._author is not None or ctx.paused or best is None:
            return []
        report = self._run.report
        is_settling = report is not None and report.finished and self._run.state is not State.FINISHED
        if is_settling or not (self._run.has_trainer and ctx.scores.has_mixed):
            return []
        for peer in ctx.scores.others[:PARTNERS_MAX]:
            entry = ctx.reports.of(peer)
            report = entry.report.message if entry else None
            if report is None or (offer := report.offer) is None:
                continue
            if offer.blob in (self._tried.get(peer), best.offer.blob) or not self._is_due(report):
                continue
            if effects := self._begin(peer, offer):
                self._author = peer
                remember(self._tried, peer, offer.blob, PARTNERS_MAX)
                self._run.lifetime.used_at = ctx.now
                return effects
        return []

    def _is_due(self, report: Report) -> bool:
        has_trained_alone = report.score is None or report.score.loss is None
        return not has_trained_alone and (report.finished or self._ctx.now >= self._rests_until)

    def _begin(self, peer: PeerId, offer: Offer) -> list[Effect]:
        ctx = self._ctx
        if ctx.holds(offer.blob):
            return [Evaluate(EVALUATION_TAG, (offer.blob,))]
        fetch = Fetch(offer.blob, offer.size_bytes, (peer,), fetch_s(offer.size_bytes))
        is_possible = ctx.membership.reachable(peer, ctx.now) and not self._blobs.refusal(fetch)
        if not is_possible or self._blobs.is_fetching(offer.blob) or not self._pays_for(offer):
            return []
        self._borrowed = offer.blob
        return self._requests.download(fetch, self._on_fetched)

    def _pays_for(self, offer: Offer) -> bool:
        """Book a download if there is traffic for it."""
        ctx = self._ctx
        return not ctx.pacing.budget.is_tight() and self._bytes.take(ctx.now, offer.size_bytes)

    def _on_fetched(self, event: Fetched | FetchFailed) -> list[Effect]:
        if isinstance(event, FetchFailed):  # its author may have better weights by now
            return self._end(None)
        return [Evaluate(EVALUATION_TAG, (event.blob,))]

    def _on_evaluated(self, event: Evaluated | LearnFailed) -> list[Effect]:
        if not isinstance(event, Evaluated):
            return [*self._end(None), *self.go_on()]
        self._run.must_announce = True
        report = [SendReport(self._run.report)] if self._run.report else []
        return [*self._end(event), *report, *self.go_on()]

    def _end(self, event: Evaluated | None) -> list[Effect]:
        """End the check. None means that the weights could not be downloaded or evaluated."""
        author, borrowed = self._author, self._borrowed
        self._author = self._borrowed = None
        if author is not None and event is not None and math.isfinite(event.losses[0]):
            metrics = metrics_of(event)
            verdict = PeerEvaluation(weights_name(self._tried[author]), metrics.loss, metrics.accuracy)
            remember(self._given, author, verdict, PARTNERS_MAX)
            self._rests_until = self._ctx.now + event.seconds / TIME_SHARE
        return self._blobs.drop(borrowed) if borrowed else []
