"""When rings are formed, and from which members."""

import pytest

from p2ptrain.coordination.deadlines import AdaptiveDeadline
from p2ptrain.coordination.robust_mixing import bounded
from p2ptrain.protocol.effects import Send
from p2ptrain.strategies.allreduce.coordinator import LATE_MAX, RingPlanner
from p2ptrain.strategies.allreduce.protocol import COUNT_BITS, Call, Ready, Ring, RingOutcome, ShownWeights
from p2ptrain.strategies.allreduce.strategy import Config
from tests.helpers import blob, peer
from tests.strategy_helpers import FakeContext

LEAST_S, WAIT_S = 2.0, 20.0
TERM = 3

RING_MEMBERS = "p2ptrain.strategies.allreduce.coordinator.RING_MEMBERS"


class Bench:
    """A coordinator and members, by number."""

    def __init__(self, count: int) -> None:
        self.ctx = FakeContext(0, range(count), now=100.0)
        self.training = [peer(number) for number in range(count)]
        self.times = AdaptiveDeadline(LEAST_S, WAIT_S)
        self.planner = RingPlanner(Config(), self.times)
        self.numbers = dict.fromkeys(range(count), 0)

    def ready(self, *members: int, turn: int = 0, **said: object) -> list[Send]:
        effects: list[Send] = []
        for member in members:
            self.numbers[member] += 1
            message = Ready(TERM, self.numbers[member], turn, **said)  # type: ignore[arg-type]
            effects += self.planner.on_ready(self.ctx, peer(member), message, TERM)  # type: ignore[arg-type]
        return effects

    @property
    def due(self) -> bool:
        return self.planner.is_due(self.ctx, self.training)

    def form(self) -> list[list[int]]:
        self.rings: list[Ring] = self.planner.form(self.ctx, self.training, TERM)
        groups = [[self.training.index(member) for member in ring.group] for ring in self.rings]
        return sorted(sorted(group) for group in groups)


def test_a_ring_is_formed_when_all_are_ready() -> None:
    bench = Bench(3)
    bench.ready(0, 1)
    assert not bench.due
    bench.ready(2)
    assert bench.due
    assert bench.form() == [[0, 1, 2]]
    assert not bench.due


def test_a_quorum_forms_a_ring_at_the_deadline() -> None:
    bench = Bench(4)
    bench.ready(0, 1)
    bench.ctx.now += WAIT_S - 0.1
    assert not bench.due
    bench.ctx.now += 0.1
    assert bench.due
    assert bench.form() == [[0, 1]]


def test_without_a_quorum_the_deadline_doubles() -> None:
    bench = Bench(4)
    bench.ready(1)
    bench.ctx.now += 2 * WAIT_S - 0.1
    assert not bench.due
    bench.ctx.now += 0.1
    assert bench.form() == [[1]]


def test_the_deadline_adapts_to_round_times() -> None:
    bench = Bench(3)
    for _ in range(3):
        bench.ready(0, 1, 2, turn=bench.rings[0].turn if bench.numbers[0] else 0)
        bench.form()
        bench.ctx.now += 4.0
    bench.ready(0, 1, turn=bench.rings[0].turn)
    assert not bench.due
    bench.ctx.now += LEAST_S
    assert bench.due


def test_a_repeatedly_late_member_is_not_awaited() -> None:
    bench = Bench(3)
    for _ in range(LATE_MAX):
        bench.ready(0, 1)
        bench.form()
    bench.ready(0, 1)
    assert bench.due
    bench.ready(2)
    assert bench.form() == [[0, 1, 2]]
    bench.ready(0, 1)
    assert not bench.due


def test_a_silent_member_is_not_awaited() -> None:
    bench = Bench(4)
    bench.ready(0, 1, 2, 3)
    bench.form()
    turn = bench.rings[0].turn
    bench.ready(0, 1, 3, turn=turn, outcome=RingOutcome.FAILED, silent=peer(2))
    assert bench.due
    assert bench.form() == [[0, 1, 3]]


def test_blaming_a_member_of_another_ring_has_no_effect(monkeypatch) -> None:
    monkeypatch.setattr(RING_MEMBERS, 2)
    bench = Bench(4)
    bench.ready(0, 1, 2, 3)
    bench.form()
    (mine,) = [ring for ring in bench.rings if peer(0) in ring.group]
    (other, *_) = [member for member in bench.training if member not in mine.group]
    bench.ready(0, turn=mine.turn, outcome=RingOutcome.FAILED, silent=other)
    bench.ready(*(at for at, member in enumerate(bench.training) if at and member != other), turn=mine.turn)
    assert not bench.due


def test_distrusted_and_absent_members_are_excluded() -> None:
    bench = Bench(4)
    bench.ready(0, 1, 2, 3)
    bench.ctx.liars.add(peer(1))
    bench.ctx.living.remove(peer(2))
    assert bench.form() == [[0, 3]]


def test_members_that_avoid_each_other_are_separated() -> None:
    bench = Bench(5)
    bench.ready(0, 1, 2, avoids=(peer(4),))
    bench.ready(3, 4)
    groups = bench.form()
    assert [4] in groups or [3, 4] in groups
    assert all(not {0, 1, 2} & set(group) for group in groups if 4 in group)
    assert any({0, 1, 2} <= set(group) for group in groups)


