"""How a node handles each input."""

import math

import pytest

from p2ptrain.coordination.contract import Context, Event, Learned, PeerMessage
from p2ptrain.membership import broadcast
from p2ptrain.membership.reputation import REFUSE_S
from p2ptrain.node import node
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import (
    OWN,
    Accuse,
    Checkpoint,
    Dial,
    Drop,
    Effect,
    Evaluate,
    Fetch,
    Fresh,
    Halt,
    Hangup,
    Publish,
    Send,
    SendReport,
    Sign,
    Train,
    digest,
)
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import (
    Banned,
    Evaluated,
    Fetched,
    FetchFailed,
    LearnFailed,
    Leaving,
    Offended,
    Paused,
    PeerDown,
    PeerUp,
    Published,
    Resumed,
    Saved,
    Started,
    TimerFired,
    Trained,
    TrainerLost,
)
from p2ptrain.protocol.messages import Contact, Contacts, Leave, Message, News, Push, Report
from p2ptrain.protocol.types import PeerId
from tests.helpers import LOSS, NOW, READY, TRAINED, Author, Scripted, Table, blob, notes, offer, only, peer

ME, ANNA, BERT = 1, 2, 3
EXCHANGE_STEPS = 50


class Hello(Message, frozen=True):
    """A message that only this test's strategy knows."""

    word: str


def when_timer(*effects: Effect) -> Scripted:
    """Request these effects whenever a timer fires."""

    def answer(ctx: Context, event: Event) -> list[Effect]:
        return list(effects) if isinstance(event, TimerFired) else []

    return Scripted(answer=answer)


# -- starting ----------------------------------------------------------------------------------------


def test_the_local_contact_is_signed_and_sent() -> None:
    contact = Contact(b"member", ("192.0.2.1:1",))
    table = Table(contact=contact)
    assert only(Sign, table.feed(Started())) == [Sign(contact)]
    table.feed(PeerUp(peer(ANNA)))
    signed = table.signed(contact)
    assert Send(peer(ANNA), Push((signed.message.raw,))) in table.feed(signed)


def test_remembered_members_are_dialled() -> None:
    effects = Table(others=()).feed(Started((Author(ANNA).contact("192.0.2.2:1"),)))
    assert only(Dial, effects) == [Dial(peer(ANNA), ("192.0.2.2:1",))]


def test_training_begins_when_the_trainer_is_ready() -> None:
    table = Table(Scripted(start=[Train(50)]))
    assert only(Train, table.feed(Started())) == []
    assert only(Train, table.feed(READY)) == [Train(50)]
    assert table.node.state is State.TRAINING


# -- messages --------------------------------------------------------------------------------------


def test_strategy_messages_are_delivered_with_their_sender() -> None:
    strategy = Scripted()
    table = Table(strategy, messages=(Hello,))
    table.feed(READY, Author(ANNA, private=(Hello,)).sends(Hello("hi")))
    assert strategy.seen == [PeerMessage(peer(ANNA), Hello("hi"))]


def test_an_improvement_reaches_the_strategy_and_anything_else_does_not() -> None:
    strategy, anna, bert = Scripted(), Author(ANNA), Author(BERT)
    table = Table(strategy)
    good, worse = anna.reports(0.5), bert.reports(0.75)
    table.feed(READY, anna.news(good), bert.news(worse), bert.news(good))
    assert strategy.seen == [Learned(good)]


def test_the_node_handles_departures_and_contacts_itself() -> None:
    strategy = Scripted()
    table = Table(strategy)
    table.feed(
        READY, Author(ANNA).sends(Contacts((Author(9).contact().raw,))), Author(ANNA).sends(Leave("night"))
    )
    assert strategy.seen == [PeerDown(peer(ANNA), "left: night")]
    assert table.node.view(0.0).peers[0].trouble == "left: night"
    assert peer(9) in table.node.members


def test_a_refused_peer_is_ignored_until_its_penalty_ends() -> None:
    strategy, anna = Scripted(), Author(ANNA, private=(Hello,))
    table, report = Table(strategy, messages=(Hello,)), anna.reports(0.5)
    assert only(Hangup, table.feed(READY, Offended(anna.peer, Offence.FORGED, "")))
    assert not table.node.admits(anna.peer, 0.0)
    assert table.feed(anna.sends(Hello("hi")), anna.sends(Leave("bye")), anna.news(report)) == []
    assert strategy.seen == []
    assert table.node.reports.best() is None
    table.feed(anna.news(report), at=REFUSE_S)
    assert strategy.seen == [Learned(report)]


