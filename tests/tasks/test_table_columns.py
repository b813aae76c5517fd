"""A table's columns keep their information: despite wrong cells, in timestamps, and in friends' tables."""

import json
from datetime import datetime, timedelta
from random import Random

import numpy as np
import pytest
import torch

from lab.own_files import own_cache  # noqa: F401
from p2ptrain.data.sources.cells import parse_hour
from p2ptrain.tasks.table import scaling
from p2ptrain.tasks.table import task as table_task
from p2ptrain.tasks.table.config import schema_of
from p2ptrain.tasks.table.examples import own_rows
from p2ptrain.tasks.table.inputs import encode_rows
from p2ptrain.trainer.data import folders
from tests.tasks.table_files import configured, write


def inputs(cfg):
    return encode_rows(schema_of(cfg), own_rows(cfg)[:, :-2])


def of_a_friend(cfg, tmp_path, header, row):
    (tmp_path / "friend").mkdir(exist_ok=True)
    folders.set_user_data(str(write(tmp_path / "friend", header, row)))
    return inputs(cfg)


def test_one_wrong_input_is_named_and_leaves_the_others_apart(tmp_path, capsys):
    file = write(tmp_path, "x,y", lambda at, x: f"{99999999 if at == 40 else x},{'ab'[at % 2]}")
    assert inputs(configured(file))[:, 0].std() > 0.5
    assert "(line 42): empty for the model, as `x` is 99999999, far outside" in capsys.readouterr().err
    assert inputs(configured(file, edition=1))[:, 0].abs().median() < 0.2


def test_one_wrong_target_leaves_out_its_row_unless_it_is_wanted(tmp_path, capsys):
    file = write(tmp_path, "x,y", lambda at, y: f"{at % 7},{-99999999 if at == 40 else y}")
    cfg = configured(file)
    assert len(inputs(cfg)) == 89
    assert schema_of(cfg).target.std < 400
    assert "(line 42): `y` is -99999999, far outside" in capsys.readouterr().err
    assert len(inputs(configured(file, outliers=True))) == 90


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(
    "draw",
    [
        lambda rng: rng.normal(size=5000),
        lambda rng: rng.lognormal(sigma=2, size=5000),
        lambda rng: rng.exponential(1000, 5000) * (rng.random(5000) < 0.03),
        lambda rng: (rng.random(5000) < 0.0004) * 1.0,
    ],
    ids=["normal", "long tail", "mostly zero", "rare flag"],
)
def test_sound_columns_have_no_wrong_cells(draw, seed):
    assert not len(scaling.wrong_cells(draw(np.random.default_rng(seed))))


@pytest.mark.parametrize("form", ["%Y-%m-%d %H:%M:%S", "%Y-%m-%dT%H:%M+01:00", "%m/%d/%Y %I:%M %p"])
def test_a_timestamp_keeps_its_weekday_and_hour(tmp_path, form):
    moments = [datetime(2025, 1, 13) + timedelta(minutes=331 * at) for at in range(90)]
    cfg = configured(write(tmp_path, "when,y", lambda at, y: f"{moments[at]:{form}},{y}"))
    assert [one.kind for one in schema_of(cfg).inputs] == ["date", "weekday", "hour"]
    rows = own_rows(cfg)
    assert rows[:, 1].tolist() == [one.weekday() for one in moments]
    assert rows[:, 2].tolist() == pytest.approx([one.hour + one.minute / 60 for one in moments])


@pytest.mark.parametrize(("text", "hour"), [("1 12:30 am", 0.5), ("1 12:30 p.m.", 12.5), ("1t24:00", 0.0)])
def test_hours_around_noon_and_midnight(text, hour):
    assert parse_hour(text) == hour


@pytest.mark.parametrize(("ours", "theirs"), [("north", ["south", "east"]), ("2020", ["2021", "2030"])])
def test_a_column_that_is_constant_for_the_founder_tells_friends_apart(tmp_path, ours, theirs):
    cfg = configured(write(tmp_path, "site,x,y", lambda at, x: f"{ours},{x},{at % 2}"))
    own = inputs(cfg)
    others = [
        of_a_friend(cfg, tmp_path, "site,x,y", lambda at, x, site=site: f"{site},{x},{at % 2}")
        for site in theirs
    ]
    assert len({tuple(one[0].tolist()) for one in (own, *others)}) == 3
    # Until somebody has trained on such a value, it changes nothing.
    net = table_task.model(cfg).eval()
    torch.testing.assert_close(net(others[0]), net(own))


def test_a_friend_need_not_have_the_constant_column(tmp_path):
    cfg = configured(write(tmp_path, "site,x,y", lambda at, x: f"north,{x},{at % 2}"))
    assert len(of_a_friend(cfg, tmp_path, "x,y", lambda at, x: f"{x},{at % 2}")) == 90


def test_a_friends_other_range_keeps_its_order(tmp_path):
    cfg = configured(write(tmp_path, "x,y", lambda at, x: f"{x},{at % 2}"))
    theirs = of_a_friend(cfg, tmp_path, "x,y", lambda at, x: f"{10_000 + 100 * at},{at % 2}")
    assert (theirs[:, 0].diff() > 0).all()


def test_a_large_table_gets_waves_and_predict_py_agrees(tmp_path):
    rng = Random(0)
    file = write(tmp_path, "x,plan,y", lambda at, x: f"{x},{'ab'[at % 2]},{rng.random():.4f}", count=3000)
    cfg = configured(file)
    assert (cfg.waves, cfg.width, cfg.usual_steps) == (8, 128, 2000)
    assert configured(file, width=64, waves=0).width == 64


def test_a_swarm_from_before_the_second_edition_keeps_its_network(tmp_path):
    folders.set_user_data(str(write(tmp_path, "site,x,y", lambda at, x: f"north,{x},{at % 2}")))
    settings = table_task.task.completed({"target": "y", "edition": 1})
    del settings["edition"]
    assert not {"edition", "usual_steps", "waves"} & settings.keys()
    cfg = table_task.task.configure(json.loads(json.dumps(settings)))
    assert [one.name for one in schema_of(cfg).inputs] == ["x"]
    assert next(iter(table_task.model(cfg).state_dict())) == "0.weight"
