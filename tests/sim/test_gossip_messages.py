"""One gossiping node, driven message by message."""

from typing import Any

import pytest
from msgspec.structs import replace

from p2ptrain.protocol.effects import Adopt, Combine, Effect, Evaluate, Fetch, Publish, Send
from p2ptrain.protocol.inputs import Evaluated, Fetched, Published, Trained
from p2ptrain.protocol.types import OWN
from p2ptrain.strategies.gossip.strategy import MESSAGES, Answer, Busy, Swap
from tests.helpers import READY, Author, Table, blob, offer, only

ANNA, BERT = 2, 3
STEPS = 2000
KNOWN = replace(READY, numbers=8)


def measured(tag: str, *losses: float) -> Evaluated:
    count = len(losses)
    return Evaluated(tag, losses, (0.0,) * count, (0.5,) * count, (0.0, 0.5)[:count], 128)


def table(others: tuple[int, ...] = (ANNA,), **config: Any) -> Table:
    """Return a node that has evaluated and published its initial weights."""
    node = Table(strategy="gossip", others=others, steps=STEPS, config=config)
    node.feed(KNOWN, measured("own", 0.6), Published("keep", blob(9), 64))
    return node


def said(effects: list[Effect], kind: type) -> list[Any]:
    return [send.message for send in only(Send, effects) if isinstance(send.message, kind)]


def share_of(combine: Combine) -> float:
    """Return the coefficient of Anna's weights."""
    (share,) = [part for part, ref in combine.terms if ref == blob(2)]
    return share


class Anna(Author):
    def __init__(self, number: int = ANNA) -> None:
        super().__init__(number, private=MESSAGES)


# -- ages ------------------------------------------------------------------------------------------


def swapped(own_step: int, their_age: int, mixed: float) -> tuple[list[Effect], list[Effect]]:
    """Exchange with Anna at this step. Return the effects before and after the evaluation."""
    node, anna = table(), Anna()
    asked = node.feed(Trained(own_step, 1, 0.5, 1.0), Published("swap:1", blob(1), 64))
    (swap,) = said(asked, Swap)
    assert swap.age == own_step
    node.feed(anna.sends(Answer(1, blob(2), 64, their_age)))
    measuring = node.feed(Fetched(blob(2), anna.peer))
    return measuring, node.feed(measured("mix:1", 0.6, mixed))


@pytest.mark.parametrize(("age", "share"), [(500, 0.5), (450, 0.5), (100, 1 / 6), (0, 0.1), (1500, 0.75)])
def test_peers_of_very_different_age_are_weighted_by_steps(age: int, share: float) -> None:
    measuring, then = swapped(500, age, 0.5)
    (mix,) = only(Combine, measuring)
    assert share_of(mix) == pytest.approx(share)
    (move,) = only(Combine, then)
    assert move.out == OWN
    assert {ref: part for part, ref in move.terms} == pytest.approx(
        {OWN: 1.0, blob(2): share, blob(1): -share}
    )


def test_an_exchange_from_before_catching_up_is_dropped() -> None:
    """Its difference would be added to the adopted weights, which already contain it."""
    node, anna = table(), Anna()
    node.feed(anna.news(anna.reports(0.4, step=1000)), Trained(10, 1, 0.5, 1.0))
    node.feed(Published("swap:1", blob(1), 64), anna.sends(Answer(1, blob(2), 64, 1000)))
    assert only(Evaluate, node.feed(Fetched(blob(2), anna.peer)))
    assert only(Adopt, node.feed(Fetched(offer(0.4).blob, anna.peer), measured("join", 0.6, 0.4)))
    assert not only(Combine, node.feed(measured("mix:1", 0.6, 0.4)))


def test_both_download_at_once_when_requests_cross() -> None:
    for other in (0, ANNA):  # ids on either side of this node's
        node, partner = table((other,)), Anna(other)
        (swap,) = said(node.feed(Trained(10, 1, 0.5, 1.0), Published("swap:1", blob(1), 64)), Swap)
        fetches = only(Fetch, node.feed(partner.sends(Swap(7, blob(2), 64, swap.turn, 10))))
        assert [fetch.blob for fetch in fetches] == [blob(2)]


def test_a_claimed_age_counts_only_if_it_lowers_the_loss() -> None:
    _, then = swapped(500, 10**9, 0.61)
    assert only(Combine, then) == []


# -- requests during an exchange -------------------------------------------------------------------


def in_exchange() -> tuple[Table, Anna, Anna, int]:
    """Return a node that is downloading one peer's weights, that peer, another one, and the turn."""
    node, peers = table((ANNA, BERT)), [Anna(), Anna(BERT)]
    asked = node.feed(Trained(10, 320, 0.5, 1.0), Published("swap:1", blob(1), 64))
    (send,) = [send for send in only(Send, asked) if isinstance(send.message, Swap)]
    partner, other = sorted(peers, key=lambda one: one.peer != send.to)
    node.feed(partner.sends(Answer(1, blob(2), 64, 10)))
    return node, partner, other, send.message.turn


def test_a_request_for_the_next_turn_is_answered_after_the_exchange() -> None:
    node, partner, other, turn = in_exchange()
    assert not only(Send, node.feed(other.sends(Swap(7, blob(3), 64, turn + 1, 10))))
    node.feed(Fetched(blob(2), partner.peer), at=3.0)
    then = node.feed(measured("mix:1", 0.6, 0.5), Published("swap:2", blob(4), 64))
    assert [(answer.number, answer.blob) for answer in said(then, Answer)] == [(7, blob(4))]


def test_a_repeated_request_or_one_for_another_turn_is_declined() -> None:
    node, _, other, turn = in_exchange()
    assert said(node.feed(other.sends(Swap(6, blob(3), 64, turn + 2, 10))), Busy)
    swap = Swap(7, blob(3), 64, turn + 1, 10)
    assert [len(said(node.feed(other.sends(swap)), Busy)) for _ in range(2)] == [0, 1]


# -- fragments -------------------------------------------------------------------------------------


def test_a_node_that_yields_publishes_the_other_turns_fragment() -> None:
    node, anna = table(fragments=8), Anna()
    asked = node.feed(Trained(50, 1, 0.5, 1.0), Published("swap:1", blob(1), 8))
    (first,) = only(Publish, asked)
    (again,) = only(Publish, node.feed(anna.sends(Swap(7, blob(2), 8, 0))))
    assert again.tag == "swap:2"
    assert first.ranges != again.ranges
    (answer,) = said(node.feed(Published("swap:2", blob(3), 8)), Answer)
    assert (answer.number, answer.blob) == (7, blob(3))


def test_a_fragment_is_never_adopted_as_complete_weights() -> None:
    """Rejected weights are considered for catch-up only if they are complete."""
    kinds = []
    for fragments in (1, 4):
        node, anna = table(fragments=fragments), Anna()
        node.feed(Trained(50, 1, 0.5, 1.0), Published("swap:1", blob(1), 64))
        node.feed(anna.sends(Answer(1, blob(2), 64, 50)), Fetched(blob(2), anna.peer))
        kinds.append([one.tag for one in only(Evaluate, node.feed(measured("mix:1", 0.6, 9.0)))])
    assert kinds == [["join"], []]
