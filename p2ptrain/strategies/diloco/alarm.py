"""Watches a member's losses, and says when a rise is worth looking into. It blames nobody."""

import math

from p2ptrain.coordination.decline import raised
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.rate_limit import TokenBucket
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.state.rises import DOUBTFUL, NOTICEABLE, Measured, has_rate_risen, has_risen

SMOOTHED_STEPS = 16

TIME_SHARE = 0.02
AT_ONCE = 6
"""Evaluations that the training loss calls for take at most this share of the time, after the first few."""

QUIET_STEPS = 2000
"""A loss that has been looked into is accepted for this long, which bounds what false alarms can cost."""


class TrainingAlarm:
    """Calls for an evaluation when the training loss rises. That loss is free, but too noisy to act on."""

    def __init__(self) -> None:
        self._smoothed = math.nan
        self._usual = math.nan
        self._evaluations = TokenBucket(0.0, AT_ONCE)

    def rings(self, loss: float, steps: int, now: Seconds) -> bool:
        """Take in the mean loss of some steps, and return whether to evaluate."""
        if math.isnan(self._smoothed):
            self._smoothed = self._usual = loss
        self._smoothed += min(1.0, steps / SMOOTHED_STEPS) * (loss - self._smoothed)
        self._usual = min(self._usual, self._smoothed)
        if self._smoothed > raised(self._usual, DOUBTFUL / 2) and self._evaluations.take(now):
            self._usual = self._smoothed
            return True
        return False

    def on_evaluated(self, seconds: Seconds) -> None:
        self._usual = self._smoothed
        self._evaluations.per_s = TIME_SHARE / max(seconds, 1e-3)


class ValidationAlarm:
    """Compares the local weights' validation loss with its lowest, and with that of the best weights."""

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._lowest: Measured | None = None
        self._accepted: Measured | None = None
        self._accepted_until = 0
        self._deferred_to: float | None = None
        self._noise_to = -math.inf

    def rings(self, found: Measured, best: Measured | None, step: int) -> bool:
        """Take in a validation loss, and return whether it has risen enough to be looked into."""
        manifest = self._manifest
        if self._accepted is not None and step < self._accepted_until:
            return has_risen(manifest, found, self._accepted, DOUBTFUL)
        lowest = self._lowest
        if (
            lowest is None
            or found.loss < lowest.loss
            or has_rate_risen(manifest, lowest.progress, found.progress)
        ):
            lowest = self._lowest = found
            self._deferred_to = None
        is_spoilt = best is not None and has_risen(manifest, found, best)
        is_deferred = self._deferred_to is not None and found.loss <= self._deferred_to
        return is_spoilt or (has_risen(manifest, found, lowest, DOUBTFUL) and not is_deferred)

    def allow_noise(self, loss: float) -> None:
        """Note that the local weights have this loss through noise alone."""
        self._noise_to = raised(loss, DOUBTFUL / 2)

    def is_noise(self, loss: float) -> bool:
        """Return whether a loss lies between the lowest and such a one. A new lowest ends the allowance."""
        if self._lowest is None or loss < self._lowest.loss:
            self._noise_to = -math.inf
        return loss <= self._noise_to

    def has_accepted(self, found: Measured, step: int) -> bool:
        """Return whether about this loss has been looked into lately."""
        accepted = self._accepted
        is_recent = accepted is not None and step < self._accepted_until
        return is_recent and accepted is not None and found.loss <= raised(accepted.loss, DOUBTFUL)

    def defer(self, loss: float) -> bool:
        """Ring again only if the loss goes on rising. Return False if this rise was deferred before."""
        if self._deferred_to is not None:
            return False
        self._deferred_to = raised(loss, NOTICEABLE)
        return True

    def has_seen_lower(self, found: Measured) -> bool:
        """Return whether the loss has risen while this member trained, and not before it came."""
        earlier = self._lowest or self._accepted
        return earlier is not None and has_risen(self._manifest, found, earlier, DOUBTFUL)

    def accept(self, found: Measured, step: int) -> None:
        """Ring only at a further rise for a while."""
        self._accepted = found if math.isfinite(found.loss) else None
        self._accepted_until = step + QUIET_STEPS
        self.forget_lowest()

    def forget_lowest(self) -> None:
        self._lowest = None
        self._deferred_to = None
