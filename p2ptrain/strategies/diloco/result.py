"""Chooses the weights with which a member ends. They are the shared ones, unless those are clearly worse.

The usual way is the top line:

    TRAINING ----------------> MEASURING --> SAVING --> FINISHED
       |                        ^     |                    ^
       +-----> COMPARING -------+     v                    |
       |           +-------------> CHOOSING ---------------+
       +------------------------------^
"""

import math
from enum import Enum, auto

from p2ptrain.coordination import progress
from p2ptrain.coordination.claims import claim_limit
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.decline import is_ruined, raised
from p2ptrain.coordination.finalisation import Finalisation
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Effect, Evaluate, Finish
from p2ptrain.protocol.inputs import Evaluated, LearnFailed
from p2ptrain.protocol.shared_effects import ReadShared
from p2ptrain.protocol.types import OWN
from p2ptrain.strategies.diloco.evaluation import Evaluation
from p2ptrain.strategies.diloco.history.engine import Engine
from p2ptrain.strategies.diloco.messages import Record
from p2ptrain.strategies.diloco.state.rises import SPOILT

TOLERANCE = 0.1
"""A claimed loss may be off by this share. Without a goal in tokens, so may a result from the best."""

CLEARLY = 0.02
"""A member takes the shared result unless its own weights have a loss that is lower by this share."""

FEW_CYCLES = 8
"""The result lacks half a cycle's steps on average. In a longer run, that is too little to spoil it."""


class Phase(Enum):
    TRAINING = auto()
    COMPARING = auto()
    """The run has ended, but this member went on for long: its own weights may be better."""
    MEASURING = auto()
    """It has taken the shared weights, and evaluates them."""
    SAVING = auto()
    """It waits until its best weights are written."""
    CHOOSING = auto()
    """The shared weights are not the result, so the best of all members' results is."""
    FINISHED = auto()


def _exceeds_tolerance(loss: float, good_loss: float) -> bool:
    """Return whether a loss is NaN, or above a good one by more than `TOLERANCE`."""
    return not loss <= claim_limit(good_loss, TOLERANCE, 0.0)


