"""The timeout of a gossip exchange grows with slow exchanges, stays bounded and always fires."""

from p2ptrain.coordination.pair_exchange import TIMEOUT_FACTOR
from p2ptrain.protocol.effects import Combine, Effect, Fetch, Send, SetTimer
from p2ptrain.protocol.inputs import Evaluated, Fetched, Published, TimerFired, Trained
from p2ptrain.strategies.gossip.strategy import MESSAGES, Answer, Config, Swap
from tests.helpers import READY, Author, Table, blob, notes, only, peer

ANNA = 2
EXCHANGE = TimerFired("strategy:exchange")


def table() -> Table:
    """Return a node that has published the snapshot for its first exchange."""
    node = Table(strategy="gossip", others=[ANNA], steps=10_000, config={"exchange_steps": 50})
    node.feed(READY, Evaluated("own", (0.6,), (0.0,), (0.5,), (0.0,), 128), Published("keep", blob(9), 64))
    node.feed(Trained(50, 1600, 0.5, 1.0), Published("swap:1", blob(1), 64))
    return node


def timers(effects: list[Effect]) -> list[float]:
    return [timer.after_s for timer in only(SetTimer, effects) if timer.key == EXCHANGE.key]


def meet(node: Table, number: int, took_s: float) -> list[Effect]:
    """Complete an exchange with Anna in `took_s` seconds."""
    (swap,) = [s for s in only(Send, node.feed(EXCHANGE)) if isinstance(s.message, Swap)]
    answer = Author(ANNA, boot=number, private=MESSAGES).sends(Answer(swap.message.number, blob(2), 64))
    assert only(Fetch, node.feed(answer))
    node.feed(Fetched(blob(2), peer(ANNA)), at=node.now + took_s)
    better = (0.5, 0.4)
    return node.feed(Evaluated(f"mix:{number}", better, (0.0,) * 2, (0.5,) * 2, (0.0, 0.5), 128))


def test_a_timer_that_fires_early_is_set_again() -> None:
    node = table()
    for n in range(1, 9):
        assert timers(node.feed(EXCHANGE, at=0.5 * n)), "an open exchange must always have a timer"
    assert notes(node.feed(EXCHANGE, at=Config().timeout_s)) == ["exchange_failed"]


def test_a_slow_exchange_lengthens_the_timeout() -> None:
    node = table()
    assert only(Combine, meet(node, 1, took_s=4.0))
    begun = node.now
    node.feed(Trained(100, 3200, 0.5, 1.0), Published("swap:2", blob(3), 64))
    for second in range(1, 16):
        effects = node.feed(EXCHANGE, at=begun + second)
        assert (notes(effects), len(timers(effects))) == ([], 1), "four times the usual: 16 s"
    assert notes(node.feed(EXCHANGE, at=begun + 16.0)) == ["exchange_failed"]


def test_a_clock_jump_does_not_make_the_timeout_endless() -> None:
    node = table()
    assert only(Combine, meet(node, 1, took_s=3600.0))
    begun = node.now
    node.feed(Trained(100, 3200, 0.5, 1.0), Published("swap:2", blob(3), 64))
    longest = TIMEOUT_FACTOR * Config().timeout_s
    assert timers(node.feed(EXCHANGE, at=begun + longest - 1.0))
    assert notes(node.feed(EXCHANGE, at=begun + longest)) == ["exchange_failed"]