def test_forwarded_reports_of_a_banned_peer_are_ignored() -> None:
    table, anna, bert = Table(), Author(ANNA), Author(BERT)
    table.feed(READY, bert.news(anna.reports(0.1)))
    assert only(Hangup, table.feed(Banned(anna.peer)))[0].peer == anna.peer
    assert table.node.reports.best() is None
    table.feed(bert.news(anna.reports(0.05)), at=1e9)
    assert table.node.reports.best() is None
    table.feed(Banned(anna.peer, lifted=True), bert.news(anna.reports(0.02)))
    assert table.node.reports.best() is not None


@pytest.mark.parametrize("offence", [Offence.FALSE_CLAIM, Offence.FOREIGN])
def test_forwarded_reports_of_a_distrusted_peer_are_ignored(offence: Offence) -> None:
    table, anna, bert = Table(), Author(ANNA), Author(BERT)
    first = anna.reports(0.1)
    table.feed(bert.news(first), Offended(anna.peer, offence, ""))
    assert table.node.reports.best() is None
    table.feed(bert.news(anna.reports(0.05)))
    assert table.node.reports.best() is None
    table.feed(bert.news(first), at=1e6)
    assert table.node.reports.best() is None, "a discarded report is not accepted again"
    table.feed(bert.news(anna.reports(0.2)))
    assert table.node.reports.best() is not None


def test_a_repeated_lie_does_not_hide_better_reports() -> None:
    table, anna, bert = Table(strategy="restart", target=0.2), Author(ANNA), Author(BERT)
    lie = offer(0.1).blob
    table.feed(READY, anna.news(anna.reports(0.1)))
    (asked,) = only(Evaluate, table.feed(Fetched(lie, anna.peer)))
    measured = Evaluated(asked.tag, (0.9, 0.9), (0.0, 0.0), (0.5, 0.5), (0.0, 0.0), 128)
    assert "peer_charged" in notes(table.feed(measured))
    table.feed(anna.news(anna.reports(0.1)), at=1e6)
    honest = bert.reports(0.5)
    passed_on = only(Send, table.feed(bert.news(honest, hops=1)))
    assert table.node.reports.best() == honest
    assert [honest.raw in sent.message.carried for sent in passed_on] == [True]


def test_statements_of_strangers_do_not_count() -> None:
    table = Table()
    table.feed(Author(ANNA).news(Author(77).reports(0.1)))
    assert table.node.reports.best() is None
    assert peer(77) not in table.node.members


# -- weights ---------------------------------------------------------------------------------------


def test_stored_weights_are_not_fetched_again() -> None:
    strategy = when_timer(Fetch(blob(1), 64, (peer(ANNA),), 10.0))
    table = Table(strategy)
    assert only(Fetch, table.feed(READY, Published("x", blob(1), 64), NOW)) == []
    assert strategy.seen[-1] == Fetched(blob(1), peer(ME))


def test_a_fetch_without_sources_fails_immediately() -> None:
    strategy = when_timer(Fetch(blob(1), 64, (), 10.0))
    table = Table(strategy)
    table.feed(READY, NOW)
    assert [event.blob for event in only(FetchFailed, strategy.seen)] == [blob(1)]


def test_few_weights_are_fetched_at_once_and_none_twice() -> None:
    requests = [Fetch(blob(n), 64, (peer(ANNA),), 10.0) for n in range(limits.FETCHES_MAX + 2)]
    strategy = when_timer(requests[0], *requests)
    table = Table(strategy)
    assert only(Fetch, table.feed(READY, NOW)) == requests[: limits.FETCHES_MAX]
    assert [event.blob for event in only(FetchFailed, strategy.seen)] == [one.blob for one in requests[2:]]


def test_the_end_of_a_fetch_makes_room_and_reaches_the_strategy_once() -> None:
    strategy = when_timer(Fetch(blob(1), 64, (peer(ANNA),), 10.0))
    table = Table(strategy)
    table.feed(READY, NOW, Fetched(blob(1), peer(ANNA)), Fetched(blob(1), peer(ANNA)))
    assert strategy.seen[1:] == [Fetched(blob(1), peer(ANNA))]
    table.feed(FetchFailed(blob(9), "never requested"))
    assert strategy.seen[1:] == [Fetched(blob(1), peer(ANNA))]


