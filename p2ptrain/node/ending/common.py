"""The ending of members with different data: the weights that all members score best together.

No member's data can judge for all, so the chooser asks each for its verdict on the same weights:

1. on the mean of the members' last weights, and on its own and its *deputy's*, which is the next member's;
2. on the members' best weights, if their estimates say that the last may be clearly worse.

A member that has only trained alone, and ends alone, ends as in `best.py`.
"""

import math

from msgspec.structs import replace

from p2ptrain.coordination import comparison
from p2ptrain.coordination.bookkeeping import copy_to
from p2ptrain.coordination.comparison import Metrics, PeerMetrics
from p2ptrain.coordination.different_data.scores import Overall
from p2ptrain.coordination.finalisation import SOUP_SLOTS
from p2ptrain.node.ending.best import BestEnding, risen
from p2ptrain.node.ending.contract import Parts
from p2ptrain.node.ending.participants import name_of, stands_on_history
from p2ptrain.node.ending.peer_evaluator import PeerEvaluator
from p2ptrain.node.ending.rivals import Rival
from p2ptrain.node.ending.settling import ADOPT_TAG, Choice, Step, piece_of
from p2ptrain.node.ending.weight_evaluator import UNUSABLE
from p2ptrain.protocol.effects import Combine, Effect, Evaluate, Finish
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.protocol.messages import (
    ASKS_MAX,
    JUDGES_MAX,
    Candidate,
    End,
    Judgement,
    Offer,
    PeerEvaluation,
    Piece,
    Report,
    weights_name,
)
from p2ptrain.protocol.types import BlobId, PeerId, Ref, Seconds, is_blob

HELD_BACK = "a member was away, so the result is from before it left; `export --last` gives the last weights"

MEAN = SOUP_SLOTS[0]

BESTS_MAX = 2
"""Members' best weights on which verdicts are asked."""

HOPELESS = Metrics(1e9, 0.0)
"""A verdict must be finite, and that on unusable weights must lose."""


