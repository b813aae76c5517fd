"""Real trainers read where `diloco` sends them. `tests/sim/test_days_reading.py` tests its rules."""

import pytest
from msgspec.structs import replace

from lab.days import schedules
from lab.days.learning import TASK, LearningRun
from lab.own_files import own_cache, records, write_parquet  # noqa: F401
from p2ptrain.data.batches.selection import StreamSelection
from p2ptrain.protocol.effects import Train
from p2ptrain.tasks import text
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from tests.tasks.sharing import (
    share,
    small_shards,  # noqa: F401
)

BATCH = TASK["batch_size"]


@pytest.fixture
def stories(tmp_path):
    return share(text, write_parquet(tmp_path / "a.parquet", records(3000), 500), **TASK, context=16)


@pytest.fixture
def read(monkeypatch):
    """The shard and row of every example that any trainer trains on."""
    found, take = [], StreamSelection.take

    def noting(selection, positions):
        if not isinstance(positions, slice):  # a slice only looks at examples
            found.extend(selection._stream._order.place(at)[:2] for at in positions.tolist())
        return take(selection, positions)

    monkeypatch.setattr(StreamSelection, "take", noting)
    return found


def member(stories, slot):
    return Engine(Setup(task="text", task_config=stories, slot=slot, divides_data=True), MemoryBlobs())


def test_a_member_that_skips_to_the_start_of_another_reads_the_same_examples(stories, read):
    first, second = member(stories, 0), member(stories, 2)
    first.perform(Train(3))
    expected = set(read)
    read.clear()
    second.perform(Train(3, skip=first.ready().data_start - second.ready().data_start))
    assert set(read) == expected
    assert len(expected) == 3 * BATCH


class OneEvening(LearningRun):
    def make_visits(self):
        return [schedules.Visit(one, 0.0, 24 * schedules.HOUR) for one in range(self.settings.members)]

    def make_manifest(self):
        manifest = super().make_manifest()
        return replace(manifest, tokens=2 * manifest.tokens)  # the pass is over before the run is


@pytest.mark.thorough
@pytest.mark.parametrize("speeds", [[1] * 12, [1, 2, 4] * 4], ids=["equal", "unequal"])
def test_twelve_real_trainers_read_nearly_all_in_one_pass(stories, read, speeds):
    examples = member(stories, 0).ready().data_examples
    run = OneEvening(stories, len(speeds), examples // BATCH // len(speeds), seed=1, days=1)
    for host, speed in zip(run.members, speeds, strict=True):
        host.step_s /= speed
    assert run.world.run_until(lambda: len(read) >= examples, 24 * schedules.HOUR)
    covered = len(set(read[:examples])) / examples
    print(f"{covered:.1%} of {examples:,} examples are read")  # noqa: T201 - the figure of the manual
    assert covered >= 0.95
