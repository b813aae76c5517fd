"""Splitting layers into blocks, and merging trained blocks."""

import math
from itertools import combinations, pairwise
from random import Random

import pytest

from p2ptrain.coordination.layer_blocks import JOINT, Block, BlockMerge, BlockUpdate, balanced, ranges_of
from p2ptrain.protocol.effects import Effect, Evaluate
from p2ptrain.protocol.inputs import Evaluated, Input, Layer, LearnFailed
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId
from p2ptrain.sim.toy import SIZE, ToyLearner, Vector, blob_of, toy_loss
from tests.helpers import peer
from tests.strategy_helpers import vector

SEEDS = range(60)

LAYERS = tuple(Layer(((at, at + 2),), 1.0) for at in range(0, SIZE, 2))
BEFORE: Vector = (0.5,) * SIZE
GOOD, BAD = 0.2, 5.0


def highest_cost(costs: tuple[float, ...], blocks: tuple[Block, ...], lead: float) -> float:
    return max(lead * sum(costs[:first]) + sum(costs[first:last]) for first, last in blocks)


def all_partitions(layers: int, count: int) -> list[tuple[Block, ...]]:
    return [
        tuple(pairwise((0, *cuts, layers))) for cuts in combinations(range(1, layers), min(count, layers) - 1)
    ]


@pytest.mark.parametrize("seed", SEEDS)
def test_blocks_are_an_optimal_partition(seed: int) -> None:
    rng = Random(seed)
    costs = tuple(rng.choice((0.0, 1.0, rng.uniform(0, 10))) for _ in range(rng.randint(1, 9)))
    count, lead = rng.randint(1, 11), rng.choice((0.0, 1 / 3))
    blocks = balanced(costs, count, lead)
    partitions = all_partitions(len(costs), count)
    assert blocks in partitions, f"{costs} {count}"
    found, best = (
        highest_cost(costs, blocks, lead),
        min(highest_cost(costs, partition, lead) for partition in partitions),
    )
    assert found == pytest.approx(best), f"{costs} {count} {lead}"


def test_lead_adds_the_cost_of_earlier_layers() -> None:
    assert balanced((1.0,) * 6, 2) == ((0, 3), (3, 6))
    assert balanced((1.0,) * 6, 2, 0.5) == ((0, 4), (4, 6))


def test_a_block_covers_the_ranges_of_its_layers() -> None:
    layers = (Layer(((0, 4),), 1.0), Layer(((4, 6), (9, 10)), 1.0), Layer(((6, 9),), 1.0))
    assert ranges_of(layers, (1, 3)) == ((4, 10),)
    assert ranges_of(layers, (1, 2)) == ((4, 6), (9, 10))


class Bench:
    """A toy trainer with base weights and a merge."""

    def __init__(self, *, search: bool = False) -> None:
        self.blobs: dict[BlobId, Vector] = {}
        self.learner = ToyLearner(0, 1, self.blobs)
        self.measured = 0
        base = Offer(self.put(BEFORE), 64, toy_loss(BEFORE))
        self.merge = BlockMerge("x", LAYERS, base, search=search, examples=8, tolerance=0.1)
        self.perform(self.merge.begin())

    def put(self, values: Vector) -> BlobId:
        self.blobs[blob_of(values)] = values
        return blob_of(values)

    def part(
        self, number: int, block: tuple[int, int], value: float, *, claim: float = 0.0, steps: int = 16
    ) -> BlockUpdate:
        inside = range(2 * block[0], 2 * block[1])
        values = tuple(value if at in inside else 0.0 for at in range(SIZE))
        return BlockUpdate(peer(number), block, Offer(self.put(values), 64, claim), steps)

    def add(self, *parts: BlockUpdate) -> None:
        for part in parts:
            self.perform(self.merge.add(part))

    def perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            answer: Input | None = self.learner.perform(effect)
            self.measured += len(effect.refs) if isinstance(effect, Evaluate) else 0
            if isinstance(answer, Evaluated | LearnFailed):
                self.perform(self.merge.answer(answer))

    def judge(self) -> tuple[float, Vector]:
        self.perform(self.merge.judge())
        assert self.merge.verdict is not None
        return self.merge.verdict.share, vector(self.learner, JOINT)


