"""Decides which examples each peer trains and validates on in each round.

The partition is a pure function of the manifest, the peer's slot and the round, so no indices are sent.
`balance`, `skew` and `uneven` fix how many examples of each class a part has. The formation picks the
examples, round by round. Validation examples are the same in every formation and round, and no peer trains on
them.

A part that changes is a row of positions, each for an example of a given class. Positions are grouped into
turns. Each round redeals some turns, each from its own pool. A position's content thus depends only on the
round in which it was last dealt, and any round costs one sort: a peer that joins at round 5,000 replays
nothing. In return, a part keeps its newest examples rather than a random subset; with keep = 1/2, two random
halves alternate.
"""

import math
from collections.abc import Iterator
from functools import cached_property

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.trainer.process.messages import PartitionPlan
from p2ptrain.trainer.seeds import normals, permutation, shares

NEVER = 0
"""The turn of positions that are dealt only in round 0."""

ALWAYS = 1
"""The turn of positions that are redealt every round."""

FIRST = 2
"""The first of the rotating turns."""

VALIDATION_SHARE = 0.15
"""The share of a peer's part that is held out (measured)."""

PART_MIN = 20
DRAWS_MAX = 100
"""A partition with a part below `PART_MIN` examples is redrawn, up to `DRAWS_MAX` times (guess)."""

UNASSIGNED = -1


def ranks(values: Tensor) -> Tensor:
    """Return how many equal values precede each value: int64, shape (count,)."""
    if not values.any():  # as with one part
        return torch.arange(len(values))
    order = values.argsort(stable=True)
    row, numbers = values[order], torch.arange(len(values))
    begins = torch.where(row == row.roll(1), 0, numbers)
    before = torch.empty_like(order)
    before[order] = numbers - begins.cummax(0).values
    return before


