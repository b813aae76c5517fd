"""A coordinator's rounds over blocks of layers: download the blocks, merge them, and publish the result.

    no round -> open -> judging -> writing -> no round

A round without blocks, or whose merge is refused, leaves the weights as they were.
"""

import math
from abc import abstractmethod
from typing import Any

from p2ptrain.coordination.bookkeeping import offer_of
from p2ptrain.coordination.claims import TOLERANCE
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.coordination.global_weights import ROUND_MAX
from p2ptrain.coordination.layer_blocks import JOINT, BlockConfig, BlockMerge, BlockUpdate
from p2ptrain.coordination.terms.barrier import Barrier
from p2ptrain.coordination.terms.planner import Planner
from p2ptrain.protocol.effects import Effect, Note, Publish, Send
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, Layer, LearnFailed, Published
from p2ptrain.protocol.types import PeerId, Seconds

JOINED = "lead:joint"


class BlockRounds[Plan: Any, Report: Any](Planner[Plan, Report]):
    """A strategy says who trains which block, which block a report holds, and when a round closes.

    Args:
        search: as for `BlockMerge`.
    """

    def __init__(
        self,
        config: BlockConfig,
        layers: tuple[Layer, ...],
        barrier: Barrier,
        now: Seconds,
        term: int,
        *,
        search: bool = False,
    ) -> None:
        super().__init__(config, now, term)
        self._layers, self._barrier = layers, barrier
        self._search = search
        self._merge: BlockMerge | None = None
        self._downloads: DownloadQueue[BlockUpdate] = DownloadQueue()
        self._is_writing = False
        self._loss = math.inf

    @abstractmethod
    def _on_answer(self, ctx: Context, sender: PeerId, ready: Report, plan: Plan) -> list[Effect]:
        """Tell the barrier of a member's first report on this round, and download its block."""

    @abstractmethod
    def _is_due(self, ctx: Context, merge: BlockMerge) -> bool: ...

    def _on_closed(self) -> None:
        """Called while the barrier still knows who is missing."""

    def _on_unavailable(self, ctx: Context, lost: BlockUpdate) -> list[Effect]:
        return []

    # -- a round -----------------------------------------------------------------------------------

    def _open(self, ctx: Context, plan: Plan) -> list[Effect]:
        assert self._base is not None
        self.plan = plan
        self._barrier.open(ctx.now, plan.peers)
        effects: list[Effect] = [Send(peer, plan) for peer in ctx.trusted_partners()]
        if not plan.peers:
            return effects
        self._merge = BlockMerge(
            f"lead:{plan.term}:{plan.round}",
            self._layers,
            self._base,
            search=self._search,
            examples=self._examples,
            tolerance=TOLERANCE,
        )
        return [*effects, *self._merge.begin()]

    def _count(self, ctx: Context, sender: PeerId, ready: Report) -> list[Effect]:
        plan = self.plan
        if plan is None or ready.round < plan.round or not self._barrier.awaits(sender):
            return []
        if ready.round > plan.round:  # another node has coordinated meanwhile
            self._barrier.excuse(sender)
            return []
        return self._on_answer(ctx, sender, ready, plan)

    def _download(self, ctx: Context, update: BlockUpdate) -> list[Effect]:
        is_open = self._merge is not None and not self._merge.is_judging
        return self._downloads.add(ctx, update.author, update.offer, update) if is_open else []

    def _next_round(self) -> int:
        known = [ready.round for ready in self._ready.values()]
        return min(max([*known, self.plan.round if self.plan else 0]) + 1, ROUND_MAX)

    def go_on(self, ctx: Context) -> list[Effect]:
        """Advance the round if due. Called after every event and periodically."""
        merge = self._merge
        if self.cannot_write or self._is_writing or ctx.paused or (merge is not None and merge.is_judging):
            return []
        if merge is None:
            return self._prepare(ctx)
        effects = self._downloads.go_on(ctx)
        if not self._is_due(ctx, merge):
            return effects
        self._on_closed()
        self._downloads.clear()
        if merge.parts:
            return [*effects, *merge.judge()]
        self._merge = None
        self._on_empty_round(ctx)
        return [*effects, Note("round_empty", {"round": self.plan.round if self.plan else 0})]

    # -- weights -----------------------------------------------------------------------------------

    def _handle(self, ctx: Context, event: Event) -> list[Effect]:
        merge = self._merge
        match event:
            case Fetched(blob=blob) if download := self._downloads.complete(blob):
                added = merge.add(download.what) if merge is not None else []
                return [*added, *self.go_on(ctx)]
            case FetchFailed(blob=blob):
                lost = self._downloads.fail(ctx, blob)  # otherwise it is tried again later
                return self._on_unavailable(ctx, lost.what) if lost else []
            case Published(tag=tag) if tag == JOINED and self._is_writing:
                self._is_writing = False
                self._base = offer_of(event, self._loss)
            case LearnFailed(tag=tag) if tag == JOINED:
                self._is_writing, self.cannot_write = False, True
            case Evaluated() | LearnFailed() if merge is not None and merge.is_judging:
                return [*merge.answer(event), *self._conclude(ctx, merge)]
            case _:
                return []
        return self.go_on(ctx)

    def _conclude(self, ctx: Context, merge: BlockMerge) -> list[Effect]:
        """Publish the merged weights for the next round, or keep the old ones if the merge was refused."""
        verdict = merge.verdict
        if verdict is None and not merge.is_lost:
            return []
        self._merge = None
        fields = {"round": self.plan.round if self.plan else 0, "parts": len(merge.parts)}
        charged = [effect for false in (verdict.false if verdict else ()) for effect in ctx.blame(*false)]
        if verdict is None or not verdict.share:
            self._on_lost_round(ctx, keeps_base=not merge.is_lost)
            return [*charged, Note("round_lost", fields)]
        self._is_writing, self._loss = True, verdict.loss
        found = {"covered": merge.covered, "share": verdict.share, "before": merge.before, "loss": self._loss}
        return [*charged, Note("joined", fields | found), Publish(JOINED, JOINT)]
