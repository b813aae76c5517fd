"""Coordinates the pipelines: the stages of a round, and the merging of their layers.

Every idle member gets a stage. `coordination/terms/block_rounds.py` merges the trained layers into the start
of the next round. One message describes a whole round, so any member can take it over.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from p2ptrain.coordination.bookkeeping import offered
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.deadlines import AdaptiveDeadline
from p2ptrain.coordination.global_weights import ROUND_MAX
from p2ptrain.coordination.layer_blocks import BlockMerge, BlockUpdate
from p2ptrain.coordination.terms.barrier import Barrier
from p2ptrain.coordination.terms.block_rounds import BlockRounds
from p2ptrain.coordination.terms.plans import PlanLink
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import Layer
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.pipeline.protocol import PIPELINES_MAX, Config, Ready, Round
from p2ptrain.strategies.pipeline.stage_assignment import IdlePeer, Pipeline, assign_stages

BAD = (2.0, 0.1)
"""Weights above this limit are not used (guess)."""

NEW = (1.1, 0.02)
"""The limit for a node that has not trained yet, since all start from the same weights (guess)."""

DEADLINE_S = (60.0, 600.0)
"""The bounds of a round's deadline (guess)."""

SPLIT_ROUND_S = 4 * 3600.0
"""The upper bound for a split model, whose weights alone can take half an hour on a home line."""

SLACK = 3.0
"""The deadline is at least this multiple of the expected compute time (guess)."""


def longest_round_s(config: Config) -> Seconds:
    return SPLIT_ROUND_S if config.split else DEADLINE_S[1]


def _work(lines: Sequence[Pipeline]) -> float:
    return max((line.steps / len(line.places) for line in lines), default=0.0)


class PipelineCoordinator(BlockRounds[Round, Ready]):
    """Runs the rounds of one term."""

    def __init__(
        self, config: Config, layers: tuple[Layer, ...], now: Seconds, term: int, sizes: tuple[int, ...] = ()
    ) -> None:
        barrier = Barrier(AdaptiveDeadline(DEADLINE_S[0], longest_round_s(config)))
        super().__init__(config, layers, barrier, now, term)
        self._config = config
        self._costs, self._sizes = [layer.cost for layer in layers], sizes

    def _on_answer(self, ctx: Context, sender: PeerId, ready: Ready, plan: Round) -> list[Effect]:
        part = plan.part(sender)
        assert part is not None
        self._barrier.answer(ctx.now, sender, in_time=True)
        block, taken = part.block, min(ready.taken, part.steps)
        offer = offered(ready.piece, ready.piece_bytes, ready.loss)
        if not taken or offer is None or ready.base != plan.base or block[1] > len(self._layers):
            return []
        return self._download(ctx, BlockUpdate(sender, block, offer, taken))

    def _is_due(self, ctx: Context, merge: BlockMerge) -> bool:
        self._barrier.allow_for(SLACK * self._expected_s())
        return self._barrier.is_due(ctx.now, ctx.can_take_part, 1.0, is_busy=not self._downloads.is_empty)

    def _on_closed(self) -> None:
        for peer in self._barrier.pending:
            self._ready.pop(peer, None)  # it must report as idle again

    def _expected_s(self) -> Seconds:
        """Return the compute time of the slowest pipeline if its stages do not overlap."""
        lines = self.plan.lines if self.plan else ()
        paces = {peer: ready.pace for peer, ready in self._ready.items()}
        times = (line.steps * max(paces.get(place.peer, 0.0) for place in line.places) for line in lines)
        return min(max(times, default=0.0), longest_round_s(self._config))

    def _begin(self, ctx: Context) -> list[Effect]:
        """Arrange the idle members into pipelines. If there can be none, announce an empty plan."""
        steps, before, base = ctx.manifest.steps, self.plan, self._base
        assert base is not None
        workers = [
            IdlePeer(peer, (steps or ROUND_MAX) - ready.step, max(ready.pace, 0.0), ready.room)
            for peer, ready in sorted(self._ready.items())
            if ctx.can_take_part(peer) and not 0 < steps <= ready.step
        ]
        number = self._next_round()
        round_steps = ctx.pacing.round_steps(ctx, self._config.round_steps)
        lines = assign_stages(
            workers[:PIPELINES_MAX], self._costs, self._config.stages, round_steps, number - 1, self._sizes
        )
        if not lines and before is not None and not before.lines:
            return []
        if self._config.split and before is not None and _work(lines) > _work(before.lines):
            self._barrier.times.forget()  # earlier rounds were shorter
        return self._open(ctx, Round(self._term, number, base.blob, base.size_bytes, tuple(lines)))


class CoordinatorLink(PlanLink[Round, Ready]):
    """Gives the engine this strategy's coordinator and messages."""

    def __init__(self, config: Config, layers: tuple[Layer, ...], sizes: tuple[int, ...] = ()) -> None:
        super().__init__(Ready(0))
        self._config, self._layers, self._sizes = config, layers, sizes

    def planner(self, now: Seconds, term: int) -> PipelineCoordinator:
        return PipelineCoordinator(self._config, self._layers, now, term, self._sizes)

    def without_work(self, plan: Round) -> Round:
        return replace(plan, lines=())
