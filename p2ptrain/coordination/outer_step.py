"""The outer step from the members' mean to the next weights. All its momentum is `heavy_ball`.

Sources: FedAvg (McMahan 2017), FedAvgM (Hsu 2019), Nesterov as in DiLoCo (Douillard 2023), FedAdam and
FedYogi (Reddi 2021). The plain mean is the default: with the gain of `averaging_rule.py` it is faster
than Nesterov on `mnist` (measured).
"""

from enum import StrEnum

from p2ptrain.coordination.bookkeeping import copy_to
from p2ptrain.protocol.effects import Combine, Effect
from p2ptrain.protocol.types import OWN, Ranges, Ref, Slot

FIRST = Slot(Ref("moment-1"))
SECOND = Slot(Ref("moment-2"))
SCRATCH = Slot(Ref("mix"))
BETA_1, BETA_2, TAU = 0.9, 0.99, 1e-3
"""For Adam and Yogi (Reddi 2021)."""

SLOW = Slot(Ref("slow"))
BEFORE = Slot(Ref("slow-before"))
SHOWN = Slot(Ref("shown"))

Terms = tuple[tuple[float, Ref], ...]


class Outer(StrEnum):
    """How the global weights move."""

    AVERAGE = "average"
    """To the mean: FedAvg."""
    MOMENTUM = "momentum"
    """Past the mean, by a share of the last move."""
    NESTEROV = "nesterov"
    """Past the mean, by a share of its change since the last round."""
    ADAM = "adam"
    YOGI = "yogi"
    """Adam and Yogi adapt the rate of each parameter."""


def heavy_ball(mean: Terms, base: Ref, before: Ref, rate: float, momentum: float) -> Terms:
    """Return base + rate * (mean - base) + momentum * (base - before).

    All terms are weights, so the trainer keeps a variance among them from becoming negative.
    """
    scaled = tuple((rate * share, ref) for share, ref in mean)
    return (*scaled, (1 - rate + momentum, base), (-momentum, before))


class OuterStep:
    """Computes the next global weights.

    Args:
        rate: the outer learning rate; defaults to 1, or to 0.01 for Adam and Yogi.
        momentum: for `momentum` and `nesterov`.

    Attributes:
        statistics: the ranges of values that are not trained.
    """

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
        """Whether the mean is the result. The other rules lengthen the step themselves and use no gain."""
        return not self._is_adaptive and (self._rate, self._momentum) == (1.0, 0.0)

    def set_momentum(self, momentum: float) -> None:
        """Change the momentum of the next steps."""
        self._momentum = momentum
        if self.is_plain:  # such steps leave no record of their move
            self._begun.clear()

    def forget(self, ranges: Ranges = ()) -> None:
        """Reset the momentum."""
        self._begun.pop(ranges, None)

    def step(self, tag: str, base: Ref, before: Ref | None, mean: Slot, ranges: Ranges = ()) -> list[Effect]:
        """Replace the members' mean with the next global weights.

        Args:
            tag: for the `Combine` effects.
            base: the current global weights.
            before: the previous ones, if stored. They let momentum survive a change of coordinator.
            mean: the mean of the weights that members reached from `base`.
            ranges: restricts the step to these values. Adam and Yogi do not support it.
        """
        if self.is_plain:
            return []
        has_begun, self._begun[ranges] = ranges in self._begun, None
        if self._is_adaptive:
            return self._adaptive(tag, base, mean, has_begun=has_begun)
        rate, beta, last = self._rate, self._momentum, FIRST if has_begun else base
        steps: list[tuple[Slot, Terms]]
        if self._kind is Outer.NESTEROV:
            reached, beyond = ((rate, mean), (1 - rate, base)), heavy_ball((), SCRATCH, last, 0.0, beta)
            steps = [(SCRATCH, reached), (mean, beyond), (FIRST, ((1.0, SCRATCH),))]
        else:
            moved = heavy_ball(((1.0, mean),), base, before or last, rate, beta)
            steps = [(mean, moved), (FIRST, ((1.0, base),))]
        return [Combine(tag, slot, terms, ranges=ranges) for slot, terms in steps]

    def _adaptive(self, tag: str, base: Ref, mean: Slot, *, has_begun: bool) -> list[Effect]:
        """Take an Adam or Yogi step. Normalisation statistics keep their plain mean."""
        zero = [] if has_begun else [Combine(tag, moment, ((0.0, mean),)) for moment in (FIRST, SECOND)]
        kept = [copy_to(tag, SCRATCH, mean, self.statistics)] if self.statistics else []
        return [
            *zero,
            Combine(tag, SCRATCH, ((1.0, mean), (-1.0, base))),
            Combine(tag, FIRST, ((BETA_1, FIRST), (1 - BETA_1, SCRATCH))),
            Combine(tag, SECOND, ((BETA_2, SECOND), (1 - BETA_2, SCRATCH)), f"{self._kind}_moment"),
            Combine(tag, SCRATCH, ((1.0, base), (self._rate, FIRST), (TAU, SECOND)), "adaptive_step"),
            *kept,
            copy_to(tag, mean, SCRATCH),
        ]


class SlowWeights:
    """Pairwise outer momentum (NoLoCo, arXiv 2506.10911): a second optimiser that steps once per exchange.

    With slow weights phi, fast weights w, means over the pair, and (a, b, g) = (momentum, step, pull), g > 0:

        m   <- a m + b mean(w - phi) + g (mean(phi) - phi)
        phi <- phi + m;  w <- phi plus the steps since the snapshot

    (0, 1, 1) gives the mean of w. Each peer needs to send only v = phi + b/g (w - phi), since then
    m <- a m + g (mean(v) - phi); v = w if b = g. The previous phi is stored instead of m. All terms are then
    weights, and the trainer keeps their variances non-negative.

    DiLoCo's outer step needs a common starting point: see `outer=nesterov` in `federated` and `allreduce`.
    """

    def __init__(self, momentum: float, step: float, pull: float) -> None:
        self._momentum, self._step, self._pull = momentum, step, pull

    @property
    def are_plain(self) -> bool:
        """Whether the rule reduces to the mean, which needs no slow weights."""
        return (self._momentum, self._step, self._pull) == (0.0, 1.0, 1.0)

    @property
    def show_own(self) -> bool:
        """Whether partners need the fast weights as they are."""
        return self._step == self._pull

    def begin(self) -> list[Effect]:
        """Reset to the local weights, without momentum."""
        if self.are_plain:
            return []
        return [copy_to("slow", slot, OWN) for slot in (SLOW, BEFORE)]

    def show(self, mine: Ref) -> Combine:
        """Put what partners need, v, into `SHOWN`."""
        far = self._step / self._pull
        return Combine("slow", SHOWN, ((far, mine), (1 - far, SLOW)))

    def target(self, mean: Terms) -> Terms:
        """Return the next slow weights, given the mean of both peers' v."""
        return heavy_ball(mean, SLOW, BEFORE, self._pull, self._momentum)

    def move(self, share: float, mine: Ref, reached: Ref, ranges: Ranges, *, plainly: bool) -> list[Effect]:
        """Follow the fast weights, which moved by `share` from `mine` towards `reached`.

        `plainly` means that this was not an outer step, so the momentum is kept.
        """
        if self.are_plain:
            return []
        there: Terms = ((1 - share, mine), (share, reached))
        before: Terms = ((1.0, BEFORE), *there, (-1.0, SLOW)) if plainly else ((1.0, SLOW),)
        return [Combine("slow", BEFORE, before, ranges=ranges), Combine("slow", SLOW, there, ranges=ranges)]
