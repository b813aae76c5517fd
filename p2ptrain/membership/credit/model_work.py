"""Counts each member's examples that have gone into a swarm's one model, whether or not they were checked.

The records of the history name them, so no witness has to sign. A server sees nearly all records, and others
take over its count for what they have missed.
"""

from typing import Annotated, NamedTuple

from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.membership.credit.records import FIGURE_MAX, TOTAL, Period, rank, week_name, week_of
from p2ptrain.membership.credit.table import CreditRow, CreditTable, CreditTotals
from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import Natural, PeerName
from p2ptrain.protocol.types import PeerId, peer_from_text

BYTES_MAX = limits.MIB

_ByMember = Annotated[dict[PeerName, Natural], Meta(max_length=limits.PEERS_MAX)]


class Place(NamedTuple):
    """A place in the run. Later ones are greater, although a stage or a rollback lowers the work."""

    stage: Natural = 0
    rollbacks: Natural = 0
    work: Natural = 0


class ModelWork(Struct, array_like=True):
    """The examples up to a `place`, in total and in the latest week."""

    place: Place = Place()
    examples: Annotated[dict[Period, _ByMember], Meta(max_length=2)] = {}

    @property
    def total(self) -> int:
        return sum(self.examples.get(TOTAL, {}).values())

    def add(self, place: Place, examples: dict[PeerId, int], unix_s: float) -> None:
        """Count the work that has led to a place, unless that is counted already."""
        if place <= self.place:
            return
        self.place = place
        self.examples = {period: self.examples.get(period, {}) for period in (TOTAL, week_of(unix_s))}
        for counts in self.examples.values():
            for peer, more in examples.items():
                if peer in counts or len(counts) < limits.PEERS_MAX:
                    counts[peer] = min(FIGURE_MAX, counts.get(peer, 0) + more)

    def shown_in(self, table: CreditTable, example_tokens: int) -> CreditTable:
        """Add the counts to a table's rows, and rank those anew."""
        if not self.examples:
            return table
        rows = (self.row_with(row, example_tokens) for row in table.rows)
        return replace(table, rows=tuple(sorted(rows, key=rank)))

    def row_with(self, row: CreditRow, example_tokens: int) -> CreditRow:
        peers = dict.fromkeys(map(peer_from_text, (row.id, row.peer)))

        def figures(own: CreditTotals, period: int) -> CreditTotals:
            counted = sum(self.examples.get(period, {}).get(peer, 0) for peer in peers)
            # A snapshot counts for its sender, which may have had it from others.
            examples = max(own.checked, min(counted, row.total.examples))
            return replace(own, in_model=examples, in_model_tokens=min(FIGURE_MAX, examples * example_tokens))

        weeks = dict(row.weeks)
        for period in filter(None, self.examples):
            if (found := figures(weeks.get(week_name(period), CreditTotals()), period)).in_model:
                weeks[week_name(period)] = found
        return replace(row, total=figures(row.total, TOTAL), weeks=weeks)
