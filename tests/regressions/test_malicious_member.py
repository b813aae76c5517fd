"""Attacks that a single member can try with a message or two."""

import pytest

from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import Adopt, Fetch, Hangup, Remember, Send, SetTimer
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.inputs import (
    Adopted,
    Fetched,
    Published,
    Reduced,
    Started,
    TimerFired,
    Trained,
    TrainerLost,
)
from p2ptrain.protocol.messages import Contact, Contacts, Message, News, Offer, Report
from p2ptrain.protocol.signed_envelope import Opener
from p2ptrain.sim.host import SWARM, SimVerifier
from p2ptrain.strategies.allreduce.protocol import Call, Ready, Ring, RingMember, ShownWeights
from p2ptrain.strategies.allreduce.strategy import MESSAGES
from tests.helpers import READY, Author, Table, blob, codec, notes, offer, only, peer
from tests.strategy_helpers import measured

pytestmark = pytest.mark.attack

ANNA, BERT = 2, 3
COMPARE, SEEK = TimerFired("strategy:compare"), TimerFired("strategy:node:target")


def searching(target: float | None = None) -> Table:
    """A restart node half-way, with a loss of 5."""
    node = Table(strategy="restart", others=[ANNA, BERT], steps=100, target=target)
    node.feed(READY, Adopted("fresh"), measured("own:1", 5.0), Published("keep", blob(1), 64))
    node.feed(Trained(50, 1600, 5.0, 1.0))
    return node


@pytest.mark.parametrize(
    "message",
    [News((Author(BERT).contact("192.0.2.3:1").raw,)), Contacts((Author(BERT).reports(0.5).raw,))],
    ids=["a contact among reports", "a report among contacts"],
)
def test_a_statement_of_the_wrong_kind_does_not_crash_the_node(message: Message) -> None:
    node, mallory = Table(), Author(ANNA)
    with pytest.raises(RemoteProtocolError) as caught:
        Opener(SimVerifier(), SWARM, codec(())).receive(mallory.says(message).raw, mallory.peer)
    effects = node.feed(Started(), inputs.Offended(mallory.peer, caught.value.offence, caught.value.detail))
    assert [hangup.peer for hangup in only(Hangup, effects)] == [mallory.peer]
    assert only(Remember, effects) == []


def test_relaying_an_invalid_contact_is_not_an_offence() -> None:
    node, anna = Table(others=[ANNA]), Author(ANNA)
    refused = Author(BERT).says(Contact(b"expired", ("192.0.2.3:1",)))
    assert node.feed(anna.sends(Contacts((refused.raw,)))) == []
    assert node.node.view(0.0).peers[0].strikes == 0


@pytest.mark.parametrize("rate", [1e6, 1e-300])
def test_an_absurd_learning_rate_is_not_adopted(rate: float) -> None:
    node, mallory = searching(), Author(ANNA)
    node.feed(mallory.news(mallory.says(Report(50, 1600, 1.0, None, Offer(blob(9), 64, 1.0, rate)))))
    node.feed(COMPARE, Fetched(blob(9), mallory.peer))
    (adopt,) = only(Adopt, node.feed(measured("claim:1", 5.0, 1.0)))
    assert 1 / 64 <= adopt.lr_scale <= 1.0


def test_many_offers_with_no_free_download_slot_do_not_recurse() -> None:
    others = range(10, 260)
    node = Table(strategy="restart", others=others, target=2.0)
    node.feed(READY)
    for boot, author in enumerate(others, start=2):
        node.feed(Author(10, boot=boot).news(Author(author).reports(1.0 + author / 1000)))
    for second in range(1, 6):  # a lost trainer's downloads are still running
        effects = node.feed(TrainerLost("killed", 1.0), READY, SEEK, at=float(second))
    assert only(Fetch, effects) == []
    again = [timer for timer in only(SetTimer, effects) if timer.key == SEEK.key]
    assert [timer.after_s for timer in again] == [0.5]


def test_a_pending_check_does_not_hide_an_offer_at_the_target() -> None:
    node, anna, bert = searching(target=0.5), Author(ANNA), Author(BERT)
    node.feed(anna.news(anna.reports(1.0)), COMPARE)
    assert [fetch.blob for fetch in only(Fetch, node.feed(bert.news(bert.reports(0.4))))] == [offer(0.4).blob]


def test_an_oversized_offer_is_not_downloaded() -> None:
    """The timeout grows with the size, so two such offers would block all download slots for days."""
    node, mallory = searching(), Author(ANNA)
    huge = Offer(blob(9), limits.BLOB_BYTES_MAX, 1.0)
    node.feed(mallory.news(mallory.says(Report(50, 1600, 1.0, None, huge))))
    effects = node.feed(COMPARE)
    assert only(Fetch, effects) == []
    assert "peer_charged" in notes(effects)


def test_a_coordinator_cannot_frame_ring_members() -> None:
    node = Table(strategy="allreduce", others=[ANNA, BERT], steps=1000)
    mallory = Author(BERT, private=MESSAGES)
    node.feed(READY, measured("own", 1.0), Published("keep", blob(1), 64))
    (ready,) = only(Send, node.feed(mallory.sends(Call(1)), Trained(50, 1600, 1.0, 1.0)))
    good, bad, name = ShownWeights(blob(8), 64), ShownWeights(blob(9), 64), "ab" * 16
    places = (
        RingMember(peer(1), ready.message.number),
        RingMember(peer(ANNA), 1, bad),
        RingMember(peer(BERT), 1, good),
    )
    node.feed(mallory.sends(Ready(0, 1, 0, shown=good)), mallory.sends(Ring(9, 1, name, places)))
    effects = node.feed(Reduced(name, 1.0), measured(name, 1.0, 50.0))
    assert [fetch.blob for fetch in only(Fetch, effects)] == [good.blob], "only confirmed weights count"
