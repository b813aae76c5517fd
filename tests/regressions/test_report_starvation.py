"""A steady stream of new reports must not keep older ones from spreading."""

from p2ptrain.membership import report_gossip
from p2ptrain.protocol.effects import Effect, Send
from p2ptrain.protocol.inputs import TimerFired
from p2ptrain.protocol.messages import News
from tests.helpers import Author, Table, only

CARA = 16
BUSY = range(2, CARA)
TICK = TimerFired(report_gossip.TIMER)


def sent_news(effects: list[Effect]) -> list[News]:
    return [send.message for send in only(Send, effects) if isinstance(send.message, News)]


def test_a_quiet_peers_report_is_not_crowded_out() -> None:
    node = Table(me=1, others=range(2, CARA + 1))
    once = Author(CARA).reports(9.0)
    node.feed(Author(CARA).news(once))
    authors = [Author(number) for number in BUSY]
    for second in range(1, 20):
        news = [author.news(author.reports(5.0 + second)) for author in authors]
        *_, said = sent_news(node.feed(*news, TICK, at=2.0 * second))
        assert once.raw in said.carried


def test_forwarded_news_carries_as_much_as_periodic_news() -> None:
    node = Table(me=1, others=range(2, CARA + 1))
    node.feed(*(Author(number).news(Author(number).reports(float(number))) for number in BUSY))
    (passed_on,) = sent_news(node.feed(Author(CARA).news(Author(CARA).reports(0.5), hops=3), at=60.0))
    (said,) = sent_news(node.feed(TICK, at=62.0))
    assert len(passed_on.carried) == len(said.carried) == CARA - 1
