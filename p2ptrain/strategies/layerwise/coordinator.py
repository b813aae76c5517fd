"""The coordinator role: gives every member with steps left a block, and does not wait for late ones."""

import math
from itertools import cycle, islice

from msgspec.structs import replace

from p2ptrain.coordination.bookkeeping import offer_of
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.deadlines import Patience
from p2ptrain.coordination.global_weights import RoundWeights
from p2ptrain.coordination.layer_blocks import BlockMerge, BlockUpdate
from p2ptrain.coordination.progress import Progress
from p2ptrain.coordination.terms.block_rounds import BlockRounds
from p2ptrain.coordination.terms.plans import PlanLink
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import Layer
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.layerwise.protocol import JOBS_MAX, LEFT_MAX, Config, Job, LossMode, Ready, Round
from p2ptrain.strategies.layerwise.scheduler import BlockScheduler

PATIENCE_S = 10.0
"""A coordinator is replaced after this much silence, or twice the usual wait (guess)."""

REPLICAS = 4
"""The results that are averaged for a block; further ones are backups (guess)."""


class BlockCoordinator(BlockRounds[Round, Ready]):
    """Runs the rounds of one term. `own` is shared with this node's worker."""

    def __init__(
        self,
        config: Config,
        layers: tuple[Layer, ...],
        scheduler: BlockScheduler,
        own: Progress,
        now: Seconds,
        term: int,
    ) -> None:
        super().__init__(config, layers, scheduler.barrier, now, term, search=config.mode is LossMode.GLOBAL)
        self._scheduler, self._own = scheduler, own
        self._requested: list[BlockUpdate] = []
        self._backups: list[BlockUpdate] = []

    # -- planning ----------------------------------------------------------------------------------

    def resume(self, ctx: Context, plan: Round) -> list[Effect]:
        self._scheduler.begin(ctx.now, plan.round, [])  # it forgets the jobs of an earlier term
        return super().resume(ctx, plan)

    def _reported(self, ctx: Context) -> dict[PeerId, RoundWeights]:
        """Leave out weights that are older than those which this node has trained alone."""
        least = own.round if (own := self._ready.get(ctx.me)) and own.base is None else 0
        return {peer: weights for peer, weights in super()._reported(ctx).items() if weights.number > least}

    def _begin(self, ctx: Context) -> list[Effect]:
        """If nobody has steps left, announce the final weights once."""
        before, base, number = self.plan, self._base, self._next_round()
        assert base is not None
        left = {peer: steps for peer in ctx.available_peers() if (steps := self._steps_left(ctx, peer)) > 0}
        if not left and before is not None and not before.jobs:
            return []
        first = number * JOBS_MAX % len(left) if len(left) > JOBS_MAX else 0
        workers = list(islice(cycle(left), first, first + min(len(left), JOBS_MAX)))
        self._scheduler.begin(ctx.now, number, workers)
        jobs = tuple(Job(peer, *self._scheduler.assign(peer, ctx.now, left[peer])) for peer in workers)
        self._requested, self._backups = [], []
        loss = before.loss if before and math.isinf(base.loss) else base.loss  # a resumed round was lost
        return self._open(ctx, Round(self._term, number, base.blob, base.size_bytes, loss, jobs))

    def _steps_left(self, ctx: Context, peer: PeerId) -> int:
        if peer == ctx.me:
            return self._own.steps_left(ctx, LEFT_MAX)
        if ctx.has_finished(peer):
            return 0
        if peer in self._ready:
            return self._ready[peer].left
        return max(0, ctx.manifest.steps - ctx.step_of(peer)) if ctx.manifest.steps else LEFT_MAX

    # -- results -----------------------------------------------------------------------------------

    def _count(self, ctx: Context, sender: PeerId, ready: Ready) -> list[Effect]:
        """A late result still shows its author's pace."""
        if self.plan and ready.result and ready.round < self.plan.round:
            self._scheduler.record_pace(sender, ready.result.steps, ready.result.seconds)
            if ready.round == self.plan.round - 1:
                self._scheduler.forgive(sender)
        return super()._count(ctx, sender, ready)

    def _on_answer(self, ctx: Context, sender: PeerId, ready: Ready, plan: Round) -> list[Effect]:
        """A result counts for at most the steps of its job, whatever it claims."""
        job, result = plan.job_of(sender), ready.result
        if job is None or result is None or ready.base != plan.base or not job.fits(self._layers):
            self._barrier.excuse(sender)
            return []
        steps = max(1, min(result.steps, job.steps))
        self._scheduler.on_result(sender, ctx.now, steps, result.seconds)
        update = BlockUpdate(sender, job.block, offer_of(result, result.loss), steps)
        if sender != ctx.me:
            if sum(one.block == update.block for one in self._requested) >= REPLICAS:
                self._backups.append(update)
                return []
            self._requested.append(update)
        return self._download(ctx, update)

    def _on_unavailable(self, ctx: Context, lost: BlockUpdate) -> list[Effect]:
        for update in self._backups:
            if update.block == lost.block:
                self._backups.remove(update)
                return self._download(ctx, update)
        return []

    def _is_due(self, ctx: Context, merge: BlockMerge) -> bool:
        needs_late_ones = not merge.parts and any(map(ctx.is_available, self._barrier.pending))
        is_busy = needs_late_ones or not self._downloads.is_empty
        return self._barrier.is_due(ctx.now, ctx.is_available, merge.covered, is_busy=is_busy)


class CoordinatorLink(PlanLink[Round, Ready]):
    """Gives the engine this strategy's coordinator. The data are split into `parts`."""

    def __init__(self, config: Config, layers: tuple[Layer, ...], parts: int, own: Progress) -> None:
        super().__init__(Ready(0), Patience(PATIENCE_S, 3 * PATIENCE_S, 2))
        self._config, self._layers, self._progress = config, layers, own
        self._scheduler = BlockScheduler(config, layers, parts)

    def planner(self, now: Seconds, term: int) -> BlockCoordinator:
        return BlockCoordinator(self._config, self._layers, self._scheduler, self._progress, now, term)

    def without_work(self, plan: Round) -> Round:
        return replace(plan, jobs=())