def test_only_trained_layers_change() -> None:
    bench = Bench()
    bench.add(bench.part(1, (0, 1), GOOD), bench.part(2, (2, 4), 0.3))
    assert bench.merge.covered == 0.75
    assert bench.judge() == (1.0, pytest.approx((GOOD,) * 2 + (0.5,) * 2 + (0.3,) * 4))
    assert bench.measured == 1


def test_overlapping_blocks_are_averaged_by_steps() -> None:
    """Blocks can overlap when the coordinator changes during a round."""
    bench = Bench()
    bench.add(bench.part(1, (0, 2), 0.0, steps=30), bench.part(2, (1, 3), 0.4, steps=10))
    assert bench.judge()[1] == pytest.approx((0.0,) * 2 + (0.1,) * 2 + (0.4,) * 2 + (0.5,) * 2)


def test_the_line_search_takes_the_longest_step_that_is_no_worse() -> None:
    """The toy loss is even, so -0.5 is as good as the base, although half the step would be better."""
    for value, share in ((0.0, 1.0), (-0.5, 1.0), (-1.0, 0.5), (-2.5, 0.25)):
        bench = Bench(search=True)
        bench.add(bench.part(1, (0, 4), value))
        found, joint = bench.judge()
        assert found == share
        assert joint == pytest.approx((0.5 + share * (value - 0.5),) * SIZE)


def test_a_worse_merge_is_rejected() -> None:
    bench = Bench()
    bench.add(bench.part(1, (0, 4), BAD, claim=0.1))
    assert bench.judge()[0] == 0.0
    assert bench.merge.verdict is not None
    assert bench.merge.verdict.loss == toy_loss(BEFORE)


def test_bad_updates_are_dropped_and_false_claims_reported() -> None:
    bench = Bench()
    bench.add(
        bench.part(1, (0, 1), GOOD),
        bench.part(2, (1, 2), BAD, claim=0.1),
        bench.part(3, (2, 3), BAD, claim=1e9),
        bench.part(4, (2, 3), GOOD),
        bench.part(5, (3, 4), BAD, claim=0.1),
    )
    share, joint = bench.judge()
    assert (share, joint) == (1.0, pytest.approx((GOOD,) * 2 + (0.5,) * 2 + (GOOD,) * 2 + (0.5,) * 2))
    assert bench.merge.verdict is not None
    named = [author for author, *_ in bench.merge.verdict.false]
    assert named == [peer(2), peer(5)], "admitting a bad loss is not a lie"


def test_an_evicted_update_is_dropped() -> None:
    bench = Bench()
    gone = bench.part(1, (0, 1), GOOD)
    bench.add(gone, bench.part(2, (1, 4), BAD, claim=0.1), bench.part(3, (1, 2), GOOD))
    del bench.blobs[gone.offer.blob]
    assert bench.judge() == (1.0, pytest.approx((0.5,) * 2 + (GOOD,) * 2 + (0.5,) * 4))


def test_lost_weights_end_the_merge() -> None:
    bench = Bench()
    bench.add(bench.part(1, (0, 1), GOOD))
    bench.learner = ToyLearner(0, 1, bench.blobs)  # a restarted trainer has empty slots
    bench.perform(bench.merge.judge())
    assert bench.merge.is_lost
    assert bench.merge.verdict is None


def test_an_unknown_base_loss_is_evaluated() -> None:
    bench = Bench()
    base = Offer(bench.put(BEFORE), 64, math.inf)
    bench.merge = BlockMerge("y", LAYERS, base, search=False, examples=8, tolerance=0.1)
    bench.perform(bench.merge.begin())
    bench.add(bench.part(1, (0, 4), BAD))
    assert bench.judge()[0] == 0.0


def test_unrelated_replies_are_ignored() -> None:
    bench = Bench()
    bench.add(bench.part(1, (0, 4), BAD))
    effects = bench.merge.judge()
    for tag in ("x:line:0a", "x:alone:0", "x:alone:99", "x:line:", "y", "x:alone:-1", "x:alone:²"):
        told = Evaluated(tag, (0.0,), (0.0,), (math.nan,), (0.0,), 8)
        assert bench.merge.answer(told) == []
    assert bench.merge.answer(Evaluated("x:line:1a", (), (), (), (), 8)) == []
    assert bench.merge.verdict is None
    bench.perform(effects)
    assert bench.merge.verdict is not None
