"""When the own weights are measured."""

import math

from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.strategy.progress import Progress


def test_the_beginning_of_a_curve_is_seen_however_long_measuring_takes() -> None:
    """0.5 s are little of 100 s."""
    own, looks = Progress(), []
    for now in range(500):
        if own.is_due(1000.0 + now, every_s=2.0):
            looks.append(now)
            own.measure(Evaluated("own", (1.0,), (0.0,), (math.nan,), (0.0,), 100, seconds=0.5))
    assert looks == [0, 2, 4, 8, 16, 32, 64, 128, 228, 328, 428]