def turns(rank: Tensor, size: Tensor, keep: float) -> Tensor:
    """Assign turns to positions so that each part keeps exactly floor(keep * size) per round.

    With r = ceil(keep / (1 - keep)) there are r + 1 rotating turns, of which r are kept. The remainder, fewer
    than r positions, is never redealt.

    Args:
        rank: each position's index within its part.
        size: the number of positions in that part.
        keep: less than 1.
    """
    others = max(1, math.ceil(keep / (1 - keep) - 1e-9))
    kept = (keep * size.double() + 1e-9).floor().long()
    width = torch.minimum(kept // others, size - kept)
    rank = rank - (kept - others * width)
    rotating = FIRST + rank // width.clamp(min=1)
    turn = torch.where(rank < (others + 1) * width, rotating, ALWAYS)
    return torch.where(rank < 0, NEVER, turn)


class ExampleDealer:
    """Deals examples into positions, round by round.

    Args:
        key: the random seed, shared by peers that draw together.
        kinds: each position's class, shape (positions,).
        turns: each position's turn.
        is_requested: a mask of the positions to return.
        universe: each example's class, shape (examples,). No class has fewer examples than positions.
    """

    def __init__(
        self, key: tuple[int, ...], kinds: Tensor, turns: Tensor, is_requested: Tensor, universe: Tensor
    ) -> None:
        self._key, self._is_requested = key, is_requested
        self._rotating = max(0, int(turns.max()) + 1 - FIRST)
        pools, classes = _assign_pools(key, universe, kinds, turns), int(universe.max()) + 1
        self._pools = torch.split(pools.argsort(stable=True), pools.bincount().tolist())
        # A deck is the examples of one class in one pool. Its top cards fill the positions of that kind.
        self._deck, wanted = pools * classes + universe, turns * classes + kinds
        self._positions, decks = wanted.argsort(stable=True), self._deck.sort().values
        self._is_top = ranks(decks) < wanted.bincount(minlength=len(self._pools) * classes)[decks]

    def filled(self, round_: int) -> Tensor:
        """Return the distinct examples (int64) in the requested positions for a round."""
        shuffled = torch.cat(
            [
                pool[permutation(len(pool), "deal", *self._key, turn, self._dealt(turn, round_))]
                for turn, pool in enumerate(self._pools)
            ]
        )
        held = torch.empty_like(self._positions)
        held[self._positions] = shuffled[self._deck[shuffled].argsort(stable=True)][self._is_top]
        return held[self._is_requested]

    def _dealt(self, turn: int, round_: int) -> int:
        """Return the last round in which this turn was dealt."""
        if turn in (NEVER, ALWAYS):
            return round_ if turn == ALWAYS else 0
        return max(0, round_ - (round_ - (turn - FIRST)) % self._rotating)


def _assign_pools(key: tuple[int, ...], universe: Tensor, kinds: Tensor, turns: Tensor) -> Tensor:
    """Assign each example to a turn's pool, in proportion to the turn's positions of its class."""
    count = int(turns.max()) + 1
    of_kind = universe.bincount()
    wanted = torch.zeros(len(of_kind), count, dtype=torch.int64)
    wanted.view(-1).index_add_(0, kinds * count + turns, torch.ones_like(kinds))
    positions = wanted.sum(1, keepdim=True)
    ends = wanted.cumsum(1) * of_kind[:, None] // positions.clamp(min=1)
    ends[:, -1] = of_kind
    begins = of_kind.cumsum(0) - of_kind
    shuffled = permutation(len(universe), "pools", *key)
    shuffled = shuffled[universe[shuffled].argsort(stable=True)]
    pools = torch.empty_like(universe)
    flat = (begins[:, None] + ends).flatten()
    pools[shuffled] = torch.searchsorted(flat, torch.arange(len(universe)), right=True) % count
    return pools


class Partition:
    """One peer's share of `count` examples. Peers with equal `slot % parts` have the same static part.

    `labels` (int64, shape (count,)) is required if `plan.by_class`. `holds_out` is false if the task has its
    own validation data.

    Attributes:
        validation: int64 indices of the shared pool, or of the end of the peer's static part.
        balance: see `balance_of`. The same in every round; None if classes are ignored.

    Raises:
        ManifestError: there are too few examples for the number of parts.
    """

    def __init__(
        self, count: int, plan: PartitionPlan, slot: int, labels: Tensor | None = None, holds_out: bool = True
    ) -> None:
        self._plan, self._slot = plan, slot
        order = permutation(count, "parts", plan.seed)
        pool, self._rest = order[: plan.pool], order[plan.pool :]
        if len(self._rest) // plan.parts < 2:
            raise ManifestError(
                f"{count} examples are too few for {plan.parts} parts",
                "create the swarm with fewer parts",
            )
        labels = torch.zeros_like(self._rest) if labels is None else labels[self._rest]
        self._kinds = _renumber(labels) if labels.any() else labels
        self._part = initial_parts(labels, plan)
        sizes = self._part[self._part != UNASSIGNED].bincount(minlength=plan.parts)
        held_out = (VALIDATION_SHARE * sizes.double()).round().long().clamp(min=1)
        self._trained = sizes if plan.pool or not holds_out else sizes - held_out
        self._is_free = (self._part == UNASSIGNED) | (ranks(self._part) < self._trained[self._part])
        self._is_own = self._part == slot % plan.parts
        self.validation = pool if plan.pool else self._rest[self._is_own & ~self._is_free]
        taken = self._is_own & self._is_free
        self.balance = balance_of(self._kinds, taken, plan) if plan.by_class else None

    def training(self, round_: int = 0) -> Tensor:
        """Return the training indices (int64). The count per class is the same in every round."""
        if self._plan.formation == "static":
            return self._rest[self._is_own & self._is_free]
        return self._rest[self._is_free][self._dealer.filled(round_)]

    @cached_property
    def _dealer(self) -> ExampleDealer:
        """One position per training example of this part, or of all parts if they must be disjoint."""
        plan = self._plan
        together = plan.disjoint or plan.formation == "dynamic"
        key = (plan.seed, 0 if together else 1 + self._slot)
        taken = (self._part != UNASSIGNED) & self._is_free & (self._is_own | together)
        placed = taken.nonzero().squeeze(1)
        placed = placed[permutation(len(placed), "places", *key)]  # so that all turns have all classes
        part = self._part[placed]
        keep = plan.keep if plan.formation == "hybrid" else 0.0
        return ExampleDealer(
            key=key,
            kinds=self._kinds[placed],
            turns=turns(ranks(part), self._trained[part], keep),
            is_requested=self._is_own[placed],
            universe=self._kinds[self._is_free],
        )


def balance_of(labels: Tensor, own: Tensor, plan: PartitionPlan) -> float:
    """Return the class balance of the `own` examples (indices or a mask), from 0 to 1 (like all data).

    It is one minus the total variation distance between the two distributions, relative to that of a part
    with main classes only. So it is close to `plan.balance` for any number of classes.
    """
    kinds = _renumber(labels)
    classes = int(kinds.max()) + 1
    shares_of_all = kinds.bincount(minlength=classes) / len(kinds)
    shares_of_own = kinds[own].bincount(minlength=classes) / max(1, len(kinds[own]))
    farthest = 1 - max(plan.classes, classes / plan.parts) / classes
    if farthest <= 0:
        return 1.0
    return max(0.0, 1 - 0.5 * float((shares_of_own - shares_of_all).abs().sum()) / farthest)


def match_frequencies(labels: Tensor, wanted: Tensor) -> Tensor:
    """Return a mask of the largest subset of `labels` with the class frequencies of `wanted`.

    The first examples of each class are taken. Wanted classes that do not occur are ignored; if none occurs,
    all examples are taken.
    """
    size = int(max(labels.max(), wanted.max())) + 1
    there, shares = labels.bincount(minlength=size), wanted.bincount(minlength=size).double()
    shares[there == 0] = 0
    if not shares.any():
        return torch.ones_like(labels, dtype=torch.bool)
    factor = (there / shares)[shares > 0].min()
    return ranks(labels) < (factor * shares).round()[labels]


def initial_parts(labels: Tensor, plan: PartitionPlan) -> Tensor:
    """Return each shuffled example's part (int64). Equal parts may leave some `UNASSIGNED`.

    Raises:
        ManifestError: no partition gives every part enough examples.
    """
    if plan.skew:
        return _large_enough(_by_shares_of_classes(labels, plan), plan, f"a skew of {plan.skew}")
    if plan.uneven:
        return _large_enough(_by_sizes(len(labels), plan), plan, f"sizes as uneven as {plan.uneven}")
    if plan.balance is not None:
        return _by_main_classes(_renumber(labels), plan, plan.balance)
    part = torch.arange(len(labels)) // (len(labels) // plan.parts)
    return torch.where(part < plan.parts, part, UNASSIGNED)


def _renumber(labels: Tensor) -> Tensor:
    """Renumber labels from 0 without gaps."""
    return torch.from_numpy(np.unique(labels.numpy(), return_inverse=True)[1]).long()


def _large_enough(draws: Iterator[Tensor], plan: PartitionPlan, setting: str) -> Tensor:
    for part in draws:
        if part.bincount(minlength=plan.parts).min() >= PART_MIN:
            return part
    raise ManifestError(
        f"no partition with {setting} gives each of {plan.parts} parts enough examples",
        "create the swarm with fewer parts, or with " + ("a larger skew" if plan.skew else "more equal ones"),
    )


def _by_shares_of_classes(labels: Tensor, plan: PartitionPlan) -> Iterator[Tensor]:
    """Divide each class by shares from Dirichlet(skew)."""
    for draw in range(DRAWS_MAX):
        part = torch.zeros(len(labels), dtype=torch.int64)
        for label in sorted(set(labels.tolist())):
            positions = (labels == label).nonzero().squeeze(1)
            fractions = shares(plan.parts, plan.skew, plan.seed, draw, label)
            # Shuffle, so that all classes are held out equally.
            mixed = permutation(len(positions), "mixed", plan.seed, draw, label)
            part[positions] = _cut(len(positions), fractions)[mixed]
        yield part


def _by_sizes(count: int, plan: PartitionPlan) -> Iterator[Tensor]:
    """Draw log-normal part sizes; `uneven` is the standard deviation of the logarithm."""
    for draw in range(DRAWS_MAX):
        sizes = (plan.uneven * normals(plan.parts, "sizes", plan.seed, draw)).exp()
        yield _cut(count, sizes / sizes.sum())


def _cut(count: int, fractions: Tensor) -> Tensor:
    """Return the part of each of `count` examples, for shares that add up to one."""
    ends = (fractions.cumsum(0) * count).round().long()
    return torch.searchsorted(ends[:-1], torch.arange(count), right=True)


def _by_main_classes(kinds: Tensor, plan: PartitionPlan, balance: float) -> Tensor:
    """Give each part an IID share of size `balance`, and fill the rest from a few classes.

    The remaining data is sorted by class and cut into `classes` equal shards per part (`balance` = 0 is the
    pathological partition of McMahan 2017). Parts have equal sizes whatever the class sizes. If there are
    fewer shards than classes, a shard spans several.
    """
    size = len(kinds) // plan.parts
    alike = round(balance * size)
    shuffled = permutation(len(kinds), "balance", plan.seed)  # a part's held-out end must resemble the rest
    own = kinds[shuffled]
    share_before = (ranks(own) + 0.5).double() / own.bincount()[own]
    order = shuffled[share_before.argsort(stable=True)]  # any contiguous slice is stratified
    numbers = torch.arange(plan.parts)
    part = torch.full((len(kinds),), UNASSIGNED)
    part[order[: plan.parts * alike]] = numbers.repeat_interleave(alike)
    left = order[plan.parts * alike : plan.parts * size]
    names = permutation(int(kinds.max()) + 1, "order of classes", plan.seed)
    left = left[names[kinds[left]].argsort(stable=True)]
    for piece in range(plan.classes):
        width = (size - alike) // plan.classes + (piece < (size - alike) % plan.classes)
        taken, left = left[: plan.parts * width], left[plan.parts * width :]
        part[taken] = permutation(plan.parts, "main classes", plan.seed, piece).repeat_interleave(width)
    return part


class GroupedPartition:
    """A `Partition` that keeps related examples, such as patches of one photograph, together.

    Otherwise the model would be validated on near-duplicates of its training data. `groups` is int64 of shape
    (count,). A group's class is that of its first example. `plan.pool` counts examples and is rounded up to
    whole groups of average size.
    """

    def __init__(
        self,
        groups: Tensor,
        plan: PartitionPlan,
        slot: int,
        labels: Tensor | None = None,
        holds_out: bool = True,
    ) -> None:
        groups, self._seed = torch.unique(groups, return_inverse=True)[1], plan.seed
        self._order = groups.argsort(stable=True)
        self._sizes = groups.bincount()
        self._begins = self._sizes.cumsum(0) - self._sizes
        count = len(self._sizes)
        plan = replace(plan, pool=math.ceil(plan.pool * count / len(groups)))
        kinds = None if labels is None else labels[self._order[self._begins]]
        self._partition = Partition(count, plan, slot, kinds, holds_out)
        self.balance = self._partition.balance
        self.validation = self._members(self._partition.validation)
        self._count = len(self._members(self._partition.training()))

    def training(self, round_: int = 0) -> Tensor:
        """Return the training indices. Some repeat if groups are uneven, to keep the count constant."""
        members = self._members(self._partition.training(round_))
        return members.repeat(math.ceil(self._count / len(members)))[: self._count]

    def _members(self, groups: Tensor) -> Tensor:
        """Return the examples of these groups, shuffled so that any prefix covers many groups."""
        sizes = self._sizes[groups]
        before = sizes.cumsum(0) - sizes
        positions = torch.arange(int(sizes.sum())) + (self._begins[groups] - before).repeat_interleave(sizes)
        return self._order[positions][permutation(len(positions), "members", self._seed)]
