"""Keeps a member under one coordinator, and starts and stops the member's own coordinating."""

import math
from collections.abc import Callable
from functools import partial

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.deadlines import Patience
from p2ptrain.coordination.leader_election import LeaderElection
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.types import PeerId, Seconds

POLL_SHARE = 1 / 3
"""A coordinator that has answered is asked again after this share of the timeout."""

WAIT_FACTOR = 12
"""The longest wait for an order is this multiple of the patience, or two typical rounds (guess)."""

FRUITLESS_MAX = 3
"""A coordinator is replaced after this many rounds in a row without a result (guess)."""


class Leadership(LeaderElection):
    """There are no heartbeats: a coordinator can time out only while this member waits for it.

    A message from a coordinator is an *order*, and one to it a *request*. Both carry a term.

    Args:
        patience: for the coordinator's silence.
        step_down: called when this node stops coordinating.

    Attributes:
        take_over: called when it begins to.
        is_waiting: set by `wait`, and cleared by `stop_waiting`.
    """

    def __init__(self, patience: Patience, step_down: Callable[[], None] = lambda: None) -> None:
        super().__init__()
        self.take_over: Callable[[Context], list[Effect]] = lambda _: []
        self.patience, self._step_down = patience, step_down
        self.is_waiting = self._is_answered = False
        self._led: int | None = None
        self._since: Seconds = 0.0
        self._fruitless, self._has_led = 0, False

    @property
    def leads(self) -> bool:
        """Whether this node has taken over."""
        return self._led is not None

    def run(self, ctx: Context) -> list[Effect]:
        """Replace a coordinator that has failed, perhaps by this node. Call this regularly."""
        if ctx.paused:  # it receives nothing, so the coordinator would seem silent
            self.reset_timeout(ctx.now)
            return []
        before, patience_s = self.term, self.patience.timeout_s if self.is_waiting else math.inf
        is_mine = self.watch(ctx, patience_s, partial(self.is_eligible, ctx)) and self.is_fit
        self._is_answered &= self.term == before
        if not is_mine:
            self.leave_office()
        elif self._led != self.term:
            self._led = self.term
            return self.take_over(ctx)
        return []

    def leave_office(self) -> None:
        """Stop coordinating. If this node is still elected, the next `run` takes over afresh."""
        if self.leads:
            self._led, self._has_led = None, True
            self._step_down()

    def resign(self) -> None:
        super().resign()
        self.leave_office()

    def depose(self) -> None:
        """Give up another member as the coordinator."""
        if not self.leads:
            self.follow(self.term + 1)

    def on_round_over(self, *, has_result: bool) -> None:
        self._fruitless = 0 if has_result else self._fruitless + 1
        if self._fruitless == FRUITLESS_MAX:
            self._fruitless = 0
            self.depose()

    # -- messages ----------------------------------------------------------------------------------

    def on_order(self, ctx: Context, sender: PeerId, term: int) -> bool:
        """Return whether the sender is the coordinator."""
        if sender == ctx.me:
            return self.renew(ctx, sender, term)
        if not self.accept(ctx, sender, term):
            return False
        self._is_answered = True
        self.leave_office()
        return True

    def on_request(self, ctx: Context, term: int) -> list[Effect]:
        """Take over if the sender has moved to a later term. Serve the request if this node then `leads`."""
        self.nominate_self(ctx, term)
        return self.run(ctx)

    def on_hint(self, ctx: Context, holder: PeerId | None, term: int) -> bool:
        """Follow a coordinator that a third member names, and return whether it is another one."""
        before, heard = (self.term, self.holder), self.heard
        self.redirect(ctx, holder, term)
        self.follow(term)
        if before == (self.term, self.holder):
            self.heard = heard  # a hint does not show that the coordinator is alive
            return False
        self._is_answered = False
        self.leave_office()
        return True

    def should_redirect(self, term: int) -> bool:
        """Return whether to name the coordinator to a member that has addressed the wrong one in `term`."""
        return term <= self.term

    def hands_over(self, ctx: Context, successor: PeerId) -> bool:
        """Return whether this node's progress as coordinator may be new to its successor. True only once."""
        if successor == ctx.me:
            return False
        has_led, self._has_led = self._has_led, False
        return has_led

    # -- waiting -----------------------------------------------------------------------------------

    def wait(self, now: Seconds, *, is_answered: bool = False) -> None:
        """Begin to wait for an order. With `is_answered`, the request is not repeated for a while."""
        self.is_waiting, self._is_answered, self._since = True, is_answered, now
        self.reset_timeout(now)

    def stop_waiting(self) -> None:
        self.is_waiting = False

    def is_overdue(self, now: Seconds, round_s: Seconds) -> bool:
        """Return whether to go on without an order, although the coordinator answers."""
        return self.waited_s(now) > max(WAIT_FACTOR * self.patience.least_s, 2 * round_s)

    def awaits_receipt(self, now: Seconds) -> bool:
        """Return whether a member that is done should still wait for its last result to be taken."""
        return self.waited_s(now) <= self.patience.timeout_s

    def is_responsive(self, now: Seconds, for_s: Seconds) -> bool:
        """Return whether the coordinator has replied within the last `for_s`."""
        return not self.should_ask(now) and now - self.heard < for_s

    def waited_s(self, now: Seconds) -> Seconds:
        return now - self._since

    def should_ask(self, now: Seconds) -> bool:
        """Return whether to send the request, which may have been lost, once more."""
        return not self._is_answered or now - self.heard >= POLL_SHARE * self.patience.timeout_s
