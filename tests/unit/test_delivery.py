"""A member learns how much of its work is kept, and the founder learns it of all."""

import pytest

from p2ptrain.control.run import Member
from p2ptrain.coordination.delivery import ADVICE, Cause, Delivery, Kept
from p2ptrain.display import roster


def booked(rounds, round_s=24.0):
    delivery = Delivery()
    for number, lost in enumerate(rounds):
        delivery.add(number * round_s, lost)
    return delivery.kept()


def test_the_largest_cause_is_named_if_little_is_kept():
    assert booked([{Cause.RELAY: 0.4, Cause.LATE: 0.1}] * 20) == Kept(50, Cause.RELAY)


def test_a_late_start_and_a_member_that_leaves_are_no_cause():
    rounds = [{Cause.BEHIND: 1.0}] + [{Cause.OTHERS: 1 / 3}] * 3 + [{}] * 8
    assert booked(rounds[:11]) is None
    assert booked(rounds) == Kept(83, None)


@pytest.mark.parametrize(("round_s", "sound_rounds"), [(24.0, 32), (0.5, 601)])
def test_old_losses_are_forgotten(round_s, sound_rounds):
    lost = [{Cause.UPLOAD: 1.0}] * 1000
    assert booked(lost + [{}] * (sound_rounds // 2), round_s).cause is Cause.UPLOAD
    assert booked(lost + [{}] * sound_rounds, round_s) == Kept(100, None)


def test_every_cause_has_words_and_a_peers_code_is_never_shown():
    def reason(code):
        return roster.loss_of_work(Member(peer="a" * 52, kept_percent=10, lost_to=code))

    assert [reason(str(cause)) for cause in Cause] == [ADVICE[cause].reason for cause in Cause]
    assert "pay me" not in reason("pay me") != ""
    assert reason("") == ""
