"""A member's batch follows lasting differences of speed only."""

from types import SimpleNamespace

from p2ptrain._compat.rounds1.strategy import FirstGauges
from p2ptrain.protocol.inputs import Trained, TrainerReady
from p2ptrain.strategies.diloco._state.member import Work


def test_a_partner_that_compiles_moves_no_batch_but_a_slow_one_does():
    member = SimpleNamespace(
        ctx=SimpleNamespace(now=0.0, manifest=SimpleNamespace(plan=None)), work=Work(), fragments=4
    )
    gauges = FirstGauges(member, TrainerReady(0, 0, 1, 1, batch=16), scales_batch=True)

    def batches(*common_s):
        for seconds in common_s:
            record, step = SimpleNamespace(members="ab", step_s=seconds), member.work.step + 1
            yield gauges.begin(record)[0]
            gauges.on_trained(Trained(step, 16 * step, 1.0, 1.0), record)

    assert not any(batches(1, 1, 2, 2, 2, 1, 1, 1))
    assert list(batches(*[2] * 8))[-1] == 32
    assert list(batches(*[1.1] * 8))[-1] == 0, "which stands for the task's own"
