"""Blocks, steps and deadlines of layer-wise rounds."""

import pytest

from p2ptrain.protocol.inputs import Layer
from p2ptrain.strategies.layerwise.protocol import Config, LossMode
from p2ptrain.strategies.layerwise.scheduler import SPACE_S, STEPS_MAX, STEPS_MIN, BlockScheduler
from tests.helpers import peer

LAYERS = tuple(Layer(((at, at + 1),), 1.0) for at in range(6))
FOUR = [peer(number) for number in range(4)]


def scheduler(group: int = 2, turns: int = 1, steps: int = 16) -> BlockScheduler:
    return BlockScheduler(
        Config(mode=LossMode.GLOBAL, group=group, turns=turns, round_steps=steps), LAYERS, 1
    )


def given(one: BlockScheduler, workers: list[bytes], number: int = 0) -> list[tuple[int, int]]:
    one.begin(0.0, number, workers)  # type: ignore[arg-type]
    return [one.assign(worker, 0.0, 999)[0] for worker in workers]  # type: ignore[arg-type]


@pytest.mark.parametrize("count", range(1, 9))
@pytest.mark.parametrize("group", [1, 2, 4, 9])
def test_workers_are_spread_evenly_over_all_blocks(count: int, group: int) -> None:
    workers = [peer(number) for number in range(count)]
    blocks = given(scheduler(group), workers)
    cut = sorted(dict.fromkeys(blocks))
    assert [layer for first, last in cut for layer in range(first, last)] == list(range(6))
    counts = [blocks.count(block) for block in cut]
    assert max(counts) - min(counts) <= 1
    assert len(cut) == min(count, max(2, 6 // group))


@pytest.mark.parametrize(
    ("costs", "count"), [((1.0,) * 16, 4), ((1.0,) * 60, 4), ((9.0, 1.0, 1.0, 1.0), 2), ((1.0,), 1)]
)
def test_by_default_blocks_are_only_as_thin_as_saves_time(costs: tuple[float, ...], count: int) -> None:
    layers = tuple(Layer(((at, at + 1),), cost) for at, cost in enumerate(costs))
    blocks = given(BlockScheduler(Config(), layers, 1), [peer(number) for number in range(16)])
    assert [blocks.count(block) for block in set(blocks)] == [16 // count] * count


@pytest.mark.parametrize("paces", [(0.9, 0.1, 0.1), (0.1, 0.1, 0.1)], ids=["as counted", "all overhead"])
def test_equal_workers_take_equal_steps_on_unequal_blocks(paces: tuple[float, ...]) -> None:
    layers = tuple(Layer(((at, at + 1),), cost) for at, cost in enumerate((1.0, 1.0, 30.0)))
    one = BlockScheduler(Config(group=1, round_steps=16), layers, 1)
    given(one, FOUR[:3])
    for worker, pace in zip(FOUR[:3], reversed(paces), strict=True):
        one.on_result(worker, 20.0, 16, 16 * pace)
    one.begin(20.0, 1, FOUR[:3])
    assert [one.assign(worker, 20.0, 99)[1] for worker in FOUR[:3]] == [16, 16, 16]


def test_workers_rotate_through_the_blocks() -> None:
    one = scheduler(group=2, turns=2)
    seen = [given(one, FOUR[:3], number)[0] for number in range(6)]
    assert seen == [(0, 2), (0, 2), (2, 4), (2, 4), (4, 6), (4, 6)]


def test_a_repeated_request_gets_the_same_block() -> None:
    one = scheduler()
    one.begin(0.0, 0, FOUR)
    assert one.assign(FOUR[0], 0.0, 99) == one.assign(FOUR[0], 9.0, 99)


def test_steps_are_capped_at_those_left() -> None:
    one = scheduler()
    one.begin(0.0, 0, FOUR)
    assert one.assign(FOUR[0], 0.0, 5)[1] == 5


def test_a_slow_worker_takes_fewer_steps() -> None:
    one = scheduler()
    for worker in FOUR[:3]:
        one.record_pace(worker, 16, 1.6)
    one.record_pace(FOUR[3], 16, 16.0)
    one.begin(0.0, 0, FOUR)
    assert [one.assign(worker, 0.0, 99)[1] for worker in FOUR] == [16, 16, 16, 1]


def test_round_length_matches_the_overhead() -> None:
    """0.05 s a step; 2 s for weights and messages."""
    one = scheduler(steps=0)
    assert one.steps == STEPS_MIN
    one.begin(0.0, 0, FOUR[:2])
    for worker in FOUR[:2]:
        one.assign(worker, 0.0, 99)
        one.on_result(worker, 2.8, 16, 0.8)
    assert one.steps == 40
    one.begin(3.0, 1, FOUR[:2])
    for worker in FOUR[:2]:
        one.assign(worker, 3.0, 99)
        one.on_result(worker, 60.0, 16, 0.8)
    assert one.steps == STEPS_MAX


def test_rounds_grow_with_the_number_of_workers() -> None:
    one = scheduler(steps=0)
    many = [peer(number) for number in range(12)]
    one.begin(0.0, 0, many)
    for worker in many:
        one.assign(worker, 0.0, 99)
        one.on_result(worker, 1.6, 16, 1.6)
    assert one.steps == pytest.approx(12 * SPACE_S / 0.1, abs=1)


def test_the_deadline_follows_round_times() -> None:
    one = scheduler()
    one.begin(0.0, 0, FOUR)
    assert one.deadline_s == 60.0
    for worker in FOUR:
        one.assign(worker, 0.0, 99)
    one.on_result(FOUR[0], 4.0, 16, 3.0)
    assert one.deadline_s == 9.0, "initially doubled, plus the overhead"
    assert one.wait_s(5.0) == 4.0
    for worker in FOUR[1:]:
        one.on_result(worker, 4.0, 16, 3.0)
    assert one.deadline_s == 6.0, "little slack if all are equally fast"


def test_a_longer_round_has_a_longer_deadline() -> None:
    """Otherwise the slower half would count as late whenever rounds grow."""
    one = scheduler(steps=0)
    one.begin(0.0, 0, FOUR)
    for worker in FOUR:
        one.assign(worker, 0.0, 99)
        one.on_result(worker, 4.0, 16, 2.0)
    one.begin(0.0, 1, FOUR)
    assert one.assign(FOUR[0], 0.0, 99)[1] == 16
    short_s = one.deadline_s
    for worker in FOUR:
        one.record_pace(worker, 16, 1.0)
    one.begin(0.0, 2, FOUR)
    assert one.assign(FOUR[0], 0.0, 99)[1] == 32
    assert one.deadline_s > 1.7 * short_s


def test_a_late_worker_is_not_awaited_until_it_is_in_time() -> None:
    one = scheduler(group=1)
    given(one, FOUR)
    for worker in FOUR[:3]:
        one.on_result(worker, 1.0, 16, 1.0)
    assert one.pending == FOUR[3:]
    blocks = given(one, FOUR, 1)
    assert len(dict.fromkeys(blocks)) == 3
    assert one.was_late(FOUR[3])
    one.on_result(FOUR[3], 1.0, 16, 1.0)
    assert not one.was_late(FOUR[3])
    given(one, FOUR, 2)
    given(one, FOUR, 3)
    assert one.was_late(FOUR[3])
    one.forgive(FOUR[3])
    assert not one.was_late(FOUR[3])
