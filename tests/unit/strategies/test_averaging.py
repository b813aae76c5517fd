"""Gossip averaging against its formulas, with staleness and fragments."""

import math

import pytest

from p2ptrain.coordination.averaging_rule import RATIO_MAX
from p2ptrain.coordination.pair_exchange import Meeting
from p2ptrain.protocol.effects import Effect, Train
from p2ptrain.protocol.inputs import Evaluated, Published
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId
from p2ptrain.sim.toy import SIZE, ToyBlobs, ToyLearner, Vector
from p2ptrain.strategies.gossip.averaging import AGE_MAX, Averaging, SlowWeights, Staleness, fragment_of
from tests.helpers import peer
from tests.strategy_helpers import vector

ROUNDS = 6

Numbers = tuple[float, float, float]


class Side:
    """One side of an exchange."""

    def __init__(self, number: int, blobs: ToyBlobs, abg: Numbers, fragments: int) -> None:
        self.learner = ToyLearner(0, number, blobs)
        self.averaging = Averaging(SlowWeights(*abg), Staleness(200), fragments, 1)
        self.do(self.averaging.start(1, SIZE, 0))
        self.meeting = Meeting(peer(number), 1, 0, True, 0.0)

    @property
    def own(self) -> Vector:
        return vector(self.learner)

    def do(self, effects: list[Effect]) -> object:
        return [self.learner.perform(effect) for effect in effects][-1] if effects else None

    def write(self, turn: int) -> BlobId:
        self.meeting = Meeting(peer(9), 1, turn, True, 0.0)
        published = self.do(self.averaging.write("swap:1", turn))
        assert isinstance(published, Published)
        self.meeting.mine = published.blob
        return published.blob

    def move(self, theirs: BlobId, share: float) -> Evaluated:
        self.meeting.theirs, self.meeting.share = Offer(theirs, 64, 0.0), share
        measured = self.do(self.averaging.measure("mix:1", self.meeting, 10))
        assert isinstance(measured, Evaluated)
        self.do(self.averaging.move(self.meeting, 1.0))
        return measured


def pair(abg: Numbers = (0.0, 1.0, 1.0), fragments: int = 1) -> tuple[Side, Side]:
    blobs: ToyBlobs = {}
    return Side(1, blobs, abg, fragments), Side(2, blobs, abg, fragments)


def mean(one: Vector, other: Vector) -> Vector:
    return tuple((x + y) / 2 for x, y in zip(one, other, strict=True))


@pytest.mark.parametrize(
    "abg", [(0.5, 0.7, 0.7), (0.3, 0.7, 0.5), (0.0, 0.5, 1.0), (0.4, 0.0, 0.3), (0.0, 1.0, 1.0)]
)
def test_momentum_matches_the_paper(abg: Numbers) -> None:
    """m <- a m + b mean(w - phi) + g (mean(phi) - phi), phi <- phi + m, while training continues."""
    a, b, g = abg
    sides = pair(abg)
    phi = [side.own for side in sides]
    m: list[Vector] = [(0.0,) * SIZE] * 2
    for turn in range(ROUNDS):
        for side in sides:
            side.learner.perform(Train(25))
        then = [side.own for side in sides]
        blobs = [side.write(turn) for side in sides]
        for side in sides:
            side.learner.perform(Train(5))
        since = [
            tuple(x - y for x, y in zip(side.own, w, strict=True))
            for side, w in zip(sides, then, strict=True)
        ]
        delta = mean(
            *(tuple(x - y for x, y in zip(w, p, strict=True)) for w, p in zip(then, phi, strict=True))
        )
        middle = mean(*phi)
        m = [
            tuple(a * o + b * d + g * (c - p) for o, d, c, p in zip(old, delta, middle, slow, strict=True))
            for old, slow in zip(m, phi, strict=True)
        ]
        phi = [tuple(p + o for p, o in zip(*both, strict=True)) for both in zip(phi, m, strict=True)]
        for side, theirs in zip(sides, reversed(blobs), strict=True):
            side.move(theirs, 0.5)
        for side, slow, more in zip(sides, phi, since, strict=True):
            assert side.own == pytest.approx([p + s for p, s in zip(slow, more, strict=True)], abs=1e-9)


