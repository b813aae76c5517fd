"""What a planned run costs each member in time, traffic and disk space. Does not import torch."""

from math import ceil, log2

from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategy.pacing import BURST, DAY_S

START_S: Seconds = 10.0
"""Loading before the first step, and saving after the last (measured)."""

ALONE_OVERHEAD, TOGETHER_OVERHEAD = 1.02, 1.08
"""Evaluations and checkpoints; and with partners, exchanges too (measured)."""

FINAL_EXCHANGES = 3
"""In float32, for each doubling of the members: the default of gossip's `consensus`."""

WEIGHT_COPIES = 18
"""Disk space, in float32 copies of the weights: two checkpoints with optimiser state, and those offered to
members (measured)."""

LOGS_BYTES = 60 * 10**6


class Costs:
    """Estimates for computers like the founder's that train all the time. The manifest must have a plan."""

    def __init__(self, manifest: Manifest) -> None:
        assert manifest.plan is not None
        self._manifest, self._plan = manifest, manifest.plan
        self.exchange_bytes = self._plan.parameters * bytes_per_value(manifest)

    def steps(self, computers: int) -> float | None:
        """Each member's steps; None if the run has no planned length."""
        return self._manifest.steps or self._manifest.swarm_steps / computers or None

    def seconds(self, computers: int) -> Seconds | None:
        overhead, steps = TOGETHER_OVERHEAD if computers > 1 else ALONE_OVERHEAD, self.steps(computers)
        return steps and START_S + steps * self._plan.step_s * overhead

    @property
    def sent_per_day(self) -> float | None:
        """Weights that a member with partners sends, and also receives; None if it sets its own pace."""
        return self.exchange_bytes * DAY_S / self._plan.exchange_s if self._plan.exchange_s else None

    def sent(self, computers: int) -> float | None:
        """The same over the whole run."""
        seconds, per_day = self.seconds(computers), self.sent_per_day
        if seconds is None or per_day is None:
            return None
        final = FINAL_EXCHANGES * ceil(log2(computers)) * 4 * self._plan.parameters
        return per_day * (seconds - START_S) / DAY_S + final

    @property
    def budget(self) -> int:
        """The smallest `limits.budget` that delays no exchange of a pair, rounded up; 0 if any will do."""
        if self.sent_per_day is None:
            return 0
        seconds = self.seconds(2)
        needed = self.sent_per_day / (1 - BURST + (BURST * DAY_S / seconds if seconds else 0.0))
        return ceil(needed / 10**9) * 10**9

    def downloaded_data(self, computers: int) -> float:
        """The swarm's data that a member fetches over the whole run, if it has room to keep it."""
        total, steps = _number(self._manifest, "data_bytes"), self.steps(computers)
        return total if steps is None else min(total or float("inf"), steps * self._plan.step_bytes)

    def disk(self, data_cap_bytes: int) -> float:
        """The disk space that a member needs. A cap of 0 is none."""
        data = min(self.downloaded_data(1), data_cap_bytes or float("inf"))
        return (
            WEIGHT_COPIES * 4 * self._plan.parameters
            + _number(self._manifest, "base_bytes")
            + data
            + LOGS_BYTES
        )


def bytes_per_value(manifest: Manifest) -> int:
    """The size of one weight in an exchange."""
    return {"f32": 4, "bf16": 2}.get(manifest.codec, 1)


def _number(manifest: Manifest, setting: str) -> int:
    value = manifest.task_config.get(setting)
    return max(0, value) if isinstance(value, int) else 0
