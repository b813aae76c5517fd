"""Members of any speed, who come and go, read all of the swarm's data before they repeat any."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from lab.days.learner import BATCH, STEP_TOKENS, Learner
from lab.days.run import Run, Settings
from p2ptrain.data.batches.order import ShardOrder
from p2ptrain.protocol.effects import Train
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco.history.reading import DataRead, next_stretch
from p2ptrain.strategies.diloco.rounds import ranges
from p2ptrain.trainer.seeds import start_of
from tests.sim.days import catalogue, standing
from tests.sim.days import order as order_restore
from tests.sim.timetable import FOUNDER, members, online

COUNTS = [200] * 336
EXAMPLES = sum(COUNTS)


class Reader(Learner):
    """Notes the examples that a real trainer would take."""

    def ready(self):
        return replace(super().ready(), data_examples=EXAMPLES, data_start=self.start)

    def perform(self, effect):
        before = self.samples
        reply = super().perform(effect)
        if isinstance(effect, Train):
            self.positions += (self.start + effect.skip + at for at in range(before, self.samples))
        return reply


class ReadingRun(Run):
    def __init__(self, visits, passes=1, **settings):
        tokens = passes * EXAMPLES // BATCH * STEP_TOKENS
        super().__init__(Settings(visits=",".join(visits), tokens=tokens, **settings))
        self.read = []
        for slot, host in zip([0, *range(2, 13)], self.members, strict=False):  # the server has slot 1
            host.learner.__class__ = Reader
            host.learner.start = start_of(slot, EXAMPLES)
            host.learner.positions = self.read

    def make_manifest(self):
        manifest = super().make_manifest()
        return replace(manifest, task_config=manifest.task_config | {"schema": "blob:", "data": "shared"})

    def times_read(self, passes=1):
        assert self.world.run_until(lambda: len(self.read) >= passes * EXAMPLES, 4 * 3600)
        order = ShardOrder(COUNTS, 1, 0)
        return Counter(order.place(at)[:2] for at in sorted(self.read[: passes * EXAMPLES]))


@pytest.mark.parametrize("step_s", [(1.8,), (4.0, 2.0, 1.0) * 4], ids=["equal", "unequal"])
def test_twelve_members_read_nearly_all_in_one_pass(step_s):
    share = len(ReadingRun([online(members(0, to=11), hours=(0, 2))], step_s=step_s).times_read()) / EXAMPLES
    print(f"{share:.1%} is read")  # noqa: T201 - the figure of the manual
    assert share >= 0.95


def test_members_that_never_meet_read_everything_equally_often():
    visits = [
        online(FOUNDER, hours=(0, 0.3)),
        online(1, hours=(0.4, 0.5)),
        online(2, hours=(0.6, 0.9)),
        online(FOUNDER, hours=(1, 1.2)),
        online(1, hours=(1.3, 3)),
    ]
    times = ReadingRun(visits, passes=2, step_s=(1.0,)).times_read(2)
    assert Counter(times.values())[2] >= 0.95 * EXAMPLES


def test_a_claim_to_have_read_far_more_than_the_work_is_ignored():
    run = ReadingRun([online(members(0, to=1), hours=(0, 1))]).until(0.05)
    reading = engine_of(run.server)._reading
    before = reading.read
    reading.on_message(run.members[1].peer, DataRead(((0, 2**50),), is_reply=False))
    assert reading.read == before != ()


def test_members_still_learn_what_the_others_have_read_after_a_restore(monkeypatch):
    monkeypatch.setattr("p2ptrain.strategies.diloco.history.reading.UNSENT_STEPS", 100)  # for so short a run
    visits = [online(FOUNDER, hours=(0, 1)), online(1, hours=(0.05, 1))]
    run = ReadingRun(visits, passes=4, step_s=(0.5,)).until(0.4)
    order_restore(run, catalogue(run.server).kept[0])
    read = ranges.size(engine_of(run.until(0.42).server)._reading.read)
    run.until(0.45)
    assert standing(run.server) < read / 4
    assert ranges.size(engine_of(run.server)._reading.read) > read


@pytest.mark.parametrize("seed", range(20))
def test_a_stretch_is_never_empty_or_read(seed):
    rng = Random(seed)
    examples = rng.choice([1, 7, 1000])
    begins = [rng.randrange(3000) for _ in range(rng.choice([0, 5, 900]))]
    given = [(begin, begin + rng.randrange(-1, rng.choice([3, 4, 60]))) for begin in begins]
    read = ranges.union(given)
    begin, end = next_stretch(read, rng.randrange(3000), examples // 2, examples, 4, rng)
    assert begin < end
    assert not set(range(begin, end)) & {at for one in given for at in range(*one)}


def test_too_many_ranges_lose_their_shortest_gaps():
    read = ranges.union((at**2, at**2 + 1) for at in range(1, 301))
    assert (len(read), read[0]) == (ranges.RANGES_MAX, (1, 45**2 + 1))
