"""A small table's classes are learnt beside a large table of other classes."""

from random import Random

import pytest

from lab.own_files import own_cache, write_table
from p2ptrain.protocol.effects import Evaluate, Publish, Split
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.scenario import Scenario, build, run_to_end
from p2ptrain.sim.torch_learner import SCORE, TorchLearner
from p2ptrain.tasks.table import task as table_task
from p2ptrain.trainer.data import folders

pytestmark = pytest.mark.usefixtures(own_cache.__name__)

CLASSES = 6


def rows(kinds, each, random):
    found = [[*(f"x{at}" for at in range(CLASSES)), "kind"]]
    for kind in [*kinds] * each:
        found.append([*(f"{random.gauss(3 * (at == kind), 1):.3f}" for at in range(CLASSES)), f"k{kind}"])
    return found


def test_the_small_tables_classes_are_not_outvoted(tmp_path, monkeypatch):
    random = Random(1)
    files = [
        write_table(tmp_path / "large.csv", rows(range(4), 250, random)),
        write_table(tmp_path / "small.csv", rows([4, 5], 25, random)),
        write_table(tmp_path / "unseen.csv", rows([4, 5], 200, random)),
    ]

    def accuracy(**changes):
        monkeypatch.setenv(folders.OWN_VARIABLE, str(files[0]))
        settings = table_task.task.completed({"target": "kind", "classes": "k4,k5", **changes})
        manifest = Manifest(name="friends", task="table", task_config=settings, steps=500, seed=1)

        def learner(number):
            monkeypatch.setenv(folders.OWN_VARIABLE, str(files[number]))
            return TorchLearner(manifest, number)

        scenario = Scenario(manifest=manifest, peers=2, seed=1, for_s=0)
        world = build(scenario, learner)
        run_to_end(world, scenario)
        founder, judge = next(iter(world.hosts.values())).learner, learner(2)
        blob = founder.perform(Publish("test", codec="f32")).blob
        judge.accept(blob, founder)
        return judge.perform(Evaluate(SCORE, (blob,), Split.TRAINING)).accuracies[0]

    with_plain_adam = accuracy(lr=0.001)
    assert accuracy() > with_plain_adam + 0.15
