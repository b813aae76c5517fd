"""What a friend with a table gets: a model from summaries, its own model, and the newest rows."""

from datetime import date, timedelta
from random import Random

import pytest
import torch
from safetensors.torch import load, save

from lab.own_files import own_cache, write_table  # noqa: F401
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.torch_learner import setup_of
from p2ptrain.tasks.table import newest, own_model, summary
from p2ptrain.tasks.table.task import task
from p2ptrain.trainer import at_home, result, scoring, swarm_files
from p2ptrain.trainer.data import folders, loader
from tests.tasks.table_files import KINDS, kinds_of_rows


def founded(tmp_path, rows, steps=300, **settings):
    swarm_files.use(tmp_path / "files")
    folders.set_user_data(str(write_table(tmp_path / "founder.csv", rows)))
    settings = task.completed({"target": rows[0][-1]} | settings)
    return result.build(setup_of(Manifest(name="a", task="table", task_config=settings, steps=steps), 0))


def bring(model, file, rows):
    folders.set_user_data(str(write_table(file, rows)))
    return loader.split(task, model.cfg, model.device, model.setup)


def train(model, splits):
    trainer = at_home.alone(task, model.cfg, model.setup, splits, model.device).trainer
    model.vector.load(trainer.vector.flat)


def summary_of(model):
    with pytest.raises(StopIteration) as end:
        next(task.head(model.cfg).summarise(model.net))
    return end.value.value[0]


def test_the_model_from_two_summaries_knows_the_classes_of_both(tmp_path):
    model = founded(tmp_path, kinds_of_rows([1, 1, 0, 0]), classes=KINDS)
    first, blobs = model.vector.flat.clone(), {"junk": b"junk"}
    for name, shares in (("a", [1, 1, 0, 0]), ("b", [0, 0, 1, 1])):
        train(model, bring(model, tmp_path / f"{name}.csv", kinds_of_rows(shares)))
        blobs[name] = summary_of(model)
    model.vector.load(first)
    assert list(task.head(model.cfg).solve(model.net, blobs, blobs.get)) == ["junk"]
    bring(model, tmp_path / "all.csv", kinds_of_rows([1, 1, 1, 1]))
    assert model.measure().accuracy > 0.9


@pytest.mark.parametrize("seed", range(8))
def test_no_cluster_has_fewer_rows_than_promised(seed):
    generator = torch.Generator().manual_seed(seed)
    count = int(torch.randint(30, 900, (), generator=generator))
    inputs = torch.randn(count, 1 + seed, generator=generator) ** 3
    targets = torch.multinomial(torch.tensor([30.0, 10, 1]), count, True, generator=generator)
    found = summary.summarise(torch.zeros(1), inputs, targets, 10)
    assert found.sizes.min() >= 10
    assert summary.summarise(torch.zeros(1), inputs[:9], targets[:9], 10) is None


@pytest.mark.parametrize("part", summary.Summary._fields)
@pytest.mark.parametrize("spoil", [lambda one: one * torch.nan, lambda one: one[None], torch.Tensor.double])
def test_a_spoilt_summary_is_refused(tmp_path, part, spoil):
    model = founded(tmp_path, kinds_of_rows([1, 1, 0, 0]))
    tensors = load(summary_of(model))
    summary.decode(save(tensors), model.net)
    with pytest.raises(ValueError, match=r"does not fit|impossible"):
        summary.decode(save(tensors | {part: spoil(tensors[part])}), model.net)


@pytest.mark.parametrize("shares", [[1, 1, 0, 0], [1, 1, 1, 1]])
def test_a_friend_whose_rows_agree_keeps_the_common_model(tmp_path, shares):
    model = founded(tmp_path, rows := kinds_of_rows([1, 1, 1, 1], spread=2.5))
    train(model, bring(model, tmp_path / "founder.csv", rows))
    splits = bring(model, tmp_path / "b.csv", kinds_of_rows(shares, spread=2.5, seed=1))
    assert own_model.instead_of_common(model, splits) is None


def test_a_model_that_has_forgotten_a_rare_class_is_recognised(tmp_path):
    model = founded(tmp_path, rows := kinds_of_rows([1, 1, 1, 1]))
    splits = bring(model, tmp_path / "founder.csv", rows)
    train(model, splits)
    narrow = result.build(model.setup)
    train(narrow, bring(model, tmp_path / "b.csv", kinds_of_rows([1, 1, 1, 0])))
    inputs, counts = splits.training.take(slice(None))[0], torch.tensor([100, 100, 100, 2])
    assert own_model._has_forgotten(narrow.net, model.net, inputs, counts)
    assert not own_model._has_forgotten(model.net, model.net, inputs, counts)


@pytest.mark.parametrize("jump", [0, 50])
def test_the_newest_rows_are_learnt_after_a_change(tmp_path, jump):
    random = Random(0)
    prices = [(day, random.uniform(1, 9)) for day in range(200) for _ in range(3)]
    rows = [
        [
            str(date(2024, 1, 1) + timedelta(day)),
            f"{price:.2f}",
            f"{jump * (day >= 180) - 8 * price + random.gauss(0, 3):.1f}",
        ]
        for day, price in prices
    ]
    model = founded(tmp_path, rows := [["day", "price", "sold"], *rows])
    train(model, splits := bring(model, tmp_path / "founder.csv", rows))
    assert newest.has_drifted(model, splits) == bool(jump)
    net = newest.with_newest(task, model.cfg, model.setup, splits, model.vector.flat).trainer.net
    assert scoring.answers_of(net, task, model.cfg, splits.test).costs.mean().sqrt() < 15
