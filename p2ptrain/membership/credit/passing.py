"""Decides from its spot checks whether a member passes, and how much of its claimed work does."""

from collections import deque
from statistics import fmean, median_high

EXAMPLES, EXPECTED = 64, 0.7
"""A member passes if so many examples have this mean score, and as soon as fewer have that sum."""

FEWEST, HOPELESS = 8, 2.6
"""It fails early if the mean of n examples is this much too low, divided by the root of n: two deviations."""

CLEAR = 1.0
"""A member fails only if the judge's own updates score this much, and would at the size of that member's."""

FAINT_MAX = 4.0
"""Scores fall with the root of an update's examples. That is made up for, to so many times the judge's."""

SLACK = 2
"""Work passes at up to this many times the examples per round that were claimed during checks."""

PACES = 5


class Passing:
    """One member's record with one judge.

    passes: the last verdict; None before the first.
    failures: the failing verdicts in a row.
    size: the examples in an update, while the last verdict was reached.
    waiting: examples that are claimed but have not passed. They pass with the member, or fail with it.
    """

    def __init__(self, samples: int) -> None:
        self.passes: bool | None = None
        self.failures = self.size = self.waiting = 0
        self._position, self._rounds = samples, 0
        self._paces: deque[int] = deque(maxlen=PACES)
        self._allowed = self._pace = 0
        self._begin()

    def _begin(self) -> None:
        self._examples = self._sum = 0.0
        self._own: list[float] = []
        self._sizes: list[int] = []

    @property
    def is_doubtful(self) -> bool:
        """Whether the checks since the last verdict point towards a failure."""
        return self._sum < EXPECTED * self._examples

    @property
    def is_promising(self) -> bool:
        return self._examples > 0 and not self.is_doubtful

    def claim(self, samples: int, examples: int) -> int:
        """Return how many of the `examples` before the position `samples` are new. None counts twice."""
        new = max(0, min(examples, samples - self._position))
        self._position = max(self._position, samples)
        self.waiting += new
        self._rounds += new > 0
        self._pace = new or self._pace
        return new

    def judge(self, score: float, examples: int, size: int, own: tuple[float, int] | None) -> bool:
        """Record a check, and return whether that gives a verdict.

        Args:
            score: the check's mean.
            examples: those that it has scored.
            size: the examples in the update.
            own: the score and the size of the judge's own updates, if they are known.
        """
        faint = _faintness(size, *own) if own else 1.0
        self._examples += examples / faint
        self._sum += examples * score / faint**0.5
        if own:  # no standing is kept by claiming a size that could not score
            self._own.append(own[0] * (1.0 if self.passes else min(1.0, own[1] / size) ** 0.5))
        self._sizes.append(size)
        self._paces.append(self._pace)
        has_passed = self._sum >= EXPECTED * EXAMPLES
        is_hopeless = self._sum < EXPECTED * self._examples - HOPELESS * self._examples**0.5
        if not has_passed and self._examples < (FEWEST if is_hopeless else EXAMPLES):
            return False
        has_verdict = has_passed or fmean(self._own or [0.0]) >= CLEAR
        if has_verdict:
            self.passes, self.size = has_passed, median_high(self._sizes)
            self.failures = 0 if has_passed else self.failures + 1
        if has_verdict and not has_passed:
            self.waiting = self._rounds = self._allowed = 0
        self._begin()
        return has_verdict

    def take_passed(self) -> int:
        """Return the examples that pass now. Rare, huge claims would escape the checks, so they wait."""
        if not self.passes:
            return 0
        self._allowed += SLACK * median_high(self._paces) * self._rounds
        passed = min(self.waiting, self._allowed)
        self.waiting, self._allowed, self._rounds = self.waiting - passed, self._allowed - passed, 0
        return passed


def is_reassuring(examples: int, total: float) -> bool:
    """Return whether a few examples' `total` score is as far above the mark as a hopeless one is below."""
    return bool(total > EXPECTED * examples + HOPELESS * examples**0.5)


def _faintness(size: int, own_score: float, own_size: int) -> float:
    """Return how many examples of a large update count as one, so that it can score twice what it needs."""
    larger = min(size / own_size, FAINT_MAX)
    return max(1.0, min(larger, larger * (2 * EXPECTED / max(own_score, CLEAR)) ** 2))
