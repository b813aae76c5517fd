"""Measures a member's training beside its rounds: its speed, its batch and its gain."""

import math
from collections import deque
from statistics import median

from p2ptrain.coordination import gain
from p2ptrain.coordination.outcomes import ExchangeResult
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import Trained, TrainerReady
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.messages import Record, has_bit
from p2ptrain.strategies.diloco.rounds.schedule import DRIFT_STEPS, UNLIKE_MAX
from p2ptrain.strategies.diloco.state.member import Member

RESIZE = 1.2
RESIZE_AFTER = 6
"""The batch changes only if it is off by more than this factor this many times in a row. Members that are
still compiling would move it otherwise, and each new size can cost another compilation."""

CYCLES_MIN = 16
"""A run with fewer cycles gets no estimate. It has hardly any outer momentum, and can be slower than one
computer. On the scale model, the estimate was right with 20 cycles and twice too high with 12."""

REPORT_S: Seconds = 30.0
"""Progress is reported this often, also when an evaluation is not due."""

WHOLE_BELOW = 1.5
"""Less than `HALVES_FROM`, so that one member who comes and goes does not switch all batches."""


class Stats:
    def __init__(self, member: Member, ready: TrainerReady, *, scales_batch: bool) -> None:
        self._member = member
        self._ctx = member.ctx
        self._work = member.work
        self._work.step = ready.step
        self._work.samples = ready.samples
        self._work.batch = ready.batch or 1
        self._scales = scales_batch and ready.batch > 0
        self._batch = self._work.batch
        self._batch_share = 1.0
        plan = member.ctx.manifest.plan
        self._critical_tokens = plan.critical_tokens if plan else 0
        self._times: deque[Seconds] = deque(maxlen=5)
        self._wanted: deque[float] = deque(maxlen=RESIZE_AFTER)
        self._began = self._reported = member.ctx.now
        self._marks: deque[tuple[Seconds, int]] = deque(maxlen=2 * member.fragments + 1)
        self._was_held = self._has_merged = False

    def begin(self, record: Record | None) -> tuple[int, Seconds]:
        """Return the batch of the next steps, or 0 for the task's, and their expected time, or 0."""
        work = self._work
        self._began = self._ctx.now
        if self._critical_tokens and self._scales:
            self._halve_in_large_group()
        if record is None or not self._scales or len(record.members) == 1:
            self._batch = work.batch
        elif record.step_s and work.step_s and len(self._times) > 1:
            # No batch grows, since nobody can slow its steps.
            wanted = work.batch * min(max(record.step_s / work.step_s, 1 / UNLIKE_MAX), 1.0)
            wanted *= self._batch_share
            self._wanted.append(wanted)
            is_off = min(self._wanted) > self._batch * RESIZE or max(self._wanted) < self._batch / RESIZE
            if is_off and len(self._wanted) == RESIZE_AFTER:
                wanted = work.batch if 1 / RESIZE <= wanted / work.batch <= RESIZE else wanted
                self._batch = max(round(wanted), min(work.batch, 2))  # batch norm needs two examples
        batch = 0 if self._batch == work.batch else self._batch
        return batch, work.step_s * self._batch / work.batch

    def _halve_in_large_group(self) -> None:
        total = self._member.rounds.effective_members * self._ctx.manifest.step_tokens / self._critical_tokens
        if total >= gain.HALVES_FROM:
            self._batch_share = 0.5
        elif total < WHOLE_BELOW:
            self._batch_share = 1.0

    def on_trained(self, event: Trained, record: Record | None) -> None:
        ctx = self._ctx
        work = self._work
        steps = event.step - work.step
        examples = event.samples - work.samples
        work.step = event.step
        work.samples = event.samples
        if steps <= 0 or examples <= 0:
            return
        work.batch = work.batch if work.batch > 1 or self._scales else max(1, examples // steps)
        # The wall time includes the rests of a duty cycle.
        spent_s = max(
            ctx.now - self._began - event.mixing_s, event.seconds if math.isfinite(event.seconds) else 0
        )
        self._times.append(max(spent_s, 1e-6) * work.batch / examples)
        work.step_s = median(self._times)
        work.taken_s = spent_s / steps
        if record is None or len(record.members) == 1:
            self._marks.clear()
            ctx.pacing.on_alone()
        elif len(self._marks) > self._member.fragments:
            self._estimate(steps, len(record.members))

    def _estimate(self, steps: int, members: int) -> None:
        """Update the estimate of the speedup, from the group's work in the last cycles.

        Only the noise in a gradient shrinks with more examples; see `coordination/speedup.py`.
        """
        began, work_then = self._marks[0]
        now, work_now = self._marks[-1]
        work = self._work
        if now <= began or work_now <= work_then:
            return
        manifest = self._ctx.manifest
        cycle_s = (now - began) * self._member.fragments / (len(self._marks) - 1)
        pace = self._batch_share * work.batch / self._batch
        steps_each = manifest.steps or manifest.swarm_steps / self._member.advancing(members)
        cycles = steps_each * work.step_s / pace / cycle_s
        if 0 < cycles < CYCLES_MIN:
            self._ctx.pacing.speedup.forget()
            return
        batches = (work_now - work_then) / (now - began) * work.step_s / work.batch
        if factor := self._factor(batches, pace, cycles):
            self._ctx.pacing.speedup.add_factor(self._ctx.now, steps, min(factor, batches), members)

    def _factor(self, batches: float, pace: float, cycles: float) -> float | None:
        """Return the group's speedup over this member alone; None if it is not known yet.

        The group takes `pace` steps on `batches` batches while this member alone would take one on one.
        """
        if self._critical_tokens:
            planned = gain.signal_share(self._ctx.manifest.step_tokens, self._critical_tokens)
            return pace * gain.speedup(batches / pace, planned, cycles or math.inf)
        stats = self._ctx.pacing.stats
        if (signal := stats.signal) is None:
            return None
        apart = stats.steps_apart or 0.0
        shared = signal + (1 - signal) * apart / (apart + DRIFT_STEPS)
        return pace * gain.synchronous(batches / pace, shared)

    def on_applied(self, record: Record) -> None:
        """Tell `status` whose work goes into the weights."""
        member = self._member
        pacing = self._ctx.pacing
        opening = member.history.record(member.closed_by(record))
        if opening is None or len(opening.members) == 1 or self._ctx.me not in opening.members:
            return self._marks.clear()
        self._marks.append((self._ctx.now, record.work))
        index = opening.members.index(self._ctx.me)
        self._was_held |= any(has_bit(mean.holds, index) for mean in record.means)
        self._has_merged |= any(int.from_bytes(mean.holds, "little") & ~(1 << index) for mean in record.means)
        if record.round % member.fragments == 0 and not self._work.is_done:
            pacing.outcomes.on_receipt(ExchangeResult.USED if self._was_held else ExchangeResult.NOT_RECEIVED)
            if self._has_merged:
                pacing.on_cycle(len(opening.members))
            self._was_held = self._has_merged = False
        return None

    def report_if_due(self, own: Progress) -> list[Effect]:
        if self._ctx.now - self._reported < REPORT_S:
            return []
        self._reported = self._ctx.now
        return own.report()
