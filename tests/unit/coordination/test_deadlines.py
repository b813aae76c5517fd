"""Adaptive deadlines and the failure detector."""

import pytest

from p2ptrain.coordination.deadlines import SAMPLES_MAX, SLACK, AdaptiveDeadline, FailureDetector


def after(*times: float) -> AdaptiveDeadline:
    deadline = AdaptiveDeadline(0.5, 60.0)
    for time in times:
        deadline.add(time)
    return deadline


def test_the_initial_deadline_is_the_maximum() -> None:
    assert after().deadline_s == 60.0
    assert after().usual_s is None


def test_the_deadline_follows_median_and_spread() -> None:
    assert after(2, 2, 2).deadline_s == pytest.approx(2 * SLACK)
    assert after(1, 2, 3, 4, 5).deadline_s == pytest.approx(3 * SLACK + 3 * 1)


def test_one_outlier_changes_little() -> None:
    assert after(2, 2, 2, 2, 50).deadline_s == pytest.approx(2 * SLACK)


def test_old_samples_are_forgotten() -> None:
    assert after(*[30.0] * 10, *[1.0] * SAMPLES_MAX).deadline_s == pytest.approx(SLACK)


def test_the_deadline_stays_within_bounds() -> None:
    assert after(0.001).deadline_s == 0.5
    assert after(1000.0).deadline_s == 60.0


def test_silence_is_a_multiple_of_the_mean_interval() -> None:
    detector = FailureDetector()
    detector.heard = 100.0
    for now in (102.0, 104.0, 106.0):
        detector.record(now)
    assert not detector.is_silent(112.0, 3.0, least_s=0.0)
    assert detector.is_silent(112.1, 3.0, least_s=0.0)
    assert not detector.is_silent(112.1, 3.0, least_s=5.0)


def test_the_mean_interval_changes_slowly() -> None:
    detector = FailureDetector()
    detector.record(1.0)
    detector.record(11.0)  # usual: .7 of 1 s and .3 of 10 s
    assert not detector.is_silent(14.7, 1.0, least_s=0.0)
    assert detector.is_silent(14.71, 1.0, least_s=0.0)


def test_the_minimum_applies_before_the_first_event() -> None:
    detector = FailureDetector()
    assert detector.is_silent(6.1, 3.0, least_s=2.0)
    assert not detector.is_silent(6.0, 3.0, least_s=2.0)
