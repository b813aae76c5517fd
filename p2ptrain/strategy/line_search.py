import math
from enum import StrEnum

from msgspec import Struct

from p2ptrain.protocol.types import Ref, Slot

SURE = 0.5
"""A point must be better by this many standard errors of the difference (guess)."""


class LineSearch(StrEnum):
    """The order in which points on the line are tried."""

    SIMPLEX = "simplex"
    """Reflection first, as in Nelder-Mead. Keeps peers with different starting points apart."""
    LINE = "line"
    """The best of four points. Suits weights with a common start, or that were averaged before."""


class Line(Struct):
    """The points evaluated so far on the line local + t (mean - local).

    gain: the smallest drop in loss that counts.
    losses: by t, including 0 and 1.
    errors: the standard error of each loss's difference from t = 0; NaN if unknown.
    """

    ladder: LineSearch
    gain: float
    losses: dict[float, float] = {}
    errors: dict[float, float] = {}

    def is_better(self, t: float) -> bool:
        """Return whether a point is significantly better than the local weights."""
        error = self.errors.get(t, math.nan)
        needed = max(self.gain, SURE * error) if math.isfinite(error) else self.gain
        return self.losses.get(t, math.inf) < self.losses[0.0] - needed

    def next(self, lowest: float) -> tuple[float, ...]:
        """Return the values of t to evaluate next, if any. `lowest` is the best loss along the chain."""
        if self.ladder is LineSearch.LINE:
            return () if 2.0 in self.losses else (0.5, 1.5, 2.0)
        if 2.0 not in self.losses:
            return (2.0,)
        if len(self.losses) > 3:
            return ()
        if self.is_better(2.0):
            return (3.0,) if self.losses[2.0] < lowest else ()
        return (1.5, 0.5)

    def best(self) -> float:
        """Return the t to move to; 0 means stay."""
        far = self.losses.get(3.0, math.inf) < self.losses.get(2.0, math.inf)
        order = (3.0 if far else 2.0, 1.5, 0.5) if self.ladder is LineSearch.SIMPLEX else self._by_loss()
        return next(filter(self.is_better, order), 0.0)

    def _by_loss(self) -> tuple[float, ...]:
        return (min(self.losses, key=lambda t: (self.losses[t], t)),)


def slot_at(t: float) -> Slot:
    return Slot(Ref(f"at-{t:g}"))
