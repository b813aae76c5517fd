"""With batches that differ, a goal in tokens counts examples."""

from types import SimpleNamespace

import pytest

from p2ptrain.protocol.messages import Report
from p2ptrain.swarm.step_count import StepCount


@pytest.mark.parametrize(
    ("by_examples", "batch", "claimed"), [(False, 4, 20), (True, 4, 35), (True, 0, 20), (True, None, 0)]
)
def test_what_a_position_counts(by_examples, batch, claimed):
    report = SimpleNamespace(sender=b"b" * 32, message=Report(10, 22, 1.0, None, None))
    reports = SimpleNamespace(entries=lambda: [SimpleNamespace(report=report)])
    members = SimpleNamespace(audience=lambda _: [], trains=lambda _: True)
    count = StepCount(b"a" * 32, 100, reports, members, by_examples)
    count.batch = batch
    count.on_step(0.0, 10, 120)
    assert count.claimed == claimed
