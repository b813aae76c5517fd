"""When rings are formed, and from which members."""

import pytest

from p2ptrain.protocol.effects import Send
from p2ptrain.strategies.allreduce import Config
from p2ptrain.strategies.allreduce.coordinator import CALL_EVERY_S, LATE_MAX, RingPlanner
from p2ptrain.strategies.allreduce.messages import COUNT_BITS, Call, Ready, Ring, RingOutcome, ShownWeights
from p2ptrain.strategy.deadlines import AdaptiveDeadline
from p2ptrain.strategy.robust_mixing import bounded
from tests.helpers import blob, peer
from tests.strategy_helpers import FakeContext

LEAST_S, WAIT_S = 2.0, 20.0
TERM = 3


class Desk:
    """A coordinator and members, by number."""

    def __init__(self, count: int, ring_max: int = 16) -> None:
        self.ctx = FakeContext(0, range(count), now=100.0)
        self.training = [peer(number) for number in range(count)]
        self.times = AdaptiveDeadline(LEAST_S, WAIT_S)
        self.planner = RingPlanner(Config(ring_max=ring_max), self.times)
        self.numbers = dict.fromkeys(range(count), 0)

    def ready(self, *members: int, turn: int = 0, **said: object) -> list[Send]:
        effects: list[Send] = []
        for member in members:
            self.numbers[member] += 1
            message = Ready(TERM, self.numbers[member], turn, **said)  # type: ignore[arg-type]
            effects += self.planner.take(self.ctx, peer(member), message, TERM)  # type: ignore[arg-type]
        return effects

    @property
    def due(self) -> bool:
        return self.planner.is_due(self.ctx, self.training)

    def form(self) -> list[list[int]]:
        self.rings: list[Ring] = self.planner.form(self.ctx, self.training, TERM)
        groups = [[self.training.index(member) for member in ring.group] for ring in self.rings]
        return sorted(sorted(group) for group in groups)


def test_a_ring_is_formed_when_all_are_ready() -> None:
    desk = Desk(3)
    desk.ready(0, 1)
    assert not desk.due
    desk.ready(2)
    assert desk.due
    assert desk.form() == [[0, 1, 2]]
    assert not desk.due


def test_a_quorum_forms_a_ring_at_the_deadline() -> None:
    desk = Desk(4)
    desk.ready(0, 1)
    desk.ctx.now += WAIT_S - 0.1
    assert not desk.due
    desk.ctx.now += 0.1
    assert desk.due
    assert desk.form() == [[0, 1]]


def test_without_a_quorum_the_deadline_doubles() -> None:
    desk = Desk(4)
    desk.ready(1)
    desk.ctx.now += 2 * WAIT_S - 0.1
    assert not desk.due
    desk.ctx.now += 0.1
    assert desk.form() == [[1]]


def test_the_deadline_adapts_to_round_times() -> None:
    desk = Desk(3)
    for _ in range(3):
        desk.ready(0, 1, 2, turn=desk.rings[0].turn if desk.numbers[0] else 0)
        desk.form()
        desk.ctx.now += 4.0
    desk.ready(0, 1, turn=desk.rings[0].turn)
    assert not desk.due
    desk.ctx.now += LEAST_S
    assert desk.due


def test_a_repeatedly_late_member_is_not_awaited() -> None:
    desk = Desk(3)
    for _ in range(LATE_MAX):
        desk.ready(0, 1)
        desk.form()
    desk.ready(0, 1)
    assert desk.due
    desk.ready(2)
    assert desk.form() == [[0, 1, 2]]
    desk.ready(0, 1)
    assert not desk.due


def test_a_silent_member_is_not_awaited() -> None:
    desk = Desk(4)
    desk.ready(0, 1, 2, 3)
    desk.form()
    turn = desk.rings[0].turn
    desk.ready(0, 1, 3, turn=turn, outcome=RingOutcome.FAILED, silent=peer(2))
    assert desk.due
    assert desk.form() == [[0, 1, 3]]


def test_blaming_a_member_of_another_ring_has_no_effect() -> None:
    desk = Desk(4, ring_max=2)
    desk.ready(0, 1, 2, 3)
    desk.form()
    (mine,) = [ring for ring in desk.rings if peer(0) in ring.group]
    (other, *_) = [member for member in desk.training if member not in mine.group]
    desk.ready(0, turn=mine.turn, outcome=RingOutcome.FAILED, silent=other)
    desk.ready(*(at for at, member in enumerate(desk.training) if at and member != other), turn=mine.turn)
    assert not desk.due


def test_distrusted_and_absent_members_are_excluded() -> None:
    desk = Desk(4)
    desk.ready(0, 1, 2, 3)
    desk.ctx.liars.add(peer(1))
    desk.ctx.living.remove(peer(2))
    assert desk.form() == [[0, 3]]


