"""A member's batch follows lasting differences of speed only."""

from types import SimpleNamespace

from p2ptrain.protocol.inputs import Trained, TrainerReady
from p2ptrain.strategies.diloco.state.member import Work
from p2ptrain.strategies.diloco.stats import Stats


def test_a_few_slow_steps_move_no_batch_but_lasting_ones_do():
    member = SimpleNamespace(
        ctx=SimpleNamespace(now=0.0, manifest=SimpleNamespace(plan=None)), work=Work(), fragments=4
    )
    stats = Stats(member, TrainerReady(0, 0, 1, 1, batch=16), scales_batch=True)

    def batches(*common_s):
        for seconds in common_s:
            record, step = SimpleNamespace(members="ab", step_s=seconds), member.work.step + 1
            yield stats.begin(record)[0]
            stats.on_trained(Trained(step, 16 * step, 1.0, 1.0), record)

    assert not any(batches(1, 1, 0.5, 0.5, 0.5, 1, 1, 1))
    assert list(batches(*[0.5] * 8))[-1] == 8
    assert list(batches(*[0.9] * 8))[-1] == 0, "which stands for the task's own"
