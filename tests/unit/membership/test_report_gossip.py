"""Report gossip: sending, replying, forwarding and rate limits."""

from collections.abc import Iterable
from typing import Any

import msgspec
import pytest

from p2ptrain.membership import report_gossip
from p2ptrain.membership.report_gossip import OTHERS_BY_MEMBERS, ReportGossipConfig
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.inputs import PeerDown, PeerUp, Published, Started, TimerFired
from p2ptrain.protocol.messages import News
from p2ptrain.protocol.types import PeerId
from tests.helpers import Author, Table, offer, only, peer

ME, ANNA, BERT, CARA = 1, 2, 3, 4
OTHERS = range(2, 17)
TICK = TimerFired(report_gossip.TIMER)


def table(*, others: Iterable[int] = OTHERS, **options: Any) -> Table:
    node = Table(me=ME, others=others, spread=msgspec.convert(options, ReportGossipConfig))
    node.feed(Started())
    return node


def sent_news(effects: Iterable[Effect]) -> list[Send]:
    return [send for send in only(Send, effects) if isinstance(send.message, News)]


def wait_s(effects: Iterable[Effect]) -> float:
    (timer,) = [timer for timer in only(SetTimer, effects) if timer.key == report_gossip.TIMER]
    return timer.after_s


# -- sending -----------------------------------------------------------------------------------------


def test_an_empty_store_sends_nothing() -> None:
    assert sent_news(table().feed(TICK)) == []


def test_nodes_started_together_do_not_send_together() -> None:
    first = [Table(me=me, others=OTHERS).feed(Started()) for me in (1, 2, 3)]
    assert len(dict.fromkeys(map(wait_s, first))) == 1, "equal seeds: the same moment"
    assert 0 <= wait_s(first[0]) < ReportGossipConfig().period_s


def test_a_large_swarm_sends_three_reports() -> None:
    node = table(others=range(2, 1 + OTHERS_BY_MEMBERS))
    mine = node.signed(Author(ME).reports(5.0).message)
    others = [Author(number).reports(float(number)) for number in (ANNA, BERT, CARA)]
    node.feed(mine, Author(ANNA).news(*others))
    carried = [send.message.carried for send in sent_news(node.feed(*[TICK] * 4))]
    assert all(news[:2] == (others[0].raw, mine.message.raw) for news in carried)
    third = dict.fromkeys(news[2] for news in carried if len(news) > 2)
    assert list(third) == [others[2].raw, others[1].raw], "every report gets a turn"


def test_a_small_swarm_sends_all_reports() -> None:
    numbers = range(2, 1 + limits.REPORTS_PER_NEWS_MAX)
    node = table(others=numbers)
    mine = node.signed(Author(ME).reports(0.5).message)
    others = [Author(number).reports(float(number)) for number in numbers]
    node.feed(mine, *(Author(number).news(report) for number, report in zip(numbers, others, strict=True)))
    for send in sent_news(node.feed(*[TICK] * 4)):
        assert sorted(send.message.carried) == sorted(one.raw for one in (mine.message, *others))


def test_a_message_never_carries_more_than_it_may() -> None:
    numbers = range(2, 2 + limits.REPORTS_PER_NEWS_MAX)
    node = table(others=numbers)
    node.feed(*(Author(number).news(Author(number).reports(float(number))) for number in numbers))
    for send in sent_news(node.feed(*[TICK] * 8)):
        assert 1 < len(send.message.carried) <= limits.REPORTS_PER_NEWS_MAX


def test_news_marks_the_blobs_held() -> None:
    node = table()
    mine, annas = node.signed(Author(ME).reports(0.5).message), Author(ANNA).reports(0.25)
    node.feed(mine, Author(ANNA).news(annas), Published("x", offer(0.5).blob, 64))
    (send,) = sent_news(node.feed(TICK))
    held = dict(zip(send.message.carried, send.message.held, strict=True))
    assert held == {mine.message.raw: True, annas.raw: False}


def test_the_normal_rate_is_one_message_per_period() -> None:
    node, period_s = table(), ReportGossipConfig().period_s
    report = Author(ANNA).reports(0.5)
    for period in range(20):
        effects = node.feed(Author(ANNA).news(report, reply=True), TICK, at=period * period_s)
        assert len(sent_news(effects)) == 1
        assert 0.9 * period_s <= wait_s(effects) <= 1.1 * period_s


