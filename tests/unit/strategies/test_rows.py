"""Names of rows that had to make room before it was their turn are fetched again."""

from typing import cast

import pytest

from p2ptrain.protocol.effects import Effect, Fetch
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId, PeerId
from p2ptrain.strategies.federated.messages import Columns, Other
from p2ptrain.strategies.federated.vertical.row_matching import Rows
from p2ptrain.strategy.contract import Context
from p2ptrain.strategy.download_queue import DownloadQueue
from tests.helpers import peer

THEIRS, OURS, BOTH = (BlobId(letter * 64) for letter in "abc")


class Place:
    """What is looked at of a context."""

    def __init__(self) -> None:
        self.now = 0.0
        self.held = {THEIRS, OURS, BOTH}

    def holds(self, blob: BlobId) -> bool:
        return blob in self.held

    def trusts(self, _: PeerId) -> bool:
        return True

    def fetch(self, author: PeerId, offer: Offer) -> Effect:
        return Fetch(offer.blob, offer.size_bytes, (author,), 1.0)


class Table:
    """One peer has sent its names, and the own ones back."""

    def __init__(self) -> None:
        self.place, self.intake = Place(), DownloadQueue[object]()
        self.ctx, self.rows, self.other = cast("Context", self.place), Rows(self.intake), Other(0.0)
        self.other.hear(0.0, Columns(part=1, names=THEIRS, yours=OURS))
        assert self.look() == [THEIRS, OURS]
        for blob in (THEIRS, OURS):
            wanted = self.intake.take(blob)
            assert wanted is not None
            self.rows.on_fetched(wanted.what, self.other, blob)  # type: ignore[arg-type]

    def look(self) -> list[str]:
        """Return what is fetched now."""
        effects = self.rows.look(self.ctx, peer(2), self.other)
        return [effect.blob for effect in effects if isinstance(effect, Fetch)]


def test_the_own_ones_that_came_back() -> None:
    table = Table()
    table.rows.renew(table.ctx, [table.other])
    assert table.look() == []
    table.place.held.remove(OURS)
    table.rows.renew(table.ctx, [table.other])
    assert table.look() == [OURS]


@pytest.mark.parametrize(("is_here", "fetched"), [(False, [THEIRS]), (True, [])])
def test_those_of_a_peer_unless_they_cannot_be_blinded(is_here: bool, fetched: list[str]) -> None:
    table = Table()
    if not is_here:
        table.place.held.remove(THEIRS)
    table.rows.on_not_blinded(table.ctx, table.other)
    assert table.look() == fetched


def test_a_peer_is_answered_with_its_names_blinded_by_both() -> None:
    table = Table()
    assert table.rows.on_blinded(0.0, Offer(BOTH, 1, 0.0), peer(2), table.other)
    assert table.rows.tell(table.other)["yours"] == BOTH