def test_old_weights_are_dropped_unless_on_offer() -> None:
    table = Table(Scripted(start=[SendReport(Report(0, 0, 0.5, None, offer(0.5, 0)))]))
    table.feed(READY, Published("x", blob(0), 64))
    effects = table.feed(*[Published("x", blob(n), 64) for n in range(1, 40)])
    dropped = [drop.blob for drop in only(Drop, effects)]
    assert dropped == [blob(n) for n in range(1, 40 - limits.HELD_BLOBS_MAX)]


def test_recently_evaluated_weights_are_evicted_last() -> None:
    table = Table(when_timer(Evaluate("x", (OWN, blob(0)))))
    table.feed(READY, *[Published("x", blob(n), 64) for n in range(limits.HELD_BLOBS_MAX)], NOW)
    assert only(Drop, table.feed(Published("x", blob(99), 64))) == [Drop(blob(1))]


def test_a_false_claim_is_charged_and_the_report_forgotten() -> None:
    table = Table(when_timer(Accuse(peer(ANNA), Offence.FALSE_CLAIM, "claimed 0.1, measured 3")))
    table.feed(READY, Author(ANNA).news(Author(ANNA).reports(0.1)))
    assert notes(table.feed(NOW)) == ["peer_charged"]
    assert table.node.reports.best() is None


# -- the local report --------------------------------------------------------------------------------


def test_a_report_is_signed_stored_and_gossiped() -> None:
    report = Report(50, 1600, 0.5, None, offer(0.25))
    table = Table(Scripted(start=[SendReport(report)]))
    assert only(Sign, table.feed(READY)) == [Sign(report)]
    signed = table.signed(report)
    table.feed(Started(), signed)
    assert table.node.reports.best() == signed.message
    (send,) = only(Send, table.feed(TimerFired("spread")))
    assert isinstance(send.message, News)
    assert send.message.carried == (signed.message.raw,)


def measured(loss: float, accuracy: float) -> Evaluated:
    """Deliver an unusual evaluation, and return it as the strategy sees it."""
    strategy = Scripted()
    table = Table(strategy)
    table.feed(READY, Evaluated("own", (loss, 0.5), (0.0, 0.0), (accuracy, 0.5), (0.0, 1.0), 100))
    (seen,) = strategy.seen
    assert isinstance(seen, Evaluated)
    assert (seen.losses[1], seen.accuracies[1]) == (0.5, 0.5)
    return seen


@pytest.mark.parametrize("loss", [math.nan, math.inf, -math.inf, 1e31, -1e31])
def test_an_out_of_range_loss_becomes_infinite(loss: float) -> None:
    """Reporting it would be an offence, so an honest peer would be refused for diverging."""
    assert measured(loss, 0.5).losses[0] == math.inf


@pytest.mark.parametrize("accuracy", [math.nan, math.inf, -0.1, 1.1, 97.0])
def test_an_out_of_range_accuracy_becomes_nan(accuracy: float) -> None:
    assert math.isnan(measured(0.5, accuracy).accuracies[0])


# -- a bootstrap -----------------------------------------------------------------------------------


def bootstrap() -> Table:
    contact = Contact(b"member", trains=False)
    table = Table(contact=contact)
    table.feed(Started(), table.signed(contact))
    return table


def test_a_bootstrap_shows_how_many_peers_it_serves() -> None:
    table = bootstrap()
    assert table.node.state is State.SERVING
    assert table.node.view(0.0).reason.endswith("2 peers")
    table.feed(PeerDown(peer(ANNA), "gone"))
    assert table.node.view(0.0).reason.endswith("1 peer")


def test_a_bootstrap_forwards_news() -> None:
    table, report = bootstrap(), Author(ANNA).reports(0.5)
    effects = table.feed(PeerUp(peer(BERT)), Author(ANNA).news(report, hops=3))
    assert any(isinstance(e.message, News) and report.raw in e.message.carried for e in only(Send, effects))
    contact = Author(ANNA).contact("192.0.2.2:1")
    table.feed(Author(ANNA).sends(Contacts((contact.raw,))))
    effects = table.feed(TimerFired(broadcast.TIMER), at=broadcast.FLOOD_WITHIN_S)
    assert Send(peer(BERT), Push((contact.raw,))) in effects


