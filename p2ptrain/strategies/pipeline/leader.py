import math
from collections.abc import Callable

from msgspec.structs import replace

from p2ptrain.protocol.effects import Effect, Send
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.pipeline.coordinator import (
    BROKEN,
    Elsewhere,
    PipelineCoordinator,
    Ready,
    Round,
    is_within,
)
from p2ptrain.strategy.contract import Context, Event
from p2ptrain.strategy.leader_election import LeaderElection, within_reach

TIMEOUT_S = 15.0
"""The coordinator's timeout. It covers 15 requests, of which half may be lost (guess)."""


class CoordinatorLink:
    """Connects a member to the coordinator, whether that is a peer or this node.

    Args:
        make: creates a coordinator from the time and the term.

    Attributes:
        plan: the newest known round.
        coordinator: set while this node coordinates.
        can_write: whether this node can publish weights, which coordinating requires.
        answered: whether the coordinator has been heard since this member became idle.
    """

    def __init__(self, make: Callable[[Seconds, int], PipelineCoordinator]) -> None:
        self.plan: Round | None = None
        self.coordinator: PipelineCoordinator | None = None
        self.can_write = True
        self.answered = False
        self._make = make
        self._election = LeaderElection()

    @property
    def holder(self) -> PeerId | None:
        return self._election.holder

    @property
    def _round(self) -> int:
        return self.plan.round if self.plan is not None else 0

    def is_responsive(self, now: Seconds, for_s: Seconds) -> bool:
        """Return whether the coordinator has replied within the last `for_s`."""
        return self.answered and now - self._election.heard < for_s

    def reset_timeout(self, now: Seconds) -> None:
        self._election.reset_timeout(now)
        self.answered = False

    def resign(self) -> None:
        """Stop coordinating while the node is paused."""
        self.coordinator = None

    # -- outgoing ----------------------------------------------------------------------------------

    def watch(self, ctx: Context, ready: Ready) -> list[Effect]:
        """Run the election, and start or stop coordinating."""
        if not self._election.watch(ctx, TIMEOUT_S, lambda peer: peer != ctx.me or self.can_write):
            self.coordinator = None
        elif self.coordinator is None:
            self.coordinator = self._make(ctx.now, self._election.term)
            is_good = self.plan is not None and self.plan.base == ready.base  # already checked and adopted
            plan = self.plan if is_good else None
            effects = self.coordinator.resume(ctx, plan) if plan is not None else self._ask(ctx, ready)
            return [*effects, *self._sync(self.coordinator.hear(ctx, ctx.me, ready))]
        return []

    def _ask(self, ctx: Context, ready: Ready) -> list[Effect]:
        """Report to all partners, so that any that know a later term redirect this node."""
        return [Send(peer, replace(ready, term=self._election.term)) for peer in ctx.trusted_partners()]

    def report(self, ctx: Context, ready: Ready) -> list[Effect]:
        """Report to the coordinator as idle."""
        if self.coordinator is not None:
            return self._sync(self.coordinator.hear(ctx, ctx.me, ready))
        return self._election.send(ctx, replace(ready, term=self._election.term))

    def refuse(self, ctx: Context, now: float, best: float, kept: Offer | None) -> list[Effect]:
        """Abandon a coordinator that sent bad weights. If it is this node, roll back to `kept`."""
        if self.coordinator is not None:
            self.coordinator.roll_back(ctx, kept)
            return []
        self._election.heard = -math.inf
        holder = self._election.holder
        if holder is None or is_within(now, best, BROKEN):
            return []
        detail = f"announced weights with loss {now:.4g}; the best local loss is {best:.4g}"
        return ctx.blame(holder, detail, now)

    # -- incoming ----------------------------------------------------------------------------------

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        return [] if self.coordinator is None else self._sync(self.coordinator.handle(ctx, event))

    def go_on(self, ctx: Context) -> list[Effect]:
        return [] if self.coordinator is None else self._sync(self.coordinator.go_on(ctx))

    def on_round(self, ctx: Context, sender: PeerId, plan: Round) -> None:
        if not self._election.accept(ctx, sender, plan.term):
            return
        plan = replace(plan, round=within_reach(plan.round, self._round))
        self.coordinator, self.answered = None, True
        if self.plan is None or (plan.term, plan.round) > (self.plan.term, self.plan.round):
            self.plan = plan

    def on_ready(self, ctx: Context, sender: PeerId, ready: Ready, own: Ready) -> list[Effect]:
        """Handle a member that addresses this node as the coordinator."""
        if not ctx.trusts(sender) or self._election.holder is None:
            return []
        ready = replace(ready, round=within_reach(ready.round, self._round))
        if self._election.nominate_self(ctx, ready.term):
            self.coordinator = None
        effects = self.watch(ctx, own)
        if self.coordinator is not None:
            return [*effects, *self._sync(self.coordinator.hear(ctx, sender, ready))]
        holder = self._election.holder
        if holder == sender or ready.term >= self._election.term:
            return effects
        return [*effects, Send(sender, Elsewhere(self._election.term, holder))]

    def on_elsewhere(self, ctx: Context, sender: PeerId, elsewhere: Elsewhere) -> bool:
        """Follow a redirect, and return whether the coordinator changed."""
        is_news = ctx.trusts(sender) and elsewhere.term > self._election.term
        if not (is_news and self._election.redirect(ctx, elsewhere.holder, elsewhere.term)):
            return False
        self.coordinator = None
        return True

    def _sync(self, effects: list[Effect]) -> list[Effect]:
        """Pick up the local coordinator's new plan or its resignation."""
        if self.coordinator is not None:
            self.plan = self.coordinator.plan or self.plan
            if self.coordinator.cannot_write:
                self.coordinator, self.can_write = None, False
        return effects
