"""Examples that belong together, as patches of one photograph do: they are trained on or held out together.

Else a net would be measured on what it has nearly seen.

Which examples each peer trains on, and which ones it measures on, in every round.

A pure function of the manifest, a peer's slot and the round: nobody sends indices. Two questions are kept
apart. How parts differ (`balance`, `skew`, `uneven`, or not at all) decides once how many examples of each
class a part has; the formation (`formation.py`) decides which ones, round by round. What is held out for
measuring is the same in every formation and round, and nobody ever trains on it.

What the parts of the data hold in each round, where they change.

A part is a row of places, each for an example of some class. Places take turns: in every round some are dealt
anew, and those of one turn always at once, from a pool of their own. So what a place holds follows from the
round in which it was dealt last, and every round costs the same, one sort: who comes at round 5,000 replays
nothing. The price: what a part keeps is not chosen by chance in each round, it is what came last. With keep =
1/2 two random halves take turns.
"""

import math
from collections.abc import Iterator
from functools import cached_property
from math import ceil

import numpy as np
import torch
from msgspec import Struct
from msgspec.structs import replace
from torch import Tensor

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.trainer.seeds import normals, permutation, shares

NEVER = 0
"""The turn of places that keep what they had in round 0."""

ALWAYS = 1
"""The turn of places that are dealt anew every round."""

FIRST = 2
"""The first of the turns that go round."""


def ranks(values: Tensor) -> Tensor:
    """Return how many equal values stand before each one: int64, shape (count,)."""
    order = values.argsort(stable=True)
    row, numbers = values[order], torch.arange(len(values))
    begins = torch.where(row == row.roll(1), 0, numbers)
    before = torch.empty_like(order)
    before[order] = numbers - begins.cummax(0).values
    return before


