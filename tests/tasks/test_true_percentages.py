"""The second edition's head, on made-up features: small classes, percentages, and pictures of no class."""

import math

import pytest
import torch

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.tasks.pictures import solving, summary, trial
from p2ptrain.tasks.pictures.about import FEATURES_MAX, summary_bytes_max

FEATURES = 96


def draw(counts, seed, apart=0.3, shots=1):
    """Return features, labels and bursts. The noise is stronger in some directions, as that of photos is."""
    fixed, own = torch.Generator().manual_seed(0), torch.Generator().manual_seed(seed)
    centres = apart * torch.randn(20, FEATURES, generator=fixed)
    mixing = torch.randn(FEATURES, FEATURES, generator=fixed) / FEATURES**0.5
    labels = torch.arange(len(counts)).repeat_interleave(torch.tensor(counts))
    features = 1 + centres[labels] + torch.randn(len(labels), FEATURES, generator=own) @ mixing
    bursts = torch.arange(len(labels)).repeat_interleave(shots)
    shaking = 0.05 * torch.randn(len(bursts), FEATURES, generator=own)
    return (features[bursts] + shaking).double(), labels[bursts], bursts


def summarised(features, labels, bursts, classes=6):
    return trial.with_trial(trial.summary_of(features, labels, classes), features, labels, bursts)


def solved(*summaries, classes=6, is_fitted=True):
    files = [one.encode() for one in summaries]

    def read(at):
        return summary.decode(files[at], classes, FEATURES)

    return solving.solve(range(len(files)), read, classes, draw([8], 9)[0], is_fitted=is_fitted)


def claimed_and_right(head, apart=0.3):
    features, labels, _ = draw([200] * 6, 99, apart)
    shares, given = (features.float() @ head.weight.T + head.bias).softmax(1).max(1)
    return shares, (given == labels).float(), labels


def test_classes_of_few_pictures_are_found_about_as_often_as_others():
    def found(is_fitted):
        heads = (
            solved(summarised(*draw([60] * 3 + [5] * 3, seed)), is_fitted=is_fitted) for seed in range(4)
        )
        right = torch.stack([claimed_and_right(head)[1] for head in heads]).mean(0)
        return float(right[600:].mean()), float(right.mean())

    (small_before, all_before), (small, overall) = found(False), found(True)
    assert small > max(small_before + 0.2, 0.8 * overall)
    assert overall > all_before


FRIENDS = {
    "alone": [[30] * 6],
    "alike": [[10] * 6] * 3,
    "different": [[30, 30, 0, 0, 0, 0], [0, 0, 30, 30, 0, 0], [0, 0, 0, 0, 30, 30]],
}


@pytest.mark.parametrize("apart", [0.15, 0.3, 0.6])
@pytest.mark.parametrize("friends", FRIENDS)
def test_the_percentages_say_how_often_the_head_is_right(friends, apart):
    gaps = []
    for deal in range(3):
        own = (draw(counts, 10 * deal + at, apart) for at, counts in enumerate(FRIENDS[friends]))
        shares, right, _ = claimed_and_right(solved(*(summarised(*one) for one in own)), apart)
        gaps.append(float(shares.mean() - right.mean()))
    assert -0.2 < sum(gaps) / 3 < 0.1  # it may err towards modesty


@pytest.mark.parametrize("apart", [0.15, 0.3, 0.6])
def test_with_three_pictures_of_a_class_the_percentages_are_modest(apart):
    found = [claimed_and_right(solved(summarised(*draw([3] * 6, deal, apart))), apart) for deal in range(3)]
    claimed, right = (float(torch.cat([one[at] for one in found]).mean()) for at in (0, 1))
    assert right / 2 < claimed < right + 0.1


def test_labels_that_mean_nothing_give_low_percentages_even_in_bursts():
    features, labels, bursts = draw([15] * 6, 1, apart=0.0, shots=5)
    mixed = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))

    def claimed(groups):
        return float(claimed_and_right(solved(summarised(features, labels, groups)), 0.0)[0].mean())

    assert claimed(bursts) < 0.3 < claimed(mixed)


def test_members_of_one_class_each_get_a_right_and_modest_head():
    members = [summarised(*draw([30 * (at == own) for at in range(6)], own)) for own in range(6)]
    shares, right, _ = claimed_and_right(solved(*members))
    assert float(right.mean()) > 0.7
    assert 0.3 < float(shares.mean()) < float(right.mean())  # no trial can tell two classes apart


def test_pictures_of_no_class_are_told_from_those_of_the_classes():
    known = solved(summarised(*draw([30] * 3, 1, apart=1.0))).known
    features, labels, _ = draw([200] * 6, 2, apart=1.0)
    is_stranger = (known.likeness(features) < known.likeness_min).float()
    assert float(is_stranger[labels < 3].mean()) < 0.1
    assert float(is_stranger[labels >= 3].mean()) > 0.9
    assert known.labels == [0, 1, 2]


def test_nothing_is_called_a_stranger_if_no_picture_could_be_held_out():
    one_burst_each = summarised(*draw([1] * 6, 1, shots=5))
    assert one_burst_each.tried is None
    assert solved(one_burst_each).known.likeness_min == -math.inf


@pytest.mark.parametrize(
    "lie",
    [
        {"losses": None},
        {"losses": torch.zeros(3)},
        {"losses": torch.full([summary.STEPS], math.nan)},
        {"losses": torch.full([summary.STEPS], 1e9)},
        {"likeness": torch.tensor([2.0, 4.0])},
        {"tried": torch.tensor(10**6, dtype=torch.int32)},
        {"tried": torch.tensor(-1, dtype=torch.int32)},
    ],
)
def test_an_impossible_trial_is_refused(lie):
    honest = summarised(*draw([9] * 6, 1))
    assert summary.decode(honest.encode(), 6, FEATURES).tried == 54
    with pytest.raises(WeightsError, match="cannot be of any pictures"):
        summary.decode(honest._replace(**lie).encode(), 6, FEATURES)


def test_the_largest_summary_fits_the_limit():
    wide = {
        name: torch.zeros(*rows, FEATURES_MAX)
        for name, rows in (("means", [6]), ("directions", [64]), ("rest", []))
    }
    assert len(summarised(*draw([9] * 6, 1))._replace(**wide).encode()) <= summary_bytes_max(6)
