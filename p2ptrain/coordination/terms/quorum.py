"""Closes a round that needs a quorum. Without one, the missing members are asked again."""

from collections.abc import Callable

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.terms.barrier import Barrier, IsAvailable
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.types import PeerId, Seconds


class QuorumBarrier(Barrier):
    TIMER = "close"

    def is_quorum_due(self, now: Seconds, is_available: IsAvailable) -> bool:
        return not self.missing(is_available) or (not self.wait_s(now) and self.is_quorum(is_available))

    def wait_s(self, now: Seconds) -> Seconds:
        """Return the time until the deadline; 0 once it has passed."""
        return max(0.0, self.until - now)

    def timer(self, now: Seconds) -> list[Effect]:
        return [SetTimer(self.TIMER, self.wait_s(now))]

    def on_timer(
        self,
        ctx: Context,
        try_close: Callable[[Context], list[Effect]],
        is_idle: Callable[[], bool],
        order_for: Callable[[PeerId], Message],
    ) -> list[Effect]:
        """Close without the late members, or repeat their orders. An idle round is open and only waits."""
        effects = try_close(ctx)
        if self.wait_s(ctx.now) or not (is_idle() and self.missing(ctx.can_take_part)):
            return effects
        missing = self.expire(ctx.now, lambda peer: peer != ctx.me and ctx.can_take_part(peer))
        return [*(Send(peer, order_for(peer)) for peer in (*missing, ctx.me)), *try_close(ctx)]

    def expire(self, now: Seconds, is_available: IsAvailable) -> list[PeerId]:
        """Begin another deadline, and return the members that missed this one."""
        missing, self._since = self.missing(is_available), now
        self.on_missed(missing)
        return missing
