"""A client's part of a round: download and check the global weights, train, and publish the delta."""

import math
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination.bookkeeping import RequestTags, copy_to, offer_of, offered
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.deadlines import WorkLimit
from p2ptrain.coordination.deltas import compute_delta
from p2ptrain.coordination.different_data.anchor import Anchor
from p2ptrain.coordination.different_data.keeping_step import steps_between_exchanges
from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.coordination.error_feedback import ErrorFeedback
from p2ptrain.coordination.pacing import STEPS_MAX
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import (
    Accuse,
    Adopt,
    Combine,
    Effect,
    Evaluate,
    Guide,
    Halt,
    Note,
    OptimizerState,
)
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, Published, TimerFired, Trained
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ranges, Ref, Slot, short
from p2ptrain.strategies.federated import forwarding as federated_forwarding
from p2ptrain.strategies.federated import sizing
from p2ptrain.strategies.federated.aggregator import LIMIT_NON_IID, MIX, SLACK_NON_IID, loss_limit
from p2ptrain.strategies.federated.protocol import Algorithm, Config, Forwarding, Task, Update

DELTA = Slot(Ref("way"))
CONTROL = Slot(Ref("control"))
FRESH = Slot(Ref("fresh"))
SHIFT = Slot(Ref("shift"))
START = Slot(Ref("start"))

_JUMP_MAX = 4.0
"""A round moves the global weights by at most this multiple of a member's longest delta (guess)."""


class Phase(StrEnum):
    WAIT = "waiting for the coordinator"
    FETCH = "fetching the global weights"
    CHECK = "checking the global weights"
    TRAIN = "training"
    HALT = "stopping for a newer round"
    SUBMIT = "evaluating and publishing the update"
    ALONE = "training alone"
    END = "evaluating the result"
    DONE = "done"


PHASES: dict[tuple[Phase, str], Phase] = {
    (Phase.WAIT, "task received"): Phase.FETCH,
    (Phase.FETCH, "task received"): Phase.FETCH,
    (Phase.CHECK, "task received"): Phase.FETCH,
    (Phase.SUBMIT, "task received"): Phase.FETCH,
    (Phase.TRAIN, "task received"): Phase.HALT,
    (Phase.ALONE, "task received"): Phase.HALT,
    (Phase.HALT, "stopped"): Phase.FETCH,
    (Phase.FETCH, "weights downloaded"): Phase.CHECK,
    (Phase.FETCH, "download failed"): Phase.WAIT,
    (Phase.CHECK, "weights accepted"): Phase.TRAIN,
    (Phase.CHECK, "final weights accepted"): Phase.END,
    (Phase.CHECK, "weights rejected"): Phase.WAIT,
    (Phase.CHECK, "no steps are left"): Phase.WAIT,
    (Phase.TRAIN, "steps taken"): Phase.SUBMIT,
    (Phase.TRAIN, "failed"): Phase.WAIT,
    (Phase.SUBMIT, "delta published"): Phase.WAIT,
    (Phase.SUBMIT, "failed"): Phase.WAIT,
    (Phase.WAIT, "no coordinator available"): Phase.ALONE,
    (Phase.ALONE, "steps taken"): Phase.END,
    (Phase.WAIT, "no final weights"): Phase.END,
    (Phase.END, "evaluated"): Phase.DONE,
}


class ClientJob(Struct, frozen=True):
    """A client's work for one round.

    author: the coordinator, which holds the weights and is accountable for them.
    is_last: the weights are the final result and are not trained further.
    """

    author: PeerId
    task: Task
    is_last: bool


class Submission(Struct, frozen=True):
    """The outcome of a job that started from `base`. The update's term and step are set when it is sent."""

    base: BlobId
    update: Update

    def is_for(self, job: ClientJob) -> bool:
        return (self.update.round, self.base) == (job.task.round, job.task.blob)


