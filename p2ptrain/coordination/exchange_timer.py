"""Decides when the next exchange of a pair starts, and whom to avoid, if the settings fix no interval."""

import math

from p2ptrain.coordination.averaging_rule import TEXT_APART, TUNING_APART, USUAL_STEPS
from p2ptrain.coordination.bookkeeping import remember
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.deadlines import PeerCooldowns
from p2ptrain.coordination.pair_exchange import WAIT_MAX_S, Meeting
from p2ptrain.coordination.stats import SLOW_TRANSFER_S
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import PeerId, Seconds

CHUNK_STEPS, CHUNK_S = 10, 0.25
"""The gain is updated after this many steps, or this many seconds if that is longer."""

EARLY = 0.5
"""Requests are accepted after this share of the interval."""

UPLOADS = 3
"""The local uplink is slow if this many partners in a row took long, or all if there are fewer (guess)."""

TURNS_MAX = 2**32


def usual_steps(manifest: Manifest) -> int:
    """Return the steps between exchanges, where their cost does not decide."""
    if manifest.traits.fine_tunes:
        return TUNING_APART
    return TEXT_APART if manifest.traits.pretrains else USUAL_STEPS


class ExchangeTimer:
    """Schedules the next exchange, `turn`.

    Both partners count from the start of their exchange and continue with the following turn. Peers of
    similar speed therefore fall into step and pick each other, whenever they joined.
    """

    def __init__(self) -> None:
        self.turn, self._began, self._fragments = 1, -math.inf, 1
        self._resting, self._refused = PeerCooldowns(), PeerCooldowns()
        self._uploads: dict[PeerId, Seconds] = {}

    def steps(self, ctx: Context) -> int:
        """Return how many steps to request at once. Exchanges run in between."""
        stats = ctx.pacing.stats
        if ctx.manifest.reads_files and not 0 < stats.step_s < CHUNK_S:  # a step may take seconds
            return max(1, round(CHUNK_STEPS * CHUNK_S / stats.step_s)) if stats.step_s else 1
        if stats.signal is None and stats.step_s and not ctx.manifest.traits.fine_tunes:
            return max(USUAL_STEPS, round(CHUNK_S / stats.step_s))
        return max(CHUNK_STEPS, round(CHUNK_S / (stats.step_s or CHUNK_S)))

    def wait_s(self, ctx: Context, asker: PeerId | None = None) -> Seconds:
        """Return the time until this node starts an exchange, or accepts one from `asker`."""
        pacing, stats = ctx.pacing, ctx.pacing.stats
        if not stats.step_s and self._began > -math.inf:
            return CHUNK_S  # exchanges without a pause would keep the first steps from ever ending
        steps = pacing.interval(usual_steps(ctx.manifest), overlaps=True, fragments=self._fragments)
        cost = (stats.exchange_cost or 0.0) / self._fragments
        wanted_s = max((steps + cost) * stats.step_s, self._upload_s(ctx))
        interval_s = max(wanted_s * (EARLY if asker else 1.0), pacing.budget.interval_s())
        refused_s = self._refused.wait_s(ctx.now, asker) if asker else 0.0
        return min(round(max(refused_s, self._began + interval_s - ctx.now), 3), WAIT_MAX_S)

    def on_met(self, ctx: Context, meeting: Meeting) -> None:
        """Record an exchange. Turns from the planned step count up are reserved for the final averaging."""
        turns = ctx.manifest.steps or ctx.count.planned or TURNS_MAX
        self._began, self.turn, self._fragments = meeting.begun, (meeting.turn + 1) % turns, meeting.fragments
        # A partner that lags has little to give. It can still ask.
        lagging_s = USUAL_STEPS * ctx.pacing.stats.step_s * (meeting.share < 0.5)
        if rest_s := max(lagging_s, self._for_others_s(ctx, meeting.partner)):
            self.on_busy(ctx.now, meeting.partner, rest_s)

    def _for_others_s(self, ctx: Context, last: PeerId) -> Seconds:
        """Return how long to wait for another partner, before asking the last one again.

        Under a traffic limit nobody accepts early, so only the last partner is free at the same moment, and
        the swarm would fall apart into pairs. Within one more interval, the others become free too.
        """
        wait_s = self._began + 2 * ctx.pacing.budget.interval_s() - ctx.now
        others = (peer for peer in ctx.partners() if peer != last and ctx.is_working(peer))
        return (
            wait_s if wait_s > 0 and any(self._pause_s(ctx.now, peer) <= wait_s for peer in others) else 0.0
        )

    def on_uploaded(self, peer: PeerId, seconds: Seconds) -> None:
        """Record how long a partner needed the local snapshot."""
        remember(self._uploads, peer, seconds, UPLOADS)

    def _upload_s(self, ctx: Context) -> Seconds:
        """Return the time that one snapshot occupies a slow uplink; more at once would delay all partners."""
        least_s = min(self._uploads.values(), default=0.0)
        is_slow = least_s > SLOW_TRANSFER_S and len(self._uploads) >= min(UPLOADS, len(ctx.partners()))
        return least_s if is_slow else 0.0

    def on_busy(self, now: Seconds, peer: PeerId, wait_s: Seconds) -> None:
        """Do not ask this partner for a while."""
        self._resting.begin(peer, now, wait_s)

    def on_refused(self, ctx: Context, meeting: Meeting) -> None:
        """Avoid a partner for a while. Its weights need a full evaluation, which takes several steps."""
        self._refused.begin(meeting.partner, meeting.begun, USUAL_STEPS * ctx.pacing.stats.step_s)

    def may_ask(self, now: Seconds, peer: PeerId) -> bool:
        return not self._pause_s(now, peer)

    def _pause_s(self, now: Seconds, peer: PeerId) -> Seconds:
        return max(self._resting.wait_s(now, peer), self._refused.wait_s(now, peer))
