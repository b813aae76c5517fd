"""Records how a node's exchanges end, as evidence for its speedup and to name problems."""

from collections import deque
from enum import IntEnum
from statistics import median

from p2ptrain.coordination.robust_mixing import GOOD_MAX, relative_change
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import PeerId, clean, remember

IN_A_ROW = 3
"""This many exchanges in a row that go unused are a problem. One or two are normal (guess)."""

FAILURES_IN_A_ROW = 6
"""The same for failed downloads and requests, of which one exchange can have three."""

MEASURE_STEPS = 500
"""The effect of mixing is measured at least this often, which takes up to 0.5 % of the time."""

MEASUREMENTS = 5
"""The effect is the median of this many measurements (guess)."""


class ExchangeResult(IntEnum):
    """What became of the weights that one peer offered another. The values are sent in a `Receipt`."""

    USED = 0
    REFUSED = 1
    NOT_RECEIVED = 2


class ExchangeResults:
    """The recent exchanges of one node, in both directions.

    refused: the peers whose last weights this node refused, and how often in a row.
    clips: whether members refuse by the length of an update, and not by its loss.
    """

    def __init__(self, *, has_own_data: bool, clips: bool = False) -> None:
        self._has_own_data = has_own_data or clips
        self._clips = clips
        self.refused: dict[PeerId, int] = {}
        self._has_merged = False
        self._failures, self._why = 0, ""
        self._refusals = 0
        self._receipts: deque[ExchangeResult] = deque(maxlen=IN_A_ROW)
        self._measured: dict[bool, deque[tuple[float, float]]] = {
            is_used: deque(maxlen=MEASUREMENTS) for is_used in (False, True)
        }
        self._measured_step = 0

    def on_merged(self) -> None:
        """Record that peers' work went into the local weights."""
        self._has_merged, self._failures, self._refusals = True, 0, 0

    def on_downloaded(self) -> None:
        self._failures = 0

    def on_failed(self, why: str) -> None:
        """Record a failed download, or a request that was never answered."""
        self._failures, self._why = self._failures + 1, clean(why, 200)

    def on_judged(self, peer: PeerId, step: int, losses: tuple[float, ...], *, is_used: bool) -> None:
        """Record a verdict. `losses` are without and with the peer's weights, or only the latter."""
        in_a_row = self.refused.pop(peer, 0) + 1
        if not is_used:
            self._refusals += 1
            remember(self.refused, peer, in_a_row, limits.REPORTS_MAX)
        if len(losses) == 2 and abs(losses[1] - losses[0]) <= limits.ABSOLUTE_NUMBER_MAX:
            self._measured[is_used].append((losses[0], losses[1]))
            self._measured_step = step

    def on_receipt(self, outcome: ExchangeResult) -> None:
        """Record what a partner says it did with this node's weights."""
        self._receipts.append(outcome)

    def on_alone(self) -> None:
        """Forget the problems with partners that are gone."""
        self._failures = self._refusals = 0
        self._receipts.clear()

    def must_measure(self, step: int) -> bool:
        """Return whether the next mixture must be compared with the local weights."""
        return self._has_own_data or step - self._measured_step >= MEASURE_STEPS

    @property
    def is_failing(self) -> bool:
        return self._failures >= FAILURES_IN_A_ROW

    @property
    def is_mixing(self) -> bool:
        """Whether peers' work currently goes into the local weights."""
        return self._has_merged and not self.is_failing and self._refusals < IN_A_ROW

    @property
    def loss_change(self) -> float | None:
        """The typical change in validation loss from recent mixtures: used ones if `is_mixing`."""
        measured = self._measured[self.is_mixing]
        return median(mixed - own for own, mixed in measured) if measured and not self.is_failing else None

    @property
    def supports_speedup(self) -> bool:
        """Whether members learn from one distribution, exchange their work, and the loss allows it."""
        changes = [relative_change(*losses) for losses in self._measured[True]]
        is_harmless = median(changes or [0.0]) <= GOOD_MAX
        is_received = self._unused is not ExchangeResult.NOT_RECEIVED
        return not self._has_own_data and self.is_mixing and is_harmless and is_received

    @property
    def _unused(self) -> ExchangeResult | None:
        is_unused = len(self._receipts) == IN_A_ROW and ExchangeResult.USED not in self._receipts
        return self._receipts[-1] if is_unused else None

    def problems(self) -> tuple[str, ...]:
        """Describe what keeps this node from using its partners' work, or them from using its own."""
        found = []
        remedy = "a member may have diverged or be lying; compare the losses in `p2ptrain peers`"
        theirs, ours = "raise its loss", "raises their loss"
        if self._clips:
            theirs, ours = "are far from the others'", "is far from theirs"
        elif self._has_own_data:
            remedy = (
                "the members' files differ too much, or their models drifted apart between exchanges; "
                "a new swarm learns from all of them, unless it has `--objective own` or `--set unlike=`"
            )
        if self.is_failing:
            found.append(
                f"exchanges fail, so this computer trains alone: {self._why}; "
                "run `p2ptrain doctor`, and check the connections in `p2ptrain peers`"
            )
        elif self._refusals >= IN_A_ROW:
            found.append(f"this computer refuses its partners' weights, which {theirs}: {remedy}")
        if self._unused is ExchangeResult.REFUSED:
            found.append(f"nobody uses this computer's work, because it {ours}: {remedy}")
        elif self._unused is ExchangeResult.NOT_RECEIVED:
            found.append(
                "nobody uses this computer's work, because partners cannot download it: "
                "raise `limits.upload` if you set it, or run `p2ptrain doctor`"
            )
        return tuple(found)
