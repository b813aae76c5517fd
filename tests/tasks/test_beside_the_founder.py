"""A friend's table beside the founder's: its units, what it would get alone, and scores that are too good."""

from random import Random

import pytest
import torch

from lab.own_files import own_cache, write_table  # noqa: F401
from p2ptrain.display import scorecard
from p2ptrain.protocol.scorecard import Scorecard
from p2ptrain.tasks.table import task as table_task
from p2ptrain.trainer import at_home, scoring, swarm_files
from p2ptrain.trainer.data import folders, loader
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.result import build
from p2ptrain.trainer.scoring import Answers
from p2ptrain.trainer.task import Predicted


def use(tmp_path, name, heading, rows):
    swarm_files.use(tmp_path / "files")
    folders.set_user_data(str(write_table(tmp_path / f"{name}.csv", [heading.split(","), *rows])))


def people(seed, weight=lambda one: one, warmth=lambda one: one, cost=lambda one: one):
    gauss = Random(seed).gauss
    return [
        [f"{one:.5f}" for one in (weight(gauss(75, 14)), warmth(gauss(15, 7)), cost(5000 * 2 ** gauss(0, 1)))]
        for _ in range(200)
    ]


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"cost": lambda one: one / 1000}, "cost"),
        ({"cost": lambda one: one * 12}, "cost"),
        ({"weight": lambda one: one * 1000}, "weight"),
        ({"weight": lambda one: one * 2.2}, "weight"),
        ({"warmth": lambda one: one * 1.8 + 32}, "warmth"),
        ({}, ""),
        ({"cost": lambda one: one * 2, "weight": lambda one: one + 15, "warmth": lambda one: one - 10}, ""),
    ],
)
def test_another_unit_is_named_and_other_people_are_not(tmp_path, change, named):
    use(tmp_path, "founder", "weight,warmth,cost", people(0))
    cfg = table_task.task.configure({"target": "cost"})
    for seed in range(1, 4):
        use(tmp_path, f"friend{seed}", "weight,warmth,cost", people(seed, **change))
        assert [one.split("`")[1] for one in table_task.compare(cfg)] == [named] * bool(named)


def test_a_flag_has_no_unit(tmp_path):
    rows = [[str(int(at % 5 == 0)), *one[1:]] for at, one in enumerate(people(0))]
    use(tmp_path, "founder", "smokes,warmth,cost", rows)
    cfg = table_task.task.configure({"target": "cost"})
    use(tmp_path, "friend", "smokes,warmth,cost", [[str(1 - int(flag)), *rest] for flag, *rest in rows])
    assert not table_task.compare(cfg)


def sales(side):
    rng = Random(side)
    rows = [(rng.randrange(6), rng.uniform(1, 9)) for _ in range(300)]
    return [
        [f"{side}{shop}", f"{price:.3f}", f"{30 * shop - 9 * price + rng.gauss(0, 9):.1f}"]
        for shop, price in rows
    ]


def test_alone_a_friend_has_its_own_categories_and_the_same_test_rows(tmp_path):
    use(tmp_path, "founder", "shop,price,sold", sales("north"))
    settings = table_task.task.completed({"target": "sold", "width": 2})
    use(tmp_path, "friend", "shop,price,sold", sales("south"))
    model = build(setup := Setup(task="table", task_config=settings, device="cpu"))
    stored = set((tmp_path / "files").glob("?" * 64))
    task, cfg, predicted = table_task.task.alone(table_task.task, model.cfg)
    assert cfg.width == table_task.Config.width
    splits = loader.split(task, cfg, model.device, setup)
    trainer = at_home._train(
        at_home._trainer(task, cfg, setup, splits, model.device), task, cfg, splits, 400, "training"
    ).trainer
    alone = scoring.answers_of(trainer.net, task, cfg, splits.test, predicted)
    common = loader.split(table_task.task, model.cfg, model.device, setup).test
    shifts = alone.true - scoring.answers_of(model.net, table_task.task, model.cfg, common).true
    assert float(shifts.std()) < 0.01
    assert float(alone.costs.mean().sqrt()) < 20  # without its shops it would be 50
    assert set((tmp_path / "files").glob("?" * 64)) == stored


def test_with_a_rare_class_the_loss_tells_two_models_apart():
    true = (torch.arange(400) % 20 == 0).long()

    def always_no(chance_if_ill, chance_if_not):
        chance = torch.where(true == 1, chance_if_ill, 1 - chance_if_not)
        return Answers(torch.zeros_like(true), true, chance, -chance.log())

    gain = scoring.gain(always_no(0.4, 0.02), always_no(0.05, 0.05), Predicted(("no", "yes")))
    assert gain.together == gain.alone
    assert scorecard.worth(Scorecard(0.1, 400, gain=gain)).startswith("joining helped")


@pytest.mark.parametrize(
    ("target", "named"),
    [
        (lambda x, leak, rng: f"{leak * 50 + 7:.2f}", ("invoice",)),
        (lambda x, leak, rng: "ny"[leak > 0.75], ("invoice",)),
        (lambda x, leak, rng: f"{leak + x + rng.gauss(0, 0.2):.3f}", ()),
        (lambda x, leak, rng: "ny"[leak + rng.gauss(0, 0.2) > 0.5], ()),
    ],
)
def test_a_column_that_gives_the_target_away_is_named(tmp_path, target, named):
    rng = Random(0)
    inputs = [(rng.random(), rng.randrange(4) / 3) for _ in range(600)]
    use(tmp_path, "a", "x,invoice,y", [[f"{x:.4f}", f"{one:.3f}", target(x, one, rng)] for x, one in inputs])
    model = build(Setup(task="table", task_config=table_task.task.completed({"target": "y"}), device="cpu"))
    optimizer = torch.optim.Adam(model.net.eval().parameters(), 0.01)
    batch = table_task.data(model.cfg, "train").tensors
    for _ in range(100):
        optimizer.zero_grad()
        table_task.task.loss(model.net, batch)[0].mean().backward()
        optimizer.step()
    measured = model.measure(is_brief=True)
    assert measured.scorecard.giveaways == named
    assert ["`invoice`" in one for one in measured.caveats] == [True] * len(named)
