"""Does what one member owes to a combined adapter: it trains on its chats, and gives a summary of that.

A *local round* is one stretch of training, which begins with the combined adapter and ends in a new summary.
A member takes one if its chats are new, if the founder has asked for more steps, or to *repair* its answers
when the others' summaries have spoilt them. It gives its evaluation of the combined adapter only when it
wants no further round. So once all members in reach have given theirs, nothing is about to change.
"""

import math
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from p2ptrain.coordination import chat_steps
from p2ptrain.coordination.chat_steps import Unseen
from p2ptrain.coordination.comparison import Metrics
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.outer import RunView
from p2ptrain.membership.blob_index import BlobIndex
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import (
    Adopt,
    Effect,
    Evaluate,
    Note,
    OptimizerState,
    SendReport,
    Solve,
    Split,
    Summarise,
    Train,
)
from p2ptrain.protocol.messages import Report
from p2ptrain.protocol.summaries import Learnt, LocalRound
from p2ptrain.protocol.types import OWN, SOLVED, PeerId, plural, short
from p2ptrain.strategies.summaries.keeper import CLOSING_S, PATIENCE_S, TAG, HeadKeeper
from p2ptrain.strategies.summaries.pool import Model

SLICE_MIN, SLICE_MAX = 10, 100
"""The steps between two looks at the answers; in between, half a pass."""

GLANCE, GLANCE_RIGHT = 16, 0.85
"""All chats are evaluated only if so many of them are nearly right."""

LAST_RATE = 0.1
"""The learning rate falls to this share at a local round's limit."""

Work = Callable[[], list[Effect]]


