"""One peer cannot disrupt the polytope chains of the others."""

import pytest

from p2ptrain.protocol.effects import Fetch, Fresh
from p2ptrain.protocol.inputs import Evaluated, FetchFailed, LearnFailed, Trained
from p2ptrain.protocol.types import BlobId
from p2ptrain.strategies.polytope import MESSAGES, Chain, Met
from tests.helpers import READY, Author, Table, blob, only, peer

ANNA, BERT = 2, 3


def table(**config: str) -> Table:
    node = Table(strategy="polytope", others=[ANNA, BERT], steps=10_000, config={"hops": 8, **config})
    node.feed(READY, Trained(50, 1600, 1.0, 1.0))
    return node


def chain(author: int, number: int) -> Chain:
    return Chain(peer(author), number, 0, 1, blob(100 * author + number), 64, (Met(peer(author), 1.0),))


def next_fetched(node: Table, step: int) -> list[BlobId]:
    return [fetch.blob for fetch in only(Fetch, node.feed(Trained(step, 32 * step, 1.0, 1.0)))]


def test_a_repeated_chain_is_visited_once() -> None:
    node, anna = table(), Author(ANNA, private=MESSAGES)
    assert only(Fetch, node.feed(anna.sends(chain(ANNA, 1))))
    node.feed(FetchFailed(blob(201), "gone"))
    node.feed(*(anna.sends(chain(ANNA, 1)) for _ in range(3)))
    assert next_fetched(node, 100) == []


@pytest.mark.attack
def test_one_peer_cannot_displace_anothers_chains() -> None:
    node, anna, bert = table(), Author(ANNA, private=MESSAGES), Author(BERT, private=MESSAGES)
    node.feed(anna.sends(chain(ANNA, 1)), bert.sends(chain(BERT, 1)))
    node.feed(*(anna.sends(chain(ANNA, number)) for number in range(2, 9)))
    node.feed(FetchFailed(blob(201), "gone"))
    assert next_fetched(node, 100) == [blob(301)]


@pytest.mark.parametrize(("ladder", "is_common"), [("line", True), ("simplex", False)])
def test_reinitialising_uses_the_common_seed_only_for_line(ladder: str, is_common: bool) -> None:
    """Weights from another start spoil a mean, and their sender would be accused."""
    node = table(ladder=ladder)
    node.feed(LearnFailed("keep", "the disk is full"))
    nan = float("nan")
    (fresh,) = only(Fresh, node.feed(Evaluated("own", (nan,), (nan,), (nan,), (0.0,), 128)))
    assert (fresh.seed == 0) == is_common
