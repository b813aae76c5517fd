"""Short versions of `python -m benchmarks.simulated.credit`."""

import pytest

from lab.sim.credit import STRATEGIES, TOGETHER, Replay, errors, gains, mixed_speeds, speed, train


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_honest_credit_matches_the_work(strategy: str) -> None:
    run = train(strategy, 4, 0, 4)
    replay = Replay(run)
    for peer, (training, online, _) in errors(run, replay).items():
        assert replay.row(peer).confirmed
        assert -0.05 < training <= online <= 0


@pytest.mark.thorough
def test_two_friends_add_less_than_five_percent_to_a_slow_member_and_three_add_anything() -> None:
    run = train("gossip", 6, 0, 20, mixed_speeds, speed(0.25))
    replay = Replay(run)
    honest = replay.row()
    assert len(honest.weeks) == 2
    assert all(abs(error) < 0.05 for one in errors(run, replay).values() for error in one)
    assert max(gains(honest, Replay(run, *TOGETHER, "self-signed").row())[:3]) < 0.05
    assert Replay(run, "three friends").row().total.training_s > 100 * honest.total.training_s
