"""Measures a member's training beside its rounds."""

from p2ptrain.coordination.rounds.gauges import RoundGauges


class Gauges(RoundGauges):
    _batch_factor_max = 1.0  # nobody can slow its steps