@pytest.mark.parametrize("abg", [(0.0, 1.0, 1.0), (0.5, 0.7, 0.7), (0.3, 0.7, 0.5)])
def test_only_the_fragment_moves(abg: Numbers) -> None:
    sides = pair(abg, fragments=4)
    for turn in range(ROUNDS):
        for side in sides:
            side.learner.perform(Train(25))
        before = [side.own for side in sides]
        blobs = [side.write(turn) for side in sides]
        for side, theirs in zip(sides, reversed(blobs), strict=True):
            side.move(theirs, 0.5)
        moved = [
            [n for n in range(SIZE) if side.own[n] != old[n]] for side, old in zip(sides, before, strict=True)
        ]
        assert moved[0] == moved[1]
        assert len(moved[0]) == SIZE // 4
        if abg == (0.0, 1.0, 1.0):
            assert all(sides[0].own[n] == pytest.approx(sides[1].own[n]) for n in moved[0])


def test_plain_averaging_preserves_the_weighted_sum() -> None:
    old, young = pair()
    for side, steps in ((old, 300), (young, 25)):
        side.learner.perform(Train(steps))
    before = [3 * x + y for x, y in zip(old.own, young.own, strict=True)]
    blobs = old.write(0), young.write(0)
    old.move(blobs[1], 0.25)
    young.move(blobs[0], 0.75)
    assert [3 * x + y for x, y in zip(old.own, young.own, strict=True)] == pytest.approx(before)
    assert old.own == pytest.approx(young.own)


def test_final_averaging_uses_no_momentum() -> None:
    one, two = pair((0.5, 0.7, 0.7))
    for side in (one, two):
        side.averaging.start(1, SIZE, 1)
        side.learner.perform(Train(25))
    expected = mean(one.own, two.own)
    blobs = one.write(1), two.write(1)
    one.move(blobs[1], 0.5)
    assert one.own == pytest.approx(expected)


def measured(own: float, mixed: float) -> Evaluated:
    return Evaluated("mix", (own, mixed), (0.0,) * 2, (0.5,) * 2, (0.0, 1.0), 10)


@pytest.mark.parametrize(
    ("share", "mixed", "accepted"), [(0.5, 1.01, True), (0.9, 1.01, False), (0.9, 0.9, True)]
)
def test_a_share_above_half_must_lower_the_loss(share: float, mixed: float, accepted: bool) -> None:
    (side, _) = pair()
    side.meeting.share = share
    assert side.averaging.accepts(side.meeting, measured(1.0, mixed)) is accepted


@pytest.mark.parametrize(
    ("mixed", "unlike", "accepted"), [(5.5, 0.0, False), (5.5, 0.1, True), (6.0, 0.1, False)]
)
def test_dissimilar_data_get_more_tolerance(mixed, unlike, accepted):
    side, _ = pair()
    measured = Evaluated("mix", (5.0, mixed), (0.0, 0.0), (0.0, 0.0), (0.0, 1.0), 10)
    assert side.averaging.accepts(side.meeting, measured, unlike) is accepted


@pytest.mark.parametrize(
    ("own", "mixed", "most", "accepted"),
    [(4, 3.9, 0.005, True), (4, 4.01, 0.005, False), (4, 3.9, math.inf, False), (math.inf, 4, 0.005, False)],
)
def test_with_own_data_a_mixture_that_helps_needs_no_good_record(own, mixed, most, accepted):
    side, _ = pair()
    assert not side.averaging.accepts(side.meeting, measured(4.0, 6.0), 0.0, most)
    assert side.averaging.accepts(side.meeting, measured(own, mixed), 0.0, most) is accepted


