"""Row matching recovers from evicted blobs."""

import pytest

from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.protocol.effects import Fetch
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId
from p2ptrain.strategies.federated.protocol import Columns
from p2ptrain.strategies.federated.vertical.row_matching import Party, RowMatcher
from tests.helpers import peer
from tests.strategy_helpers import FakeContext

THEIRS, OURS, BOTH = (BlobId(letter * 64) for letter in "abc")


class Table:
    """A peer has sent its ids and returned this node's."""

    def __init__(self) -> None:
        self.ctx, self.queue = FakeContext(1, [2]), DownloadQueue[object]()
        self.rows, self.party = RowMatcher(self.queue), Party(0.0)
        self.party.on_columns(0.0, Columns(part=1, names=THEIRS, yours=OURS))
        assert self.request() == [THEIRS, OURS]
        for blob in (THEIRS, OURS):
            wanted = self.queue.complete(blob)
            assert wanted is not None
            self.rows.on_fetched(wanted.what, self.party, blob)  # type: ignore[arg-type]

    def request(self) -> list[str]:
        """Return what is fetched now."""
        effects = self.rows.request(self.ctx, peer(2), self.party)
        return [effect.blob for effect in effects if isinstance(effect, Fetch)]


def test_evicted_local_ids_are_fetched_again() -> None:
    table = Table()
    table.rows.renew(table.ctx, [table.party])
    assert table.request() == []
    table.ctx.evicted.add(OURS)
    table.rows.renew(table.ctx, [table.party])
    assert table.request() == [OURS]


@pytest.mark.parametrize(("is_here", "fetched"), [(False, [THEIRS]), (True, [])])
def test_a_peers_ids_are_fetched_again_only_if_evicted(is_here: bool, fetched: list[str]) -> None:
    table = Table()
    if not is_here:
        table.ctx.evicted.add(THEIRS)
    table.rows.on_not_blinded(table.ctx, table.party)
    assert table.request() == fetched


def test_a_peer_gets_its_doubly_blinded_ids() -> None:
    table = Table()
    assert table.rows.on_blinded(0.0, Offer(BOTH, 1, 0.0), peer(2), table.party)
    assert table.rows.fields_for(table.party)["yours"] == BOTH
