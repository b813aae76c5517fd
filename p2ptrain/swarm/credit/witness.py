"""Counts other members' credit, by this node's own clock and pace.

Measures, from a node's inputs and effects, its own pace and what it receives from each peer.

Downloaded weights are followed through every `Combine`. They are taken in once they reach the local weights
or are published as part of a result, so strategies need no code for credit.
"""

import math
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from msgspec import Struct

from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import Adopt, Combine, Effect, Fetch, Note, Publish, Reduce, Stage, Train
from p2ptrain.protocol.messages import Natural, News
from p2ptrain.protocol.types import OWN, PeerId, Ref, Seconds, remember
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

TRACKED_MAX = 1024
"""Blobs, and peers, that are followed at once."""

PACE_S: Seconds = 4 * 3600.0
"""Older measurements fade. A noisy pace would favour members who pick each interval's highest (guess)."""


class Pace(Struct):
    """What this node did in `seconds` of recent training, including waits.

    downloaded, published: in bytes, counting only the smallest blob between two stretches of training. The
        lesser of the two is then what an ordinary peer serves, even if this node coordinates.
    """

    seconds: float = 0.0
    examples: float = 0.0
    downloaded: float = 0.0
    published: float = 0.0
    step: Natural = 0
    samples: Natural = 0


class Debt(Struct):
    """What a peer has given since its last receipt, and when it was last told so."""

    is_taken_in: bool = False
    served_bytes: int = 0
    told_at: Seconds = -math.inf


