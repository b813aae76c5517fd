"""The parts with which a swarm learns from all members' data."""

import math

import numpy as np
import pytest

from p2ptrain.coordination.comparison import Metrics, has_declined
from p2ptrain.coordination.different_data.clipping import Clipping
from p2ptrain.coordination.different_data.scores import SavedScores, split_memory
from p2ptrain.trainer.diloco import means, rule


def test_memory_of_a_release_has_no_scores():
    assert split_memory(b"\x80") == (SavedScores(), b"\x80")


def measured(clipping, *lengths):
    for peer, length in enumerate(lengths):
        clipping.record(bytes([peer]), length)
    return clipping


def test_an_update_is_clipped_to_twice_the_median_or_refused():
    clipping = measured(Clipping(), 1, 1, 1, 8, 1000)
    assert [clipping.scale(length) for length in (2, 8, 1000, math.nan)] == [1, 0.25, 0, 0]


def test_a_member_has_one_vote_however_often_it_sends():
    clipping = measured(Clipping(), 1, 1)
    for _ in range(50):
        clipping.record(b"liar", 4)
    assert clipping.scale(4) == 0.5


def test_a_newcomer_counts_beside_members_that_hardly_move_any_more():
    clipping = measured(Clipping(), 1, 1, 1)
    clipping.scale(1)
    assert measured(clipping, 0.01, 0.01, 0.01, 1).scale(1) == 0.02


def test_a_more_confident_classifier_has_not_declined():
    last, best = Metrics(0.5, 0.91), Metrics(0.3, 0.9)
    assert not has_declined(last, best, is_text=False)
    assert has_declined(last, best, is_text=True)


@pytest.mark.parametrize(("may_disagree", "used"), [(False, (0, 1, 2)), (True, (0, 1, 2, 3))])
def test_rounds_keep_the_one_member_whose_data_differ(may_disagree, used):
    common, *noise = np.random.default_rng(1).standard_normal((5, 4096), np.float32)
    updates = [common + one for one in noise[:3]] + noise[3:]
    parts = [(100, rule.encode(one)) for one in updates]
    assert means.mean_of(parts, 4096, planned=100, may_disagree=may_disagree).used == used