def test_a_member_that_avoids_all_ends_alone() -> None:
    bench = Bench(4)
    bench.ready(0, avoids=tuple(bench.training))
    bench.ready(1, 2, 3)
    assert bench.form() == [[0], [1, 2, 3]]


@pytest.mark.parametrize(("count", "sizes"), [(9, [3, 3, 3]), (5, [2, 3]), (4, [4]), (1, [1])])
def test_too_many_for_one_ring_form_several_of_equal_size(count: int, sizes: list[int], monkeypatch) -> None:
    monkeypatch.setattr(RING_MEMBERS, 4)
    bench = Bench(count)
    bench.ready(*range(count))
    assert sorted(map(len, bench.form())) == sizes


def test_each_ring_has_a_new_name_order_and_turn() -> None:
    bench = Bench(6)
    rings = []
    for _ in range(3):
        bench.ready(*range(6))
        bench.form()
        rings += bench.rings
    assert len({ring.name for ring in rings}) == 3
    assert len({ring.group for ring in rings}) > 1
    assert [ring.turn for ring in rings] == [1, 2, 3]


def test_an_unexplained_failure_splits_the_ring() -> None:
    bench = Bench(6)
    bench.ready(*range(6))
    bench.form()
    bench.ready(*range(6), turn=bench.rings[0].turn, outcome=RingOutcome.FAILED)
    groups = bench.form()
    assert sorted(map(len, groups)) == [3, 3]
    good, bad = groups
    turn = bench.rings[0].turn
    bench.ready(*good, turn=turn)
    bench.ready(*bad, turn=turn, outcome=RingOutcome.REFUSED)
    again = bench.form()
    assert good in again
    assert sorted(map(len, again)) == [1, 2, 3]


def test_a_complaining_minority_does_not_split_a_ring() -> None:
    bench = Bench(6)
    bench.ready(*range(6))
    bench.form()
    turn = bench.rings[0].turn
    bench.ready(0, 1, turn=turn, outcome=RingOutcome.REFUSED, shown=ShownWeights(blob(1), 64))
    bench.ready(2, 3, 4, 5, turn=turn)
    assert bench.planner.evidence() == []
    assert bench.form() == [[0, 1, 2, 3, 4, 5]]


def test_contributions_to_a_bad_ring_become_evidence() -> None:
    bench = Bench(3)
    bench.ready(0, 1, 2)
    bench.form()
    turn = bench.rings[0].turn
    bench.ready(1, 2, turn=turn, outcome=RingOutcome.REFUSED, shown=ShownWeights(blob(7), 64))
    bench.ready(0, turn=turn)
    assert [(who, offer.blob) for who, offer in bench.planner.evidence()] == [
        (peer(1), blob(7)),
        (peer(2), blob(7)),
    ]


def test_a_repeated_request_gets_an_acknowledgement_or_its_ring() -> None:
    bench = Bench(2)
    said = Ready(TERM, 5, 0)
    take = bench.planner.on_ready
    assert take(bench.ctx, peer(1), said, TERM) == []
    assert take(bench.ctx, peer(1), said, TERM) == [Send(peer(1), Call(TERM))]
    bench.ready(0)
    bench.form()
    assert take(bench.ctx, peer(1), said, TERM) == [Send(peer(1), bench.rings[0])]
    assert take(bench.ctx, peer(1), Ready(TERM, 4, 0), TERM) == []
    assert not bench.planner.has_requests
    assert take(bench.ctx, peer(1), Ready(TERM, 9 << COUNT_BITS, 0), TERM) == []
    assert bench.planner.has_requests


def test_missing_members_are_called_periodically() -> None:
    bench = Bench(3)
    bench.ready(0, 1)
    assert bench.planner.call(bench.ctx, bench.training, TERM) == []
    bench.ctx.now += LEAST_S
    assert bench.planner.call(bench.ctx, bench.training, TERM) == [Send(peer(2), Call(TERM))]
    bench.ctx.now += 4.9
    assert bench.planner.call(bench.ctx, bench.training, TERM) == []
    bench.ctx.now += 0.1
    assert bench.planner.call(bench.ctx, bench.training, TERM) == [Send(peer(2), Call(TERM))]


def test_a_false_turn_cannot_exhaust_the_counter() -> None:
    bench = Bench(2)
    bench.ready(0, 1, turn=2**53)
    bench.form()
    assert bench.rings[0].turn == 1


@pytest.mark.parametrize(
    ("said", "counts"),
    [
        ([1.0, 2.0, 3.0], [1.0, 2.0, 3.0]),
        ([1.0, 1.0, 1e300], [1.0, 1.0, 4.0]),
        ([1e300, 1.0], [4.0, 1.0]),
        ([0.0, 0.0, 5.0], [0.0, 0.0, 5.0]),
        ([0.0, 0.0], [0.0, 0.0]),
    ],
)
def test_claimed_weights_are_capped(said: list[float], counts: list[float]) -> None:
    assert bounded(said) == counts
