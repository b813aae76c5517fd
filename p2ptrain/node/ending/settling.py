"""The way from the strategy's end to a settled result; the package has its states.

It keeps no plan. After every reply, and twice a second, `go_on` looks for the next thing that is missing. So
a pause, a lost message and a change of chooser need no rules of their own.
"""

from abc import abstractmethod
from typing import NamedTuple

from msgspec.structs import replace

from p2ptrain.coordination.result import (
    Best,
    Last,
    Settled,
    ends_with_snapshot,
    goal_digest,
    has_common_model,
)
from p2ptrain.node.ending.contract import Parts
from p2ptrain.node.ending.last import LastEnding, work_in
from p2ptrain.node.ending.lengthening import Lengthening
from p2ptrain.node.ending.participants import AGREEING_S, NOBODY, Participants, name_of
from p2ptrain.node.ending.record import BestWeights, has_new_data
from p2ptrain.node.ending.rivals import Rival, Rivals, visitors_of
from p2ptrain.node.ending.weight_evaluator import TAG, UNUSABLE, WeightEvaluator
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.effects import REOPENED, Adopt, Effect, Evaluate, Finish, Note, SendReport, SetTimer
from p2ptrain.protocol.inputs import Evaluated, LearnFailed, TrainerReady
from p2ptrain.protocol.messages import JUDGES_MAX, REASON_CHARS_MAX, Candidate, End, Offer, Piece, Report
from p2ptrain.protocol.types import OWN, PeerId, Ref, Seconds, clean, plural, short

NEW_DATA_TAG = "node:new data"
ADOPT_TAG = "node:result"

POLL_S: Seconds = 0.5

REPEAT_S: Seconds = 10.0
"""Gossip does not reach every member directly, and only a message to a member shows that it has gone."""

WATCH_S: Seconds = 3.0
"""A finished member reads all reports at most this often."""

APART = (
    "{} in reach ended with other weights; if that lasts, neither side can take the other's, "
    "and a higher goal lets all train on together"
)

Step = list[Effect] | None
"""What to do next, which may be to wait; None if nothing is missing."""


class Choice(NamedTuple):
    """Weights that may become the result. `candidate` is None for last weights that were not written."""

    ref: Ref
    candidate: Candidate | None
    reason: str
    author: PeerId

    @property
    def is_last(self) -> bool:
        return self.candidate is None or self.candidate.is_last


def piece_of(candidate: Candidate) -> Piece:
    return Piece(candidate.offer.blob, candidate.offer.size_bytes)


