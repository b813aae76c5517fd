"""Early stopping for every strategy: stop at the target loss, or when the loss stops improving.

Only local evaluations count. If a peer claims the target, its weights are fetched and evaluated first.

Where members learn from each other's data, the overall score decides instead. Which weights all members then
end with is left to `ending/`.
"""

import math
from functools import partial
from statistics import median_low

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination.claims import TOLERANCE, claim_limit
from p2ptrain.coordination.contract import Context, Event, Learned, tested_on
from p2ptrain.coordination.different_data.meeting import RETURN_S
from p2ptrain.coordination.download_queue import OfferBackoff
from p2ptrain.coordination.offer_check import OfferCheck
from p2ptrain.coordination.result import goal_digest
from p2ptrain.protocol.effects import Adopt, Effect, Evaluate, Finish, Halt, Note, SendReport, SetTimer, Split
from p2ptrain.protocol.inputs import Evaluated, TimerFired, TrainerReady
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Offer, Report
from p2ptrain.protocol.types import PeerId, Seconds, short

TAG = "node:target"
MARK = b"\xc1stopping"
"""Prefixes checkpoint memory that includes the stopping state. Neither msgpack nor UTF-8 starts with 0xc1."""


IMPROVEMENT = 0.002
"""The smallest relative decrease in the loss that counts as an improvement (guess)."""

PATIENCE_STEPS, PATIENCE_REPORTS, PATIENCE_S = 2000, 8, 120.0
"""The steps, evaluations and seconds of training that must all pass without improvement before stopping.
The wait is also at least half the steps that it took to reach the best loss (guess)."""


class StoppingState(Struct):
    """The stopping state that is saved in checkpoints.

    goal: the digest of the goal for which this state is valid.
    best, step: the loss and step of the last improvement.
    reports: the number of evaluations since then.
    result, reason: the final report and the reason for stopping, once stopped.
    members: how many members' data `best` is of.
    company: the members with other data that were there when it stopped; none if it only trained alone.
    data: as `TrainerReady.own_data`. A run that has stopped goes on when that changes.
    sizes: the examples of the members in `company`.
    """

    goal: bytes = b""
    best: float = math.inf
    step: int = 0
    reports: int = 0
    result: Report | None = None
    reason: str = ""
    members: int = 1
    company: tuple[PeerId, ...] = ()
    data: str = ""
    sizes: dict[PeerId, int] = {}


def _is_on_its_way(ctx: Context) -> bool:
    """Return whether shared weights have yet to reach their tokens. One member cannot judge them."""
    return bool(ctx.count.planned) and ctx.manifest.has_history


def _has_just_stopped(ctx: Context, peer: PeerId) -> bool:
    """Return whether a member in reach has stopped with a common model, and has no result yet."""
    entry = ctx.reports.of(peer)
    if entry is None or not (ctx.trusts(peer) and ctx.membership.reachable(peer, ctx.now)):
        return False
    report = entry.report.message
    is_common = report.score is not None and report.score.has_stopped and report.score.loss is not None
    return is_common and (report.end.result is None if report.end else not report.finished)


