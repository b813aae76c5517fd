"""Estimates a member's gain from the others, by the formula of the plan."""

import math

from p2ptrain.coordination import _gain
from p2ptrain.coordination.rounds.gauges import RoundGauges


class Gauges(RoundGauges):
    _batch_factor_max = 1.0  # nobody can slow its steps

    def _factor(self, batches: float, pace: float, cycles: float) -> float | None:
        manifest = self._ctx.manifest
        if manifest.plan is None or not manifest.plan.critical_tokens:
            return super()._factor(batches, pace, cycles)
        signal = _gain.signal_share(manifest.step_tokens, manifest.plan.critical_tokens)
        return pace * _gain.speedup(batches / pace, signal, cycles or math.inf)