class SettlingEnding(LastEnding):
    """Nominates, waits, takes and settles. Subclasses say which weights are better."""

    def __init__(self, parts: Parts) -> None:
        super().__init__(parts)
        self._best = BestWeights(parts.ctx)
        self._evaluator = WeightEvaluator(parts, self.go_on)
        self._lengthening = Lengthening(parts)
        self._rivals = Rivals(parts.ctx, self._could_be_own)
        self._watch_at: Seconds = 0.0
        self._has_written_late = False
        self._measures_new_data = False
        self._requests.expect(NEW_DATA_TAG, self._on_new_data)
        self._requests.expect(ADOPT_TAG, lambda _: [])
        self._began_at: Seconds = 0.0
        self._clear(Finish(""))

    def _clear(self, finish: Finish) -> None:
        """Forget an earlier end."""
        self._finish = finish
        self._told_at = self._ctx.now
        self._participants = Participants(
            self._ctx, self._goal, is_patient=self._has_stopped or self._was_brief
        )
        self._evaluator.clear()
        self._written: Piece | None = None
        self._must_write = self._is_one_of_many or self._is_for_server
        self._nominated: list[Choice] = []
        self._rival: Rival | None = None

    @property
    def _is_one_of_many(self) -> bool:
        """Whether others should end with the same weights. With its own objective, each keeps its own."""
        manifest = self._ctx.manifest
        return self._ctx.expects_others() and (manifest.has_comparable_losses or manifest.learns_from_all)

    @property
    def _is_for_server(self) -> bool:
        """Whether a server needs the result as a file, to pass it on while this member is away."""
        manifest = self._ctx.manifest
        is_wanted = has_common_model(manifest) and not ends_with_snapshot(manifest)
        return is_wanted and self._ctx.membership.has_server

    @property
    def _was_brief(self) -> bool:
        return self._ctx.now - self._began_at < AGREEING_S

    @property
    def _goal(self) -> bytes:
        return goal_digest(self._ctx.manifest)

    # -- a trainer starts ------------------------------------------------------------------------------

    def prepare(self, ready: TrainerReady) -> list[Effect]:
        """Measure the best weights again if the member's files have changed, or keep a finished result."""
        best = self._ctx.held(self._ctx.result.offer)
        if best is None or not has_new_data(self._ctx, ready):
            return [] if self._ctx.manifest.best_by else self._lengthening.prepare(ready)
        self._measures_new_data = True
        return [Evaluate(NEW_DATA_TAG, (best.blob,))]

    @property
    def is_prepared(self) -> bool:
        return not (self._measures_new_data or self._lengthening.is_busy)

    def _on_new_data(self, event: Evaluated | LearnFailed) -> list[Effect]:
        if self._measures_new_data and isinstance(event, Evaluated):
            self._best.on_new_data(event)
        self._measures_new_data = False
        return []

    def begin(self, ready: TrainerReady) -> None:
        """Finish again at once if the result still holds. A history must run, to serve those who come."""
        ctx = self._ctx
        self._began_at = ctx.now
        settled = ctx.result.settled
        is_new = has_new_data(ctx, ready)
        if settled is None or is_new or not self._holds(settled, ready):
            self.holds_strategy = self.is_idle = False
            self._blobs.pin_for_result([])
            super().begin(ready)
            return self._lengthening.keep(has_new_data=is_new)
        self._clear(Finish(settled.reason, settled.is_alone))
        self._recall_scores()
        self._pin()
        self.holds_strategy = self.is_idle = self._has_stopped or not ctx.manifest.has_history
        self._run.have_steps_ended = self.holds_strategy
        return None

    @property
    def _has_stopped(self) -> bool:
        return self._stopping.has_stopped

    def _holds(self, settled: Settled, ready: TrainerReady) -> bool:
        """Return whether a result is for this goal, its weights are here, and no newcomer has reopened it."""
        last = self._ctx.result.last
        is_saved = last is not None and last.step == ready.step
        is_here = is_saved or self._ctx.held(self._ctx.result.settled_offer) is not None
        return is_here and (settled.goal, settled.is_early) == (self._goal, self._has_stopped)

    @property
    def _result_ref(self) -> Ref:
        """The settled weights: their file, or else the checkpoint."""
        result = self._ctx.result
        offer = result.settled_offer if result.last is None else self._ctx.held(result.settled_offer)
        return offer.blob if offer else OWN

    def on_trainer_lost(self) -> None:
        self._measures_new_data = self._lengthening.is_busy = False
        self._evaluator.clear()
        self._run.have_steps_ended &= self._ctx.result.is_final

    # -- during the run --------------------------------------------------------------------------------

    def on_evaluated(self, event: Evaluated) -> None:
        self._best.on_evaluated(event, self._run.step)

    def on_report(self, report: Report) -> None:
        self._follow_history()
        if not (self._ctx.result.is_final or self._run.have_steps_ended):
            self._best.on_report(report, is_result=self._result_is_best)

    def _follow_history(self) -> None:
        """Reopen a result that a rollback has undone, or that the member has trained on from."""
        ctx = self._ctx
        settled = ctx.result.settled
        if settled is None or self._run.have_steps_ended:
            return
        if settled.rollbacks != ctx.shared_state.rollbacks or self._run.step > settled.step:
            self._reopen_record(ctx.result.data)

    def complete(self, report: Report) -> Report:
        report = super().complete(report)
        result = self._ctx.result
        metrics = self._evaluator.peer_metrics.get(self._result_ref, UNUSABLE)
        if result.is_final and metrics != UNUSABLE:
            report = replace(report, loss=metrics.loss, accuracy=metrics.accuracy)
        return replace(report, end=self._statement())

    def _statement(self) -> End | None:
        """Return what the others must know. Nobody waits for a member that says nothing."""
        ctx = self._ctx
        settled = ctx.result.settled
        if not self._is_one_of_many:
            return None
        if settled is not None:
            if settled.candidate is None or not ctx.holds(settled.candidate.offer.blob):
                return None
            end = End(settled.goal, settled.chooser, _printable(settled.reason), result=settled.candidate)
            return replace(end, refused=self._rivals.refused, rollbacks=settled.rollbacks)
        if not self._run.have_steps_ended or ctx.paused:
            return None
        participants = self._participants
        if not self._nominated:
            return End(participants.goal, NOBODY, _printable(self._finish.reason))
        reason = _printable(self._nominated[0].reason)
        return End(participants.goal, name_of(participants.chooser), reason, self._candidates)

    @property
    def _candidates(self) -> tuple[Candidate, ...]:
        """What this member offers. One that has only evaluated the others' weights offers nothing."""
        return tuple(one.candidate for one in self._nominated if one.candidate and self._run.trains)

    # -- the end ---------------------------------------------------------------------------------------

    def on_finish(self, finish: Finish) -> list[Effect]:
        self._follow_history()
        settled = self._ctx.result.settled
        self._clear(Finish(settled.reason, settled.is_alone) if settled else finish)
        self._run.have_steps_ended = True
        return self.go_on()

    def go_on(self) -> list[Effect]:
        run = self._run
        is_quick = self._ctx.result.is_final or not self._is_one_of_many
        may_work = run.state is State.TRAINING or (run.state is State.PAUSED and is_quick)
        if not (self._run.have_steps_ended and run.has_trainer and may_work):
            return []
        effects = [] if self._evaluator.is_busy else self._next()
        if effects and isinstance(effects[-1], Finish):
            return effects
        run.lifetime.used_at = self._ctx.now
        return [*effects, *self._tell(), SetTimer(TAG, POLL_S)]

    def on_news(self) -> list[Effect]:
        """Go back to work if a finished member must write its result, or look at another."""
        ctx, run = self._ctx, self._run
        if run.state is not State.FINISHED or ctx.result.settled is None or ctx.now < self._watch_at:
            return []
        self._watch_at = ctx.now + WATCH_S
        if self._is_one_of_many:
            self._rivals.update()
        if not self.must_write_result and (run.must_rest or self._rivals.due is None):
            return [] if run.report is None or run.report.end == self._statement() else self._tell()
        self.reason = "writing the result for the others" if self.must_write_result else "comparing results"
        self._clear(self._finish)
        return [REOPENED]

    def _tell(self) -> list[Effect]:
        """Report what is new, and repeat it now and then."""
        run, now = self._run, self._ctx.now
        if run.report is None or (run.report.end == self._statement() and now < self._told_at + REPEAT_S):
            return []
        self._told_at = now
        run.must_announce = True
        return [SendReport(run.report)]

    def _next(self) -> list[Effect]:
        participants = self._participants
        if self._ctx.result.is_final:
            if (effects := self._write_late() or self._look()) is not None:
                return effects
            return self._finish_if_done()
        is_nominating = not self._nominated
        if self._is_one_of_many:
            participants.update(can_choose=self._run.trains and (is_nominating or bool(self._candidates)))
        if is_nominating:
            return self._write_last() or self._nominate() or self._next()
        if author := next(filter(self._may_take, participants.authors()), None):
            return self._take(author)
        if participants.chooser != self._ctx.me:
            return self._assist()
        return [] if participants.is_gathering() else self._choose()

    def _write_last(self) -> Step:
        def then(piece: Piece | None) -> None:
            self._written = piece
            self._participants.size_bytes = piece.size_bytes if piece else 0
            self._blobs.pin_for_result([piece.blob] if piece else [])

        if not self._must_write:
            return None
        self._must_write = False
        return self._evaluator.publish(OWN, then)

    @property
    def must_write_result(self) -> bool:
        result = self._ctx.result
        lacks_file = result.settled is not None and result.last is not None and not result.settled.candidate
        is_wanted = self._is_for_server or self._is_one_of_many
        return lacks_file and is_wanted and not (self._has_written_late or self._run.must_rest)

    def _write_late(self) -> Step:
        """Write settled weights that are only in the checkpoint, if others have come since. It tries once."""
        result = self._ctx.result
        if result.settled is None or not self.must_write_result:
            return None
        if effects := self._write_last() or self._evaluator.evaluate(self._last_ref):
            return effects
        self._has_written_late = True
        self._change(settled=replace(result.settled, candidate=self._last.candidate))
        return None

    @property
    def _last(self) -> Choice:
        """This member's last weights, once they have been evaluated if they were written."""
        written, candidate = self._written, None
        if (
            written is not None
            and (metrics := self._evaluator.peer_metrics.get(written.blob, UNUSABLE)) != UNUSABLE
        ):
            offer = Offer(written.blob, written.size_bytes, metrics.loss)
            candidate = Candidate(offer, True, work_in(self._ctx, self._run.step))
        return Choice(self._last_ref, candidate, self._finish.reason, self._ctx.me)

    @property
    def _last_ref(self) -> Ref:
        return self._written.blob if self._written else OWN

    def _take(self, author: PeerId) -> list[Effect]:
        """Take a step towards the result of a member that is settled."""
        end = self._participants.ended[author]
        assert end.result is not None
        choice = Choice(end.result.offer.blob, end.result, clean(end.reason, REASON_CHARS_MAX), author)
        if (effects := self._weigh(choice)) is not None or (effects := self._check(choice)) is not None:
            return effects
        if self._evaluator.peer_metrics[choice.ref] != UNUSABLE and self._accepts(choice):
            return self._settle(choice, end.chooser)
        self._participants.pass_over(author)
        if not self._evaluator.is_lost(piece_of(end.result)):
            self._rivals.refuse_early(end.result.offer.blob, self._evaluator.peer_metrics[choice.ref])
        return [Note("refused_result", {"peer": short(author)})]

    def _weigh(self, choice: Choice) -> Step:
        assert choice.candidate is not None
        piece = piece_of(choice.candidate)
        is_here = self._ctx.holds(piece.blob)
        sources = [] if is_here else self._participants.sources(piece.blob, choice.author)
        return self._evaluator.weigh(piece, sources, self._beside)

    def _look(self) -> Step:
        """Take a step towards a decision on a rival result. The settled one holds until then."""
        evaluator, own = self._evaluator, self._result_ref
        if self._run.must_rest or not self._is_one_of_many:
            return None
        if self._rival is None:
            self._rivals.update()
            self._rival = self._rivals.due
        if (rival := self._rival) is None:
            return None
        piece, reason = piece_of(rival.result), clean(rival.end.reason, REASON_CHARS_MAX)
        if effects := evaluator.evaluate(own) or evaluator.evaluate(self._last_ref):
            return effects
        beside = own if evaluator.peer_metrics[own] != UNUSABLE else None
        if (effects := evaluator.weigh(piece, rival.holders[:JUDGES_MAX], beside)) is not None:
            return effects
        self._rival = None
        self._rivals.on_looked()
        if evaluator.is_lost(piece) or (beside is None and own != OWN):  # the next look tries again
            evaluator.forget(piece)
            return None
        choice = Choice(piece.blob, rival.result, reason, rival.holders[0])
        if evaluator.peer_metrics[choice.ref] != UNUSABLE and (
            beside is None or self._gives_way(choice, rival)
        ):
            return self._settle(choice, rival.end.chooser)
        self._rivals.refuse(rival, evaluator.peer_metrics[choice.ref])
        return [Note("refused_result", {"peer": short(choice.author)})]

    def _settle(self, choice: Choice, chooser: bytes = b"") -> list[Effect]:
        """Record the result. From here on, it survives a power cut."""
        ctx = self._ctx
        is_own = choice.author == ctx.me
        self._finish = Finish(choice.reason, self._finish.alone and is_own)
        before = ctx.result.settled
        settled = Settled(
            goal=self._goal,
            step=self._run.step,
            rollbacks=ctx.shared_state.rollbacks,
            is_early=self._has_stopped,
            reason=choice.reason,
            is_alone=self._finish.alone,
            chooser=chooser or name_of(ctx.me),
            candidate=choice.candidate,
            visitors=before.visitors if before else visitors_of(ctx),
        )
        self._change(settled=settled, is_final=True, may_be_outdated=False, test=None, tested=None)
        self._tested = None
        if before is not None:
            self._rivals.clear()
        self._record(choice)
        self._pin()
        is_new = not is_own and choice.ref not in [one.ref for one in self._nominated]
        return [*([self._adoption(choice)] if is_new else []), *self._finish_if_done()]

    def _adoption(self, choice: Choice) -> Note:
        """Name the member whose weights have won, as far as the reports still tell."""
        source = self._participants.origins.get(choice.ref, choice.author)
        loss = self._evaluator.peer_metrics[choice.ref].loss
        event = "adopted" if self._has_stopped else "took_result"  # only the first continues a lineage
        return Note(event, {"from": short(source), "loss": loss, "step": self._run.step})

    def _record(self, choice: Choice) -> None:
        """Write the chosen weights into the record. Only its own last weights are a history's snapshot."""
        if choice.is_last and (choice.ref == self._last_ref or not ends_with_snapshot(self._ctx.manifest)):
            self._change(last=Last(self._run.step, work_in(self._ctx, self._run.step)), later_loss=None)
        else:
            self._keep(choice)

    def _keep(self, choice: Choice) -> None:
        """Make the chosen weights the record's best."""
        assert choice.candidate is not None
        peer_metrics, best = self._evaluator.peer_metrics, self._ctx.result.best
        metrics = peer_metrics[choice.ref]
        offer = replace(choice.candidate.offer, loss=metrics.loss)
        if best is None or best.offer.blob != offer.blob:
            best = Best(offer, step=self._run.step if choice.is_last else None, work=choice.candidate.work)
        best = replace(best, offer=replace(best.offer, loss=metrics.loss), accuracy=metrics.accuracy)
        later_loss = None if choice.is_last else peer_metrics.get(self._last_ref, UNUSABLE).loss
        self._change(best=best, last=None, later_loss=later_loss)

    def _pin(self) -> None:
        offer = self._ctx.result.settled_offer
        self._blobs.pin_for_result([offer.blob] if offer else [])

    def _finish_if_done(self) -> list[Effect]:
        ctx, run, ref = self._ctx, self._run, self._result_ref
        must_report = run.report is None and self.holds_strategy
        if (must_report or ref != OWN) and (effects := self._evaluator.evaluate(ref)):
            return effects
        if self._is_one_of_many:
            self._participants.update(can_choose=True)
            if self._participants.is_handing_out():
                return []
        effects = [drop for blob in self._evaluator.downloaded for drop in self._blobs.drop(blob)]
        settled = ctx.result.settled
        is_other = ref not in (OWN, self._last_ref)
        if is_other and settled and settled.candidate and settled.candidate.is_last:
            effects.append(Adopt(ADOPT_TAG, ref))  # so that the checkpoint and a longer run have them too
        if run.report is None and (metrics := self._evaluator.peer_metrics.get(ref, UNUSABLE)) != UNUSABLE:
            offer = ctx.held(ctx.result.offer)
            effects.append(SendReport(Report(run.step, run.samples, metrics.loss, metrics.accuracy, offer)))
        return [*effects, self._finish]

    def conclude(self) -> list[Effect]:
        return [self._test()]

    def _test(self) -> Evaluate:
        return replace(super()._test(), refs=(self._result_ref,))

    def activity(self) -> str:
        if not self._run.have_steps_ended or self._run.state is not State.TRAINING:
            return ""
        if self._ctx.result.is_final:
            return "comparing results" if self._rival else "waiting until the others have the result"
        chooser = self._participants.chooser
        return "choosing the result" if chooser == self._ctx.me else f"{short(chooser)} chooses the result"

    def warnings(self) -> list[str]:
        apart = self._rivals.apart if self._run.state is State.FINISHED else 0
        return [*super().warnings(), *([APART.format(plural(apart, "member"))] if apart else [])]

    # -- which weights are better ----------------------------------------------------------------------

    @property
    def _beside(self) -> Ref | None:
        """The weights with which others are compared, example by example."""
        return None

    @abstractmethod
    def _nominate(self) -> Step:
        """Take a step towards this member's own choices, and put them into `_nominated`."""

    @abstractmethod
    def _choose(self) -> list[Effect]:
        """As the chooser, take a step towards `_settle`."""

    def _assist(self) -> list[Effect]:
        """Do what the chooser asks for."""
        return []

    @abstractmethod
    def _may_take(self, author: PeerId) -> bool:
        """Return whether a settled member's result is worth a download."""

    def _check(self, choice: Choice) -> Step:
        """Measure whatever else `_accepts` must know."""
        return None

    @abstractmethod
    def _accepts(self, choice: Choice) -> bool:
        """Return whether to end with another member's result, which has been evaluated here."""

    def _could_be_own(self, result: Candidate) -> bool:
        """Return whether a rival result could replace this member's, whatever its score."""
        return True

    @abstractmethod
    def _gives_way(self, choice: Choice, rival: Rival) -> bool:
        """Return whether a rival replaces the settled result. Both have been evaluated here."""


def _printable(reason: str) -> str:
    return "".join(one if " " <= one <= "~" else "?" for one in reason[:REASON_CHARS_MAX])