class CommonEnding(BestEnding):
    def __init__(self, parts: Parts) -> None:
        super().__init__(parts)
        self._peer_evaluator = PeerEvaluator(parts)

    def _clear(self, finish: Finish) -> None:
        super()._clear(finish)
        self._must_write = True  # the result is kept as the best weights
        self._asks: list[Piece] = []
        self._averaged: dict[PeerId, float] = {}
        self._mean: list[Piece] | None = None

    @property
    def _result_is_best(self) -> bool:
        return self._ctx.scores.has_mixed

    # -- during the run --------------------------------------------------------------------------------

    def begin(self, ready: TrainerReady) -> None:
        super().begin(ready)
        self._count_evaluations()

    def on_trainer_lost(self) -> None:
        super().on_trainer_lost()
        self._peer_evaluator.cancel()

    def on_report(self, report: Report) -> None:
        super().on_report(report)
        self._count_evaluations()

    def on_wanted(self, blob: BlobId) -> None:
        self._peer_evaluator.leave_to_strategy(blob)

    def on_members_changed(self) -> None:
        super().on_members_changed()
        self._count_evaluations()

    def on_news(self) -> list[Effect]:
        return [*super().on_news(), *self._peer_evaluator.go_on()]

    def _count_evaluations(self) -> None:
        """Collect what the members that are believed have measured for the best weights."""
        ctx = self._ctx
        best = ctx.result.best
        if best is None or not self._result_is_best:
            return
        name = weights_name(best.offer.blob)
        verdicts: PeerMetrics = {}
        for peer in ctx.scores.others:
            given = (one for one in ctx.scores.saved.table[peer].verdicts if one.weights == name)
            found = next((Metrics(one.loss, one.accuracy) for one in given), best.verdicts.get(peer))
            if found is not None:
                verdicts[peer] = found
        overall = ctx.scores.overall_of(verdicts | {ctx.me: best.metrics})
        if (verdicts, overall) == (best.verdicts, best.overall):
            return
        estimates = best.estimates
        # Only a history's members estimate on the same weights, so only there do verdicts compare with
        # estimates. The figures differ while newer weights are being written.
        if verdicts and ctx.manifest.has_history and estimates == ctx.scores.saved.best_figures:
            estimates = estimates | verdicts  # a flattering estimate would keep better weights out
            ctx.scores.recall_best(estimates)
        self._change(best=replace(best, verdicts=verdicts, overall=overall, estimates=estimates))

    def complete(self, report: Report) -> Report:
        report = super().complete(report)
        if report.score is None:
            return report
        verdicts = self._peer_evaluator.given
        result = self._ctx.result
        if (best := result.best) and self._result_is_best:  # others may have these weights too
            verdicts = (
                PeerEvaluation(weights_name(best.offer.blob), best.offer.loss, best.accuracy),
                *verdicts,
            )
        offer = self._ctx.held(result.offer) if result.is_final else report.offer
        return replace(report, offer=offer, score=replace(report.score, verdicts=verdicts))

    def _statement(self) -> End | None:
        end = super()._statement()
        if end is None:
            return None
        if end.result is not None:  # a rival's holders have only an estimate for this member
            return replace(end, verdicts=tuple(_verdict(*one) for one in self._rivals.measured))
        measured = [(BlobId(ref), one) for ref, one in self._evaluator.peer_metrics.items() if is_blob(ref)]
        verdicts = [_verdict(blob, metrics) for blob, metrics in measured[-JUDGES_MAX:]]
        asks = self._asks if self._participants.chooser == self._ctx.me else []
        return replace(end, asks=tuple(asks), verdicts=tuple(verdicts))

    # -- its own weights -------------------------------------------------------------------------------

    @property
    def _beside(self) -> Ref | None:
        return None

    def _nominate(self) -> Step:
        ctx = self._ctx
        if effects := self._evaluator.evaluate(self._last_ref):
            return effects
        if not self._result_is_best:
            return super()._nominate()
        self._nominated = [self._last]
        if (best := ctx.result.best) and ctx.holds(best.offer.blob):
            exact = best.verdicts | {ctx.me: best.metrics}
            is_last = best.offer.blob == self._last_ref
            candidate = Candidate(best.offer, is_last, best.work, _judgements(exact, best.estimates))
            self._nominated.append(Choice(best.offer.blob, candidate, self._finish.reason, ctx.me))
        return None

    # -- the figures -----------------------------------------------------------------------------------

    def _told(self, candidate: Candidate | None, *, only_exact: bool = False) -> PeerMetrics:
        """Return the figures that come with a candidate, of the members that are believed here."""
        peers = {name_of(peer): peer for peer in self._ctx.scores.saved.table}
        return {
            peers[one.member]: Metrics(one.loss, one.accuracy)
            for one in (candidate.judgements if candidate else ())
            if one.member in peers and (one.is_exact or not only_exact)
        }

    def _verdicts_on(self, choice: Choice) -> PeerMetrics:
        """Return what this member and the judges have measured for these very weights."""
        name = weights_name(BlobId(choice.ref))
        found = {
            peer: Metrics(one.loss, one.accuracy)
            for peer, end in self._participants.judges.items()
            for one in end.verdicts
            if one.weights == name
        }
        own = self._evaluator.peer_metrics[choice.ref]
        return found | {self._ctx.me: HOPELESS if own == UNUSABLE else own}

    def _mean_of(self, peer_metrics: PeerMetrics) -> Metrics:
        return comparison.mean(peer_metrics, self._ctx.scores.weights())

    def _offered(self) -> list[Choice]:
        """Return the candidates of this member, and then those of the judges."""
        others = [
            Choice(one.offer.blob, one, self._finish.reason, peer)
            for peer, end in self._participants.judges.items()
            for one in end.candidates
        ]
        return [*(one for one in self._nominated if one.candidate), *others]

    def _lasts(self) -> list[Choice]:
        """Return each member's last weights, in the order in which they would choose."""
        found: dict[PeerId, Choice] = {}
        for one in self._offered():
            if one.is_last:
                found.setdefault(one.author, one)
        return sorted(found.values(), key=lambda one: self._participants.place_of(one.author))

    def _deputy(self, chooser: PeerId) -> Choice | None:
        """Return the last weights of the member after the chooser. They keep a lying chooser in check."""
        return next((one for one in self._lasts() if one.author != chooser), None)

    def _is_vetoed(self, choice: Choice, deputy: Choice | None) -> bool:
        """Return whether most members find these weights clearly worse than the deputy's.

        Weights that an absent member has scored may well be, for those who are here.
        """
        present = [self._ctx.me, *self._participants.ended]
        if deputy is None or any(peer not in present for peer in self._told(choice.candidate)):
            return False
        return 2 * len(self._objectors(choice, deputy)) > len(present)

    def _objectors(self, choice: Choice, deputy: Choice) -> list[PeerId]:
        found, other = self._verdicts_on(choice), self._verdicts_on(deputy)
        both = (peer for peer in found if peer in other)
        return [
            peer for peer in both if comparison.has_declined(found[peer], other[peer], is_text=self._is_text)
        ]

    # -- the chooser -----------------------------------------------------------------------------------

    def _choose(self) -> list[Effect]:
        if not (self._result_is_best or self._participants.judges):
            return self._settle(self._own)
        if (effects := self._average()) is not None:
            return effects
        deputy = self._deputy(self._ctx.me)
        lasts = _distinct([*map(self._as_choice, self._mean or []), self._last, deputy])
        if (effects := self._ask(lasts)) is not None:
            return effects
        last = self._lowest(lasts, deputy)
        bests = self._bests(last)
        if (effects := self._ask([*lasts, *bests])) is not None:
            return effects
        best = self._lowest([one for one in bests if last is None or self._beats(one, last)], deputy)
        if best is not None:
            return self._settle(self._with_evaluations(best._replace(reason=self._why(best, last))))
        return self._settle(self._with_evaluations(last) if last else self._last)

    def _as_choice(self, piece: Piece) -> Choice:
        work = max((one.candidate.work for one in self._nominated if one.candidate), default=0)
        candidate = Candidate(Offer(piece.blob, piece.size_bytes, 0.0), True, work)
        return Choice(piece.blob, candidate, self._finish.reason, self._ctx.me)

    def _average(self) -> Step:
        """Take a step towards the mean of the members' last weights, if those differ."""
        ctx, scales, lasts = self._ctx, self._evaluator, self._lasts()
        if self._mean is not None or (len(_distinct(lasts)) <= 1 and not self._averaged):
            return None
        effects: list[Effect] = []
        for one in (one for one in lasts if one.author not in self._averaged):
            assert one.candidate is not None
            piece = piece_of(one.candidate)
            if ctx.holds(piece.blob):
                effects.append(self._add_to_mean(one))
            elif not scales.is_lost(piece) and self._participants.may_wait("the mean"):
                return [*effects, *scales.download(piece, [one.author])]

        def then(piece: Piece | None) -> None:
            self._mean = [piece] if piece else []

        return [*effects, *scales.publish(MEAN, then)]

    def _add_to_mean(self, choice: Choice) -> Combine:
        weight = self._averaged[choice.author] = self._ctx.scores.weight(choice.author)
        share = weight / sum(self._averaged.values())
        if len(self._averaged) == 1:
            return copy_to(ADOPT_TAG, MEAN, choice.ref)
        return Combine(ADOPT_TAG, MEAN, ((1 - share, MEAN), (share, choice.ref)))

    def _ask(self, choices: list[Choice]) -> Step:
        """Evaluate these weights, and wait for the judges' verdicts on them."""
        for one in choices:
            if (effects := self._weigh(one)) is not None:
                return effects
        usable = [one for one in choices if self._evaluator.peer_metrics[one.ref] != UNUSABLE]
        asked = [piece_of(one.candidate) for one in usable if one.candidate]
        self._asks = list(dict.fromkeys([*self._asks, *asked]))[-ASKS_MAX:]
        self._blobs.use(one.ref for one in usable)
        is_complete = all(len(self._verdicts_on(one)) > len(self._participants.judges) for one in usable)
        return None if is_complete or not self._participants.may_wait(("verdicts", len(choices))) else []

    def _known(self, choice: Choice) -> PeerMetrics:
        """Return the verdicts on some weights, and the last figures of the members that give none."""
        told: PeerMetrics = {}
        for one in self._offered():
            if one.ref == choice.ref:
                told = self._told(one.candidate) | told
        return told | self._verdicts_on(choice)

    def _lowest(self, choices: list[Choice], deputy: Choice | None) -> Choice | None:
        """Return the weights with the lowest overall loss. A missing figure counts against them."""
        usable = [one for one in choices if self._evaluator.peer_metrics[one.ref] != UNUSABLE]
        usable = [one for one in usable if not self._is_vetoed(one, deputy)]
        known = {one.ref: self._known(one) for one in usable}
        everybody = {peer: one for peer_metrics in known.values() for peer, one in peer_metrics.items()}
        return min(
            usable,
            key=lambda one: self._mean_of(comparison.filled(known[one.ref], everybody)).loss,
            default=None,
        )

    def _bests(self, last: Choice | None) -> list[Choice]:
        """Return the members' best weights that may be better than the last, by their estimates."""
        bests = _distinct([one for one in self._offered() if one.candidate and one.candidate.judgements])
        if last is not None:
            found = self._known(last)
            bests = [
                one
                for one in bests
                if one.ref != last.ref
                and not self._ctx.scores.may_replace(found, found | self._told(one.candidate))
            ]
        bests.sort(key=lambda one: -len(self._told(one.candidate)))
        return bests[:BESTS_MAX]

    def _beats(self, best: Choice, last: Choice) -> bool:
        return not self._ctx.scores.may_replace(self._known(last), self._known(best))

    def _why(self, best: Choice, last: Choice | None) -> str:
        if best.is_last or last is None:
            return best.reason
        found, kept = self._known(last), self._known(best)
        if kept.keys() - found.keys():
            return f"{best.reason}; {HELD_BACK}"
        return risen("the overall loss", self._mean_of(kept).loss, self._mean_of(found).loss)

    def _with_evaluations(self, choice: Choice) -> Choice:
        """Add all that is known of the chosen weights, so that every member shows the same score."""
        assert choice.candidate is not None
        exact: PeerMetrics = {}
        for one in self._offered():
            if one.ref == choice.ref:
                exact |= self._told(one.candidate, only_exact=True)
        best = self._ctx.result.best
        estimates = (best.estimates if best else {}) | self._known(choice)
        judgements = _judgements(exact | self._verdicts_on(choice), estimates)
        return choice._replace(candidate=replace(choice.candidate, judgements=judgements))

    # -- the others ------------------------------------------------------------------------------------

    def _assist(self) -> list[Effect]:
        chooser = self._participants.chooser
        end = self._participants.ended.get(chooser)
        for piece in end.asks if end else ():
            if piece.blob not in self._evaluator.peer_metrics:
                return self._evaluator.weigh(piece, self._participants.sources(piece.blob, chooser)) or []
        return []

    def _may_take(self, author: PeerId) -> bool:
        """Take only a result that has this member's files in it, unless it is too late for that."""
        ctx = self._ctx
        if ctx.manifest.has_history and not (self._has_stopped or stands_on_history(ctx, author)):
            return True
        result = self._participants.ended[author].result
        return result is not None and self._could_be_own(result)

    def _could_be_own(self, result: Candidate) -> bool:
        names = [one.member for one in result.judgements]
        return name_of(self._ctx.me) in names or len(names) == JUDGES_MAX

    def _compared(self, choice: Choice, rival: Rival) -> tuple[Metrics, Metrics, float]:
        """Compare overall. A member whose figure only one result has counts against the other."""
        ctx, peer_metrics = self._ctx, self._evaluator.peer_metrics
        assert ctx.result.settled is not None
        own = (
            self._told(ctx.result.settled.candidate)
            | rival.verdicts
            | {ctx.me: peer_metrics[self._result_ref]}
        )
        found = self._told(choice.candidate) | {ctx.me: peer_metrics[choice.ref]}
        fill = comparison.filled
        return self._mean_of(fill(own, found)), self._mean_of(fill(found, own)), math.nan

    def _check_against(self, choice: Choice) -> Choice | None:
        """Return the deputy's weights, if enough members could outvote an untrusted chooser."""
        is_checked = (
            len(self._participants.judges) > 1 and choice.author not in self._ctx.shared_state.brief.trusted
        )
        return self._deputy(choice.author) if is_checked else None

    def _check(self, choice: Choice) -> Step:
        if (deputy := self._check_against(choice)) is None:
            return None
        if (effects := self._weigh(deputy)) is not None:
            return effects
        judges = self._verdicts_on(choice).keys() & self._verdicts_on(deputy).keys()
        is_open = self._ctx.me in self._objectors(choice, deputy) and len(judges) <= len(
            self._participants.judges
        )
        return [] if is_open and self._participants.may_wait(("objections", choice.ref)) else None

    def _accepts(self, choice: Choice) -> bool:
        return not self._is_vetoed(choice, self._check_against(choice))

    # -- the result ------------------------------------------------------------------------------------

    def _record(self, choice: Choice) -> None:
        ctx = self._ctx
        if choice.candidate is None or not choice.candidate.judgements:
            return super()._record(choice)
        self._keep(choice)
        assert ctx.result.best is not None
        verdicts = self._told(choice.candidate, only_exact=True)
        verdicts.pop(ctx.me, None)
        estimates = self._told(choice.candidate) | {ctx.me: ctx.result.best.metrics}
        self._change(best=replace(ctx.result.best, verdicts=verdicts, overall=None, estimates=estimates))
        ctx.scores.recall_best(estimates)
        return self._count_evaluations()

    def _test(self) -> Evaluate:
        return replace(super()._test(), beside_alone=self._result_is_best)

    def overall(self, now: Seconds) -> Overall | None:
        """Return the estimate for the present weights while all members score them, and else the result's."""
        result = self._ctx.result
        if (
            (self._is_scored_by_all and not result.is_final)
            or result.best is None
            or not self._result_is_best
        ):
            return super().overall(now)
        return result.best.overall


def _verdict(blob: BlobId, metrics: Metrics) -> PeerEvaluation:
    metrics = metrics if math.isfinite(metrics.loss) else HOPELESS
    return PeerEvaluation(weights_name(blob), metrics.loss, metrics.accuracy)


def _judgements(exact: PeerMetrics, estimates: PeerMetrics) -> tuple[Judgement, ...]:
    """Return the verdicts, and then the estimates of the other members."""
    peer_metrics = exact | {peer: one for peer, one in estimates.items() if peer not in exact}
    found = [
        Judgement(name_of(peer), one.loss, one.accuracy, peer in exact) for peer, one in peer_metrics.items()
    ]
    return tuple(found[:JUDGES_MAX])


def _distinct(choices: list[Choice] | list[Choice | None]) -> list[Choice]:
    """Return the first of each set of weights that has been written."""
    found: dict[Ref, Choice] = {}
    for one in choices:
        if one is not None and one.candidate is not None:
            found.setdefault(one.ref, one)
    return list(found.values())
