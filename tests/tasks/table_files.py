"""Writes small tables, and configures the task for them."""

import runpy
import sys
from random import Random

import torch

from p2ptrain.tasks.table import predictions
from p2ptrain.tasks.table import task as table_task
from p2ptrain.tasks.table.config import schema_of
from p2ptrain.tasks.table.examples import own_rows
from p2ptrain.tasks.table.inputs import encode_rows
from p2ptrain.trainer.data import folders


def configured(path, **given):
    """Also check that training, `try` and `predict.py` agree on every row."""
    folders.set_user_data(str(path))
    cfg = table_task.task.configure({"target": "y"} | given)
    if path.is_file():
        torch.manual_seed(0)
        net, schema, rows = (
            table_task.model(cfg).eval().requires_grad_(False),
            schema_of(cfg),
            own_rows(cfg),
        )
        inputs = encode_rows(schema, rows[:, :-2])
        if cfg.waves:
            net[0].wave_weight.normal_()
        net[-1].bias -= net(inputs).mean(0)  # or one class would always win
        table_task.export(net, cfg, "state_dict", path.parent)
        header, *tried = table_task.predict(net, cfg, path)
        exported = runpy.run_path(str(path.parent / "predict.py"))["predict"](path)
        sys.path.pop(0)
        assert exported == [row[header.index(f"predicted {schema.target.name}")] for row in tried]
        if len(tried) == len(rows):
            assert exported == predictions.answers(schema.target, net(inputs))
    return cfg


def write(tmp_path, header, row, count=90, end=(), encoding="utf-8"):
    rng = Random(0)
    lines = [header, *(row(at, f"{rng.uniform(1, 900):.2f}") for at in range(count)), *end]
    (tmp_path / "a.csv").write_text("\n".join(lines) + "\n", encoding)
    return tmp_path / "a.csv"


KINDS = "kind0,kind1,kind2,kind3"


def kinds_of_rows(shares, *, spread=0.6, seed=0):
    """Return a table whose four classes each lie around a centre."""
    random = Random(0)
    centres = [[random.gauss(0, 2) for _ in range(6)] for _ in shares]
    random = Random(f"{shares} {seed}")
    kinds = random.choices(range(4), shares, k=400)
    rows = [[*(f"{random.gauss(one, spread):.2f}" for one in centres[kind]), f"kind{kind}"] for kind in kinds]
    return [[*"pqstuv", "kind"], *rows]
