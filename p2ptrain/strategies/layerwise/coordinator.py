"""The coordinator role: runs rounds from the weights that the engine has recovered."""

from p2ptrain.coordination.bookkeeping import offer_of
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.deadlines import Patience
from p2ptrain.coordination.global_weights import NewestWeights, RoundWeights
from p2ptrain.coordination.layer_blocks import BlockUpdate
from p2ptrain.coordination.progress import Progress
from p2ptrain.coordination.terms.leadership import Leadership
from p2ptrain.coordination.terms.recovery import Recovery
from p2ptrain.protocol.effects import Effect, Send
from p2ptrain.protocol.inputs import Layer
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.layerwise.protocol import LEFT_MAX, STEPS_MAX, Config, Lead, Result
from p2ptrain.strategies.layerwise.rounds import BlockRounds, BlockScheduler, RoundPhase

PATIENCE_S = 10.0
"""A coordinator is replaced after this much silence, or twice the usual wait (guess)."""


class BlockCoordinator:
    """A member's coordinator role. It also sends assignments to its own node.

    The data are split into `parts`. `own` and `newest` are shared with the worker.
    """

    def __init__(
        self, config: Config, layers: tuple[Layer, ...], parts: int, own: Progress, newest: NewestWeights
    ) -> None:
        self.election = Leadership(Patience(PATIENCE_S, 3 * PATIENCE_S, 2), self.close)
        self._config, self._layers, self._own, self._newest = config, layers, own, newest
        self._scheduler = BlockScheduler(config, layers, parts)
        self._rounds: BlockRounds | None = None
        self._recovery = Recovery(config, self._begin_rounds, self.election.resign)
        self._terms = 0
        self._left: dict[PeerId, int] = {}
        self._finished: dict[PeerId, None] = {}

    @property
    def is_active(self) -> bool:
        return self._rounds is not None or self._recovery.is_busy

    def ask_newest(self) -> list[Effect]:
        """Ask the peers that have yet to report their newest weights."""
        return [Send(peer, Lead(self.election.term)) for peer in self._recovery.missing]

    def open(self, ctx: Context) -> list[Effect]:
        """Start a term if there are peers to work with."""
        others = ctx.active_partners()
        if self.is_active or not self.election.is_fit or not others or not self._workers(ctx):
            return []
        self._terms += 1
        self._finished = {}
        return self._recovery.ask(ctx, f"newest:{self._terms}", self._newest, others)

    def _begin_rounds(self, weights: RoundWeights) -> None:
        tag = f"round:{self._terms}"
        self._rounds = BlockRounds(self._config, tag, self._layers, self._scheduler, self.election, weights)

    def close(self) -> None:
        self._rounds = None
        self._recovery.cancel()

    # -- events ------------------------------------------------------------------------------------

    def on_idle(self, ctx: Context, peer: PeerId, left: int, newest: RoundWeights | None) -> list[Effect]:
        """Handle an idle worker's report."""
        self._left[peer] = left
        if self._recovery.is_busy:
            return self._proceed(ctx, self._recovery.on_report(ctx, peer, newest))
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
        return self._proceed(ctx, self._rounds.tick(ctx) if self._rounds else self._recovery.go_on(ctx))

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        return self._proceed(ctx, (self._rounds or self._recovery).handle(ctx, event))

    def _proceed(self, ctx: Context, effects: list[Effect]) -> list[Effect]:
        """Move from each round to the next."""
        rounds = self._rounds
        if rounds is not None and rounds.is_lost:
            self.close()
        elif rounds is not None and rounds.stage is RoundPhase.OVER:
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
