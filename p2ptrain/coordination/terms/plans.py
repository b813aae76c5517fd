"""Links a member to a coordinator that states each round in one message, which a successor can finish."""

from abc import ABC, abstractmethod
from typing import Any

from msgspec.structs import replace

from p2ptrain.coordination.claims import BROKEN, is_within
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.deadlines import Patience
from p2ptrain.coordination.leader_election import within_reach
from p2ptrain.coordination.terms.leadership import Leadership
from p2ptrain.coordination.terms.planner import Planner
from p2ptrain.protocol.effects import Effect, Send
from p2ptrain.protocol.messages import Message, Natural, Offer, PeerName
from p2ptrain.protocol.types import PeerId, Seconds

TIMEOUT_S = 15.0
"""The coordinator's timeout. It covers 15 requests, of which half may be lost (guess)."""


class Elsewhere(Message, frozen=True):
    """Redirects the recipient to the coordinator of a later term."""

    term: Natural
    holder: PeerName


class PlanLink[Plan: Any, Report: Any](ABC):
    """The coordinator may be a peer or this node.

    plan: the newest known round.
    coordinator: set while this node coordinates.
    """

    def __init__(self, own: Report, patience: Patience | None = None) -> None:
        self.plan: Plan | None = None
        self.coordinator: Planner[Plan, Report] | None = None
        self.election = Leadership(patience or Patience(TIMEOUT_S), self._step_down)
        self.election.take_over = self._take_over
        self._own = own

    @abstractmethod
    def planner(self, now: Seconds, term: int) -> Planner[Plan, Report]: ...

    @abstractmethod
    def without_work(self, plan: Plan) -> Plan: ...

    @property
    def _round(self) -> int:
        return self.plan.round if self.plan is not None else 0

    def is_responsive(self, now: Seconds, for_s: Seconds) -> bool:
        return self.election.is_responsive(now, for_s)

    def reset_timeout(self, now: Seconds) -> None:
        self.election.wait(now)

    # -- outgoing ----------------------------------------------------------------------------------

    def watch(self, ctx: Context, ready: Report) -> list[Effect]:
        """Run the election, and start or stop coordinating."""
        self._own = ready
        return self.election.run(ctx)

    def _take_over(self, ctx: Context) -> list[Effect]:
        term, ready = self.election.term, self._own
        self.coordinator = self.planner(ctx.now, term)
        if self.plan is not None and self.plan.base == ready.base:  # already checked and adopted
            effects = self.coordinator.resume(ctx, self.plan)
        else:  # any partner that knows a later term redirects this node
            effects = [Send(peer, replace(ready, term=term)) for peer in ctx.trusted_partners()]
        return [*effects, *self.report(ctx, ready)]

    def _step_down(self) -> None:
        self.coordinator = None

    def report(self, ctx: Context, ready: Report) -> list[Effect]:
        """Report to the coordinator as idle."""
        if self.coordinator is not None:
            return self._sync(self.coordinator.on_ready(ctx, ctx.me, ready))
        return self.election.send(ctx, replace(ready, term=self.election.term))

    def refuse(self, ctx: Context, now: float, best: float, kept: Offer | None) -> list[Effect]:
        """Abandon a coordinator that sent bad weights. If it is this node, roll back to `kept`."""
        if self.coordinator is not None:
            self.coordinator.roll_back(ctx, kept)
            return []
        holder = self.election.holder
        self.election.depose()
        if holder is None or is_within(now, best, BROKEN):
            return []
        detail = f"announced weights with loss {now:.4g}; the best local loss is {best:.4g}"
        return ctx.blame(holder, detail, now)

    # -- incoming ----------------------------------------------------------------------------------

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        return [] if self.coordinator is None else self._sync(self.coordinator.handle(ctx, event))

    def go_on(self, ctx: Context) -> list[Effect]:
        return [] if self.coordinator is None else self._sync(self.coordinator.go_on(ctx))

    def on_round(self, ctx: Context, sender: PeerId, plan: Plan) -> None:
        if not self.election.on_order(ctx, sender, plan.term):
            return
        if (number := within_reach(plan.round, self._round)) < plan.round:
            plan = self.without_work(replace(plan, round=number))  # the others work under another number
            self.election.wait(ctx.now)
        if self.plan is None or (plan.term, plan.round) > (self.plan.term, self.plan.round):
            self.plan = plan

    def on_ready(self, ctx: Context, sender: PeerId, ready: Report, own: Report) -> list[Effect]:
        """Handle a member that addresses this node as the coordinator."""
        if not ctx.trusts(sender) or self.election.holder is None:
            return []
        ready = replace(ready, round=within_reach(ready.round, self._round))
        self._own = own
        effects = self.election.on_request(ctx, ready.term)
        if self.coordinator is not None:
            return [*effects, *self._sync(self.coordinator.on_ready(ctx, sender, ready))]
        holder = self.election.holder
        if holder == sender or ready.term >= self.election.term:
            return effects
        return [*effects, Send(sender, Elsewhere(self.election.term, holder))]

    def on_elsewhere(self, ctx: Context, sender: PeerId, elsewhere: Elsewhere) -> bool:
        """Follow a redirect, and return whether the coordinator changed."""
        is_news = ctx.trusts(sender) and elsewhere.term > self.election.term
        return is_news and self.election.on_hint(ctx, elsewhere.holder, elsewhere.term)

    def _sync(self, effects: list[Effect]) -> list[Effect]:
        """Pick up the local coordinator's new plan or its resignation."""
        if self.coordinator is not None:
            self.plan = self.coordinator.plan or self.plan
            if self.coordinator.cannot_write:
                self.election.resign()
        return effects