class AdapterKeeper(HeadKeeper):
    """One member's part. Its entry holds the local round under way, so a restart goes on with that."""

    def __init__(self, ctx: Context, blobs: BlobIndex, run: RunView) -> None:
        super().__init__(ctx, blobs)
        self._run = run
        self._ready = inputs.TrainerReady(0, 0, 0, 0)
        self._has_weights = False
        self._caution = 1.0
        self._latest: tuple[int, Metrics] | None = None

    def begin(self, ready: inputs.TrainerReady) -> None:
        super().begin(ready)
        self._ready = ready
        self._has_weights = False
        self._latest = None

    @property
    def is_memorised(self) -> bool:
        return self._ready.is_memorised

    @property
    def goal(self) -> int:
        """The step at which this member stops at the latest; 0 while that is not known."""
        local_round = self._own.local_round
        return self._ctx.manifest.steps or (local_round.until if local_round else 0)

    @property
    def is_learning(self) -> bool:
        return self._own.local_round is not None

    # -- what is missing -------------------------------------------------------------------------------

    def _next(self) -> Work | None:
        pool, local_round = self.pool, self._own.local_round
        if local_round is not None and local_round.data == self._data and self._knows_weights_of(local_round):
            return partial(self._learn, local_round)
        if self._fixed != pool.base.name or (pool.authors and self._held(pool.base) is None):
            return partial(self._solve, pool.base)
        if wanted := self._wanted():
            return None if self._teacher(wanted) else partial(self._begin_round, wanted)
        return self._scoring(pool.base) if pool.authors else None

    def _knows_weights_of(self, local_round: LocalRound) -> bool:
        """Return whether the trainer has the local round's weights. A power cut may have taken it back."""
        return self._has_weights or self._ready.step > local_round.began

    def _wanted(self) -> LocalRound | None:
        own, step, goal = self._own, self._run.step, self._ctx.manifest.steps
        if self._given.is_left_out:
            return None
        if own.local_round is not None and own.local_round.data == self._data:  # it has lost its weights
            return replace(
                own.local_round, began=step, until=step + own.local_round.until - own.local_round.began
            )
        if own.data != self._data or own.learnt is None or own.local_round is not None or step < goal:
            return LocalRound(self._data, step, step + self._steps_max)
        best, learnt, members = self._held(self.pool.base), own.learnt, len(self.pool.authors)
        repairs = learnt.repairs if learnt.members == members else 0
        is_spoilt = best is not None and (best.accuracy or 0.0) < learnt.answers - chat_steps.FORGOTTEN
        if goal or not (self.is_memorised and is_spoilt) or repairs >= chat_steps.REPAIRS_MAX:
            return None
        # A repair costs the others some answers, and one that is away cannot win them back.
        are_here = all(map(self._ctx.is_available, self.pool.authors))
        if repairs and learnt.beside == self._others_name and not are_here:
            return None
        return LocalRound(self._data, step, step + self._steps_max // 2, repairs + 1)

    @property
    def _others_name(self) -> bytes:
        own = self._own.summary
        return Model(tuple(one for one in self.pool.base.summaries if not own or one != own.blob)).name

    @property
    def _steps_max(self) -> int:
        plan = self._ctx.manifest.plan
        wanted = chat_steps.steps_max(self._ready.epoch_steps, is_memorised=self.is_memorised)
        return min(wanted, math.ceil(chat_steps.SECONDS_MAX / plan.step_s)) if plan else wanted

    def _teacher(self, wanted: LocalRound) -> str:
        """Say whose work a local round should begin with, but is not here yet; empty if it can begin."""
        waited_s = self._ctx.now - self._busy_at
        if not self._given.is_settled and waited_s < PATIENCE_S:
            return "the others' adapters"
        learning = [peer for peer in self._ctx.trusted_partners() if self._is_in_round(peer)]
        if wanted.repair and learning and waited_s < CLOSING_S:
            return f"{short(learning[0])} to learn its chats"
        return ""

    def _is_in_round(self, peer: PeerId) -> bool:
        return peer in self.pool.entries and self.pool.entries[peer].local_round is not None

    def _awaited(self) -> str:
        ctx, pool = self._ctx, self.pool
        if (wanted := self._wanted()) and (teacher := self._teacher(wanted)):
            return teacher
        if not pool.authors:
            return "a member's adapter"
        if ctx.now - self._busy_at >= CLOSING_S:
            return ""
        content = pool.peer_metrics(pool.base)
        for peer in ctx.trusted_partners():
            if self._is_in_round(peer) or (peer not in pool.entries and not ctx.has_finished(peer)):
                return f"{short(peer)} to learn its chats"
            if peer in pool.authors and peer not in content:
                return f"{short(peer)} to test the combined adapter"
        is_patient = ctx.now - self._busy_at < PATIENCE_S
        return "the adapters to be passed on" if is_patient and not self._given.is_settled else ""

    # -- a local round --------------------------------------------------------------------------------------

    def _begin_round(self, local_round: LocalRound) -> list[Effect]:
        def then(_: inputs.Adopted) -> list[Effect]:
            self._has_weights = True
            self._latest = None
            return self._declare(local_round=replace(local_round, beside=self._others_name), verdict=None)

        return self._ask("", Adopt(TAG, SOLVED, OptimizerState.RESET), then)

    def _learn(self, local_round: LocalRound) -> list[Effect]:
        """Return the next request of a local round: a look at the answers, further steps, or its summary."""
        step, until = self._run.step, self.goal
        if self._latest is None or self._latest[0] != step:
            return self._look(local_round, 0 if step >= until else GLANCE)
        if step >= until:
            return self._summarise_round(local_round)
        all_from = self._all_from(local_round)
        if 0 < all_from == step and self._ctx.result.unseen is None:
            return self._ask("testing on held-out chats", Evaluate(TAG, (OWN,), Split.LATE), self._on_unseen)
        length = min(max(self._ready.epoch_steps // 2, SLICE_MIN), SLICE_MAX)
        steps = min(length, (all_from if step < all_from else until) - step)
        train = Train(steps, round=int(step >= all_from), discarded=local_round.began)
        # With the founder's `steps`, the trainer has a schedule of its own.
        done = (
            0.0
            if self._ctx.manifest.steps
            else (step + steps / 2 - local_round.began) / (until - local_round.began)
        )
        rate = Adopt(TAG, OWN, lr_scale=self._caution * (1 - (1 - LAST_RATE) * done))
        doing = self._describe(local_round)
        return self._ask(doing, rate, lambda _: self._ask(doing, train, lambda _: []))

    def _all_from(self, local_round: LocalRound) -> int:
        """Return the step from which the held-out chats are trained on. Only the first round has any."""
        if local_round.began or not self._ready.late_examples:
            return 0
        return chat_steps.steps_before_all(self._ready.epoch_steps, self.goal)

    def _describe(self, local_round: LocalRound) -> str:
        if local_round.repair:
            return "learning your chats again beside the others' adapters"
        return "learning your chats until their answers are right" if self._may_stop_early else ""

    @property
    def _may_stop_early(self) -> bool:
        return self.is_memorised and not self._ctx.manifest.steps

    def _look(self, local_round: LocalRound, examples: int) -> list[Effect]:
        return self._ask(
            self._doing,
            Evaluate(TAG, (OWN,), examples_max=examples),
            partial(self._see, local_round, examples),
        )

    def _see(self, local_round: LocalRound, examples: int, event: inputs.Evaluated) -> list[Effect]:
        run, metrics, target = self._run, self._metrics_of(event), self._ctx.manifest.target_loss
        if not math.isfinite(metrics.loss) and self._caution > 1 / 64:
            return self._start_again()
        metrics = metrics if math.isfinite(metrics.loss) else Metrics(1e9, 0.0)
        self._latest = run.step, metrics
        report = SendReport(Report(run.step, run.samples, metrics.loss, metrics.accuracy))
        has_read_all = run.step >= self._all_from(local_round) + self._ready.epoch_steps or local_round.repair
        may_stop = self._may_stop_early and has_read_all and run.step > local_round.began
        answers = metrics.accuracy or 0.0
        if examples and may_stop and answers >= GLANCE_RIGHT:
            return self._look(local_round, 0)
        is_right = may_stop and not examples and answers >= chat_steps.RIGHT
        if is_right or (target is not None and metrics.loss <= target):
            return [report, *self._summarise_round(local_round)]
        return [report]

    def _start_again(self) -> list[Effect]:
        """Go back to the combined adapter, at half the learning rate."""
        self._caution /= 2
        note = Note("diverged", {"step": self._run.step, "lr_scale": self._caution})
        solve = Solve(TAG, self.pool.base.summaries, SOLVED)
        again = Adopt(TAG, SOLVED, OptimizerState.RESET)
        return [note, *self._ask("", solve, lambda _: self._ask("", again, lambda _: []))]

    def _on_unseen(self, event: inputs.Evaluated) -> list[Effect]:
        unseen = Unseen(self._metrics_of(event).accuracy or 0.0, event.examples)
        self._ctx.result = replace(self._ctx.result, unseen=unseen)
        return []

    def _summarise_round(self, local_round: LocalRound) -> list[Effect]:
        assert self._latest is not None
        members = len(dict.fromkeys((*self.pool.authors, self._ctx.me)))
        learnt = Learnt(self._latest[1].accuracy or 0.0, local_round.repair, members, local_round.beside)

        def then(event: inputs.Summarised) -> list[Effect]:
            self._has_weights = False
            self._ready = replace(self._ready, step=0)
            if self._given.is_left_out:
                return []
            given = {"examples": event.examples, "summary": event.summary, "learnt": learnt}
            return self._declare(**given, data=self._data, local_round=None, verdict=None)

        return self._ask("", Summarise(TAG), then)

    # -- words and figures -----------------------------------------------------------------------------

    def _metrics_of(self, event: inputs.Evaluated) -> Metrics:
        """The accuracy of chats is the share of their whole answers."""
        return Metrics(event.losses[0], next((one for one in event.answers if 0 <= one <= 1), None))

    def _steps_in(self, model: Model) -> int:
        return self._run.step

    def _solving(self, model: Model) -> str:
        return f"combining the adapters of {plural(len(model.summaries), 'member')}"

    def outcome(self) -> str:
        members, learnt = len(self.pool.authors), self._own.learnt
        combined = f"combined the adapters of {plural(members, 'member')}"
        if learnt is None:
            return combined
        own = "all steps done"
        if self._may_stop_early and learnt.answers >= chat_steps.RIGHT:
            own = "the model has learnt your chats"
        return own if members == 1 else combined
