"""The coordinator role: find the newest good weights after an election, then run rounds from them."""

import math

from p2ptrain.coordination.bookkeeping import describe_claim, offer_of
from p2ptrain.coordination.claims import is_acceptable
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.global_weights import NewestWeights, RoundWeights
from p2ptrain.coordination.layer_blocks import BlockUpdate
from p2ptrain.coordination.leader_election import LeaderElection, within_reach
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Effect, Evaluate, Publish, Send
from p2ptrain.protocol.former_names import former_names
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, Layer, LearnFailed, Published
from p2ptrain.protocol.types import OWN, PeerId, Seconds
from p2ptrain.strategies.layerwise.protocol import LEFT_MAX, STEPS_MAX, Config, Lead, Result
from p2ptrain.strategies.layerwise.rounds import BlockRounds, BlockScheduler, RoundStage

TRIES = 3
"""Candidates that a new coordinator evaluates, since the newest may be lies (guess)."""

REPLY_S = 2.0
"""How long a new coordinator waits for replies (guess)."""


@former_names(hear="on_idle")
class Failover:
    """A new coordinator's search for the newest good weights. Each peer's claim is evaluated first.

    Args:
        tag: a unique tag for trainer requests.
        known: this node's newest weights, with their local loss.
        asked, until: the peers that should reply, and their deadline.

    Attributes:
        missing: the peers that have yet to report their newest weights.
        found: the weights to resume from.
        has_failed: none were found, and the local ones are unusable or cannot be published.
    """

    def __init__(
        self, config: Config, tag: str, known: NewestWeights, asked: list[PeerId], until: Seconds
    ) -> None:
        self.found: RoundWeights | None = None
        self.has_failed = False
        self.is_asking = True
        self._config, self._tag, self._until = config, tag, until
        self._known, self._number = known.snapshot(), known.round
        self.missing = dict.fromkeys(asked)
        self._candidates: list[tuple[PeerId, RoundWeights]] = []
        self._candidate: tuple[PeerId, RoundWeights] | None = None
        self._tries = 0
        self._loss = math.nan

    def on_idle(self, peer: PeerId, newest: RoundWeights | None) -> None:
        if peer in self.missing:
            del self.missing[peer]
            if newest is not None:
                self._candidates.append((peer, newest))

    def go_on(self, ctx: Context) -> list[Effect]:
        """Start evaluating the candidates once all peers have replied or timed out."""
        missing = [peer for peer in self.missing if ctx.is_trusted_partner(peer)]
        if not self.is_asking or (missing and ctx.now < self._until):
            return []
        self.is_asking = False
        self._candidates.sort(key=lambda named: (named[1].number, -named[1].offer.loss, named[0]))
        return self._next(ctx)

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        match event:
            case Fetched(blob=blob) if self._candidate and self._candidate[1].offer.blob == blob:
                return [Evaluate(self._candidate_tag(), (blob,), examples_max=self._config.examples)]
            case FetchFailed(blob=blob) if self._candidate and self._candidate[1].offer.blob == blob:
                return self._next(ctx)
            case LearnFailed() if self._candidate and event.tag == self._candidate_tag():
                return self._next(ctx)
            case Evaluated() if self._candidate and event.tag == self._candidate_tag() and event.losses:
                return self._on_evaluated(ctx, *self._candidate, event)
            case Evaluated() if event.tag == self._tag and event.losses:
                self._loss = event.losses[0]
                self.has_failed = not math.isfinite(self._loss)
                return [] if self.has_failed else [Publish(self._tag)]
            case Published() if event.tag == self._tag and self.found is None:
                self.found = RoundWeights(self._number, offer_of(event, self._loss))
            case LearnFailed() if event.tag == self._tag:
                self.has_failed = True
        return []

    def _candidate_tag(self) -> str:
        return f"{self._tag}:{self._tries}"

    def _next(self, ctx: Context) -> list[Effect]:
        self._candidate = None
        least = self._number if self._known or self._number else -1
        while self._candidates and self._tries < TRIES:
            author, newest = self._candidates.pop()
            if least < newest.number and ctx.trusts(author):
                number = within_reach(newest.number, self._number)
                self._candidate = (author, RoundWeights(number, newest.offer))
                self._tries += 1
                return [ctx.fetch(author, newest.offer)]
        if self._known is not None and ctx.holds(self._known.offer.blob):
            self.found = self._known
            return []
        return [Evaluate(self._tag, (OWN,), examples_max=self._config.examples)]

    def _on_evaluated(
        self, ctx: Context, author: PeerId, newest: RoundWeights, event: Evaluated
    ) -> list[Effect]:
        loss, error, claimed = event.losses[0], event.errors[0], newest.offer.loss
        known = self._known.offer.loss if self._known else math.inf
        if is_acceptable(loss, error, claimed, known, self._config.tolerance):
            self._candidate, self.found = None, RoundWeights(newest.number, offer_of(newest.offer, loss))
            return []
        return [*ctx.blame(author, describe_claim(claimed, loss), loss), *self._next(ctx)]


