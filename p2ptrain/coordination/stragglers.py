"""Decides how long a finished member waits for slower ones."""

import math

from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.types import PeerId, Seconds

GAPS = 3.0
"""A peer has stalled after this many times its longest gap between reports (guess)."""


def settle_s(least_s: Seconds, worked_s: Seconds) -> Seconds:
    """Return how long a finished node waits for stragglers: a quarter of its running time (guess)."""
    return max(least_s, worked_s / 4)


def wait_until(ctx: Context, least_s: Seconds, began: Seconds) -> Seconds:
    """Return when a node that is done now stops waiting.

    With a goal in tokens all members stop at once, so slow ones need no extra time. A script decides by
    itself how long it waits.
    """
    if ctx.manifest.is_attached and "settle_s" not in ctx.manifest.strategy_config:
        return math.inf
    return ctx.now + settle_s(least_s, 0.0 if ctx.count.planned else ctx.now - began)


def awaits_stragglers(ctx: Context, until: Seconds) -> bool:
    """Return whether a partner has steps left and the deadline has not passed."""
    return ctx.now < until and any(map(ctx.still_trains, ctx.partners()))


class Stragglers:
    """Tracks which peers are still making progress, according to their reports."""

    def __init__(self) -> None:
        self._known: dict[PeerId, tuple[int, Seconds, Seconds]] = {}  # step, reached at, longest gap

    def update(self, ctx: Context) -> None:
        """Record the current step of each partner."""
        known: dict[PeerId, tuple[int, Seconds, Seconds]] = {}
        for peer in ctx.partners():
            step = ctx.step_of(peer)
            before, since, gap = self._known.get(peer, (step, ctx.now, 0.0))
            known[peer] = (step, ctx.now, max(gap, ctx.now - since)) if step > before else (step, since, gap)
        self._known = known

    def moving(self, ctx: Context, patience_s: Seconds) -> bool:
        """Return whether a peer has advanced within `patience_s` or `GAPS` times its longest gap."""
        self.update(ctx)
        return any(
            ctx.now - since <= max(patience_s, GAPS * gap) and ctx.is_working(peer)
            for peer, (_, since, gap) in self._known.items()
        )

    def are_awaited(self, ctx: Context, least_s: Seconds, began: Seconds, done: Seconds) -> bool:
        """Return whether a node that trained from `began` until `done` should wait on."""
        longest_s = max(least_s, done - began)  # a peer may only pretend to be slow
        return ctx.now - done < longest_s and self.moving(ctx, settle_s(least_s, ctx.now - began))


class Release:
    """Lets a coordinator's finished members go once they have waited long enough. Its term began `now`."""

    def __init__(self, least_s: Seconds, now: Seconds = 0.0) -> None:
        self._least_s, self._began, self._since = least_s, now, math.inf

    def due(self, now: Seconds, waiting: list[PeerId]) -> list[PeerId]:
        self._since = min(self._since, now) if waiting else math.inf
        return waiting if now - self._since >= settle_s(self._least_s, now - self._began) else []
