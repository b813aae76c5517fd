"""Measures step times, exchange costs and gradient noise, from which `Pacing` decides."""

from collections import deque
from statistics import median

from p2ptrain.membership.report_store import StoredReport
from p2ptrain.protocol.inputs import Fetched, FetchFailed, Reduced, ReduceFailed, Trained, TrainerReady
from p2ptrain.protocol.types import PeerId, Seconds

SIGNAL_STEPS = 100
"""The signal is averaged over this many steps, or over a tenth of the run if that is more (guess)."""

DECAY = 0.9
"""Decay of the running means over exchanges (guess)."""

RATE_S = (4.0, 60.0)
"""A partner's speed is measured over at least the first span and at most twice the second (guess)."""

SLOW_TRANSFER_S = 2.0
"""A shorter transfer shows the latency, not the bandwidth (guess)."""

Transferred = Fetched | FetchFailed | Reduced | ReduceFailed
Position = tuple[int, Seconds]


class Stats:
    """Measurements of one run of the trainer.

    step: local steps so far.
    batch: examples per step; 0 until known.
    numbers: the length of the weight vector.
    signal: the share of the squared gradient that is not noise; None if the trainer does not measure it.
    bandwidth: bytes a second of the last transfer if it was slow, otherwise 0.
    """

    def __init__(self, ready: TrainerReady | None = None) -> None:
        self.step = self._merged_step = ready.step if ready else 0
        self.numbers = max(ready.numbers, ready.parameters) if ready else 0
        self.is_muon = ready is not None and ready.is_muon
        self.batch = self._signal_steps = self._last_steps = 0
        self.signal: float | None = None
        self.bandwidth = self._correlation = 0.0
        self._step_times: deque[Seconds] = deque(maxlen=5)
        self._trains_since: Seconds | None = None
        self._transfers: dict[str, tuple[Seconds, int]] = {}
        self._at: Seconds = 0.0
        self._merges = self._steps = self._cost_s = self._one_off_s = 0.0
        self._positions: dict[PeerId, tuple[Position, Position]] = {}

    @property
    def step_s(self) -> Seconds:
        """The time per step, including throttling but not exchanges; 0 until known."""
        return median(self._step_times) if self._step_times else 0.0

    @property
    def critical(self) -> float:
        """The batch size, in local batches, at which noise equals signal (McCandlish 2018)."""
        signal = max(1.0 if self.signal is None else self.signal, 1e-3)
        return (1 - signal) / signal

    @property
    def exchange_cost(self) -> float | None:
        """Steps that an exchange takes away from training; None before the first."""
        return self._cost_s / self._merges / self.step_s if self._merges and self.step_s else None

    @property
    def steps_apart(self) -> float | None:
        """Local steps between merges; None before the first."""
        overdue = self.step - self._merged_step - self._last_steps
        return max(1.0, self._steps / self._merges, overdue) if self._merges else None

    def on_train(self, now: Seconds) -> None:
        self._pass_to(now)
        self._trains_since = now if self._trains_since is None else self._trains_since

    def on_trained(self, now: Seconds, event: Trained) -> int:
        """Record completed steps and return their number."""
        self._pass_to(now)
        steps, self.step = event.step - self.step, event.step
        since, self._trains_since = self._trains_since, None
        if steps <= 0 or since is None:
            return 0
        self.batch, self._last_steps = event.samples // event.step, steps
        self._step_times.append(max(event.seconds, now - since - event.mixing_s) / steps)
        if self._merges:
            self._steps += steps
            self._cost_s += max(0.0, event.mixing_s - self._one_off_s)
        self._one_off_s = 0.0
        if event.signal is not None:
            self._signal_steps = min(self._signal_steps + steps, max(SIGNAL_STEPS, self.step // 10, steps))
            self._correlation += (event.signal - self._correlation) * steps / self._signal_steps
            self.signal = abs(self._correlation)  # gradients that flip sign each step are not noise either
        return steps

    def on_merged(self, fragments: int = 1) -> None:
        """Record a merge of one in so many fragments of the weights."""
        self._merges, self._merged_step = DECAY * self._merges + 1 / fragments, self.step
        self._steps *= DECAY
        self._cost_s *= DECAY

    def on_one_off(self, seconds: Seconds) -> None:
        """Leave trainer time out of the cost of an exchange, because later ones will not need it."""
        self._one_off_s += seconds

    def on_alone(self) -> None:
        """Reset the exchange statistics for the next partner."""
        self._merges = self._steps = self._cost_s = 0.0

    def on_transfer(self, now: Seconds, name: str, size_bytes: int = 0) -> None:
        """Record the start of a download or ring."""
        self._pass_to(now)
        self._transfers[name] = now, size_bytes

    def on_transferred(self, now: Seconds, event: Transferred) -> None:
        """Record the end of a transfer. Failed transfers do not count as a cost."""
        name = event.blob if isinstance(event, Fetched | FetchFailed) else event.tag
        well = isinstance(event, Fetched | Reduced)
        if not well:
            self._at = now
        self._pass_to(now)
        began, size_bytes = self._transfers.pop(name, (now, 0))
        if well and size_bytes:
            self.bandwidth = size_bytes / (now - began) if now - began > SLOW_TRANSFER_S else 0.0

    def rates(self, entries: list[StoredReport], least_s: Seconds = RATE_S[0]) -> list[float | None]:
        """Return each partner's steps a second; None until its reports span `least_s`."""
        positions, rates = {}, list[float | None]()
        for entry in entries:
            peer, new = entry.report.sender, (entry.report.message.step, entry.seen)
            old, middle = self._positions.get(peer, (new, new))
            if new[0] < middle[0]:  # it went back to a checkpoint
                old = middle = new
            elif new[1] - middle[1] >= RATE_S[1]:
                old, middle = middle, new
            positions[peer], passed_s = (old, middle), new[1] - old[1]
            rates.append((new[0] - old[0]) / passed_s if passed_s >= least_s else None)
        self._positions = positions
        return rates

    def _pass_to(self, now: Seconds) -> None:
        """Count time blocked on transfers, but not on slower members, which longer rounds cannot save."""
        if self._transfers and self._trains_since is None:
            self._cost_s += now - self._at
        self._at = now