@former_names(hear="on_idle", take="on_result")
class BlockCoordinator:
    """A member's coordinator role. It also sends assignments to its own node.

    The data are split into `parts`. `own` and `newest` are shared with the worker.
    """

    def __init__(
        self, config: Config, layers: tuple[Layer, ...], parts: int, own: Progress, newest: NewestWeights
    ) -> None:
        self.election = LeaderElection()
        self._config, self._layers, self._own, self._newest = config, layers, own, newest
        self._scheduler = BlockScheduler(config, layers, parts)
        self._rounds: BlockRounds | None = None
        self._failover: Failover | None = None
        self._terms = 0
        self._left: dict[PeerId, int] = {}
        self._finished: dict[PeerId, None] = {}

    @property
    def is_active(self) -> bool:
        return self._rounds is not None or self._failover is not None

    def ask_newest(self) -> list[Effect]:
        """Ask the peers that have yet to report their newest weights."""
        missing = self._failover.missing if self._failover else ()
        return [Send(peer, Lead(self.election.term)) for peer in missing]

    def open(self, ctx: Context) -> list[Effect]:
        """Start a term if there are peers to work with."""
        others = ctx.active_partners()
        if self.is_active or not self.election.is_fit or not others or not self._workers(ctx):
            return []
        self._terms += 1
        self._finished = {}
        tag = f"newest:{self._terms}"
        self._failover = Failover(self._config, tag, self._newest, others, ctx.now + REPLY_S)
        return self._failover.go_on(ctx)

    def close(self) -> None:
        self._rounds = self._failover = None

    # -- events ------------------------------------------------------------------------------------

    def on_idle(self, ctx: Context, peer: PeerId, left: int, newest: RoundWeights | None) -> list[Effect]:
        """Handle an idle worker's report."""
        self._left[peer] = left
        if self._failover is not None:
            self._failover.on_idle(peer, newest)
            return self._proceed(ctx, self._failover.go_on(ctx))
        rounds = self._rounds
        if rounds is None:
            return []
        return self._proceed(ctx, rounds.assign(ctx, peer, left) if left else [rounds.order(peer)])

    def on_result(self, ctx: Context, peer: PeerId, result: Result) -> list[Effect]:
        """Handle a worker's result. It counts for at most one full round, whatever it claims."""
        rounds, steps = self._rounds, min(result.steps, self._config.round_steps or STEPS_MAX)
        self._left[peer] = result.left
        if result.left == 0:
            self._finished[peer] = None
        if rounds is None:
            return []
        if (result.round, result.base) != (rounds.newest.number, rounds.newest.offer.blob):
            self._scheduler.record_pace(peer, steps, result.seconds)
            if result.round >= rounds.newest.number - 1:
                self._scheduler.forgive(peer)
            return rounds.assign(ctx, peer, result.left)
        part = BlockUpdate(peer, (result.begin, result.end), offer_of(result, result.loss), steps)
        if self._scheduler.has(peer):
            return [rounds.order(peer, part.block, steps)]
        return self._proceed(ctx, rounds.on_result(ctx, part, result.seconds))

    def tick(self, ctx: Context) -> list[Effect]:
        effects = self._failover.go_on(ctx) if self._failover else []
        return self._proceed(ctx, [*effects, *(self._rounds.tick(ctx) if self._rounds else [])])

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        effects = self._failover.handle(ctx, event) if self._failover else []
        return self._proceed(ctx, [*effects, *(self._rounds.handle(ctx, event) if self._rounds else [])])

    def _proceed(self, ctx: Context, effects: list[Effect]) -> list[Effect]:
        """Move from the failover to the rounds, and from each round to the next."""
        failover = self._failover
        if failover is not None and failover.has_failed:
            self.election.is_fit = False
            self.close()
        elif failover is not None and failover.found is not None:
            tag, self._failover = f"round:{self._terms}", None
            self._rounds = BlockRounds(
                self._config, tag, self._layers, self._scheduler, self.election, failover.found
            )
        rounds = self._rounds
        if rounds is not None and rounds.is_lost:
            self.close()
        elif rounds is not None and rounds.stage is RoundStage.OVER:
            left, ended, self._finished = self._workers(ctx), self._finished, {}
            return [*effects, *rounds.begin(ctx, left, ended)] if left or ended else effects
        return effects

    def _workers(self, ctx: Context) -> dict[PeerId, int]:
        return {peer: left for peer in ctx.available_peers() if (left := self._steps_left(ctx, peer)) > 0}

    def _steps_left(self, ctx: Context, peer: PeerId) -> int:
        if peer == ctx.me:
            return self._own.steps_left(ctx, LEFT_MAX)
        if ctx.has_finished(peer):
            return 0
        if peer in self._left:
            return self._left[peer]
        return max(0, ctx.manifest.steps - ctx.step_of(peer)) if ctx.manifest.steps else LEFT_MAX