class FederatedClient:
    """Runs one job at a time. The strategy owns the download queue and forwards its results.

    body: the shared ranges; empty means all.
    statistics: the shared ranges that are not trained.
    adopted: the last global weights that passed the check.
    submission: the outcome of the last job.
    longest: the length of this member's longest delta, if the swarm learns from all members' data.
    """

    def __init__(self, config: Config, downloads: DownloadQueue[object]) -> None:
        self._config, self._downloads = config, downloads
        self.round_steps = config.round_steps
        self._feedback = ErrorFeedback("way-residual")
        self.body: Ranges = ()
        self.statistics: Ranges = ()
        self.phase = Phase.WAIT
        self.own = Progress()
        self.job: ClientJob | None = None
        self.submission: Submission | None = None
        self._kept: Submission | None = None
        self.adopted: BlobId | None = None
        self._tag = RequestTags()
        self._since = (0, 0)
        self._limit = WorkLimit()
        self._start: Ref = OWN
        self._train_loss = 0.0
        self._control: BlobId | None = None
        self._has_shift = False
        self._counted = self._fresh = 0
        self.longest = 0.0
        self._adopted_round = 0
        self._anchor = Anchor()
        self._partner_rounds = 0
        self._follower = federated_forwarding.Follower()

    def _advance(self, cause: str) -> None:
        self.phase = PHASES[self.phase, cause]

    # -- starting a job ----------------------------------------------------------------------------

    def start_job(self, ctx: Context, job: ClientJob) -> list[Effect]:
        """Start a job. Work already running from the same weights continues."""
        before, busy = self.job, self.phase not in (Phase.WAIT, Phase.ALONE)
        if busy and before is not None and before.author == job.author and before.task.round > job.task.round:
            return []  # a delayed message
        self.job = job
        busy = busy and self.phase is not Phase.HALT
        if busy and before is not None and before.task.blob == job.task.blob and not job.is_last:
            return self._limit.allow(ctx.now, job.task.deadline_s) if self.phase is Phase.TRAIN else []
        if self.phase in (Phase.TRAIN, Phase.ALONE):
            self._advance("task received")
            return [Halt()]
        if self.phase is Phase.HALT:
            return []
        self._advance("task received")
        return self._begin(ctx, job)

    def _begin(self, ctx: Context, job: ClientJob) -> list[Effect]:
        self._tag.advance()
        control = offered(job.task.control, job.task.control_bytes) if self._config.has_control else None
        self._control = control.blob if control else None
        effects = self._follower.begin(ctx, job.author, job.task) or self._download(ctx, job)
        return effects + (self._downloads.add(ctx, job.author, control, job) if control else [])

    def _download(self, ctx: Context, job: ClientJob) -> list[Effect]:
        assert self._follower.source is not None
        return self._downloads.add(ctx, self._follower.source, offer_of(job.task), job)

    def _bypass_forwarder(self, ctx: Context, job: ClientJob) -> list[Effect]:
        self._follower.source = job.author
        return self._download(ctx, job)

    def on_forwarding(self, ctx: Context, sender: PeerId, forwarding: Forwarding) -> list[Effect]:
        job = self.job if self.phase is Phase.FETCH else None
        has_come = self._follower.on_forwarding(sender, forwarding, job.task if job else None)
        return self._download(ctx, job) if job and has_come else []

    def on_fetched(self, ctx: Context) -> list[Effect]:
        job = self.job
        if self.phase is not Phase.FETCH or job is None or not ctx.holds(job.task.blob):
            return []
        if self._control is not None and not ctx.holds(self._control):
            return []
        self._advance("weights downloaded")
        return [*federated_forwarding.announce(ctx, job.task), *self._check(ctx, job)]

    def review(self, ctx: Context) -> list[Effect]:
        """Check that the blobs that the job needs are still being downloaded."""
        job = self.job
        if self.phase is not Phase.FETCH or job is None or self._follower.source is None:
            return []
        for blob in filter(None, (self._control, job.task.blob)):
            if not (ctx.holds(blob) or self._downloads.wants(blob)):
                return self.on_lost(ctx, blob)
        return self.on_fetched(ctx)

    def on_lost(self, ctx: Context, blob: BlobId) -> list[Effect]:
        """Handle a download that failed despite retries."""
        job = self.job
        if self.phase is not Phase.FETCH or job is None:
            return []
        if blob == self._control:
            self._control = None
            return self.on_fetched(ctx)
        if blob != job.task.blob:
            return []
        if job.task.forwarder is not None and self._follower.source != job.author:
            return self._bypass_forwarder(ctx, job)
        return self._abandon(ctx, "download failed")

    def _check(self, ctx: Context, job: ClientJob) -> list[Effect]:
        """Evaluate the new and previous global weights, and the effect of the control variate if any."""
        tag, new = self._tag("check"), job.task.blob
        before = self.adopted if self.adopted is not None and ctx.holds(self.adopted) else OWN
        evaluate = Evaluate(tag, (before, new), examples_max=self._config.examples, ranges=self.body)
        if self._control is None:
            return [evaluate]
        ahead = Combine(tag, MIX, ((1.0, new), (float(self.round_steps), self._control)))
        return [ahead, replace(evaluate, refs=(before, new, MIX))]

    def _on_checked(self, ctx: Context, job: ClientJob, event: Evaluated) -> list[Effect]:
        before, new, *ahead = event.losses
        is_own = job.author == ctx.me and math.isfinite(new)  # already checked as coordinator
        if not (is_own or self._is_plausible(ctx, job, event)):
            self._advance("weights rejected")
            self.submission = None
            note = Note("refused", {"peer": short(job.author), "loss": before, "global": new})
            detail = f"global weights of loss {new:.4g}, before {before:.4g}"
            return [note, Accuse(job.author, Offence.FALSE_CLAIM, detail)] if job.author != ctx.me else [note]
        if not (ahead and ahead[0] <= LIMIT_NON_IID * abs(new) + SLACK_NON_IID):
            self._control = None
        self.adopted = job.task.blob
        if job.task.round != self._adopted_round + 1:
            self._anchor.drop()
        self._adopted_round = job.task.round
        if not job.is_last:
            has_partner = any(map(ctx.can_take_part, ctx.scores.others))
            self._partner_rounds = self._partner_rounds + 1 if has_partner else 0
        adopt = self._adopt(ctx, self.adopted)
        if job.is_last:
            self._advance("final weights accepted")
            return [adopt, *self._evaluate_result(self.adopted)]
        if self.own.is_done(ctx):
            return self._abandon(ctx, "no steps are left")
        self._advance("weights accepted")
        due = self.own.is_due_in(ctx, self._config.report_s) or self._partner_rounds == 2
        evaluation: list[Effect] = self._evaluate_result(self.adopted) if due else []
        if ctx.has_partners_with_other_data and not due:
            evaluation = self.own.report()  # partners keep step by the reports
        return [adopt, *evaluation, *self._train(ctx, job)]

    def _adopt(self, ctx: Context, weights: BlobId) -> Adopt:
        """A node's own momentum is reset, unless it serves a gain or replaces the outer one."""
        keeps, lr_scale = (ctx.pacing.gain or 1) > 1, None
        if self._config.follows_size:
            nodes = 1 + len(ctx.active_partners())
            keeps, lr_scale = nodes == 1, self.own.lr_scale * sizing.rate_factor(nodes)
        state = OptimizerState.KEEP if keeps else OptimizerState.RESET
        return Adopt(self._tag("adopt"), weights, state, lr_scale, self.body)

    def _is_plausible(self, ctx: Context, job: ClientJob, event: Evaluated) -> bool:
        """Return whether an honest coordinator could have sent the new global weights.

        Others' data can raise the loss here by any amount, so such weights must also have moved further than
        training explains. A member that has just come has nothing to compare that with.
        """
        before, new = event.losses[:2]
        if not ctx.manifest.learns_from_all:
            return new <= loss_limit(ctx, self.own.step, before, event.errors[1])
        if not (self.longest and self._adopted_round):
            return math.isfinite(new)
        rounds = max(1, job.task.round - self._adopted_round)
        is_near = event.distances[1] <= _JUMP_MAX * self.longest * rounds
        return math.isfinite(new) and (is_near or new <= LIMIT_NON_IID * abs(before) + SLACK_NON_IID)

    def has_submission(self, ctx: Context, job: ClientJob) -> bool:
        """Return whether this job's delta is still stored, and make it the current submission again."""
        kept = self._kept
        if kept is None or not kept.is_for(job):
            return False
        self.submission = kept
        return kept.update.blob is not None and ctx.holds(kept.update.blob)

    def skip(self, ctx: Context, job: ClientJob) -> None:
        """Submit an empty update for a job. A repeated one keeps its number."""
        last = self.submission
        if last is None or last.update.blob is not None or not last.is_for(job):
            update = Update(0, job.task.round, ctx.rng.getrandbits(48) + 1, 0)
            self.submission = Submission(job.task.blob, update)

    # -- training ----------------------------------------------------------------------------------

    def _train(self, ctx: Context, job: ClientJob) -> list[Effect]:
        self._since = self.own.step, self.own.samples
        self._limit.began = ctx.now
        effects: list[Effect] = []
        guide, self._start = None, job.task.blob
        if self.body:
            self._start = START
            effects.append(copy_to(self._tag("begin"), START, OWN))
        if self._config.algorithm is Algorithm.FEDPROX:
            guide = Guide(towards=self._start, pull=self._config.pull)
        self._has_shift = self._control is not None
        if self._control is not None:
            effects += self._sync_control(job.task.counted)
            terms: tuple[tuple[float, Ref], ...] = ((1.0, self._control), (-1.0, CONTROL))
            terms = terms if self._counted else terms[:1]
            effects.append(Combine(self._tag("shift"), SHIFT, terms))
            guide = Guide(shift=SHIFT)
        effects += self._limit.allow(ctx.now, job.task.deadline_s)
        scales = self._config.scale_lr and self._config.is_plain and not self._config.follows_size
        steps = min(job.task.steps, STEPS_MAX) or self.round_steps
        if ctx.manifest.learns_from_all and self._config.is_plain:
            effects += self._anchor.pull(ctx, self.own.step)
            if not (self._config.round_steps or ctx.manifest.is_attached):
                steps = steps_between_exchanges(ctx, self.own.step, steps)
        train = self.own.train_together(ctx, steps, scales=scales)
        return [*effects, replace(train, round=job.task.round, guide=guide)]

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        job, tag = self.job, self._tag
        match event, self.phase:
            case Trained(), _:
                self.own.update(event)
                return self._on_trained(ctx, event)
            case TimerFired(key=WorkLimit.TIMER), Phase.TRAIN:
                return [Halt()]
            case TimerFired(key=federated_forwarding.Follower.TIMER), Phase.FETCH if job:
                return self._bypass_forwarder(ctx, job) if self._follower.source is None else []
            case LearnFailed(tag="train"), Phase.TRAIN:
                return self._abandon(ctx, "failed")
            case LearnFailed(tag="train"), Phase.HALT:
                return self._on_stopped(ctx)
            case Evaluated(), Phase.CHECK if event.tag == tag("check") and job:
                return self._on_checked(ctx, job, event)
            case LearnFailed(), Phase.CHECK if event.tag == tag("check"):
                return self._abandon(ctx, "weights rejected")
            case Evaluated(), Phase.SUBMIT if event.tag == tag("local") and job:
                return self._on_local(ctx, job, event)
            case Published(), Phase.SUBMIT if event.tag == tag("way"):
                return self._on_published(ctx, event)
            case LearnFailed(), Phase.SUBMIT if event.tag in (tag("way"), tag("local")):
                return self._abandon(ctx, "failed")
            case Evaluated(), _ if event.tag == tag("own"):
                return self._on_evaluated(ctx, event)
            case LearnFailed(), Phase.END if event.tag == tag("own"):
                self._advance("evaluated")
        return []

    def _on_trained(self, ctx: Context, event: Trained) -> list[Effect]:
        if self.phase is Phase.HALT:
            return self._on_stopped(ctx)
        if self.phase is Phase.ALONE:
            self._advance("steps taken")
            return self._evaluate_result(OWN)
        if self.phase is not Phase.TRAIN:
            return []
        self._advance("steps taken")
        self._train_loss = event.loss if abs(event.loss) <= limits.ABSOLUTE_NUMBER_MAX else 0.0
        delta = compute_delta(self._tag("way"), DELTA, self._start, OWN, self.statistics, self.body)
        origin = self._start if ctx.manifest.learns_from_all else None
        return [
            *delta,
            Evaluate(self._tag("local"), (OWN,), examples_max=self._config.examples, origin=origin),
        ]

    def _on_stopped(self, ctx: Context) -> list[Effect]:
        self._advance("stopped")
        assert self.job is not None
        return self._begin(ctx, self.job)

    def _on_local(self, ctx: Context, job: ClientJob, event: Evaluated) -> list[Effect]:
        steps = self.own.step - self._since[0]
        loss = event.losses[0]
        if steps <= 0 or not math.isfinite(loss):
            return [*(self._recover(job) if steps > 0 else []), *self._abandon(ctx, "failed")]
        if ctx.manifest.learns_from_all:
            self.longest = max(self.longest, event.distances[0])
        number, samples = ctx.rng.getrandbits(48) + 1, max(1, self.own.samples - self._since[1])
        # The base stands in for the delta's blob until that is published.
        update = Update(
            0, job.task.round, number, 0, job.task.blob, 1, steps, samples, loss, self._train_loss
        )
        self.submission = Submission(job.task.blob, update)
        written = self._feedback.publish(self._tag("way"), DELTA, ctx.pacing.difference_codec, self.body)
        return [*self._update_control(steps), *written]

    def _update_control(self, steps: int) -> list[Effect]:
        """Compute the local control variate: the delta per step, minus the correction applied."""
        if not self._config.has_control or self.submission is None:
            return []
        self._fresh = self.submission.update.number
        terms = ((1 / steps, DELTA), (-1.0, SHIFT)) if self._has_shift else ((1 / steps, DELTA),)
        return [Combine(self._tag("control"), FRESH, terms)]

    def _sync_control(self, counted: int) -> list[Effect]:
        """Use the control variate that the coordinator counted, since it may have rejected a later one."""
        if counted == self._counted:
            return []
        self._counted = counted if counted == self._fresh else 0
        return [copy_to(self._tag("control"), CONTROL, FRESH)] if self._counted else []

    def _on_published(self, ctx: Context, event: Published) -> list[Effect]:
        if ctx.pacing.gain is not None:
            ctx.pacing.on_merged(ctx.now, event.size_bytes)
        self._advance("delta published")
        if self.submission is not None and self.submission.update.blob is not None:
            update = replace(self.submission.update, blob=event.blob, size_bytes=event.size_bytes)
            self.submission = self._kept = replace(self.submission, update=update)
        return self._feedback.on_published(event.blob, self.body)

    def _recover(self, job: ClientJob) -> list[Effect]:
        """Roll back to the global weights after divergence, at half the learning rate."""
        note = self.own.diverge()
        if self.adopted != job.task.blob:
            return [note]
        return [note, Adopt(self._tag("back"), self._start, OptimizerState.RESET, self.own.lr_scale)]

    def _abandon(self, ctx: Context, cause: str) -> list[Effect]:
        """End the job with an empty update, so that the coordinator stops waiting."""
        self._advance(cause)
        if self.job is not None:
            self.skip(ctx, self.job)
        return []

    # -- finishing ---------------------------------------------------------------------------------

    def train_alone(self, ctx: Context) -> list[Effect]:
        """Take all remaining steps, because no peer can coordinate and this node cannot publish."""
        self._advance("no coordinator available")
        self._tag.advance()
        return [self.own.train(ctx, max(1, self.own.steps_left(ctx, self.round_steps)))]

    def conclude(self, ctx: Context) -> list[Effect]:
        """Finish with the last good global weights, or else with the local ones.

        A personal head always keeps the local body, with which it was trained last.
        """
        self._advance("no final weights")
        self._tag.advance()
        if self.body or self.adopted is None or not ctx.holds(self.adopted):
            return self._evaluate_result(OWN)
        return [Adopt(self._tag("adopt"), self.adopted), *self._evaluate_result(self.adopted)]

    def _evaluate_result(self, ref: Ref) -> list[Effect]:
        return [Evaluate(self._tag("own"), (ref,), ranges=self.body)]

    def _on_evaluated(self, ctx: Context, event: Evaluated) -> list[Effect]:
        """Report the local loss of the global weights, and offer the best of them."""
        best, job = self.own.keep.offer, self.job
        good = self.own.measure(event) and (best is None or self.own.loss < best.loss)
        is_held = job is not None and job.task.blob == self.adopted and ctx.holds(job.task.blob)
        if self._partner_rounds > 1:  # the first round's weights are from before they met
            ctx.scores.record(ctx.now, self.own.loss, self.own.accuracy)
        if ctx.scores.has_mixed:
            is_common = self._partner_rounds > 1 and math.isfinite(self.own.loss) and is_held
            good = is_common and ctx.scores.take_if_best(is_result=self.phase is Phase.END)
        if good and job is not None and is_held:
            offer = Offer(job.task.blob, job.task.size_bytes, self.own.loss, self.own.lr_scale)
            self.own.keep.offer = offer
        if self.phase is Phase.END:
            self._advance("evaluated")
        return self.own.report()
