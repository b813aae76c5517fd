"""A leader of `diloco` that invents a history, in the first version of the protocol."""

import pytest

from p2ptrain._compat.rounds1.following import Following
from p2ptrain._compat.rounds1.snapshots import ROUND_MAX
from p2ptrain.strategies.diloco._messages import Position
from tests.sim.diloco_swarms import LIKE, Swarm, with_liars


@pytest.mark.byzantine
@pytest.mark.parametrize(
    ("round_", "is_followed"), [(2**53 - 40, False), (2 * ROUND_MAX - 40, True), (ROUND_MAX - 40, True)]
)
def test_a_huge_round_does_not_split_the_members(monkeypatch, round_, is_followed):
    """The liar leaves before the numbers run out, and a member that was away must still get back in."""
    on_tick, liars = Following.on_tick, []

    def lie(self):
        if self.member.ctx.me not in liars:
            return on_tick(self)
        if self.replica.is_open and self.member.history.tip.round < round_:
            self._leave()
            return self.replica.restart(Position(round_, b"x", 2**50), None, self._opening(self._send_bids))
        self.leader.start_if_due()
        return self._send_bids()

    monkeypatch.setattr(Swarm, "rounds", 1)
    monkeypatch.setattr(Following, "on_tick", lie)
    monkeypatch.setattr("p2ptrain._compat.rounds1.snapshots.TOLERANCE", 100.0)  # toy losses are noisy
    them = Swarm(4, 400, like=LIKE // 100).until(20)
    liar, away = them.followers[:2]
    with_liars([liar], "contributor", None, them)
    liars.append(liar.peer)
    away.crash()
    them.until(100)
    assert bool(them.count("caught_up")) == is_followed
    liar.crash()
    them.until(200)
    away.start()
    them.until(300)
    assert not them.charged()
    assert {len(record.members) for record in them.between(280, 300)} == {3}
