"""Each edition of the GPT keeps its recipe, and its yardstick is tuned."""

import math

import pytest

from lab.own_files import own_cache, write_story  # noqa: F401
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.solo_curve import SoloCurve
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.tasks import text
from p2ptrain.trainer.data import folders


@pytest.mark.parametrize(
    ("edition", "decay", "signs", "rates"),
    [(2, 0.01, 64, [1, 0.7, 0.4, 0.1]), (3, 0.05, 0, [0.02, 1.01, 0.02, 0.01])],
)
def test_sixteen_members_get_their_editions_rates_decay_and_weights(tmp_path, edition, decay, signs, rates):
    folders.set_user_data(str(write_story(tmp_path / "a.txt")))
    settings = text.task.completed({"size": "140k", "edition": edition, "batch_size": 1, "warmup": 0})
    assert text.task.completed({"size": "140k", "edition": edition, "lr_final": 0.1})["lr_final"] == 0.1
    learner = TorchLearner(Manifest(name="t", task="text", task_config=settings, steps=1000), 0)
    trainer = learner._engine._trainer
    assert trainer.net.model.norm.weight.sum() == signs
    outer, hidden = trainer._optimizer.param_groups
    assert (outer["weight_decay"], hidden["weight_decay"]) == (0.01, decay)
    for (at, members), rate in zip([(0, 16), (500, 16), (1000, 16), (1000, 1)], rates, strict=True):
        learner.perform(Train(1, ahead=at - learner.step, members=members))
        assert hidden["lr"] == pytest.approx(rate * settings["lr"])


def test_one_computers_curve_gets_the_best_batch_and_schedule(tmp_path, monkeypatch):
    def train(_, steps, rate, batches, schedule):
        return abs(math.log2(batches / (steps / 375))) + abs(math.log2(rate / 0.016)) + (schedule != 2)

    folders.set_user_data(str(write_story(tmp_path / "a.txt")))
    curve = SoloCurve(
        Manifest(name="t", task="text", task_config=text.task.completed({"size": "140k", "batch_size": 2}))
    )
    assert curve._train(8, 0.008, 2, 1) != curve._train(8, 0.008, 1, 1) != curve._train(8, 0.008, 1, 0)
    monkeypatch.setattr(SoloCurve, "_train", train)
    curve.point(3)
    assert [(one.batches, one.rate, one.schedule) for one in curve.points] == [
        (batches, 0.016, 2) for batches in (2, 4, 8, 16)
    ]
