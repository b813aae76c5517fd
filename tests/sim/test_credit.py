"""Short versions of `python -m tests.sim.credit`."""

import pytest

from p2ptrain.sim.host import peer_number
from tests.sim.credit import CHEATER, STRATEGIES, TOGETHER, Replay, errors, gains, speed, train


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_honest_credit_matches_the_work(strategy: str) -> None:
    run = train(strategy, 4, 0, 4)
    replay = Replay(run)
    for peer in run.world.hosts:
        examples, online, _ = errors(run, replay, peer)
        assert replay.row(peer).confirmed
        assert -0.2 < examples <= 0
        assert -0.05 < online <= 0


def test_two_friends_add_less_than_five_percent_and_three_add_anything() -> None:
    run = train("gossip", 6, 0, 30)
    honest = Replay(run).row()
    assert len(honest.weeks) == 2
    assert max(gains(honest, Replay(run, *TOGETHER, "self-signed").row())) < 0.05
    assert Replay(run, "inflated count", "three friends").row().total.examples > 100 * honest.total.examples


def test_a_slow_member_can_claim_its_witnesses_speed_but_no_more() -> None:
    run = train("gossip", 5, 0, 5, speed(0.25))
    replay = Replay(run, "inflated count")
    assert replay.row(CHEATER).total.examples == pytest.approx(
        replay.row(peer_number(3)).total.examples, rel=0.2
    )
