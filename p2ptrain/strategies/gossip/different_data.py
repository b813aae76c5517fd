"""What `gossip` does differently if it learns from all members' data: no loss decides whether to mix."""

import math

from p2ptrain.coordination.averaging_rule import DIFFERENT_APART
from p2ptrain.coordination.bookkeeping import copy_to
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.different_data import keeping_step
from p2ptrain.coordination.different_data.anchor import Anchor
from p2ptrain.coordination.different_data.clipping import Clipping
from p2ptrain.coordination.exchange_timer import usual_steps
from p2ptrain.coordination.pair_exchange import Meeting
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.types import MIXED, OWN, PeerId, Seconds
from p2ptrain.strategies.gossip.averaging import Averaging

EXAMPLES = 2
"""A mixture is evaluated only to see that its loss is finite."""

GIVES_WAY = 1000.0
"""How much more weights count than a newcomer's. The mean of two that were trained apart is poor."""

PATIENCE_S: Seconds = 60.0
"""The wait for a partner, beyond four usual exchanges. It is enough to load a trainer (guess)."""

SCORES_MIN = 20
QUICK_RUN_S: Seconds = 60.0
"""A run whose steps take less is scored so often, since the clock would call for only a few scores. If a
member leaves, the work since its last score is lost."""

RECENT = 0.1
"""A member that has taken up to this share of its steps since its last exchange takes the others' result."""