def test_members_that_avoid_each_other_are_separated() -> None:
    desk = Desk(5)
    desk.ready(0, 1, 2, avoids=(peer(4),))
    desk.ready(3, 4)
    groups = desk.form()
    assert [4] in groups or [3, 4] in groups
    assert all(not {0, 1, 2} & set(group) for group in groups if 4 in group)
    assert any({0, 1, 2} <= set(group) for group in groups)


def test_a_member_that_avoids_all_ends_alone() -> None:
    desk = Desk(4)
    desk.ready(0, avoids=tuple(desk.training))
    desk.ready(1, 2, 3)
    assert desk.form() == [[0], [1, 2, 3]]


@pytest.mark.parametrize(("count", "sizes"), [(9, [3, 3, 3]), (5, [2, 3]), (4, [4]), (1, [1])])
def test_too_many_for_one_ring_form_several_of_equal_size(count: int, sizes: list[int]) -> None:
    desk = Desk(count, ring_max=4)
    desk.ready(*range(count))
    assert sorted(map(len, desk.form())) == sizes


def test_each_ring_has_a_new_name_order_and_turn() -> None:
    desk = Desk(6)
    rings = []
    for _ in range(3):
        desk.ready(*range(6))
        desk.form()
        rings += desk.rings
    assert len({ring.name for ring in rings}) == 3
    assert len({ring.group for ring in rings}) > 1
    assert [ring.turn for ring in rings] == [1, 2, 3]


def test_an_unexplained_failure_splits_the_ring() -> None:
    desk = Desk(6)
    desk.ready(*range(6))
    desk.form()
    desk.ready(*range(6), turn=desk.rings[0].turn, outcome=RingOutcome.FAILED)
    groups = desk.form()
    assert sorted(map(len, groups)) == [3, 3]
    good, bad = groups
    turn = desk.rings[0].turn
    desk.ready(*good, turn=turn)
    desk.ready(*bad, turn=turn, outcome=RingOutcome.REFUSED)
    again = desk.form()
    assert good in again
    assert sorted(map(len, again)) == [1, 2, 3]


def test_a_complaining_minority_does_not_split_a_ring() -> None:
    desk = Desk(6)
    desk.ready(*range(6))
    desk.form()
    turn = desk.rings[0].turn
    desk.ready(0, 1, turn=turn, outcome=RingOutcome.REFUSED, shown=ShownWeights(blob(1), 64))
    desk.ready(2, 3, 4, 5, turn=turn)
    assert desk.planner.evidence() == []
    assert desk.form() == [[0, 1, 2, 3, 4, 5]]


def test_contributions_to_a_bad_ring_become_evidence() -> None:
    desk = Desk(3)
    desk.ready(0, 1, 2)
    desk.form()
    turn = desk.rings[0].turn
    desk.ready(1, 2, turn=turn, outcome=RingOutcome.REFUSED, shown=ShownWeights(blob(7), 64))
    desk.ready(0, turn=turn)
    assert [(who, offer.blob) for who, offer in desk.planner.evidence()] == [
        (peer(1), blob(7)),
        (peer(2), blob(7)),
    ]


def test_a_repeated_request_gets_an_acknowledgement_or_its_ring() -> None:
    desk = Desk(2)
    said = Ready(TERM, 5, 0)
    take = desk.planner.take
    assert take(desk.ctx, peer(1), said, TERM) == []
    assert take(desk.ctx, peer(1), said, TERM) == [Send(peer(1), Call(TERM))]
    desk.ready(0)
    desk.form()
    assert take(desk.ctx, peer(1), said, TERM) == [Send(peer(1), desk.rings[0])]
    assert take(desk.ctx, peer(1), Ready(TERM, 4, 0), TERM) == []
    assert not desk.planner.has_requests
    assert take(desk.ctx, peer(1), Ready(TERM, 9 << COUNT_BITS, 0), TERM) == []
    assert desk.planner.has_requests


def test_missing_members_are_called_periodically() -> None:
    desk = Desk(3)
    desk.ready(0, 1)
    assert desk.planner.call(desk.ctx, desk.training, TERM) == []
    desk.ctx.now += LEAST_S
    assert desk.planner.call(desk.ctx, desk.training, TERM) == [Send(peer(2), Call(TERM))]
    desk.ctx.now += CALL_EVERY_S - 0.1
    assert desk.planner.call(desk.ctx, desk.training, TERM) == []
    desk.ctx.now += 0.1
    assert desk.planner.call(desk.ctx, desk.training, TERM) == [Send(peer(2), Call(TERM))]


def test_a_false_turn_cannot_exhaust_the_counter() -> None:
    desk = Desk(2)
    desk.ready(0, 1, turn=2**53)
    desk.form()
    assert desk.rings[0].turn == 1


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