class Result:
    def __init__(self, ctx: Context, own: Progress, rounds: Engine, evaluation: Evaluation) -> None:
        self._ctx = ctx
        self._own = own
        self._rounds = rounds
        self._evaluation = evaluation
        self._finalisation = Finalisation(0.0, TOLERANCE)
        self._settled_loss: float | None = None
        self._accepts_end = False
        self._has_reported = False
        self.phase = Phase.TRAINING

    # -- while training --------------------------------------------------------------------------------

    def on_applied(self, record: Record) -> None:
        """Remember the best loss before the last cycle. The result lacks that cycle's steps too."""
        best = self._own.keep.offer
        if best is not None and not record.final:
            self._settled_loss = best.loss

    def watch_for_end(self) -> bool:
        """Return whether to accept the run's end, which a member does even with a few steps left."""
        rounds = self._rounds
        if rounds.has_ended and rounds.member.is_near_end and not rounds.has_gone_on:
            self._accepts_end = True
        return self._accepts_end

    def on_steps_done(self) -> list[Effect]:
        """Leave TRAINING if the rounds are over too. Until then, the member still averages for the others."""
        rounds = self._rounds
        effects = [] if self._has_reported else self._own.report()
        self._has_reported = True
        is_over = rounds.stop_if_over()
        effects += rounds.handle(None)
        if not is_over:
            return effects
        if not rounds.has_ended:
            return effects + self._choose()
        if rounds.has_gone_on and not (self._accepts_end or self._ctx.has_partners_with_other_data):
            return effects + self._compare()
        return effects + self._measure()

    # -- entering a phase ------------------------------------------------------------------------------

    def _compare(self) -> list[Effect]:
        self.phase = Phase.COMPARING
        self._evaluation.tag = ""  # the copy of one that is under way is overwritten
        shared = progress.SNAPSHOT
        return [ReadShared("shared", shared), Evaluate("compare", (shared, OWN))]

    def _measure(self) -> list[Effect]:
        self.phase = Phase.MEASURING
        return [ReadShared("result", OWN), *self._evaluation.start("last", is_shared=True)]

    def _choose(self) -> list[Effect]:
        # This member's data alone cannot choose among models of everybody's.
        self.phase = Phase.MEASURING if self._ctx.scores.has_mixed else Phase.CHOOSING
        return self._evaluation.start("last")

    # -- events ----------------------------------------------------------------------------------------

    def refuse_if_poor(self, event: Evaluated) -> None:
        """Turn to the members' own results if the shared one has a poor loss.

        A run can end among too few members to outvote a liar, with no steps left to notice it.
        """
        best = self._own.keep.offer
        last = self._rounds.member.history.latest
        if self.phase is not Phase.MEASURING or event.tag != "last" or best is None or last is None:
            return
        scores = self._ctx.scores
        loss = event.losses[0]
        if scores.has_mixed or (scores.others and math.isfinite(loss)):
            return
        is_doubted = not self._is_agreed(last) and self._is_poor(loss, self._settled_loss or best.loss)
        if is_doubted or self._lags_behind_members(loss, best.loss, last):
            self.phase = Phase.CHOOSING

    def _lags_behind_members(self, loss: float, own_best: float, last: Record) -> bool:
        """Return whether a run was too short for its result to be as good as a member's weights.

        That member would end with its own. All go by the lowest claim, so that they choose together.
        """
        ctx = self._ctx
        is_short = last.round < FEW_CYCLES * self._rounds.member.fragments
        if not (is_short and ctx.manifest.tokens and ctx.manifest.has_comparable_losses):
            return False
        offers = ctx.reports.ranked(ctx.now, math.inf, ctx.me)
        claims = [offer.loss for signed, offer in offers if ctx.trusts(signed.sender)]
        return self._is_poor(loss, min([own_best, *claims]))

    def _is_poor(self, loss: float, good_loss: float) -> bool:
        """Return whether a loss is above a good one by more than noise.

        Each member compares with its own best weights, so a tighter limit would give each another result.
        """
        manifest = self._ctx.manifest
        if not manifest.tokens:
            return _exceeds_tolerance(loss, good_loss)
        if manifest.has_comparable_losses:
            return not loss <= raised(good_loss, SPOILT)
        return is_ruined(loss, good_loss)

    def _have_most_contributed(self, last: Record) -> bool:
        """Return whether most of the last round's members sent updates. One without steps left sends none."""
        return 2 * self._rounds.member.rounds.effective_members > len(last.members)

    def _is_agreed(self, last: Record) -> bool:
        """Return whether the whole swarm has made the result, so that all should end with it."""
        known = self._ctx.reports.ranked(self._ctx.now, math.inf, self._ctx.me)
        are_all_here = all(signed.sender in last.members for signed, _ in known)
        return are_all_here and self._have_most_contributed(last)

    def handle(self, event: Event) -> list[Effect]:
        """Handle an event after TRAINING."""
        match self.phase, event:
            case Phase.COMPARING, Evaluated(tag="compare", losses=(shared, own, *_)):
                is_own_better = own + CLEARLY * abs(own) < shared
                return self._choose() if is_own_better else self._measure()
            case Phase.COMPARING, LearnFailed(tag="compare"):
                return self._choose()
            case Phase.MEASURING, Evaluated(tag="last") | LearnFailed(tag="last"):
                self.phase = Phase.SAVING
                return self._finish_if_saved()
            case Phase.SAVING, _:
                return self._finish_if_saved()
            case Phase.CHOOSING, _:
                effects = self._finalisation.settle(self._ctx, event, self._own)
                if self._finalisation.is_over:
                    self.phase = Phase.FINISHED
                return effects
        return []

    def _finish_if_saved(self) -> list[Effect]:
        if self._own.keep.is_writing:
            return []
        self.phase = Phase.FINISHED
        return [Finish(f"all steps done; the result is the swarm's model{self._own.setbacks_note}")]
