"""Who gives way to a partner's weights, and for how long."""

from types import SimpleNamespace as Fake

import pytest

from p2ptrain.strategies.gossip.lineage import Youth, is_junior


def context(*, steps=0, goal=0, own_texts=True, interval=100):
    pacing = Fake(members=4, interval=lambda *_, **__: interval)
    return Fake(
        manifest=Fake(steps=steps, traits=Fake(pretrains=own_texts)), count=Fake(planned=goal), pacing=pacing
    )


@pytest.mark.parametrize(
    ("plan", "last"), [({}, 400), ({"steps": 9000}, 400), ({"steps": 300}, 150), ({"goal": 1600}, 200)]
)
def test_youth_ends_after_four_intervals_or_half_of_the_run(plan, last):
    assert Youth().lasts(context(**plan), last, last)
    assert not Youth().lasts(context(**plan), last + 1, last + 1)


def test_a_longer_interval_does_not_bring_youth_back():
    youth = Youth()
    assert not youth.lasts(context(), 500, 500)
    assert not youth.lasts(context(interval=1000), 600, 600)


def test_a_slow_first_exchange_lengthens_only_a_newcomers_youth():
    youth = Youth()
    assert youth.lasts(context(), 500, 1)
    assert youth.lasts(context(), 4000, 3500)
    assert not youth.lasts(context(), 4001, 3500)
    assert not Youth().lasts(context(), 500, 101)


def test_other_jobs_never_adopt_worse_weights():
    assert not Youth().lasts(context(own_texts=False), 1, 1)


@pytest.mark.parametrize(("age", "junior"), [(0, b"a"), (84, b"a"), (85, b"b"), (100, b"b"), (500, b"b")])
def test_exactly_one_of_a_pair_gives_way(age, junior):
    assert is_junior(Fake(me=b"a"), Fake(partner=b"b", age=age, their_age=100)) == (junior == b"a")
    assert is_junior(Fake(me=b"b"), Fake(partner=b"a", age=100, their_age=age)) == (junior == b"b")
