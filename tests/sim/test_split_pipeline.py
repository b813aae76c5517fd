"""Pipelines of members that can hold only a part of the model."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from p2ptrain.sim.toy import ToyLearner
from p2ptrain.strategies.pipeline.stage_assignment import IdlePeer, assign_stages
from tests.helpers import peer
from tests.sim.pipelines import plans, swarm
from tests.strategy_helpers import activity


@pytest.fixture
def half_fits(monkeypatch):
    ready = ToyLearner.ready

    def limited(self):
        count = len(ready(self).layers)
        return replace(ready(self), room=-(-count // 2), layer_bytes=(1,) * count)

    monkeypatch.setattr(ToyLearner, "ready", limited)


@given(
    st.lists(st.integers(1, 9), min_size=1, max_size=12),
    st.lists(st.integers(1, 40), max_size=12),
    st.integers(1, 8),
    st.integers(0, 20),
)
def test_stages_cover_the_model_and_fit_their_members(sizes, rooms, stages, turn):
    workers = {peer(at): IdlePeer(peer(at), 100, 1.0 + at % 3, room) for at, room in enumerate(rooms)}
    lines = assign_stages(list(workers.values()), [1.0] * len(sizes), stages, 50, turn, sizes)
    places = [place for line in lines for place in line.places]
    assert len({place.peer for place in places}) == len(places)
    assert all(0 < sum(sizes[one.first : one.last]) <= workers[one.peer].room for one in places)
    for line in lines:
        assert [at for one in line.places for at in range(one.first, one.last)] == list(range(len(sizes)))
    if sum(max(0, room - max(sizes)) for room in sorted(rooms)[-8:]) >= sum(sizes):
        assert lines


@pytest.mark.usefixtures("half_fits")
def test_the_rest_go_on_while_they_can_hold_the_model_and_then_wait():
    them = swarm(3, steps=600, stages=1, split=True)
    made, (first, second, third) = plans(them), them.hosts
    them.world.run(10.0)
    assert [len(line.places) for line in made[-1].lines] == [3]
    first.crash()
    them.world.run(45.0)
    assert [len(line.places) for line in made[-1].lines] == [2]
    second.crash()
    them.world.run(200.0)
    assert "waiting for more members: 50%" in activity(third)
    first.start()
    assert them.finish()
    assert first.node.view(0.0).step < third.node.view(0.0).step == 600
    assert first.learner.score() == pytest.approx(third.learner.score(), nan_ok=True)
