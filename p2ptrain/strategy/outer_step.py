"""A way: how weights changed from some to others, for adding to weights that have moved on meanwhile.

Statistics, as those of batch norm, are in it as they are at its end: the change of a variance, added to a
newer one, could make it negative.

The outer step: what becomes of the common weights once the members' mean is known.

Sources: FedAvg (McMahan 2017), FedAvgM (Hsu 2019), Nesterov as in DiLoCo (Douillard 2023), FedAdam and
FedYogi (Reddi 2021). The plain mean is the default: with the gain of `strategy/pacing.py` it was faster
than Nesterov on `mnist`.

Error feedback: what a codec leaves out of one message is added to the next (Seide 2014).
"""

from enum import StrEnum

from p2ptrain.protocol.effects import Combine, Effect, Publish
from p2ptrain.protocol.types import BlobId, Ranges, Ref, Slot


class Feedback:
    """For one stream of messages, or one for each range of the weights; `name` is that of its slot."""

    __slots__ = ("_owed", "_residual", "_writing")

    def __init__(self, name: str) -> None:
        self._residual = Slot(Ref(name))
        self._owed: dict[Ranges, None] = {}
        self._writing: dict[Ranges, None] = {}

    def publish(self, tag: str, ref: Ref, codec: str | None, ranges: Ranges = ()) -> list[Effect]:
        """Write numbers together with what is owed. Without a codec of their own they go as they are."""
        owed = ((1.0, self._residual),) if ranges in self._owed else ()
        self._owed.pop(ranges, None)
        if codec is None:
            self._writing.pop(ranges, None)
            return [Publish(tag, ref, ranges=ranges)]
        self._writing[ranges] = None
        total = Combine("feedback", self._residual, ((1.0, ref), *owed), ranges=ranges)
        return [total, Publish(tag, self._residual, codec=codec, ranges=ranges)]

    def on_published(self, blob: BlobId, ranges: Ranges = ()) -> list[Effect]:
        """Keep what the blob does not say."""
        if ranges not in self._writing:
            return []
        self._owed[ranges] = self._writing.pop(ranges)
        return [Combine("feedback", self._residual, ((1.0, self._residual), (-1.0, blob)), ranges=ranges)]


FIRST = Slot(Ref("moment-1"))
SECOND = Slot(Ref("moment-2"))
SCRATCH = Slot(Ref("mix"))
BETA_1, BETA_2, TAU = 0.9, 0.99, 1e-3
"""Of the adaptive ones (Reddi 2021)."""

Terms = tuple[tuple[float, Ref], ...]


class Outer(StrEnum):
    """How the common weights move."""

    AVERAGE = "average"
    """To the mean: FedAvg."""
    MOMENTUM = "momentum"
    """Beyond it, by a share of the last move."""
    NESTEROV = "nesterov"
    """Beyond it, by a share of the way from the last mean to this one."""
    ADAM = "adam"
    YOGI = "yogi"
    """Every number by its own rate."""


def heavy_ball(mean: Terms, base: Ref, before: Ref, rate: float, momentum: float) -> Terms:
    """Return base + rate * (mean - base) + momentum * (base - before).

    All terms are weights, so the trainer keeps a variance among them from becoming negative.
    """
    scaled = tuple((rate * share, ref) for share, ref in mean)
    return (*scaled, (1 - rate + momentum, base), (-momentum, before))


