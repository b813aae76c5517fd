"""Decides, from the scores of its spot checks, how much of a member's claimed work passes."""

from collections import deque
from statistics import median_high

EXPECTED, SCORE_MAX = 0.8, 3.5
"""A score adds its excess over the first to the evidence. It counts up to the second, whatever the model."""

FAILED, PASSED, EVIDENCE_MAX = -4.0, 2.5, 6.0
"""Bounds and threshold of the evidence. The floor outlasts a run's weak first scores (measured)."""

SLACK = 2
"""Work passes at up to this many times the examples per round that were checked."""

PACES = 5


class Standing:
    """One member's record with one judge: a cumulative sum test (Page 1954) over the scores.

    waiting: examples that are claimed but have not passed. They pass with the member, or fail with it.
    """

    def __init__(self, samples: int) -> None:
        self.waiting, self.evidence = 0, 0.0
        self._position, self._rounds = samples, 0
        self._paces: deque[int] = deque(maxlen=PACES)
        self._allowed = 0

    @property
    def passes(self) -> bool:
        return self.evidence >= PASSED

    def claim(self, samples: int, examples: int) -> int:
        """Return how many of the `examples` before the position `samples` are new. None counts twice."""
        new = max(0, min(examples, samples - self._position))
        self._position = max(self._position, samples)
        self.waiting += new
        self._rounds += new > 0
        return new

    def judge(self, score: float, examples: int) -> None:
        """Record the score of one round's new `examples`."""
        self._paces.append(examples)
        evidence = self.evidence + max(-SCORE_MAX, min(SCORE_MAX, score)) - EXPECTED
        self.evidence = max(FAILED, min(EVIDENCE_MAX, evidence))
        if self.evidence == FAILED:
            self.waiting = self._rounds = self._allowed = 0

    def take_passed(self) -> int:
        """Return the examples that pass now. Rare, huge claims would escape the checks, so they wait."""
        if not self.passes:
            return 0
        self._allowed += SLACK * median_high(self._paces) * self._rounds
        passed = min(self.waiting, self._allowed)
        self.waiting, self._allowed, self._rounds = self.waiting - passed, self._allowed - passed, 0
        return passed
