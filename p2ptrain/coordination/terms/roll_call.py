"""Closes a round for which members report unasked, whenever their steps are done."""

import math
from collections.abc import Collection

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.deadlines import AdaptiveDeadline
from p2ptrain.coordination.terms.barrier import Barrier
from p2ptrain.protocol.types import PeerId, Seconds

REMIND_EVERY_S: Seconds = 5.0
"""The least time between calls to missing members (guess)."""


class RollCall(Barrier):
    """Members get at least `wait_s` after the first has reported.

    `training` lists the members with steps left, and `ready` those that have reported.
    """

    def __init__(self, times: AdaptiveDeadline, quorum: float, misses_max: int, wait_s: Seconds) -> None:
        super().__init__(times, quorum, misses_max)
        self._wait_s, self._silent = wait_s, dict[PeerId, None]()
        self._remind_at = self._reminded = -math.inf

    def on_ready(self, now: Seconds, peer: PeerId, *, is_first: bool) -> None:
        self._silent.pop(peer, None)
        if not is_first:
            return
        if not self._since <= now <= self.until:  # all are late, so their start is unknown
            self._since = now
        self.least_s, self._remind_at = now - self._since + self._wait_s, now + self._wait_s

    def on_silent(self, peer: PeerId) -> None:
        """Do not wait for a member until it reports again."""
        self._silent[peer] = None

    def is_over(self, ctx: Context, training: list[PeerId], ready: Collection[PeerId]) -> bool:
        waiting, expected = sum(map(ctx.is_available, ready)), list(filter(self._awaits, training))
        if not waiting or all(peer in ready for peer in expected):
            return waiting > 0
        return self.left_s(ctx.now, waiting / len(expected) if waiting > 1 else 0.0) <= 0  # one is no quorum

    def remind(self, ctx: Context, training: list[PeerId], ready: Collection[PeerId]) -> list[PeerId]:
        """Return whom to call now, since they may follow another coordinator or none."""
        away = [peer for peer in training if peer not in ready and peer != ctx.me and ctx.trusts(peer)]
        due = [peer for peer in away if ctx.now >= self._remind_at or not self._awaits(peer)]
        if not due or ctx.now < self._reminded + REMIND_EVERY_S:
            return []
        self._reminded = ctx.now
        return due

    def close(self, now: Seconds, training: list[PeerId], ready: Collection[PeerId]) -> None:
        self.on_missed(training)
        for peer in ready:
            self.forgive(peer)
        self.open(now, ())

    def _awaits(self, peer: PeerId) -> bool:
        return peer not in self._silent and not self.is_absent(peer)
