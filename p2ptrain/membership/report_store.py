"""Stores each peer's newest report. The result does not depend on the order in which reports arrive.

Reports are only claims. The store ranks them, but callers must evaluate weights before using them.
"""

from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter

from msgspec import Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import Offer, Report
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, remember

SignedReport = Verified[Report]
BY_RANK, BY_AGE = attrgetter("rank"), attrgetter("seen")
Rank = tuple[float, str, bytes]
WORST: Rank = (float("inf"), "", b"")


class StoredReport(Struct, frozen=True, gc=False):
    """A peer's newest report, with its arrival time and sort key."""

    report: SignedReport
    seen: Seconds
    rank: Rank


def rank(report: SignedReport) -> Rank:
    """Order reports by the loss of the offered weights; ties by content, then by author."""
    offer = report.message.offer
    if offer is None:
        return (float("inf"), "", report.sender)
    return (offer.loss, offer.blob, report.sender)


class ReportStore:
    """Reports by author, ranked by their claimed loss or, once refuted, by the locally evaluated loss.

    best_rank: the rank of the best report, or `WORST` if no peer offers weights.
    featured: a member whose report goes into every message, because all wait for it.
    """

    __slots__ = ("_best", "_entries", "_forgotten", "_refuted", "_turn", "best_rank", "featured")

    def __init__(self) -> None:
        self.best_rank = WORST
        self.featured: PeerId | None = None
        self._entries: dict[PeerId, StoredReport] = {}
        self._best: SignedReport | None = None
        self._turn: dict[PeerId, None] = {}
        self._forgotten: dict[PeerId, SignedReport] = {}
        self._refuted: dict[str, float] = {}

    def learn_all(
        self, reports: Iterable[SignedReport], now: Seconds, trusts: Callable[[PeerId, Seconds], bool]
    ) -> None:
        """Store new reports from trusted authors. Most are duplicates, so those are skipped first."""
        entries = self._entries
        for report in reports:
            known = entries.get(report.sender)
            if (known is None or known.report is not report) and trusts(report.sender, now):
                self.learn(report, now)

    def learn(self, report: SignedReport, now: Seconds) -> bool:
        """Store a report if it is its author's newest, and return whether it was."""
        author, entries = report.sender, self._entries
        known = entries.get(author)
        old = known.report if known is not None else self._forgotten.get(author)
        # An author could sign two reports with one sequence number. All nodes must keep the same one.
        if old and (report.boot, report.sequence, report.raw) <= (old.boot, old.sequence, old.raw):
            return False
        self._turn.pop(author, None)
        place = self._rank(report)
        entries[author] = StoredReport(report, now, place)
        self._turn[author] = None
        if place < WORST and place <= self.best_rank:
            self._best, self.best_rank = report, place
        elif known is not None and self._best is known.report:
            self._find_best()
        if known is None and len(entries) > limits.REPORTS_MAX:
            self._shrink()
        return True

    def forget(self, peer: PeerId) -> None:
        """Drop a peer's report, for example because it was false. Only a newer one is accepted again."""
        entry = self._entries.pop(peer, None)
        self._turn.pop(peer, None)
        if entry is None:
            return
        remember(self._forgotten, peer, entry.report, limits.REPORTS_MAX)
        if entry.report is self._best:
            self._find_best()

    def refute(self, blob: BlobId, loss: float) -> None:
        """Rank these weights no better than `loss`, whatever any present or future report claims."""
        remember(self._refuted, blob, loss, limits.REPORTS_MAX)
        for author, entry in self._entries.items():
            if (offer := entry.report.message.offer) is not None and offer.blob == blob:
                self._entries[author] = StoredReport(entry.report, entry.seen, self._rank(entry.report))
        self._find_best()

    def best(self) -> SignedReport | None:
        """Return the report that offers the lowest loss."""
        return self._best

    def of(self, peer: PeerId) -> StoredReport | None:
        return self._entries.get(peer)

    def entries(self) -> Iterator[StoredReport]:
        """Iterate over the entries in the order in which their authors were first seen."""
        return iter(self._entries.values())

    def next_in_turn(self) -> SignedReport | None:
        """Cycle through the reports, newest first, so that all of them are eventually gossiped."""
        if not self._turn:
            self._turn = dict.fromkeys(self._entries)
        entry = self._entries.get(self._turn.popitem()[0]) if self._turn else None
        return entry.report if entry is not None else None

    def to_send(self, author: PeerId, others: int) -> list[SignedReport]:
        """Select reports to send: all if they fit, or else the best, the author's and `others` more."""
        if len(self._entries) <= others and len(self._entries) <= limits.REPORTS_PER_NEWS_MAX:
            return [entry.report for entry in self._entries.values()]
        best, own = self._best, self._entries.get(author)
        found = {best.sender: best} if best is not None else {}
        if own is not None:
            found[author] = own.report
        if self.featured in self._entries:
            found[self.featured] = self._entries[self.featured].report
        for _ in range(others):
            report = self.next_in_turn()
            if report is None or len(found) == limits.REPORTS_PER_NEWS_MAX:
                break
            found[report.sender] = report
        return list(found.values())

    def ranked(self, now: Seconds, fresh_s: Seconds, without: PeerId) -> list[tuple[SignedReport, Offer]]:
        """Return the offers received in the last `fresh_s` seconds, best first, excluding one author."""
        oldest = now - fresh_s
        fresh = [entry for entry in self._entries.values() if entry.seen >= oldest]
        return [
            (entry.report, offer)
            for entry in sorted(fresh, key=BY_RANK)
            if (offer := entry.report.message.offer) is not None and entry.report.sender != without
        ]

    def _rank(self, report: SignedReport) -> Rank:
        claimed = rank(report)
        found = self._refuted.get(claimed[1]) if self._refuted else None
        return claimed if found is None else max(claimed, (found, *claimed[1:]))

    def _find_best(self) -> None:
        offering = [entry for entry in self._entries.values() if entry.rank < WORST]
        best = min(offering, key=BY_RANK, default=None)
        self._best, self.best_rank = (best.report, best.rank) if best is not None else (None, WORST)

    def _shrink(self) -> None:
        """Keep the newest quarter and the best half. Evicting singly would need a sort for each report."""
        others = sorted(self._entries.values(), key=BY_AGE)[: -limits.REPORTS_MAX // 4]
        for entry in sorted(others, key=BY_RANK)[limits.REPORTS_MAX // 2 :]:
            del self._entries[entry.report.sender]
            self._turn.pop(entry.report.sender, None)