def test_sampling_reaches_all_members() -> None:
    node = table()
    node.feed(Author(ANNA).news(Author(ANNA).reports(0.5)))
    to = [send.to for n in range(1, 9) for send in sent_news(node.feed(TICK, at=4.0 * n))]
    assert len(dict.fromkeys(to[:4])) == 4, "16 members: 4 turns, 4 addresses"
    assert to[:4] == to[4:]


# -- silence -----------------------------------------------------------------------------------------


def test_silence_doubles_the_rate_up_to_a_bound() -> None:
    node, config = table(), ReportGossipConfig()
    silence_s = config.silence_periods * config.period_s
    assert wait_s(node.feed(TICK, at=3 * silence_s)) >= 0.9 * config.period_s, "there is nothing to send"
    node = table()
    node.feed(node.signed(Author(ME).reports(1.0).message))
    for silent, rate in ((0.9, 1), (1.1, 2), (2.1, 4), (3.1, 4), (1e6, 4), (1e300, 4)):
        wait = wait_s(node.feed(TICK, at=silent * silence_s))
        assert 0.9 * config.period_s / rate <= wait <= 1.1 * config.period_s / rate, silent


def test_one_message_ends_the_silence() -> None:
    node, config = table(), ReportGossipConfig()
    node.feed(Author(ANNA).news(), at=1000.0)
    assert wait_s(node.feed(TICK, at=1000.0)) >= 0.9 * config.period_s


def test_without_the_adaptive_rate_silence_changes_nothing() -> None:
    node, config = table(adaptive=False), ReportGossipConfig()
    assert wait_s(node.feed(TICK, at=1e6)) >= 0.9 * config.period_s


# -- replies -----------------------------------------------------------------------------------------


def test_a_better_report_triggers_one_reply() -> None:
    node = table()
    best = Author(ANNA).reports(0.25)
    node.feed(Author(ANNA).news(best))
    worse = Author(BERT).news(Author(BERT).reports(0.5))
    (answer,) = sent_news(node.feed(worse))
    assert answer.to == peer(BERT)
    assert answer.message.reply
    assert answer.message.carried[0] == best.raw


def test_a_reply_gets_no_reply() -> None:
    node = table()
    node.feed(Author(ANNA).news(Author(ANNA).reports(0.25)))
    assert sent_news(node.feed(Author(BERT).news(Author(BERT).reports(0.5), reply=True))) == []


def test_an_equal_report_gets_no_reply() -> None:
    node, best = table(), Author(ANNA).reports(0.25)
    node.feed(Author(ANNA).news(best))
    assert sent_news(node.feed(Author(BERT).news(best))) == []
    assert sent_news(table().feed(Author(BERT).news())) == []


def test_empty_news_gets_the_best_report() -> None:
    node = table()
    node.feed(Author(ANNA).news(Author(ANNA).reports(0.25)))
    (answer,) = sent_news(node.feed(Author(BERT).news()))
    assert answer.message.reply


def test_replies_can_be_turned_off() -> None:
    node = table(reply=False)
    node.feed(Author(ANNA).news(Author(ANNA).reports(0.25)))
    assert sent_news(node.feed(Author(BERT).news(Author(BERT).reports(0.5)))) == []


# -- forwarding --------------------------------------------------------------------------------------


@pytest.mark.parametrize("hops", [1, 3, 16])
def test_forwarding_uses_up_a_hop(hops: int) -> None:
    node = table()
    (sent,) = sent_news(node.feed(Author(ANNA).news(Author(ANNA).reports(0.5), hops=hops)))
    assert sent.message.hops == hops - 1


def test_news_without_hops_is_not_forwarded() -> None:
    assert sent_news(table().feed(Author(ANNA).news(Author(ANNA).reports(0.5), hops=0))) == []


def test_only_improvements_are_forwarded() -> None:
    node, report = table(), Author(ANNA).reports(0.5)
    node.feed(Author(ANNA).news(report, hops=8))
    assert sent_news(node.feed(Author(BERT).news(report, hops=8))) == []