class EarlyStopping:
    """Watches local and peer reports. Once `has_stopped` is set, the strategy gets no more events."""

    def __init__(self, manifest: Manifest, settings: object) -> None:
        self._target = manifest.target_loss
        # A user's own loop cannot be stopped, and would continue without its peers.
        self._stops_on_plateau = not (
            manifest.steps or manifest.is_attached or getattr(settings, "rounds", 0)
        )
        self._has_whole_offers = not manifest.by_columns and tested_on(settings) is Split.TEST
        self._record = StoppingState(goal_digest(manifest))
        self._last_report: Report | None = None
        self._check = OfferCheck()
        self._backoff = OfferBackoff()
        self.has_stopped = False
        self._knows_others_since: Seconds = math.inf

    # -- restarts ----------------------------------------------------------------------------------

    def memory(self, strategy_memory: bytes) -> bytes:
        """Return the strategy's memory, with the stopping state added if needed."""
        is_needed = self.has_stopped or self._record.reports > 0
        return (
            MARK + msgspec.msgpack.encode((self._record, strategy_memory)) if is_needed else strategy_memory
        )

    def resume(self, ready: TrainerReady) -> TrainerReady:
        """Restore the saved state unless the goal or the data changed. Return `ready` with the rest."""
        self._check = OfferCheck()
        self._record = StoppingState(self._record.goal, step=ready.step, data=ready.own_data)
        self.has_stopped = False
        self._knows_others_since = math.inf
        if not ready.memory.startswith(MARK):
            return ready
        record, rest = msgspec.msgpack.decode(ready.memory[len(MARK) :], type=tuple[StoppingState, bytes])
        if record.goal == self._record.goal and record.data in ("", ready.own_data):
            self._record = replace(record, data=ready.own_data)
        self.has_stopped = self._record.result is not None
        return replace(ready, memory=rest)

    def newcomers(self, ctx: Context) -> list[PeerId]:
        """Return the members with other data that were not there when this one stopped, or had less of it."""
        if not (self.has_stopped and ctx.manifest.learns_from_all):
            return []
        table = ctx.scores.saved.table
        grown = [
            peer for peer, size in self._record.sizes.items() if peer in table and table[peer].examples > size
        ]
        known = [ctx.me, *(peer for peer in self._record.company if peer not in grown)]
        return [peer for peer in ctx.membership.trainers if peer not in known]

    def reconsider(self, ctx: Context, step: int) -> None:
        """Train on after `resume`, if the result may lack a member's data."""
        if self.newcomers(ctx):
            self._record = StoppingState(self._record.goal, step=step, data=self._record.data)
            self.has_stopped = False

    def conclude(self, ctx: Context) -> list[Effect]:
        """Report the result of a stopped run, and finish."""
        result = self._record.result
        assert result is not None
        return [SendReport(replace(result, offer=ctx.held(result.offer))), Finish(self._record.reason)]

    @property
    def reason(self) -> str:
        """Why it has stopped; empty if it has not."""
        return self._record.reason if self.has_stopped else ""

    # -- the local loss ------------------------------------------------------------------------------

    def on_report(self, ctx: Context, report: Report) -> list[Effect]:
        """Check the strategy's latest report against the stopping rules."""
        before, self._last_report = self._last_report, report
        best = report.offer if self._has_whole_offers else None
        loss = report.loss if best is None else best.loss
        name, latest = "the loss", report.loss
        if ctx.scores.has_mixed or self._expects_partner(ctx):
            if (overall := self._overall(ctx)) is None:
                return []
            name, latest, loss = "the overall loss", overall, overall
        if self._target is not None and loss <= self._target:
            reason = self._target_reason(ctx, ctx.me, loss)
            return [Note("target_reached", {"loss": loss}), *self._stop(ctx, report, best, reason)]
        if (
            self._stops_on_plateau
            and not _is_on_its_way(ctx)
            and (before is None or before.step != report.step)
            and self._has_plateaued(ctx, replace(report, loss=latest))
        ):
            waited = f"{name} has not improved for {report.step - self._record.step:,} steps"
            goal = "tokens" if ctx.count.planned else "steps"
            aim = f"to continue, the founder can run `p2ptrain swarm set {goal}=N`"
            kept = (
                "kept the best common model" if ctx.scores.has_mixed else f"kept the result, loss {loss:.4g}"
            )
            return self._stop(ctx, report, best, f"{waited}; {kept}; {aim}")
        if self._is_awaited(ctx):
            return self._stop(ctx, report, best, "a member has stopped by the overall loss")
        return self._fetch_claim(ctx)

    @staticmethod
    def _target_reason(ctx: Context, author: PeerId, loss: float) -> str:
        """Other members may show this reason too, and an overall loss is only an estimate."""
        if ctx.scores.has_mixed:
            return "target reached by the overall loss"
        who = f"by {short(author)}" if ctx.expects_others() else "here"
        return f"target reached {who}: loss {loss:.4g}"

    def _expects_partner(self, ctx: Context) -> bool:
        """Return whether a member with other data trains, or may be restarting to train with this one."""
        if not (ctx.manifest.learns_from_all and ctx.expects_others()):
            return False
        self._knows_others_since = min(self._knows_others_since, ctx.now)
        may_return = ctx.now - self._knows_others_since < RETURN_S
        return may_return or any(map(ctx.is_working, ctx.scores.others))

    def _overall(self, ctx: Context) -> float | None:
        """Return the best overall loss; None while a partner has yet to score the model."""
        scores = ctx.scores.saved
        is_awaited = (ctx.is_working(peer) and scores.table[peer].loss is None for peer in ctx.scores.others)
        if scores.last is None or scores.best is None or (scores.last.members == 1 and any(is_awaited)):
            return None
        if scores.best.members != self._record.members:
            self._record.members, self._record.best = scores.best.members, math.inf
        return scores.best.loss

    def _is_awaited(self, ctx: Context) -> bool:
        """Return whether a partner has just stopped by the overall score, so that all should.

        The others would otherwise go on without its data. Its claimed loss could stop them anyway.
        """
        if not (ctx.scores.has_mixed and (self._stops_on_plateau or self._target is not None)):
            return False
        return any(_has_just_stopped(ctx, peer) for peer in ctx.scores.others)

    def _has_plateaued(self, ctx: Context, report: Report) -> bool:
        record, pacing = self._record, ctx.pacing
        record.reports += 1
        if report.loss + IMPROVEMENT * abs(report.loss) < record.best:
            record.best, record.step, record.reports = report.loss, report.step, 0
        waited = report.step - record.step
        patience = max(PATIENCE_STEPS, record.step / 2)
        if waited > patience / 4:  # a newcomer must wait as long as the older members do
            reports = (entry.report for entry in ctx.reports.entries())
            steps = [one.message.step - waited for one in reports if ctx.is_working(one.sender)]
            patience = max(patience, median_low(steps or [0]) / 2)
        waited_s: Seconds = waited * pacing.stats.step_s or math.inf  # pipeline steps are not timed
        stall = min(1.0, waited / patience, record.reports / PATIENCE_REPORTS, waited_s / PATIENCE_S)
        pacing.on_stall(stall)
        return stall == 1

    def _stop(self, ctx: Context, report: Report, best: Offer | None, reason: str) -> list[Effect]:
        if best is not None and best.loss != report.loss:
            report = replace(report, loss=best.loss, accuracy=None)
        self._record.result, self._record.reason = report, reason
        partners = ctx.scores.others if ctx.scores.has_mixed else []
        self._record.company = tuple(
            peer for peer in partners if ctx.membership.reachable(peer, ctx.now) or ctx.has_finished(peer)
        )
        self._record.sizes = {peer: ctx.scores.saved.table[peer].examples for peer in self._record.company}
        self.has_stopped = True
        return [Halt(), *([Adopt("back", best.blob)] if best else []), *self.conclude(ctx)]

    # -- a peer that claims the target ---------------------------------------------------------------

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        """Handle an event that is meant for the strategy. Only needed if there is a target loss."""
        if self.has_stopped:
            return []
        if isinstance(event, Learned) or event == TimerFired(TAG):
            return self._fetch_claim(ctx)
        return self._check.handle(event) or []

    def _fetch_claim(self, ctx: Context) -> list[Effect]:
        target = self._target
        if target is None or ctx.reports.best_rank[0] > target or not self._has_whole_offers:
            return []
        if ctx.manifest.learns_from_all:  # a claim is about its author's data
            return []
        reached = [
            (signed.sender, offer)
            for signed, offer in ctx.reports.ranked(ctx.now, math.inf, ctx.me)
            if offer.loss <= target
            and ctx.trusts(signed.sender)
            and self._backoff.may_try(offer.blob, ctx.now)
        ]
        if not reached or self._check.is_busy or ctx.paused:
            return []
        author, offer = ctx.rng.choice(reached)  # not the best claim, which liars would always win
        evaluate = Evaluate(TAG + offer.blob, (offer.blob,))
        return self._check.begin(ctx, author, offer, evaluate, partial(self._on_checked, ctx, author, offer))

    def _on_checked(
        self, ctx: Context, author: PeerId, offer: Offer, event: Evaluated | None
    ) -> list[Effect]:
        if event is None:
            return [SetTimer(TAG, self._backoff.on_lost(offer.blob, ctx.now))]
        if not self._is_at_target(event):
            return [*self._reject(ctx, author, offer, event), *self._fetch_claim(ctx)]
        return self._take(ctx, author, offer, event)

    def _is_at_target(self, event: Evaluated) -> bool:
        assert self._target is not None
        return event.losses[0] <= self._target + TOLERANCE * abs(self._target)

    def _is_true(self, offer: Offer, event: Evaluated) -> bool:
        return event.losses[0] <= claim_limit(offer.loss, TOLERANCE, event.errors[0])

    def _reject(self, ctx: Context, author: PeerId, offer: Offer, event: Evaluated) -> list[Effect]:
        self._backoff.on_lie(offer.blob)
        return [] if self._is_true(offer, event) else ctx.refute(author, offer, event.losses[0])

    def _take(self, ctx: Context, author: PeerId, offer: Offer, event: Evaluated) -> list[Effect]:
        """Stop with a peer's weights, which have the target's loss here."""
        loss = event.losses[0]
        last, best = self._last_report or Report(0, 0, loss), replace(offer, loss=loss)
        notes: list[Effect] = [Note("adopted", {"from": short(author), "loss": loss, "step": last.step})]
        own = last.offer.loss if last.offer else math.inf
        if ctx.manifest.has_comparable_losses:
            # A lower figure than the author's would change the order of the claims for others.
            best = replace(offer, loss=min(max(loss, offer.loss), own))
        elif last.offer is not None and own < loss:
            best, notes = last.offer, []
        accuracy = event.accuracies[0] if math.isfinite(event.accuracies[0]) else None
        report = replace(last, loss=best.loss if notes else loss, accuracy=accuracy, offer=best)
        return [*notes, *self._stop(ctx, report, best, self._target_reason(ctx, author, loss))]
