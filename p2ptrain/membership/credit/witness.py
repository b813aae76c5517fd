"""Times other members by this node's clock, and records what it receives from each.

Downloaded weights are followed through every `Combine`. They are taken in once they reach the local weights
or are published as part of a result, so strategies need no code for credit. Pieces of shared weights are
taken in by `Aggregate` and `Apply`.
"""

import math
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any, NamedTuple, get_args

from msgspec import Struct

from p2ptrain.membership.credit.records import (
    FIGURE_MAX,
    FIRST_MONDAY_S,
    NOTHING,
    TOTAL,
    WEEK_S,
    Counts,
    ProvenRecord,
    Tallies,
    Tally,
    baseline,
    is_kept,
    largest,
    week_of,
)
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import Adopt, Combine, Effect, Fetch, Note, Publish, Pull, Reduce, Stage
from p2ptrain.protocol.messages import News
from p2ptrain.protocol.shared_effects import Aggregate, Apply, LocalChange
from p2ptrain.protocol.spot_check import Vouch
from p2ptrain.protocol.types import OWN, PeerId, Ref, Seconds, remember

TRACKED_MAX = 1024
"""Blobs, and peers, that are followed at once."""

GAP_MAX_S: Seconds = 3600.0
"""The most time that one receipt adds. Members ask at least twice as often."""

GRANT_MS = 900_000
"""How long a member's training time runs on after its work is taken in: three full rounds of receipts."""

SLOWEST_BYTES_PER_MS = 25
"""A large model gets the time to send it at this rate instead, which is under half of the default budget."""


Request = Fetch | Pull | Reduce | Stage | Aggregate


class Debt(Struct):
    """What a peer has given since its last receipt, and when it was last told so."""

    is_taken_in: bool = False
    served_bytes: int = 0
    told_at: Seconds = -math.inf
    checked: int = 0