def turns(rank: Tensor, size: Tensor, keep: float) -> Tensor:
    """Return the turns of places, so that each part keeps exactly floor(keep * size) of them a round.

    With r = ceil(keep / (1 - keep)) there are r + 1 turns that go round, of which r are kept. What does not
    divide by r, fewer than r places, is never dealt again.

    Args:
        rank: which place of its part each one is.
        size: how many places that part has.
        keep: below 1.
    """
    others = max(1, math.ceil(keep / (1 - keep) - 1e-9))
    kept = (keep * size.double() + 1e-9).floor().long()
    width = torch.minimum(kept // others, size - kept)
    rank = rank - (kept - others * width)
    going_round = FIRST + rank // width.clamp(min=1)
    turn = torch.where(rank < (others + 1) * width, going_round, ALWAYS)
    return torch.where(rank < 0, NEVER, turn)


class Places:
    """Places to be filled from a universe of examples.

    Args:
        key: of the randomness: who draws together has the same.
        kinds: class of each place, shape (places,).
        turns: turn of each place.
        is_shown: the places that are asked for.
        universe: class of each example, shape (examples,); of each class at least as many as places.
    """

    def __init__(
        self, key: tuple[int, ...], kinds: Tensor, turns: Tensor, is_shown: Tensor, universe: Tensor
    ) -> None:
        self._key, self._universe, self._is_shown = key, universe, is_shown
        self._going_round = max(0, int(turns.max()) + 1 - FIRST)
        pools = _allot(key, universe, kinds, turns)
        self._decks: dict[int, tuple[Tensor, Tensor, Tensor]] = {}
        for turn in turns.bincount().nonzero().flatten().tolist():
            places = (turns == turn).nonzero().squeeze(1)
            places = places[kinds[places].argsort(stable=True)]
            wanted = kinds[places].bincount(minlength=int(universe.max()) + 1)
            self._decks[turn] = (pools == turn).nonzero().squeeze(1), places, wanted
        self._round = -1
        self._filled = torch.empty(0)

    def filled(self, round_: int) -> Tensor:
        """Return the examples in the places that are asked for, in a round: int64, all different."""
        if round_ != self._round:
            held = torch.empty(len(self._is_shown), dtype=torch.int64)
            for turn, (pool, places, wanted) in self._decks.items():
                dealt = pool[permutation(len(pool), "deal", *self._key, turn, self._dealt(turn, round_))]
                kinds = self._universe[dealt]
                dealt = dealt[ranks(kinds) < wanted[kinds]]
                held[places] = dealt[self._universe[dealt].argsort(stable=True)]
            self._round, self._filled = round_, held[self._is_shown]
        return self._filled

    def _dealt(self, turn: int, round_: int) -> int:
        """Return the last round in which places of this turn were dealt anew."""
        if turn in (NEVER, ALWAYS):
            return round_ if turn == ALWAYS else 0
        return max(0, round_ - (round_ - (turn - FIRST)) % self._going_round)


def _allot(key: tuple[int, ...], universe: Tensor, kinds: Tensor, turns: Tensor) -> Tensor:
    """Return the turn whose pool each example belongs to: of each class in proportion to the places."""
    count = int(turns.max()) + 1
    of_kind = universe.bincount()
    wanted = torch.zeros(len(of_kind), count, dtype=torch.int64)
    wanted.view(-1).index_add_(0, kinds * count + turns, torch.ones_like(kinds))
    places = wanted.sum(1, keepdim=True)
    ends = wanted.cumsum(1) * of_kind[:, None] // places.clamp(min=1)
    ends[:, -1] = of_kind
    begins = of_kind.cumsum(0) - of_kind
    shuffled = permutation(len(universe), "pools", *key)
    shuffled = shuffled[universe[shuffled].argsort(stable=True)]
    pools = torch.empty_like(universe)
    flat = (begins[:, None] + ends).flatten()
    pools[shuffled] = torch.searchsorted(flat, torch.arange(len(universe)), right=True) % count
    return pools


VALIDATION_SHARE = 0.15
"""Of the own part (measured, 2026-11)."""

PART_MIN = 20
DRAWS_MAX = 100
"""A part of fewer examples than that trains nothing; so often another division is tried (guess)."""

NOBODYS = -1


class Plan(Struct, frozen=True, kw_only=True):
    """What the manifest says of the division of data; its words are explained there.

    holds_out: whether some of each part is kept for measuring; else the task has such examples elsewhere.
    """

    seed: int = 0
    parts: int = 1
    pool: int = 0
    balance: float | None = None
    classes: int = 2
    skew: float = 0.0
    uneven: float = 0.0
    formation: str = "static"
    keep: float = 0.5
    disjoint: bool = False
    holds_out: bool = True

    @property
    def by_class(self) -> bool:
        """Whether the classes of the examples must be known."""
        return self.skew > 0 or self.balance is not None


class Division:
    """One peer's data. Peers with equal `slot % parts` have the same, unless they draw on their own.

    Args:
        count: examples in all.
        slot: the peer's.
        labels: the class of each example, int64, shape (count,); needed if `plan.by_class`.

    Attributes:
        validation: what it decides on, int64: the pool, or the end of its static part.
        balance: of what it trains on, see `balance_of`, equal in all rounds; None if classes do not matter.

    Raises:
        ManifestError: there are too few examples for that many parts.
    """

    def __init__(self, count: int, plan: Plan, slot: int, labels: Tensor | None = None) -> None:
        self._plan, self._slot = plan, slot
        order = permutation(count, "parts", plan.seed)
        pool, self._rest = order[: plan.pool], order[plan.pool :]
        if len(self._rest) // plan.parts < 2:
            raise ManifestError(
                f"{count} examples are too few for {plan.parts} parts",
                "make the swarm with fewer parts of the data",
            )
        labels = torch.zeros_like(order) if labels is None else labels
        labels = labels[self._rest]
        self._kinds = _numbered(labels)
        self._part = first_parts(labels, plan)
        sizes = self._part[self._part != NOBODYS].bincount(minlength=plan.parts)
        held_out = (VALIDATION_SHARE * sizes.double()).round().long().clamp(min=1)
        self._trained = sizes if plan.pool or not plan.holds_out else sizes - held_out
        self._is_free = (self._part == NOBODYS) | (ranks(self._part) < self._trained[self._part])
        self._is_own = self._part == slot % plan.parts
        self.validation = pool if plan.pool else self._rest[self._is_own & ~self._is_free]
        taken = self._is_own & self._is_free
        self.balance = balance_of(self._kinds, taken, plan) if plan.by_class else None

    def training(self, round_: int = 0) -> Tensor:
        """Return what the peer trains on: int64; as many in every round, and as many of each class."""
        if self._plan.formation == "static":
            return self._rest[self._is_own & self._is_free]
        return self._rest[self._is_free][self._places.filled(round_)]

    @cached_property
    def _places(self) -> Places:
        """A place for each example that a peer trains on, of all parts if these are to be disjoint."""
        plan = self._plan
        together = plan.disjoint or plan.formation == "dynamic"
        key = (plan.seed, 0 if together else 1 + self._slot)
        taken = (self._part != NOBODYS) & self._is_free & (self._is_own | together)
        placed = taken.nonzero().squeeze(1)
        placed = placed[permutation(len(placed), "places", *key)]  # so that all turns have all classes
        part = self._part[placed]
        keep = plan.keep if plan.formation == "hybrid" else 0.0
        return Places(
            key=key,
            kinds=self._kinds[placed],
            turns=turns(ranks(part), self._trained[part], keep),
            is_shown=self._is_own[placed],
            universe=self._kinds[self._is_free],
        )


def balance_of(labels: Tensor, own: Tensor, plan: Plan) -> float:
    """Return how evenly the classes occur among `own` examples (which, or a mask), from 0 to 1 (as in all).

    It is about `plan.balance` in parts made by it, whatever the number of classes: one minus the total
    variation between both distributions, as a share of that of a part that has main classes only.
    """
    kinds = _numbered(labels)
    classes = int(kinds.max()) + 1
    shares_of_all = kinds.bincount(minlength=classes) / len(kinds)
    shares_of_own = kinds[own].bincount(minlength=classes) / max(1, len(kinds[own]))
    farthest = 1 - max(plan.classes, classes / plan.parts) / classes
    if farthest <= 0:
        return 1.0
    return max(0.0, 1 - 0.5 * float((shares_of_own - shares_of_all).abs().sum()) / farthest)


def as_frequent(labels: Tensor, wanted: Tensor) -> Tensor:
    """Return which of these examples to take for classes as frequent as among the wanted: the most there are.

    Args:
        labels: classes of the examples, int64; the first of each class are taken.
        wanted: classes of others. Those that no example has are left out.

    Returns:
        A mask, or all examples if they have none of the wanted classes.
    """
    size = int(max(labels.max(), wanted.max())) + 1
    there, shares = labels.bincount(minlength=size), wanted.bincount(minlength=size).double()
    shares[there == 0] = 0
    if not shares.any():
        return torch.ones_like(labels, dtype=torch.bool)
    factor = (there / shares)[shares > 0].min()
    return ranks(labels) < (factor * shares).round()[labels]


def first_parts(labels: Tensor, plan: Plan) -> Tensor:
    """Return the part of each shuffled example of these classes: int64; of equal parts some are `NOBODYS`.

    Raises:
        ManifestError: no division gives every part enough.
    """
    if plan.skew:
        return _large_enough(_by_shares_of_classes(labels, plan), plan, f"a skew of {plan.skew}")
    if plan.uneven:
        return _large_enough(_by_sizes(len(labels), plan), plan, f"sizes as uneven as {plan.uneven}")
    if plan.balance is not None:
        return _by_main_classes(_numbered(labels), plan, plan.balance)
    part = torch.arange(len(labels)) // (len(labels) // plan.parts)
    return torch.where(part < plan.parts, part, NOBODYS)


def _numbered(labels: Tensor) -> Tensor:
    """Return labels counted from 0 without gaps."""
    return torch.from_numpy(np.unique(labels.numpy(), return_inverse=True)[1]).long()


def _large_enough(draws: Iterator[Tensor], plan: Plan, wish: str) -> Tensor:
    for part in draws:
        if part.bincount(minlength=plan.parts).min() >= PART_MIN:
            return part
    raise ManifestError(
        f"no division of the data with {wish} gives each of {plan.parts} parts enough",
        "make the swarm with fewer parts, or with " + ("a larger skew" if plan.skew else "more equal ones"),
    )


def _by_shares_of_classes(labels: Tensor, plan: Plan) -> Iterator[Tensor]:
    """Divide each class by shares from Dirichlet(skew)."""
    for draw in range(DRAWS_MAX):
        part = torch.zeros(len(labels), dtype=torch.int64)
        for label in sorted(set(labels.tolist())):
            places = (labels == label).nonzero().squeeze(1)
            parted = shares(plan.parts, plan.skew, plan.seed, draw, label)
            mixed = permutation(
                len(places), "mixed", plan.seed, draw, label
            )  # held out are all classes alike
            part[places] = _cut(len(places), parted)[mixed]
        yield part


def _by_sizes(count: int, plan: Plan) -> Iterator[Tensor]:
    """Cut pieces whose sizes are log-normal; `uneven` is the standard deviation of the logarithm."""
    for draw in range(DRAWS_MAX):
        sizes = (plan.uneven * normals(plan.parts, "sizes", plan.seed, draw)).exp()
        yield _cut(count, sizes / sizes.sum())


def _cut(count: int, parted: Tensor) -> Tensor:
    """Return the part of each of `count` examples, for shares that add up to one."""
    ends = (parted.cumsum(0) * count).round().long()
    return torch.searchsorted(ends[:-1], torch.arange(count), right=True)


def _by_main_classes(kinds: Tensor, plan: Plan, balance: float) -> Tensor:
    """Give each part a share `balance` that is like the whole, and the rest from few classes.

    What is left of the data is sorted by class and cut into `classes` equal pieces a part (the pathological
    division of McMahan 2017, which `balance` = 0 is). So parts are equal, whatever the sizes of the classes;
    where there are fewer such pieces than classes, a piece spans several.
    """
    size = len(kinds) // plan.parts
    alike = round(balance * size)
    shuffled = permutation(
        len(kinds), "balance", plan.seed
    )  # the end of a part, held out, must be like the part
    own = kinds[shuffled]
    share_before = (ranks(own) + 0.5).double() / own.bincount()[own]
    order = shuffled[share_before.argsort(stable=True)]  # any stretch of it is like the whole
    numbers = torch.arange(plan.parts)
    part = torch.full((len(kinds),), NOBODYS)
    part[order[: plan.parts * alike]] = numbers.repeat_interleave(alike)
    left = order[plan.parts * alike : plan.parts * size]
    names = permutation(int(kinds.max()) + 1, "order of classes", plan.seed)
    left = left[names[kinds[left]].argsort(stable=True)]
    for piece in range(plan.classes):
        width = (size - alike) // plan.classes + (piece < (size - alike) % plan.classes)
        taken, left = left[: plan.parts * width], left[plan.parts * width :]
        part[taken] = permutation(plan.parts, "main classes", plan.seed, piece).repeat_interleave(width)
    return part


class Grouped:
    """A `Division` of groups in place of examples, with what that says of itself.

    Args:
        groups: which group each example belongs to: int64, shape (count,).
        plan: `pool` counts examples; whole groups are held out, at least so many examples if all are alike.
        slot, labels: as there; a group's class is that of its first example.
    """

    def __init__(self, groups: Tensor, plan: Plan, slot: int, labels: Tensor | None = None) -> None:
        groups, self._seed = torch.unique(groups, return_inverse=True)[1], plan.seed
        self._order = groups.argsort(stable=True)
        self._sizes = groups.bincount()
        self._begins = self._sizes.cumsum(0) - self._sizes
        count = len(self._sizes)
        plan = replace(plan, pool=ceil(plan.pool * count / len(groups)))
        kinds = None if labels is None else labels[self._order[self._begins]]
        self._division = Division(count, plan, slot, kinds)
        self.balance = self._division.balance
        self.validation = self._members(self._division.validation)
        self._count = len(self._members(self._division.training()))

    def training(self, round_: int = 0) -> Tensor:
        """Return what the peer trains on: int64; as many in every round: some of uneven groups come twice."""
        members = self._members(self._division.training(round_))
        return members.repeat(ceil(self._count / len(members)))[: self._count]

    def _members(self, groups: Tensor) -> Tensor:
        """Return the examples of these groups, mixed: the first few are of many groups."""
        sizes = self._sizes[groups]
        before = sizes.cumsum(0) - sizes
        places = torch.arange(int(sizes.sum())) + (self._begins[groups] - before).repeat_interleave(sizes)
        return self._order[places][permutation(len(places), "members", self._seed)]
