"""Does what one member owes to a combined adapter: it trains on its chats, and gives a summary of that.

A *lesson* is one stretch of training, which begins with the combined adapter and ends in a new summary. A
member takes one if its chats are new, if the founder has asked for more steps, or to *repair* its answers
when the others' summaries have spoilt them. It gives its verdict on the combined adapter only when it wants
no lesson. So once all members in reach have given theirs, nothing is about to change.
"""

import math
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from p2ptrain.coordination import chat_steps
from p2ptrain.coordination.chat_steps import Unseen
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.figures import Figure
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
from p2ptrain.protocol.summaries import Learnt, Lesson
from p2ptrain.protocol.types import OWN, SOLVED, PeerId, plural, short
from p2ptrain.strategies.summaries.keeper import CLOSING_S, PATIENCE_S, TAG, HeadKeeper
from p2ptrain.strategies.summaries.pool import Model

SLICE_MIN, SLICE_MAX = 10, 100
"""The steps between two looks at the answers; in between, half a pass."""

GLANCE, GLANCE_RIGHT = 16, 0.85
"""All chats are evaluated only if so many of them are nearly right."""

LAST_RATE = 0.1
"""The learning rate falls to this share at a lesson's limit."""

Work = Callable[[], list[Effect]]


class AdapterKeeper(HeadKeeper):
    """One member's part. Its entry holds the lesson under way, so a restart goes on with that."""

    def __init__(self, ctx: Context, blobs: BlobIndex, run: RunView) -> None:
        super().__init__(ctx, blobs)
        self._run = run
        self._ready = inputs.TrainerReady(0, 0, 0, 0)
        self._has_weights = False
        self._caution = 1.0
        self._latest: tuple[int, Figure] | None = None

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
        lesson = self._own.lesson
        return self._ctx.manifest.steps or (lesson.until if lesson else 0)

    @property
    def is_learning(self) -> bool:
        return self._own.lesson is not None

    # -- what is missing -------------------------------------------------------------------------------

    def _next(self) -> Work | None:
        pool, lesson = self.pool, self._own.lesson
        if lesson is not None and lesson.data == self._data and self._knows_weights_of(lesson):
            return partial(self._learn, lesson)
        if self._fixed != pool.base.name or (pool.authors and self._held(pool.base) is None):
            return partial(self._solve, pool.base)
        if wanted := self._wanted():
            return None if self._teacher(wanted) else partial(self._begin_lesson, wanted)
        return self._scoring(pool.base) if pool.authors else None

    def _knows_weights_of(self, lesson: Lesson) -> bool:
        """Return whether the trainer has the lesson's weights. A power cut may have taken it back."""
        return self._has_weights or self._ready.step > lesson.began

    def _wanted(self) -> Lesson | None:
        own, step, goal = self._own, self._run.step, self._ctx.manifest.steps
        if self._given.is_left_out:
            return None
        if own.lesson is not None and own.lesson.data == self._data:  # it has lost its weights
            return replace(own.lesson, began=step, until=step + own.lesson.until - own.lesson.began)
        if own.data != self._data or own.learnt is None or own.lesson is not None or step < goal:
            return Lesson(self._data, step, step + self._steps_max)
        best, learnt, members = self._held(self.pool.base), own.learnt, len(self.pool.authors)
        repairs = learnt.repairs if learnt.members == members else 0
        is_spoilt = best is not None and (best.accuracy or 0.0) < learnt.answers - chat_steps.FORGOTTEN
        if goal or not (self.is_memorised and is_spoilt) or repairs >= chat_steps.REPAIRS_MAX:
            return None
        # A repair costs the others some answers, and one that is away cannot win them back.
        are_here = all(map(self._ctx.is_available, self.pool.authors))
        if repairs and learnt.beside == self._others_name and not are_here:
            return None
        return Lesson(self._data, step, step + self._steps_max // 2, repairs + 1)

    @property
    def _others_name(self) -> bytes:
        own = self._own.summary
        return Model(tuple(one for one in self.pool.base.summaries if not own or one != own.blob)).name

    @property
    def _steps_max(self) -> int:
        plan = self._ctx.manifest.plan
        wanted = chat_steps.steps_max(self._ready.epoch_steps, is_memorised=self.is_memorised)
        return min(wanted, math.ceil(chat_steps.SECONDS_MAX / plan.step_s)) if plan else wanted

    def _teacher(self, wanted: Lesson) -> str:
        """Say whose work a lesson should begin with, but is not here yet; empty if it can begin."""
        waited_s = self._ctx.now - self._busy_at
        if not self._given.is_settled and waited_s < PATIENCE_S:
            return "the others' adapters"
        learning = [peer for peer in self._ctx.trusted_partners() if self._is_in_lesson(peer)]
        if wanted.repair and learning and waited_s < CLOSING_S:
            return f"{short(learning[0])} to learn its chats"
        return ""

    def _is_in_lesson(self, peer: PeerId) -> bool:
        return peer in self.pool.entries and self.pool.entries[peer].lesson is not None

    def _awaited(self) -> str:
        ctx, pool = self._ctx, self.pool
        if (wanted := self._wanted()) and (teacher := self._teacher(wanted)):
            return teacher
        if not pool.authors:
            return "a member's adapter"
        if ctx.now - self._busy_at >= CLOSING_S:
            return ""
        content = pool.figures(pool.base)
        for peer in ctx.trusted_partners():
            if self._is_in_lesson(peer) or (peer not in pool.entries and not ctx.has_finished(peer)):
                return f"{short(peer)} to learn its chats"
            if peer in pool.authors and peer not in content:
                return f"{short(peer)} to test the combined adapter"
        is_patient = ctx.now - self._busy_at < PATIENCE_S
        return "the adapters to be passed on" if is_patient and not self._given.is_settled else ""

    # -- a lesson --------------------------------------------------------------------------------------

    def _begin_lesson(self, lesson: Lesson) -> list[Effect]:
        def then(_: inputs.Adopted) -> list[Effect]:
            self._has_weights = True
            self._latest = None
            return self._declare(lesson=replace(lesson, beside=self._others_name), verdict=None)

        return self._ask("", Adopt(TAG, SOLVED, OptimizerState.RESET), then)

    def _learn(self, lesson: Lesson) -> list[Effect]:
        """Return the next request of a lesson: a look at the answers, further steps, or its summary."""
        step, until = self._run.step, self.goal
        if self._latest is None or self._latest[0] != step:
            return self._look(lesson, 0 if step >= until else GLANCE)
        if step >= until:
            return self._summarise_lesson(lesson)
        all_from = self._all_from(lesson)
        if 0 < all_from == step and self._ctx.result.unseen is None:
            return self._ask("testing on held-out chats", Evaluate(TAG, (OWN,), Split.LATE), self._on_unseen)
        length = min(max(self._ready.epoch_steps // 2, SLICE_MIN), SLICE_MAX)
        steps = min(length, (all_from if step < all_from else until) - step)
        train = Train(steps, round=int(step >= all_from), discarded=lesson.began)
        # With the founder's `steps`, the trainer has a schedule of its own.
        done = 0.0 if self._ctx.manifest.steps else (step + steps / 2 - lesson.began) / (until - lesson.began)
        rate = Adopt(TAG, OWN, lr_scale=self._caution * (1 - (1 - LAST_RATE) * done))
        doing = self._describe(lesson)
        return self._ask(doing, rate, lambda _: self._ask(doing, train, lambda _: []))

    def _all_from(self, lesson: Lesson) -> int:
        """Return the step from which the held-out chats are trained on. Only the first lesson has any."""
        if lesson.began or not self._ready.late_examples:
            return 0
        return chat_steps.steps_before_all(self._ready.epoch_steps, self.goal)

    def _describe(self, lesson: Lesson) -> str:
        if lesson.repair:
            return "learning your chats again beside the others' adapters"
        return "learning your chats until their answers are right" if self._may_stop_early else ""

    @property
    def _may_stop_early(self) -> bool:
        return self.is_memorised and not self._ctx.manifest.steps

    def _look(self, lesson: Lesson, examples: int) -> list[Effect]:
        return self._ask(
            self._doing, Evaluate(TAG, (OWN,), examples_max=examples), partial(self._see, lesson, examples)
        )

    def _see(self, lesson: Lesson, examples: int, event: inputs.Evaluated) -> list[Effect]:
        run, figure, target = self._run, self._figure_of(event), self._ctx.manifest.target_loss
        if not math.isfinite(figure.loss) and self._caution > 1 / 64:
            return self._start_again()
        figure = figure if math.isfinite(figure.loss) else Figure(1e9, 0.0)
        self._latest = run.step, figure
        report = SendReport(Report(run.step, run.samples, figure.loss, figure.accuracy))
        has_read_all = run.step >= self._all_from(lesson) + self._ready.epoch_steps or lesson.repair
        may_stop = self._may_stop_early and has_read_all and run.step > lesson.began
        answers = figure.accuracy or 0.0
        if examples and may_stop and answers >= GLANCE_RIGHT:
            return self._look(lesson, 0)
        is_right = may_stop and not examples and answers >= chat_steps.RIGHT
        if is_right or (target is not None and figure.loss <= target):
            return [report, *self._summarise_lesson(lesson)]
        return [report]

    def _start_again(self) -> list[Effect]:
        """Go back to the combined adapter, at half the learning rate."""
        self._caution /= 2
        note = Note("diverged", {"step": self._run.step, "lr_scale": self._caution})
        solve = Solve(TAG, self.pool.base.summaries, SOLVED)
        again = Adopt(TAG, SOLVED, OptimizerState.RESET)
        return [note, *self._ask("", solve, lambda _: self._ask("", again, lambda _: []))]

    def _on_unseen(self, event: inputs.Evaluated) -> list[Effect]:
        unseen = Unseen(self._figure_of(event).accuracy or 0.0, event.examples)
        self._ctx.result = replace(self._ctx.result, unseen=unseen)
        return []

    def _summarise_lesson(self, lesson: Lesson) -> list[Effect]:
        assert self._latest is not None
        members = len(dict.fromkeys((*self.pool.authors, self._ctx.me)))
        learnt = Learnt(self._latest[1].accuracy or 0.0, lesson.repair, members, lesson.beside)

        def then(event: inputs.Summarised) -> list[Effect]:
            self._has_weights = False
            self._ready = replace(self._ready, step=0)
            if self._given.is_left_out:
                return []
            given = {"examples": event.examples, "summary": event.summary, "learnt": learnt}
            return self._declare(**given, data=self._data, lesson=None, verdict=None)

        return self._ask("", Summarise(TAG), then)

    # -- words and figures -----------------------------------------------------------------------------

    def _figure_of(self, event: inputs.Evaluated) -> Figure:
        """The accuracy of chats is the share of their whole answers."""
        return Figure(event.losses[0], next((one for one in event.answers if 0 <= one <= 1), None))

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