@pytest.mark.parametrize(
    ("mixed", "error", "is_open"),
    [(3.9, 0.02, False), (3.9, 0.1, True), (4.1, 0.0, True), (3.9, math.nan, True), (math.nan, 0.0, True)],
)
def test_a_comparison_on_few_examples_settles_only_a_clear_case(mixed, error, is_open):
    side, _ = pair()
    event = Evaluated("mix", (4.0, mixed), (0.1, 0.1), (0.0, 0.0), (0.0, 1.0), 8, differences=(0.0, error))
    assert not side.averaging.is_in_doubt(side.meeting, event)
    side.meeting.is_provisional = True
    assert side.averaging.is_in_doubt(side.meeting, event) is is_open


def age() -> Staleness:
    return Staleness(200)


@pytest.mark.parametrize(("own", "theirs"), [(0, 0), (0, 200), (150, 350), (1000, 2000), (2000, 1000)])
def test_similar_ages_count_equally(own: int, theirs: int) -> None:
    assert age().ratio(own, theirs) == 1.0


@pytest.mark.parametrize(("own", "theirs", "ratio"), [(1000, 2500, 2.5), (1000, 250, 0.25)])
def test_age_weighting_is_symmetric(own: int, theirs: int, ratio: float) -> None:
    assert age().ratio(own, theirs) == pytest.approx(ratio)
    assert age().ratio(theirs, own) == pytest.approx(1 / ratio)


@pytest.mark.parametrize("theirs", [300, 10**6, AGE_MAX])
def test_the_age_ratio_is_capped(theirs: int) -> None:
    assert age().ratio(0, theirs) == RATIO_MAX
    assert age().ratio(theirs, 0) == 1 / RATIO_MAX


def test_a_mixture_is_as_old_as_the_mean() -> None:
    young = age()
    young.mix(100, 900, 0.5)
    assert young.at(100) == 500
    assert young.at(150) == 550


def test_adopted_weights_keep_their_age() -> None:
    late = age()
    late.take_over(50, 1000)
    assert late.at(60) == 1010


def test_claimed_ages_are_capped() -> None:
    young = age()
    young.mix(0, AGE_MAX, 0.9)
    assert young.at(0) <= RATIO_MAX * 200
    young.take_over(AGE_MAX, AGE_MAX)
    assert young.at(AGE_MAX) <= AGE_MAX


@pytest.mark.parametrize(("count", "numbers"), [(2, 8), (3, 8), (8, 8), (7, 1000)])
def test_each_value_moves_once_per_cycle(count: int, numbers: int) -> None:
    for block in range(5):
        ranges = [fragment_of(1, block * count + turn, count, numbers) for turn in range(count)]
        moved = [number for ((begin, end),) in ranges for number in range(begin, end)]
        assert sorted(moved) == list(range(numbers))
        assert max(end - begin for ((begin, end),) in ranges) <= -(-numbers // count)


@pytest.mark.parametrize("numbers", [0, 1, 8])
def test_a_single_fragment_means_all_weights(numbers: int) -> None:
    assert fragment_of(1, 5, 1, numbers) == ()


def test_there_are_no_more_fragments_than_values() -> None:
    assert {fragment_of(1, turn, 100, 3) for turn in range(3)} == {((0, 1),), ((1, 2),), ((2, 3),)}


@pytest.mark.parametrize(("count", "period"), [(2, 2), (3, 3), (2, 4), (4, 2), (4, 4)])
def test_every_fragment_meets_every_partner(count: int, period: int) -> None:
    """The pairing is periodic, so a fixed order would tie each fragment to a few turns."""
    met = {(fragment_of(1, turn, count, 64), turn % period) for turn in range(20 * count * period)}
    assert len(met) == count * period


def test_fragments_depend_only_on_seed_and_turn() -> None:
    orders = [tuple(fragment_of(seed, turn, 4, 64) for turn in range(40)) for seed in (1, 1, 2)]
    assert orders[0] == orders[1] != orders[2]
