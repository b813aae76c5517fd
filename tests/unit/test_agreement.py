"""An aggregator's memory finds the liars that no single round shows."""

import numpy as np
import pytest

from p2ptrain.coordination.rounds.agreement import Agreement
from p2ptrain.trainer.shared import means, rule

VALUES, PEERS = 1000, [bytes([at]) * 32 for at in range(8)]


def rounds(factors, count, memory, seed=0):
    """Yield whom each round doubts. An honest update is 3 % signal; a factor of 0 is noise alone."""
    rng = np.random.default_rng(seed)
    for _ in range(count):
        signal, doubted = 0.18 * rng.standard_normal(VALUES), memory.doubted(PEERS)
        updates = [np.float32(by * signal + rng.standard_normal(VALUES)) for by in factors]
        mean = means.mean_of([(1, rule.encode(one)) for one in updates], VALUES, [*map(PEERS.index, doubted)])
        assert not set(doubted) & {PEERS[at] for at in mean.used}
        memory.add({PEERS[at]: score for at, score in mean.agreements})
        yield doubted


@pytest.mark.parametrize("lie", [-1, 0], ids=["reversed", "noise"])
def test_two_liars_of_eight_are_left_out_and_are_trusted_again_once_they_stop(lie):
    memory = Agreement()
    found = list(rounds([1] * 6 + [lie] * 2, 80, memory))
    assert all(set(one) <= set(PEERS[6:]) for one in found)
    assert all(one == PEERS[6:] for one in found[48:])
    assert not list(rounds([1] * 8, 96, memory, 1))[-1]


@pytest.mark.parametrize(
    "factors", [[1] * 8, [0] * 8, [1] * 6 + [0.5] * 2], ids=["alike", "unrelated", "slow"]
)
def test_honest_members_are_not_doubted(factors):
    assert not any(rounds(factors, 100, Agreement()))