class WorkMeter:
    """Observes a node without changing it.

    Args:
        steps: the planned steps per member, or 0.
        is_search: whether a peer's report counts as its work.
        trained: called with each number of examples that this node trains on.
        owes: called whenever a peer's `Debt` grows.
    """

    def __init__(
        self,
        me: PeerId,
        pace: Pace,
        steps: int,
        is_search: bool,
        trained: Callable[[int], None],
        owes: Callable[[PeerId, Debt], None],
    ) -> None:
        self.debts: dict[PeerId, Debt] = {}
        self.finished_at = math.inf
        self.now: Seconds = 0.0
        self._me, self._pace, self._steps, self._trained, self._owes = me, pace, steps, trained, owes
        self._since: Seconds | None = None
        self._blob_bytes = self._downloaded = self._published = 0
        self._requests: dict[str, Fetch | Reduce | Stage] = {}
        self._seen: dict[Ref, None] = {}
        self._authors: dict[Ref, tuple[PeerId, ...]] = {}
        """Of weights that have arrived but are not taken in yet."""
        self._sources: dict[Ref, list[Ref]] = {}
        self._reported: dict[PeerId, float] = {}
        self._handlers: dict[type, Callable[[Any], None]] = {
            inputs.TrainerReady: self._on_ready,
            inputs.Paused: self._interrupt,
            inputs.Resumed: self._interrupt,
            inputs.Trained: self._on_trained,
            inputs.Staged: self._on_staged,
            inputs.Fetched: self._on_fetched,
            inputs.Published: self._on_published,
            inputs.Reduced: self._on_reduced,
            **dict.fromkeys((Fetch, Reduce, Stage, Train), self._on_request),
            **dict.fromkeys((Adopt, Publish), lambda effect: self._use(self._sources_of([effect.ref]))),
            Combine: self._on_combine,
            Note: self._on_note,
        }
        if is_search:
            self._handlers[inputs.Received] = self._on_received

    def observe(self, now: Seconds, event: inputs.Input, effects: list[Effect]) -> None:
        self.now = now
        for one in (event, *effects):
            if handler := self._handlers.get(type(one)):
                handler(one)

    def allowance(self, start: Seconds, end: Seconds, ceiling: int) -> tuple[int, int]:
        """Return the examples and served bytes that are believable between two times, on top of `ceiling`."""
        pace = self._pace
        if not (pace.seconds > 0 and pace.examples > 0 and pace.step):
            return 0, 0
        if not 0 < self._steps <= pace.step:  # otherwise, slower peers may still have steps left
            end = min(end, self.finished_at)
        left = self._steps * pace.samples / pace.step - ceiling if self._steps else math.inf
        examples = max(0.0, min(left, (end - start) * pace.examples / pace.seconds))
        return round(examples), round(examples * min(pace.downloaded, pace.published) / pace.examples)

    # -- this node's pace ----------------------------------------------------------------------------

    def _on_ready(self, event: inputs.TrainerReady) -> None:
        self._pace.step, self._pace.samples = event.step, event.samples
        self._blob_bytes, self._since = event.blob_bytes, None

    def _interrupt(self, _: inputs.Input) -> None:
        self._since = None

    def _on_trained(self, event: inputs.Trained | inputs.Staged) -> None:
        pace = self._pace
        examples = max(0, event.samples - pace.samples)
        pace.step, pace.samples = event.step, event.samples
        self._trained(examples)
        if self._since is None or not examples:
            return
        kept = 0.5 if pace.seconds > PACE_S else 1.0
        pace.seconds = kept * (pace.seconds + self.now - self._since)
        pace.examples = kept * (pace.examples + examples)
        pace.downloaded = kept * (pace.downloaded + self._downloaded)
        pace.published = kept * (pace.published + self._published)
        self._since, self._downloaded, self._published = self.now, 0, 0

    def _on_published(self, event: inputs.Published) -> None:
        self._published = _least(self._published, event.size_bytes)
        remember(self._seen, event.blob, None, TRACKED_MAX)

    def _on_note(self, note: Note) -> None:
        if note.event == "finished":
            self.finished_at = self.now

    # -- what peers give -----------------------------------------------------------------------------

    def _on_request(self, effect: Fetch | Reduce | Stage | Train) -> None:
        if self._since is None and isinstance(effect, Train | Stage):
            self._since = self.now
        if not isinstance(effect, Train):
            key = effect.blob if isinstance(effect, Fetch) else effect.tag
            remember(self._requests, key, effect, TRACKED_MAX)

    def _on_fetched(self, event: inputs.Fetched) -> None:
        fetch = self._requests.pop(event.blob, None)
        if not isinstance(fetch, Fetch) or event.blob in self._seen:  # unchanged, or an echo
            return
        remember(self._seen, event.blob, None, TRACKED_MAX)
        remember(self._authors, event.blob, fetch.sources[:1], TRACKED_MAX)
        self._owe(event.source, served_bytes=fetch.size_bytes)

    def _on_reduced(self, event: inputs.Reduced) -> None:
        ring = self._requests.pop(event.tag, None)
        if not isinstance(ring, Reduce):
            return
        size_bytes = 2 * self._blob_bytes * (len(ring.group) - 1) // len(ring.group)
        self._published = size_bytes
        # Each member speaks for its predecessor alone, or a ring of n would cause n² receipts.
        before = ring.group[ring.group.index(self._me) - 1]
        self._owe(before, served_bytes=size_bytes)
        remember(self._authors, Ref(ring.name), (before,), TRACKED_MAX)
        self._write(ring.out, [Ref(ring.name)])

    def _on_staged(self, event: inputs.Staged) -> None:
        self._on_trained(event)
        stage = self._requests.pop(event.tag, None)
        if isinstance(stage, Stage) and event.taken:
            for peer in filter(None, (stage.before, stage.after)):
                self._owe(peer, is_taken_in=True)

    def _on_received(self, event: inputs.Received) -> None:
        for signed in event.message.carried if type(event.message.message) is News else ():
            report = signed.message
            if signed.sender == event.via and report.step and report.loss != self._reported.get(event.via):
                remember(self._reported, event.via, report.loss, TRACKED_MAX)
                self._owe(event.via, is_taken_in=True)

    def _on_combine(self, effect: Combine) -> None:
        refs = [ref for share, ref in effect.terms if share]
        self._write(effect.out, self._sources_of([*refs, effect.out] if effect.ranges else refs))

    def _sources_of(self, refs: Iterable[Ref]) -> list[Ref]:
        found = (source for ref in refs for source in self._sources.get(ref, (ref,)))
        return [source for source in dict.fromkeys(found) if source in self._authors]

    def _write(self, slot: Ref, sources: list[Ref]) -> None:
        if slot == OWN:
            self._use(sources)
        else:
            remember(self._sources, slot, sources, 2 * limits.SLOTS_MAX)

    def _use(self, sources: list[Ref]) -> None:
        for source in sources:
            for author in self._authors.pop(source):
                self._owe(author, is_taken_in=True)

    def _owe(self, peer: PeerId, *, is_taken_in: bool = False, served_bytes: int = 0) -> None:
        if peer == self._me:
            return
        debt = self.debts.get(peer) or Debt()
        if is_taken_in and not debt.is_taken_in:
            debt.is_taken_in, debt.told_at = True, -math.inf
        debt.served_bytes += served_bytes
        self._downloaded = _least(self._downloaded, served_bytes)
        remember(self.debts, peer, debt, TRACKED_MAX)
        self._owes(peer, debt)


def _least(*sizes: int) -> int:
    return min(filter(None, sizes), default=0)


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
