"""Coordinates the pipelines: the stages of a round, and the merging of their layers.

Every idle member gets a stage. The trained layers are merged and evaluated (`coordination/layer_blocks.py`)
and published as the start of the next round. One message describes a whole round, so any member can take it
over.
"""

import math
from collections.abc import Sequence

from msgspec.structs import replace

from p2ptrain.coordination.bookkeeping import offer_of, offered
from p2ptrain.coordination.claims import TOLERANCE
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.deadlines import AdaptiveDeadline
from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.coordination.global_weights import ROUND_MAX
from p2ptrain.coordination.layer_blocks import JOINT, BlockMerge, BlockUpdate
from p2ptrain.coordination.terms.barrier import Barrier
from p2ptrain.coordination.terms.planner import Planner
from p2ptrain.coordination.terms.plans import PlanLink
from p2ptrain.protocol.effects import Effect, Note, Publish, Send
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, Layer, LearnFailed, Published
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.pipeline.protocol import PIPELINES_MAX, Config, Elsewhere, Ready, Round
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

JOINED = "lead:joint"


def longest_round_s(config: Config) -> Seconds:
    return SPLIT_ROUND_S if config.split else DEADLINE_S[1]


def _work(lines: Sequence[Pipeline]) -> float:
    return max((line.steps / len(line.places) for line in lines), default=0.0)


class PipelineCoordinator(Planner[Round, Ready]):
    """Runs the rounds of one term."""

    def __init__(
        self, config: Config, layers: tuple[Layer, ...], now: Seconds, term: int, sizes: tuple[int, ...] = ()
    ) -> None:
        super().__init__(config, now, term)
        self._config, self._layers = config, layers
        self._costs, self._sizes = [layer.cost for layer in layers], sizes
        self._merge: BlockMerge | None = None
        self._downloads: DownloadQueue[BlockUpdate] = DownloadQueue()
        self._writing = False
        self._loss = math.inf
        self._barrier = Barrier(AdaptiveDeadline(DEADLINE_S[0], longest_round_s(config)))

    def _count(self, ctx: Context, sender: PeerId, ready: Ready) -> list[Effect]:
        """Record a member's result and download its layers."""
        plan = self.plan
        part = plan.part(sender) if plan is not None else None
        if plan is None or part is None or ready.round < plan.round or self._barrier.has_answered(sender):
            return []
        if ready.round > plan.round:  # another node has coordinated meanwhile
            self._barrier.excuse(sender)
            return []
        self._barrier.answer(ctx.now, sender, in_time=True)
        block, taken = part.block, min(ready.taken, part.steps)
        offer = offered(ready.piece, ready.piece_bytes, ready.loss)
        if not taken or offer is None or ready.base != plan.base or block[1] > len(self._layers):
            return []
        return self._downloads.add(ctx, sender, offer, BlockUpdate(sender, block, offer, taken))

    # -- a round -----------------------------------------------------------------------------------

    def go_on(self, ctx: Context) -> list[Effect]:
        """Advance the round if due. Called after every event and periodically."""
        merge = self._merge
        if self.cannot_write or self._writing or ctx.paused or (merge is not None and merge.is_judging):
            return []
        if merge is None:
            return self._prepare(ctx)
        effects = self._downloads.go_on(ctx)
        self._barrier.allow_for(SLACK * self._expected_s())
        if not self._barrier.is_due(ctx.now, ctx.can_take_part, 1.0, is_busy=not self._downloads.is_empty):
            return effects
        for peer in self._barrier.pending:
            self._ready.pop(peer, None)  # it must report as idle again
        self._downloads.clear()
        if merge.parts:
            return [*effects, *merge.judge()]
        self._merge = None
        self._on_empty_round(ctx)
        return effects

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
        rounds = [ready.round for ready in self._ready.values()]
        number = max([*rounds, before.round if before else 0])
        round_steps = ctx.pacing.round_steps(ctx, self._config.round_steps)
        lines = assign_stages(
            workers[:PIPELINES_MAX], self._costs, self._config.stages, round_steps, number, self._sizes
        )
        if not lines and before is not None and not before.lines:
            return []
        if self._config.split and before is not None and _work(lines) > _work(before.lines):
            self._barrier.times.forget()  # earlier rounds were shorter
        number = min(number + 1, ROUND_MAX)
        return self._open(ctx, Round(self._term, number, base.blob, base.size_bytes, tuple(lines)))

    def _open(self, ctx: Context, plan: Round) -> list[Effect]:
        assert self._base is not None
        self.plan = plan
        self._barrier.open(ctx.now, plan.peers)
        effects: list[Effect] = [Send(peer, plan) for peer in ctx.trusted_partners()]
        if not plan.lines:
            return effects
        self._merge = BlockMerge(
            f"lead:{plan.term}:{plan.round}",
            self._layers,
            self._base,
            search=False,
            examples=self._config.examples,
            tolerance=TOLERANCE,
        )
        return [*effects, *self._merge.begin()]

    # -- weights -----------------------------------------------------------------------------------

    def _handle(self, ctx: Context, event: Event) -> list[Effect]:
        merge = self._merge
        match event:
            case Fetched(blob=blob) if download := self._downloads.complete(blob):
                added = merge.add(download.what) if merge is not None and not merge.is_judging else []
                return [*added, *self.go_on(ctx)]
            case FetchFailed(blob=blob):
                self._downloads.fail(ctx, blob)  # retried later
                return []
            case Published(tag=tag) if tag == JOINED and self._writing:
                self._writing = False
                self._base = offer_of(event, self._loss)
            case LearnFailed(tag=tag) if tag == JOINED:
                self._writing, self.cannot_write = False, True
            case Evaluated() | LearnFailed() if merge is not None and merge.is_judging:
                return [*merge.answer(event), *self._conclude(ctx, merge)]
            case _:
                return []
        return self.go_on(ctx)

    def _conclude(self, ctx: Context, merge: BlockMerge) -> list[Effect]:
        """Publish the merged weights for the next round, or keep the old ones if the merge was rejected."""
        verdict, plan = merge.verdict, self.plan
        if verdict is None and not merge.is_lost:
            return []
        number = plan.round if plan else 0
        if verdict is None or not verdict.share:
            self._merge = None
            self._on_lost_round(ctx, keeps_base=not merge.is_lost)
            return [Note("round_lost", {"round": number, "parts": len(merge.parts)})]
        self._merge, self._writing, self._loss = None, True, verdict.loss
        fields = {"round": number, "parts": len(merge.parts), "loss": verdict.loss}
        charged = [effect for false in verdict.false for effect in ctx.blame(*false)]
        return [*charged, Note("joined", fields), Publish(JOINED, JOINT)]


class CoordinatorLink(PlanLink[Round, Ready]):
    """Gives the engine this strategy's coordinator and messages."""

    def __init__(self, config: Config, layers: tuple[Layer, ...], sizes: tuple[int, ...] = ()) -> None:
        super().__init__(Ready(0))
        self._config, self._layers, self._sizes = config, layers, sizes

    def planner(self, now: Seconds, term: int) -> PipelineCoordinator:
        return PipelineCoordinator(self._config, self._layers, now, term, self._sizes)

    def without_work(self, plan: Round) -> Round:
        return replace(plan, lines=())

    def redirect(self, term: int, holder: PeerId) -> Elsewhere:
        return Elsewhere(term, holder)
