"""Two gossiping peers that ask each other at once, in different turns, must not deadlock."""

import pytest

from p2ptrain.protocol.effects import Send
from p2ptrain.protocol.inputs import Evaluated, Published, Trained
from p2ptrain.strategies.gossip.strategy import MESSAGES, Answer, Swap
from tests.helpers import READY, Author, Table, blob, only

ANNA = 2


def asking(turn_of_anna: int) -> list[Send]:
    """Deliver Anna's request to a node that has just sent her its own for turn 1."""
    node = Table(strategy="gossip", others=[ANNA], steps=10_000)
    node.feed(READY, Evaluated("own", (0.6,), (0.0,), (0.5,), (0.0,), 128), Published("keep", blob(9), 64))
    effects = node.feed(Trained(50, 1600, 0.5, 1.0), Published("swap:1", blob(1), 64))
    (asked,) = [send.message for send in only(Send, effects) if isinstance(send.message, Swap)]
    assert asked.turn == 1
    question = Swap(7, blob(2), 64, turn_of_anna)
    return only(Send, node.feed(Author(ANNA, private=MESSAGES).sends(question)))


@pytest.mark.parametrize(("turn", "kind"), [(0, Answer), (1, Swap), (2, Swap)])
def test_the_request_with_the_earlier_turn_wins(turn: int, kind: type) -> None:
    """This node has the smaller id, which only breaks ties."""
    (sent,) = asking(turn)
    assert isinstance(sent.message, kind)
