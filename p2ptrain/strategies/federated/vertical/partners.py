"""Validates the other parties' output tables, and says which are missing.

If only one party has labels, its table carries a target for each row's sum (`trainer/vertical.py`). The
others train towards those targets and cannot compute a loss themselves.
"""

from collections import deque
from collections.abc import Iterable
from math import isfinite
from typing import NamedTuple

from p2ptrain.coordination.bookkeeping import RequestTags, copy_to, offered
from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.coordination.progress import Progress
from p2ptrain.coordination.robust_mixing import RobustMixing
from p2ptrain.coordination.terms.lockstep import Lockstep
from p2ptrain.protocol.effects import Drop, Effect, Evaluate, Note
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ranges, Seconds, peer_text, short
from p2ptrain.strategies.federated.vertical.row_matching import Party, RowMatcher

LABEL_PART = 0
"""The part of the columns whose holder has the labels."""

STANDARD_ERRORS = 1.0
"""Extra tolerance for tables, in standard errors, because a rejected party's columns cannot be replaced.
With 2, noise in the last round cost 0.06 (measured)."""


class LabelSource:
    """Tracks where this node's training signal comes from.

    are_here: whether this node has the labels.
    has_targets: whether it has received targets from the label holder.
    """

    def __init__(self, others: dict[PeerId, Party]) -> None:
        self._parties = others
        self.are_here = True
        self.has_targets = False

    @property
    def can_train(self) -> bool:
        return self.are_here or self.has_targets

    def _holders(self) -> Iterable[tuple[PeerId, Party]]:
        return [
            (peer, one) for peer, one in self._parties.items() if one.state and one.state.part == LABEL_PART
        ]

    def are_missed(self) -> bool:
        """Return whether new targets are due, which makes training on the old ones pointless."""
        if self.are_here:
            return False
        return not any(one.is_fresh or (one.state and one.state.last) for _, one in self._holders())

    def holder(self) -> str:
        """Describe the label holder for the user."""
        names = [short(peer) for peer, _ in self._holders()]
        return f"{names[0]}, which has the labels" if names else "the peer that has the labels"

    def measure(self, ctx: Context, own: Progress, event: Evaluated) -> bool:
        """Record the loss, from the label holder if necessary. Return whether local weights are finite."""
        if self.are_here:
            return own.measure(event)
        for peer, _ in self._holders():
            entry = ctx.reports.of(peer)
            if entry is not None and ctx.trusts(peer):
                own.loss, own.accuracy = entry.report.message.loss, entry.report.message.accuracy
        return isfinite(event.losses[0])


class TableId(NamedTuple):
    """Identifies a party's output table."""

    peer: PeerId
    part: int
    round: int


class TableValidator:
    """Evaluates incoming tables one at a time on `examples` validation examples.

    ranges: the position of each part's table in the weight vector.
    mixing: the average effect of each party's tables on the loss.
    believed: the label holder's part, whose tables are accepted as long as they are finite.
    """

    def __init__(self, downloads: DownloadQueue[object], examples: int) -> None:
        self.ranges: tuple[Ranges, ...] = ()
        self.mixing = RobustMixing()
        self.believed: int | None = None
        self._downloads, self._examples = downloads, examples
        self._waiting: deque[tuple[TableId, BlobId]] = deque()
        self._current: tuple[TableId, BlobId] | None = None
        self._tag = RequestTags()

    @property
    def is_busy(self) -> bool:
        return self._current is not None

    def request(self, ctx: Context, peer: PeerId, party: Party) -> list[Effect]:
        """Download a party's table if it is new."""
        state = party.state
        if state is None or state.round <= party.taken or not 0 <= state.part < len(self.ranges):
            return []
        offer = offered(state.given, state.given_bytes)
        known = [blob for _, blob in (*self._waiting, *([self._current] if self._current else []))]
        if offer is None or offer.blob in known:
            return []
        return self._downloads.add(ctx, peer, offer, TableId(peer, state.part, state.round))

    def on_fetched(self, given: TableId, blob: BlobId) -> list[Effect]:
        self._waiting.append((given, blob))
        return self._try_next()

    def _try_next(self) -> list[Effect]:
        """Evaluate the local weights with and without the next table."""
        if self._current is not None or not self._waiting:
            return []
        self._current = given, blob = self._waiting.popleft()
        self._tag.advance()
        ranges = self.ranges[given.part]
        return [Evaluate(self._tag("trial"), (OWN, blob), examples_max=self._examples, ranges=ranges)]

    def awaits(self, tag: str) -> bool:
        return self._current is not None and tag == self._tag("trial")

    def on_measured(self, event: Evaluated | None) -> tuple[TableId, list[Effect]]:
        """Accept the table if it is harmless, and return its id. `event` is None if evaluation failed."""
        assert self._current is not None
        (given, blob), self._current = self._current, None
        effects: list[Effect] = []
        if event is not None:
            before, after = event.losses
            noise = event.differences[1] if event.differences and isfinite(event.differences[1]) else 0.0
            is_harmless = self.mixing.accepts(peer_text(given.peer), before, after - STANDARD_ERRORS * noise)
            is_good = is_harmless or (given.part == self.believed and isfinite(after))
            fields = {"peer": short(given.peer), "round": given.round, "before": before, "after": after}
            effects.append(Note("columns_taken" if is_good else "columns_refused", fields))
            if is_good:
                effects.append(copy_to("take", OWN, blob, self.ranges[given.part]))
        return given, [*effects, Drop(blob), *self._try_next()]


class PartyTimeouts(Lockstep):
    """Says which parties are awaited."""

    def __init__(
        self, others: dict[PeerId, Party], rows: RowMatcher, labels: LabelSource, silence_s: Seconds
    ) -> None:
        super().__init__(silence_s)
        self._parties, self._rows, self._labels = others, rows, labels

    def _available(self, ctx: Context) -> list[Party | None]:
        return [self._parties.get(peer) for peer in ctx.trusted_partners()]

    def is_matched(self, ctx: Context) -> bool:
        """Return whether rows are matched with all available parties, or matching has timed out."""
        others = self._available(ctx)
        if others and all(party is not None and self._rows.knows(party) for party in others):
            return True
        moved = max([self._rows.moved, *(party.since for party in others if party is not None)])
        return self.has_stalled(ctx.now, moved, 2 * len(others) * self._rows.blinding_s)

    def active(self, ctx: Context) -> list[Party]:
        """Return the matched parties that train other columns."""
        return [one for one in self._available(ctx) if one is not None and self._rows.has_found(one)]

    def is_over(self, ctx: Context) -> bool:
        """Return whether all tables of this round are in. A late party is not awaited again."""
        missing = [one for one in self.active(ctx) if not (one.is_fresh or (one.state and one.state.last))]
        return self.close(ctx.now, missing, is_useless=self._labels.are_missed())

    def is_complete(self, ctx: Context) -> bool:
        """Return whether every party has sent its final table or timed out."""
        return all(
            party.state is None
            or self.is_silent(ctx.now, party.since)
            or (party.state.last and party.taken >= party.state.round)
            for party in self.active(ctx)
        )
