"""Decides where the next round of a term starts: in a lost coordinator's round, or from the best weights."""

import math
from abc import ABC, abstractmethod
from typing import Any

from msgspec.structs import replace

from p2ptrain.coordination.bookkeeping import offered
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.deadlines import Cooldown
from p2ptrain.coordination.global_weights import RoundWeights
from p2ptrain.coordination.layer_blocks import BlockConfig
from p2ptrain.coordination.terms.failover import Failover, is_gathering
from p2ptrain.protocol.effects import Effect, Send
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId, PeerId, Seconds


class Planner[Plan: Any, Report: Any](ABC):
    """The coordinator of one term. A strategy adds the work of a round.

    Plan: the coordinator's message, with `term`, `round`, the weights `base` of `size_bytes`, and `peers`.
    Report: an idle member's, with `term`, its last `round`, and that round's weights `base` of `base_bytes`.
    plan: the current round; None before the first.
    cannot_write: publishing failed, so another member must coordinate.
    """

    def __init__(self, config: BlockConfig, now: Seconds, term: int) -> None:
        self.plan: Plan | None = None
        self.cannot_write = False
        self._term, self._since, self._ask_again_s = term, now, config.ask_again_s
        self._ready: dict[PeerId, Report] = {}
        self._base: Offer | None = None
        self._examples, self._cooldown = config.examples, Cooldown()
        self._failover: Failover | None = None
        self._refused: dict[BlobId, None] = {}

    @abstractmethod
    def go_on(self, ctx: Context) -> list[Effect]:
        """Advance the round if due, or call `_prepare` if there is none."""

    @abstractmethod
    def _begin(self, ctx: Context) -> list[Effect]:
        """Plan and open a round that starts from `_base`."""

    @abstractmethod
    def _open(self, ctx: Context, plan: Plan) -> list[Effect]: ...

    @abstractmethod
    def _count(self, ctx: Context, sender: PeerId, ready: Report) -> list[Effect]: ...

    @abstractmethod
    def _handle(self, ctx: Context, event: Event) -> list[Effect]: ...

    def resume(self, ctx: Context, plan: Plan) -> list[Effect]:
        """Resume the previous coordinator's round if its weights are stored locally."""
        if not plan.peers or not ctx.holds(plan.base):
            return []
        self._base = Offer(plan.base, plan.size_bytes, math.inf)
        return self._open(ctx, replace(plan, term=self._term))

    def on_ready(self, ctx: Context, sender: PeerId, ready: Report) -> list[Effect]:
        """Handle an idle member. A repeated or outdated report means that it missed the plan."""
        again = self._ready.get(sender) == ready
        self._ready[sender] = ready
        plan, effects = self.plan, list[Effect]()
        if plan is not None and sender != ctx.me and (again or ready.round < plan.round):
            effects.append(Send(sender, plan))
        return [*effects, *self._count(ctx, sender, ready), *self.go_on(ctx)]

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        if (failover := self._failover) is None:
            return self._handle(ctx, event)
        effects = failover.handle(event)
        self.cannot_write |= failover.has_failed
        if failover.found is None:
            return effects
        self._failover, self._base = None, failover.found
        return self.go_on(ctx)

    def roll_back(self, ctx: Context, best: Offer | None) -> None:
        """Discard this round's bad weights, and start the next from the best checkpoint."""
        if self._base is not None:
            self._refused[self._base.blob] = None
        self._base = ctx.held(best)

    def _prepare(self, ctx: Context) -> list[Effect]:
        """Start a round. Before the first, wait briefly for all members to report."""
        is_early = self.plan is None and is_gathering(ctx, self._ready, self._since, self._ask_again_s)
        if is_early or not self._cooldown.is_over(ctx.now):
            return []
        if self._base is not None:
            return self._begin(ctx)
        if self._failover is not None:
            return []
        self._failover = Failover(self._reported(ctx), self._examples)
        return self._failover.try_next(ctx)

    def _on_empty_round(self, ctx: Context) -> None:
        """Nobody has delivered, perhaps because another coordinator has made newer weights."""
        number = self.plan.round if self.plan is not None else math.inf
        self._on_lost_round(ctx, keeps_base=all(one.round <= number for one in self._ready.values()))

    def _on_lost_round(self, ctx: Context, *, keeps_base: bool) -> None:
        self._base = self._base if keeps_base else None
        self._cooldown.begin(ctx.now, self._ask_again_s)

    def _reported(self, ctx: Context) -> dict[PeerId, RoundWeights]:
        return {
            peer: RoundWeights(ready.round, offer)
            for peer, ready in self._ready.items()
            if (offer := offered(ready.base, ready.base_bytes, math.inf)) and offer.blob not in self._refused
        }