class WorkMeter:
    """Observes a node without changing it.

    Args:
        is_search: whether a peer's report counts as its work.
        trained: called with each number of examples that this node trains on.
        owes: called whenever a peer's `Debt` grows.

    Attributes:
        finished_at: when this node's run ended. Without a trainer it cannot tell, and times no training.
        waiting: each peer's examples that this node has seen but not judged yet.
    """

    def __init__(
        self,
        me: PeerId,
        is_search: bool,
        trained: Callable[[int], None],
        owes: Callable[[PeerId, Debt], None],
    ) -> None:
        self.debts: dict[PeerId, Debt] = {}
        self.waiting: dict[PeerId, int] = {}
        self.finished_at = -math.inf
        self.now: Seconds = 0.0
        self.me, self._trained, self._owes = me, trained, owes
        self._blob_bytes = self._samples = 0
        self.example_worth = 1.0  # credit counts examples of the first stage's length
        self._requests: dict[str, Request] = {}
        self._seen: dict[Ref, None] = {}
        self._authors: dict[Ref, tuple[PeerId, ...]] = {}
        """Of weights that have arrived but are not taken in yet."""
        self._sources: dict[Ref, list[Ref]] = {}
        self._reported: dict[PeerId, float] = {}
        self._handlers: dict[type, Callable[[Any], None]] = {
            inputs.TrainerReady: self._on_ready,
            inputs.Trained: self._on_trained,
            inputs.Staged: self._on_staged,
            inputs.Fetched: self._on_fetched,
            inputs.Pulled: self._on_pulled,
            inputs.Encoded: self._on_encoded,
            inputs.Published: lambda event: remember(self._seen, event.blob, None, TRACKED_MAX),
            inputs.Reduced: self._on_reduced,
            **dict.fromkeys(get_args(Request), self._on_request),
            **dict.fromkeys((Adopt, Publish), lambda effect: self._use(self._sources_of([effect.ref]))),
            Combine: self._on_combine,
            Apply: self._on_apply,
            Vouch: self._on_vouch,
            Note: self._on_note,
        }
        if is_search:
            self._handlers[inputs.Received] = self._on_received

    def observe(self, now: Seconds, event: inputs.Input, effects: list[Effect]) -> None:
        self.now = now
        for one in (event, *effects):
            if handler := self._handlers.get(type(one)):
                handler(one)

    @property
    def grant_ms(self) -> int:
        return max(GRANT_MS, self._blob_bytes // SLOWEST_BYTES_PER_MS)

    def on_counted(self, peers: Iterable[PeerId], *, has_ended: bool) -> None:
        """Time the members whose work a server's history counts. It may be their only witness."""
        for peer in peers:
            self.finished_at = math.inf
            self._owe(peer, is_taken_in=True)
        if has_ended:
            self.finished_at = min(self.finished_at, self.now)

    def _on_ready(self, event: inputs.TrainerReady) -> None:
        self._blob_bytes, self._samples = event.blob_bytes, event.samples
        if self.finished_at == -math.inf:  # a finished node also loads a trainer, to serve late peers
            self.finished_at = math.inf

    def _on_trained(self, event: inputs.Trained | inputs.Staged) -> None:
        self._trained(max(0, event.samples - self._samples))
        self._samples = event.samples

    def _on_note(self, note: Note) -> None:
        if note.event == "finished":
            self.finished_at = self.now

    def _on_request(self, effect: Request) -> None:
        key = effect.blob if isinstance(effect, Fetch | Pull) else effect.tag
        remember(self._requests, key, effect, TRACKED_MAX)

    def _on_fetched(self, event: inputs.Fetched) -> None:
        fetch = self._requests.pop(event.blob, None)
        if not isinstance(fetch, Fetch) or event.blob in self._seen:  # unchanged, or an echo
            return
        remember(self._seen, event.blob, None, TRACKED_MAX)
        remember(self._authors, event.blob, fetch.sources[:1], TRACKED_MAX)
        self._owe(event.source, served_bytes=fetch.size_bytes)

    def _on_pulled(self, event: inputs.Pulled) -> None:
        pull = self._requests.pop(event.blob, None)
        if isinstance(pull, Pull) and pull.sources and event.blob not in self._seen:
            remember(self._seen, event.blob, None, TRACKED_MAX)
            remember(self._authors, event.blob, pull.sources[:1], TRACKED_MAX)
            self._owe(pull.sources[0], served_bytes=pull.size_bytes)

    def _on_encoded(self, event: inputs.Encoded) -> None:
        mean = self._requests.pop(event.tag, None)
        if isinstance(mean, Aggregate):
            self._use(self._sources_of(mean.parts[at][1] for at in event.used))

    def _on_apply(self, effect: Apply) -> None:
        if effect.change is LocalChange.SENT:  # old means come from whoever has them
            self._use(self._sources_of(blob for _, blob in effect.means))

    def _on_vouch(self, effect: Vouch) -> None:
        for work in effect.work:
            remember(self.waiting, work.peer, round(work.waiting * self.example_worth), TRACKED_MAX)
            if work.passed:
                self._owe(work.peer, checked=round(work.passed * self.example_worth))

    def _on_reduced(self, event: inputs.Reduced) -> None:
        ring = self._requests.pop(event.tag, None)
        if not isinstance(ring, Reduce):
            return
        size_bytes = 2 * self._blob_bytes * (len(ring.group) - 1) // len(ring.group)
        # Each member speaks for its predecessor alone, or a ring of n would cause n² receipts.
        before = ring.group[ring.group.index(self.me) - 1]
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

    def _owe(
        self, peer: PeerId, *, is_taken_in: bool = False, served_bytes: int = 0, checked: int = 0
    ) -> None:
        if peer == self.me:
            return
        debt = self.debts.get(peer) or Debt()
        if is_taken_in and not debt.is_taken_in:
            debt.is_taken_in, debt.told_at = True, -math.inf
        debt.served_bytes += served_bytes
        debt.checked += checked
        remember(self.debts, peer, debt, TRACKED_MAX)
        self._owes(peer, debt)


class LastReceipt(NamedTuple):
    origin: PeerId
    at: Seconds
    tallies: Tallies


class Witness:
    """Adds what it saw since its last receipt to that receipt, and never to another witness's.

    It then catches up with whatever the member can prove. No interval is therefore counted twice, however
    often the member asks, and a new witness continues where those that left stopped.
    """

    def __init__(self, meter: WorkMeter) -> None:
        self._meter = meter
        self._last: dict[PeerId, LastReceipt] = {}
        self._checked: dict[tuple[PeerId, PeerId], Counts] = {}

    def forget(self, peer: PeerId) -> None:
        """Stop the clock for a peer that is not connected."""
        self._last.pop(peer, None)

    def count(self, now: Seconds, unix_s: float, proven: ProvenRecord) -> Tallies:
        """Return the totals for a member's next receipt."""
        meter, peer, week = self._meter, proven.record.author, week_of(unix_s)
        last = self._last.get(peer)
        if last is None or last.origin != proven.origin:
            last = LastReceipt(proven.origin, now, {})
        debt = meter.debts.pop(peer, Debt())
        periods = sorted(dict.fromkeys(chain((TOTAL, week), *proven.signed.values())))
        tallies = {one: baseline(proven.signed, meter.me, one) for one in periods if is_kept(one, week)}
        checked = self._add_checked(
            proven, {one: tallies[one].checked for one in (TOTAL, week)}, debt.checked
        )
        own = last.tallies.get(TOTAL, NOTHING)
        allowed_ms = max(own.allowed_ms, tallies[TOTAL].allowed_ms)
        if debt.is_taken_in:
            furthest = largest(own, *(one.get(TOTAL, NOTHING) for one in proven.signed.values()))
            allowed_ms = max(allowed_ms, min(FIGURE_MAX, furthest.training_ms + meter.grant_ms))
        since, monday = max(last.at, now - GAP_MAX_S), now - (unix_s - FIRST_MONDAY_S) % WEEK_S
        # The time before the first exchange is granted in advance. Tables show it once work is taken in.
        stop = min(meter.finished_at, since + ((allowed_ms or meter.grant_ms) - own.training_ms) / 1000)

        def advance(
            period: int, start: Seconds, end: Seconds, served_bytes: int, allowed_ms: int = 0
        ) -> None:
            before, shown = last.tallies.get(period, NOTHING), tallies.get(period, NOTHING)
            totals = (
                max(shown.training_ms, before.training_ms + int(1000 * max(0, min(end, stop) - start))),
                max(shown.online_ms, before.online_ms + int(1000 * (end - start))),
                allowed_ms,
                max(shown.served_bytes, before.served_bytes) + served_bytes,
                max(shown.checked, checked.get(period, 0)),
            )
            tallies[period] = Tally(*[min(FIGURE_MAX, total) for total in totals])

        advance(TOTAL, since, now, debt.served_bytes, allowed_ms)
        advance(week, max(since, monday), now, debt.served_bytes)
        if since < monday:
            advance(week - 1, since, monday, 0)
        remember(self._last, peer, LastReceipt(proven.origin, now, tallies), TRACKED_MAX)
        return tallies

    def _add_checked(self, proven: ProvenRecord, shown: Counts, more: int) -> Counts:
        """Return this witness's own sums of the examples that passed.

        Work passes late and in lumps, which other witnesses may have signed for already. So a sum catches up
        with what is `shown` only as far as nothing of that still waits here.
        """
        key = proven.record.author, proven.origin
        before, waiting = self._checked.get(key, {}), self._meter.waiting.get(key[0], 0)
        sums = {one: max(before.get(one, 0) + more, total - waiting) for one, total in shown.items()}
        remember(self._checked, key, sums, TRACKED_MAX)
        return sums