class DifferentData:
    """One member's weighting, clipping and waiting.

    has_mixed: whether a partner's work has ever gone into the local weights.
    """

    def __init__(self, own: Progress, averaging: Averaging, *, has_mixed: bool) -> None:
        self._own = own
        self._averaging = averaging
        self.has_mixed = has_mixed
        self._clipping = Clipping()
        self._anchor = Anchor()
        self._own_length = 0.0
        self._mixed_at = self._met_at = self._scored_at = own.step
        self._waits_since: Seconds | None = None

    def on_new_weights(self) -> list[Effect]:
        """Measure this member's own way from here."""
        self._anchor.drop()
        return [copy_to("mixed", MIXED, OWN)]

    # -- an exchange -----------------------------------------------------------------------------------

    def wants(self, ctx: Context, peer: PeerId, *, trains: bool) -> bool:
        """Return whether to ask a partner. One that has finished would undo this member's steps each time."""
        if not (self.has_mixed and ctx.has_finished(peer)):
            return True
        return not trains and self.is_common

    @property
    def is_common(self) -> bool:
        """Whether the local weights are still close to those of the others."""
        return self.has_mixed and self._mixed_at >= (1 - RECENT) * self._own.step

    def ratio(self, ctx: Context, meeting: Meeting) -> float:
        """Return the partner's weight relative to this member's. The partner finds the inverse."""
        if gives_way(meeting):
            return GIVES_WAY
        if is_copy(meeting):
            return 1 / GIVES_WAY
        return ctx.scores.weight(meeting.partner) / ctx.scores.weight(ctx.me)

    def scale(self, ctx: Context, meeting: Meeting, event: Evaluated, *, trains: bool) -> float:
        """Return the share of the way to the mixture to go. `event` answers `Averaging.measure_way`."""
        if not math.isfinite(event.losses[-1]):
            return 0.0
        members = 1 + len(ctx.trusted_partners())
        has_nothing_to_lose = not self.has_mixed and gives_way(meeting)
        if has_nothing_to_lose or members <= 2:
            return 1.0
        length = math.sqrt(self._averaging.fragment_count(meeting.turn)) * event.distances[-1] / meeting.share
        # The final exchanges get ever shorter, so they keep the limit of the last steps.
        if trains or not self._clipping:
            self._own_length = 2 * event.distances[1]  # to a partner that has gone as far the other way
            self._clipping.keep_only(ctx.is_available)
            self._clipping.record(ctx.me, self._own_length)
            self._clipping.record(meeting.partner, length)
        # A claim to more than half, by age or by size, must not carry this member further.
        return self._clipping.scale(length * max(1.0, 2 * meeting.share), members, self._own_length)

    def move(self, ctx: Context, meeting: Meeting, scale: float) -> list[Effect]:
        """End an exchange by going this share of the way to the mixture."""
        step, age = self._own.step, self._averaging.age
        self._met_at = step
        self._waits_since = None
        if not scale:
            return []
        self.has_mixed = True
        self._mixed_at = step
        ctx.pacing.stats.on_merged(meeting.fragments)
        ctx.pacing.outcomes.on_merged()
        effects = self._averaging.move(meeting, scale)
        if gives_way(meeting):
            age.offset += scale * (meeting.their_age - age.at(step))
            self._anchor.drop()
        return [*effects, copy_to("mixed", MIXED, OWN)]

    def score(self, ctx: Context, meeting: Meeting, scale: float, every_s: Seconds) -> list[Effect]:
        """Evaluate the common model after a move, if that is due. Otherwise report, so partners keep step."""
        # Weights that a newcomer has merely copied have nothing of its data in them.
        is_common = scale > 0 and not is_copy(meeting)
        if not (is_common and self._is_score_due(ctx, every_s)):
            return self._own.report()
        self._scored_at = self._own.step
        self._own.snapshot_tag = "common"
        return self._averaging.evaluate_common(
            "common", meeting, scale * max(others_share(ctx), meeting.share) - meeting.share
        )

    def _is_score_due(self, ctx: Context, every_s: Seconds) -> bool:
        own = self._own
        steps, step_s = ctx.manifest.steps, ctx.pacing.stats.step_s or math.inf
        is_quick = 0 < steps * step_s < QUICK_RUN_S and own.measures_quickly
        is_due = own.is_due_in(ctx, every_s) or not ctx.scores.has_mixed
        return is_due or (is_quick and steps <= SCORES_MIN * (own.step - self._scored_at))

    # -- the steps in between --------------------------------------------------------------------------

    def before_steps(self, ctx: Context) -> list[Effect]:
        return self._anchor.pull(ctx, self._own.step) if self.has_mixed else []

    def steps(self, ctx: Context, wanted: int, exchange_s: Seconds) -> int:
        """Return how many of the `wanted` steps to take now; 0 to wait for an exchange."""
        step, step_s = self._own.step, ctx.pacing.stats.step_s
        if ctx.manifest.is_attached or not step_s or not any(map(ctx.is_working, ctx.partners())):
            self._waits_since = None
            return wanted
        interval = max(ctx.pacing.interval(usual_steps(ctx.manifest), overlaps=True), exchange_s / step_s)
        # Half as many again, so that a member of the usual speed trains on during its exchanges.
        allowed = keeping_step.steps_between_exchanges(ctx, step, round(1.5 * interval))
        if (left := self._met_at + allowed - step) > 0:
            return min(wanted, left)
        if self._waits_since is None:
            self._waits_since = ctx.now
        return wanted if ctx.now - self._waits_since > PATIENCE_S + 4 * interval * step_s else 0


def others_share(ctx: Context) -> float:
    """Return the share of the other members in the mean of all who train now."""
    weights = ctx.scores.weights()
    others = sum(weight for peer, weight in weights.items() if ctx.is_working(peer))
    return others / (others + weights[ctx.me])


def gives_way(meeting: Meeting) -> bool:
    """Return whether this member takes its partner's weights in place of its own."""
    return _is_new_beside(meeting.age, meeting.their_age)


def is_copy(meeting: Meeting) -> bool:
    """Return whether either partner gives way."""
    return gives_way(meeting) or _is_new_beside(meeting.their_age, meeting.age)


def _is_new_beside(age: int, other: int) -> bool:
    """Return whether weights with `age` steps behind them have little to add to the others."""
    return other > 4 * age + DIFFERENT_APART
