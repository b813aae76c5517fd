"""The coordinator role: find the newest good weights after an election, then run rounds from them."""

from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import Layer
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.layerwise.config import LEFT_MAX, STEPS_MAX, Config
from p2ptrain.strategies.layerwise.failover import Failover
from p2ptrain.strategies.layerwise.messages import Result
from p2ptrain.strategies.layerwise.rounds import BlockOrder, BlockRounds, BlockScheduler, RoundStage
from p2ptrain.strategy.bookkeeping import offer_of
from p2ptrain.strategy.catch_up import NewestWeights, RoundWeights
from p2ptrain.strategy.contract import Context, Event
from p2ptrain.strategy.layer_blocks import Part
from p2ptrain.strategy.progress import Progress

REPLY_S = 2.0
"""How long a new coordinator waits for replies (guess)."""


class BlockCoordinator:
    """Produces assignments for the strategy to send. The data are split into `parts`.

    rounds: None unless this node coordinates and has found its starting weights.
    cannot_write: publishing failed, so this node can never coordinate.
    """

    def __init__(
        self, config: Config, layers: tuple[Layer, ...], parts: int, own: Progress, newest: NewestWeights
    ) -> None:
        self.rounds: BlockRounds | None = None
        self.cannot_write = False
        self._config, self._layers, self._own, self._newest = config, layers, own, newest
        self._scheduler = BlockScheduler(config, layers, parts)
        self._failover: Failover | None = None
        self._terms = 0
        self._left: dict[PeerId, int] = {}
        self._finished: dict[PeerId, None] = {}

    @property
    def is_active(self) -> bool:
        return self.rounds is not None or self._failover is not None

    @property
    def asked(self) -> list[PeerId]:
        """The peers that have yet to report their newest weights."""
        return self._failover.missing if self._failover else []

    def open(self, ctx: Context, others: list[PeerId]) -> list[Effect]:
        """Start a term if there are peers to work with."""
        if self.is_active or self.cannot_write or not others or not self._workers(ctx):
            return []
        self._terms += 1
        self._finished = {}
        tag = f"newest:{self._terms}"
        self._failover = Failover(self._config, tag, self._newest, others, ctx.now + REPLY_S)
        return self._failover.go_on(ctx)

    def close(self) -> None:
        self.rounds = self._failover = None

    def take_orders(self) -> list[BlockOrder]:
        """Remove and return the assignments to send."""
        orders = self.rounds.orders if self.rounds else []
        if self.rounds:
            self.rounds.orders = []
        return orders

    # -- events ------------------------------------------------------------------------------------

    def hear(self, ctx: Context, peer: PeerId, left: int, newest: RoundWeights | None) -> list[Effect]:
        """Handle an idle worker's report."""
        self._left[peer] = left
        if self._failover is not None:
            self._failover.hear(peer, newest)
            return self._proceed(ctx, self._failover.go_on(ctx))
        if self.rounds is not None and left == 0:
            self.rounds.tell(peer)
        elif self.rounds is not None:
            self.rounds.assign(ctx, peer, left)
        return self._proceed(ctx, [])

    def take(self, ctx: Context, peer: PeerId, result: Result) -> list[Effect]:
        """Handle a worker's result. It counts for at most one full round, whatever it claims."""
        rounds, steps = self.rounds, min(result.steps, self._config.round_steps or STEPS_MAX)
        self._left[peer] = result.left
        if result.left == 0:
            self._finished[peer] = None
        if rounds is None:
            return []
        if (result.round, result.base) != (rounds.newest.number, rounds.newest.offer.blob):
            self._scheduler.record_pace(peer, steps, result.seconds)
            if result.round >= rounds.newest.number - 1:
                self._scheduler.forgive(peer)
            rounds.assign(ctx, peer, result.left)
            return []
        part = Part(peer, (result.begin, result.end), offer_of(result, result.loss), steps)
        if self._scheduler.has(peer):
            rounds.orders.append(BlockOrder(peer, rounds.newest, part.block, steps))
            return []
        return self._proceed(ctx, rounds.take(ctx, part, result.seconds))

    def tick(self, ctx: Context) -> list[Effect]:
        effects = self._failover.go_on(ctx) if self._failover else []
        return self._proceed(ctx, [*effects, *(self.rounds.tick(ctx) if self.rounds else [])])

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        effects = self._failover.handle(ctx, event) if self._failover else []
        return self._proceed(ctx, [*effects, *(self.rounds.handle(ctx, event) if self.rounds else [])])

    # -- transitions -------------------------------------------------------------------------------

    def _proceed(self, ctx: Context, effects: list[Effect]) -> list[Effect]:
        effects = [*effects]
        if self._failover is not None and self._failover.has_failed:
            self.cannot_write = True
            self.close()
        if self._failover is not None and self._failover.found is not None:
            effects += self._begin_term(ctx, self._failover.found)
        rounds = self.rounds
        if rounds is not None and rounds.is_lost:
            self.cannot_write = rounds.cannot_write
            self.close()
        elif rounds is not None and rounds.stage is RoundStage.OVER:
            effects += self._begin_round(ctx, rounds)
        return effects

    def _begin_term(self, ctx: Context, newest: RoundWeights) -> list[Effect]:
        self._failover = None
        self.rounds = BlockRounds(self._config, f"round:{self._terms}", self._layers, self._scheduler, newest)
        return self._begin_round(ctx, self.rounds)

    def _begin_round(self, ctx: Context, rounds: BlockRounds) -> list[Effect]:
        left, ended = self._workers(ctx), list(self._finished)
        if not left and not ended:
            return []
        self._finished = {}
        return rounds.begin(ctx, left, ended)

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