def test_a_bootstrap_has_nothing_to_pause_and_says_goodbye() -> None:
    table = bootstrap()
    assert table.feed(Paused("on battery"), Resumed()) == []
    assert table.node.state is State.SERVING
    goodbyes = only(Send, table.feed(Leaving()))
    assert [(send.to, type(send.message)) for send in goodbyes] == [(peer(ANNA), Leave), (peer(BERT), Leave)]
    assert table.node.state is State.LEFT


def test_a_bootstrap_is_not_a_partner() -> None:
    found: list[list[PeerId]] = []
    table = Table(Scripted(answer=lambda ctx, _: found.append(ctx.partners()) or []))
    table.feed(Started((Author(ANNA).contact(trains=False),)), READY, NOW)
    assert found[-1] == [peer(BERT)]
    table.feed(PeerDown(peer(BERT), "gone"))
    assert table.node.view(0.0).reason.startswith("alone: no other peer is training")
    assert [one.trains for one in table.node.view(0.0).peers] == [False, True]


def test_gossip_pairing_skips_a_bootstrap() -> None:
    """The four training peers pair up as if the fifth member did not exist."""
    table = Table(
        strategy="gossip", steps=10_000, others=(ANNA, BERT, 4, 5), config={"exchange_steps": EXCHANGE_STEPS}
    )
    table.feed(Started((Author(ANNA).contact(trains=False),)), READY, Evaluated(*LOSS))
    met = []
    for turn in range(1, 9):
        table.feed(Trained(turn * EXCHANGE_STEPS, 0, 0.5, 1.0))
        sends = only(Send, table.feed(Published(f"swap:{turn}", blob(turn), 64), at=float(turn)))
        met += [send.to for send in sends if type(send.message).__name__ == "Swap"]
        table.feed(LearnFailed(f"swap:{turn}", "skipped by the test"))
    assert met == [peer(4), peer(BERT)] * 4


def test_a_bootstrap_is_notified_of_departures() -> None:
    table = Table(others=(ANNA,))
    table.feed(Started((Author(ANNA).contact(trains=False),)), READY)
    assert [send.to for send in only(Send, table.feed(Leaving()))] == [peer(ANNA)]


# -- leaving ---------------------------------------------------------------------------------------


def test_leaving_saves_and_notifies_reachable_peers() -> None:
    table = Table(Scripted(keeps=b"memory"), others=(ANNA, BERT))
    table.feed(READY, PeerDown(peer(BERT), "gone"))
    goodbye = Send(peer(ANNA), Leave("stopped by its owner"))
    assert table.feed(Leaving()) == [Halt(), Checkpoint(b"memory"), goodbye]
    assert table.node.state is State.LEFT


def test_leaving_a_large_swarm_does_not_take_long() -> None:
    table = Table(others=range(2, 5000))
    table.feed(READY)
    assert len(only(Send, table.feed(Leaving()))) == limits.MESH_PEERS_MAX


AFTERWARDS = [
    Started(),
    Author(ANNA).news(Author(ANNA).reports(0.1)),
    PeerUp(peer(ANNA)),
    PeerDown(peer(ANNA), "gone"),
    Fetched(blob(1), peer(ANNA)),
    READY,
    TRAINED,
    TrainerLost("killed", 5.0),
    NOW,
    TimerFired("spread"),
    TimerFired("dial"),
    TimerFired(node.CHECKPOINT_TIMER),
    Saved(50, 0.1),
    Paused("on battery"),
    Resumed(),
    Leaving(),
]


@pytest.mark.parametrize("event", AFTERWARDS, ids=lambda event: type(event).__name__)
def test_a_node_that_left_ignores_all_inputs(event: inputs.Input) -> None:
    table = Table(
        Scripted(start=[Fresh(1), Train(50)], answer=lambda *_: [Publish("x"), Train(50)], keeps=b"m")
    )
    table.feed(Started((Author(BERT).contact("192.0.2.3:1"),)), READY, Leaving())
    assert table.feed(event) == []
    assert table.node.state is State.LEFT


# -- determinism -----------------------------------------------------------------------------------


def test_equal_inputs_give_equal_effects_bit_by_bit() -> None:
    def effects() -> list[Effect]:
        table = Table(strategy="gossip", steps=100, others=range(2, 9))
        return table.feed(Started(), READY, TRAINED, Published("swap", blob(1), 64), TimerFired("spread"))

    assert digest(effects()) == digest(effects())
    assert digest(effects()) != digest(effects()[:-1])