class OuterStep:
    """Makes the next common weights.

    Args:
        kind: the rule.
        rate: of the step; None: 1, or .01 for the adaptive ones.
        momentum: of `momentum` and `nesterov`.

    Attributes:
        statistics: numbers that nobody trains.
    """

    __slots__ = ("_begun", "_kind", "_momentum", "_rate", "statistics")

    def __init__(self, kind: Outer, rate: float | None, momentum: float) -> None:
        self._kind, self._momentum = kind, 0.0 if kind is Outer.AVERAGE else momentum
        self._rate = (0.01 if self._is_adaptive else 1.0) if rate is None else rate
        self._begun: dict[Ranges, None] = {}
        self.statistics: Ranges = ()

    @property
    def _is_adaptive(self) -> bool:
        return self._kind in (Outer.ADAM, Outer.YOGI)

    @property
    def is_plain(self) -> bool:
        """Whether the mean is the result. Other steps lengthen the way themselves, and take no gain."""
        return not self._is_adaptive and (self._rate, self._momentum) == (1.0, 0.0)

    def forget(self, ranges: Ranges = ()) -> None:
        """Begin without momentum."""
        self._begun.pop(ranges, None)

    def step(self, tag: str, base: Ref, before: Ref | None, mean: Slot, ranges: Ranges = ()) -> list[Effect]:
        """Replace the members' mean by the next common weights.

        Args:
            tag: of the combinations.
            base: the common weights.
            before: those before, if they are here: so momentum survives a change of the coordinator.
            mean: of the weights that members reached from `base`.
            ranges: only these numbers; not for the adaptive rules.
        """
        if self.is_plain:
            return []
        has_begun, self._begun[ranges] = ranges in self._begun, None
        if self._is_adaptive:
            return self._adaptive(tag, base, mean, has_begun=has_begun)
        rate, beta, last = self._rate, self._momentum, FIRST if has_begun else base
        steps: list[tuple[Slot, Terms]]
        if self._kind is Outer.NESTEROV:
            reached, beyond = ((rate, mean), (1 - rate, base)), ((1 + beta, SCRATCH), (-beta, last))
            steps = [(SCRATCH, reached), (mean, beyond), (FIRST, ((1.0, SCRATCH),))]
        else:
            moved = heavy_ball(((1.0, mean),), base, before or last, rate, beta)
            steps = [(mean, moved), (FIRST, ((1.0, base),))]
        return [Combine(tag, slot, terms, ranges=ranges) for slot, terms in steps]

    def _adaptive(self, tag: str, base: Ref, mean: Slot, *, has_begun: bool) -> list[Effect]:
        """Statistics of normalisation, which come after the numbers that are trained, stay at their mean."""
        zero = [] if has_begun else [Combine(tag, moment, ((0.0, mean),)) for moment in (FIRST, SECOND)]
        kept = [Combine(tag, SCRATCH, ((1.0, mean),), ranges=self.statistics)] if self.statistics else []
        return [
            *zero,
            Combine(tag, SCRATCH, ((1.0, mean), (-1.0, base))),
            Combine(tag, FIRST, ((BETA_1, FIRST), (1 - BETA_1, SCRATCH))),
            Combine(tag, SECOND, ((BETA_2, SECOND), (1 - BETA_2, SCRATCH)), f"{self._kind}_moment"),
            Combine(tag, SCRATCH, ((1.0, base), (self._rate, FIRST), (TAU, SECOND)), "adaptive_step"),
            *kept,
            Combine(tag, mean, ((1.0, SCRATCH),)),
        ]


CAME = Slot(Ref("came"))


def untrained(ranges: Ranges, trained: int) -> Ranges:
    """Return the statistics among these numbers: they lie behind so many that are trained."""
    return tuple((max(begin, trained), end) for begin, end in ranges if end > trained)


def between(
    tag: str, out: Slot, start: Ref, end: Ref, statistics: Ranges, ranges: Ranges = ()
) -> list[Effect]:
    """Put the way from `start` to `end` into a slot; `ranges`: of these numbers alone."""
    way: list[Effect] = [Combine(tag, out, ((1.0, end), (-1.0, start)), ranges=ranges)]
    return [*way, Combine(tag, out, ((1.0, end),), ranges=statistics)] if statistics else way


def from_here(tag: str, way: Ref, here: Ref, statistics: Ranges) -> tuple[Ref, list[Effect]]:
    """Return a way that came as a change of the weights here, statistics too, and what makes it that."""
    if not statistics:
        return way, []
    change = (1.0, way), (-1.0, here)
    return CAME, [Combine(tag, CAME, ((1.0, way),)), Combine(tag, CAME, change, ranges=statistics)]
