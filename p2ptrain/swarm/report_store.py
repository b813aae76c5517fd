"""What a node knows of everybody's losses: one report a peer, the newest. Merging is order-free.

Reports are claims. The ledger orders them; whoever acts on one measures it first.
"""

from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter

from msgspec import Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import Offer, Report
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import BlobId, PeerId, Seconds

Stated = Verified[Report]


class Entry(Struct, frozen=True, gc=False):
    """A peer's newest report, when it came to be known here, and its place among others."""

    report: Stated
    seen: Seconds
    rank: "Rank"


BY_RANK, BY_AGE = attrgetter("rank"), attrgetter("seen")
Rank = tuple[float, str, bytes]
WORST: Rank = (float("inf"), "", b"")


def rank(report: Stated) -> Rank:
    """Order reports by the loss of the offered weights; ties by content, then by author."""
    offer = report.message.offer
    if offer is None:
        return (float("inf"), "", report.sender)
    return (offer.loss, offer.blob, report.sender)


class ReportStore:
    """Reports by author, and the best of them: by what they claim, or by what was found here instead.

    best_rank: of the best one; worse than any if nobody offers weights.
    """

    __slots__ = ("_best", "_entries", "_forgotten", "_found", "_turn", "best_rank")

    def __init__(self) -> None:
        self.best_rank = WORST
        self._entries: dict[PeerId, Entry] = {}
        self._best: Stated | None = None
        self._turn: dict[PeerId, None] = {}
        self._forgotten: dict[PeerId, Stated] = {}
        self._found: dict[str, float] = {}

    def take_in(
        self, reports: Iterable[Stated], now: Seconds, trusts: Callable[[PeerId, Seconds], bool]
    ) -> None:
        """Learn what is not known yet of authors that are trusted: most of what is told was told before."""
        entries = self._entries
        for report in reports:
            known = entries.get(report.sender)
            if (known is None or known.report is not report) and trusts(report.sender, now):
                self.learn(report, now)

    def learn(self, report: Stated, now: Seconds) -> bool:
        """Take a report in; say whether it is newer than what was known of its author."""
        author, entries = report.sender, self._entries
        known = entries.get(author)
        old = known.report if known is not None else self._forgotten.get(author)
        # An author may sign two reports under one number: everyone must keep the same one.
        if old and (report.boot, report.sequence, report.raw) <= (old.boot, old.sequence, old.raw):
            return False
        self._turn.pop(author, None)
        place = self._rank(report)
        entries[author] = Entry(report, now, place)
        self._turn[author] = None
        if place < WORST and place <= self.best_rank:
            self._best, self.best_rank = report, place
        elif known is not None and self._best is known.report:
            self._find_best()
        if known is None and len(entries) > limits.REPORTS_MAX:
            self._shrink()
        return True

    def forget(self, peer: PeerId) -> None:
        """Drop a peer's report, for instance because it was false; only a newer one counts again."""
        entry = self._entries.pop(peer, None)
        self._turn.pop(peer, None)
        if entry is None:
            return
        self._forgotten.pop(peer, None)
        self._forgotten[peer] = entry.report
        if len(self._forgotten) > limits.REPORTS_MAX:
            del self._forgotten[next(iter(self._forgotten))]
        if entry.report is self._best:
            self._find_best()

    def refute(self, blob: BlobId, loss: float) -> None:
        """Let weights count with no lower loss than this, whoever signs a claim about them, however often."""
        self._found.pop(blob, None)
        self._found[blob] = loss
        if len(self._found) > limits.REPORTS_MAX:
            del self._found[next(iter(self._found))]
        for author, entry in self._entries.items():
            if (offer := entry.report.message.offer) is not None and offer.blob == blob:
                self._entries[author] = Entry(entry.report, entry.seen, self._rank(entry.report))
        self._find_best()

    def best(self) -> Stated | None:
        """The report that offers the weights of the lowest loss."""
        return self._best

    def of(self, peer: PeerId) -> Entry | None:
        """What is known of one peer."""
        return self._entries.get(peer)

    def entries(self) -> Iterator[Entry]:
        """All that is known, the longest known author first."""
        return iter(self._entries.values())

    def next_in_turn(self) -> Stated | None:
        """One report after the other, the newest first: so everybody's comes to be known everywhere."""
        if not self._turn:
            self._turn = dict.fromkeys(self._entries)
        entry = self._entries.get(self._turn.popitem()[0]) if self._turn else None
        return entry.report if entry is not None else None

    def telling(self, author: PeerId, others: int) -> list[Stated]:
        """What to tell: all if there are few, else the best report, an author's own, and others in turn."""
        if len(self._entries) <= others and len(self._entries) <= limits.REPORTS_PER_NEWS_MAX:
            return [entry.report for entry in self._entries.values()]
        best, own = self._best, self._entries.get(author)
        found = {best.sender: best} if best is not None else {}
        if own is not None:
            found[author] = own.report
        for _ in range(others):
            report = self.next_in_turn()
            if report is None or len(found) == limits.REPORTS_PER_NEWS_MAX:
                break
            found[report.sender] = report
        return list(found.values())

    def ranked(self, now: Seconds, fresh_s: Seconds, without: PeerId) -> list[tuple[Stated, Offer]]:
        """Reports not older than `fresh_s` that offer weights, best first, without one author."""
        oldest = now - fresh_s
        fresh = [entry for entry in self._entries.values() if entry.seen >= oldest]
        return [
            (entry.report, offer)
            for entry in sorted(fresh, key=BY_RANK)
            if (offer := entry.report.message.offer) is not None and entry.report.sender != without
        ]

    def _rank(self, report: Stated) -> Rank:
        claimed = rank(report)
        found = self._found.get(claimed[1]) if self._found else None
        return claimed if found is None else max(claimed, (found, *claimed[1:]))

    def _find_best(self) -> None:
        offering = [entry for entry in self._entries.values() if entry.rank < WORST]
        best = min(offering, key=BY_RANK, default=None)
        self._best, self.best_rank = (best.report, best.rank) if best is not None else (None, WORST)

    def _shrink(self) -> None:
        """Keep the freshest quarter and the best half: dropping one at a time would sort at each report."""
        others = sorted(self._entries.values(), key=BY_AGE)[: -limits.REPORTS_MAX // 4]
        for entry in sorted(others, key=BY_RANK)[limits.REPORTS_MAX // 2 :]:
            del self._entries[entry.report.sender]
            self._turn.pop(entry.report.sender, None)