def test_the_local_report_is_not_forwarded_when_it_returns() -> None:
    mine = Author(ME, boot=7).reports(0.5)
    assert sent_news(table().feed(Author(ANNA).news(mine, hops=8))) == []


# -- bounds ----------------------------------------------------------------------------------------


def test_forwarding_is_rate_limited() -> None:
    """A token bucket: a flood of improvements does not become a flood of messages."""
    node, config = table(others=range(2, 60)), ReportGossipConfig()
    sent = []
    for n in range(500):
        improvement = Author(BERT, boot=n + 1).reports(500.0 - n)
        sent += sent_news(
            node.feed(Author(ANNA, boot=n + 1).news(improvement, hops=16), at=n * 0.01 * config.period_s)
        )
    assert len(sent) <= config.rate_max * (1 + 5), "the burst plus five periods"
    assert len(sent) >= config.rate_max * 5, "the allowance is used"


def test_however_often_the_timer_fires_the_bound_holds() -> None:
    node, config = table(), ReportGossipConfig()
    node.feed(Author(ANNA).news(Author(ANNA).reports(0.5)))
    sent = sent_news(effect for n in range(1000) for effect in node.feed(TICK, at=n * 0.01 * config.period_s))
    assert len(sent) <= config.rate_max * (1 + 10)


def test_a_clock_jump_does_not_accumulate_tokens() -> None:
    node, config = table(), ReportGossipConfig()
    node.feed(Author(ANNA).news(Author(ANNA).reports(0.5)))
    node.feed(TICK, at=1e9)
    assert len(sent_news(node.feed(*[TICK] * 50))) <= config.rate_max


def test_each_message_gets_at_most_one_reply() -> None:
    node = table()
    node.feed(Author(ANNA).news(Author(ANNA).reports(0.25)))
    for n in range(50):
        assert len(sent_news(node.feed(Author(BERT, boot=n + 1).news()))) == 1


# -- trust -------------------------------------------------------------------------------------------


def test_statements_of_strangers_are_not_learned() -> None:
    node, stranger = table(others=[ANNA]), Author(99)
    node.feed(Author(ANNA).news(stranger.reports(0.1)))
    assert node.node.reports.best() is None


def test_a_newcomer_is_told_the_best_at_once() -> None:
    node = table()
    node.feed(Author(ANNA).news(Author(ANNA).reports(0.5)))
    (send,) = sent_news(node.feed(PeerUp(peer(99))))
    assert send.to == peer(99)
    assert send.message.reply, "it must not trigger a reply"


# -- probing -----------------------------------------------------------------------------------------


def addressed(node: Table, turns: int) -> list[PeerId]:
    return [send.to for n in range(turns) for send in sent_news(node.feed(TICK, at=4.0 * n))]


def test_the_unreachable_are_skipped_but_tried_now_and_then() -> None:
    node = table()
    node.feed(Author(ANNA).news(Author(ANNA).reports(0.5)))
    node.feed(*[PeerDown(peer(number), "gone") for number in OTHERS if number != BERT])
    to = addressed(node, turns=170)
    assert len(to) == 170
    assert 5 <= sum(peer(BERT) != other for other in to) <= 10


@pytest.mark.parametrize("count", [3, 5, 9, 16, 33, 65, 129, 1025])
def test_probes_cover_all_sampled_peers(count: int) -> None:
    """An isolated node must be able to rejoin through any live member."""
    node = table(others=range(1, count + 1))
    node.feed(Author(ANNA).news(Author(ANNA).reports(0.5)))
    node.feed(*[PeerDown(peer(number), "gone") for number in range(1, count + 1)])
    tried = addressed(node, turns=report_gossip.PROBE_EVERY * report_gossip.turns(count))
    assert len(dict.fromkeys(tried)) == report_gossip.turns(count)


def test_synchronised_sampling_delivers_once_per_period() -> None:
    period_s, heard = ReportGossipConfig().period_s, []
    for me in range(1, 17):
        node = Table(me=me, others=range(1, 17), spread=ReportGossipConfig(law="expo_sync"))
        node.feed(Started(), node.signed(Author(me).reports(0.5).message))
        heard += [send.to for send in sent_news(node.feed(TICK, at=5 * period_s + 0.1))]
    assert sorted(heard) == [peer(number) for number in range(1, 17)]
