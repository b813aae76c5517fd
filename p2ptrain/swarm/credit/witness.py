"""Counts other members' credit, by this node's own clock and pace."""

from typing import NamedTuple

from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.swarm.credit.meter import TRACKED_MAX, Debt, WorkMeter
from p2ptrain.swarm.credit.receipts import (
    FIGURE_MAX,
    FIRST_MONDAY_S,
    NOTHING,
    TOTAL,
    WEEK_S,
    ProvenRecord,
    Standing,
    Standings,
    Tally,
    is_kept,
    largest,
    week_of,
)

GAP_MAX_S: Seconds = 3600.0
"""The most time that one receipt adds. Members ask at least twice as often."""


class LastReceipt(NamedTuple):
    origin: PeerId
    at: Seconds
    standings: Standings


class Witness:
    """Adds what it saw since its last receipt to that receipt, and never to another witness's.

    It then catches up with whatever the member can prove. No interval is therefore counted twice, however
    often the member asks, and a new witness continues where those that left stopped.
    """

    def __init__(self, meter: WorkMeter) -> None:
        self._meter = meter
        self._last: dict[PeerId, LastReceipt] = {}

    def forget(self, peer: PeerId) -> None:
        """Stop the clock for a peer that is not connected."""
        self._last.pop(peer, None)

    def count(self, now: Seconds, unix_s: float, proven: ProvenRecord) -> Standings:
        """Return the totals for a member's next receipt."""
        peer, week = proven.record.author, week_of(unix_s)
        last = self._last.get(peer)
        if last is None or last.origin != proven.origin:
            last = LastReceipt(proven.origin, now, {})
        debt = self._meter.debts.pop(peer, Debt())
        standings = {period: one for period, one in proven.standings.items() if is_kept(period, week)}
        since, monday = max(last.at, now - GAP_MAX_S), now - (unix_s - FIRST_MONDAY_S) % WEEK_S
        spans = [(TOTAL, since, now, debt), (week, max(since, monday), now, debt)]
        if now - monday < GAP_MAX_S and week - 1 in standings:  # last week's final work is taken in late
            spans.append((week - 1, min(since, monday), monday, Debt(debt.is_taken_in)))
        for period, start, end, owed in spans:
            pairs = zip(last.standings.get(period, NOTHING), standings.get(period, NOTHING), strict=True)
            timed = Standing(*(largest([self._advance(own, start, end), shown]) for own, shown in pairs))
            standings[period] = _settle(timed, owed, proven.record.trained.get(period, 0))
        remember(self._last, peer, LastReceipt(proven.origin, now, standings), TRACKED_MAX)
        return standings

    def _advance(self, tally: Tally, start: Seconds, end: Seconds) -> Tally:
        examples, served_bytes = self._meter.allowance(start, end, tally.examples_ceiling)
        gains = (0, int(1000 * (end - start)), 0, examples, served_bytes)
        return Tally(*[min(FIGURE_MAX, value + gain) for value, gain in zip(tally, gains, strict=True)])


def _settle(standing: Standing, debt: Debt, claimed: int) -> Standing:
    """Add what this node received, and confirm what any peer received as far as the ceilings allow."""
    confirmed, unconfirmed = standing
    taken = max(unconfirmed.examples, min(claimed, unconfirmed.examples_ceiling) if debt.is_taken_in else 0)
    served = min(FIGURE_MAX, unconfirmed.served_bytes + debt.served_bytes)
    return Standing(
        confirmed._replace(
            examples=max(confirmed.examples, min(taken, claimed, confirmed.examples_ceiling)),
            served_bytes=max(confirmed.served_bytes, min(served, confirmed.served_ceiling)),
        ),
        unconfirmed._replace(examples=taken, served_bytes=served),
    )
