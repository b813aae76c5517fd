"""Is a table's score that of the rows that follow, and does holding out the newest rows cost accuracy?

Each table is generated from its seed. Its last twentieth is kept apart, as the future.
"""

import os
from datetime import date, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
import pandas as pd
import torch

from benchmarks.store import store
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.torch_learner import setup_of
from p2ptrain.tasks.table import predictions
from p2ptrain.tasks.table.answering import scores_for
from p2ptrain.tasks.table.config import schema_of
from p2ptrain.tasks.table.newest import with_newest
from p2ptrain.tasks.table.task import task
from p2ptrain.trainer import at_home, scoring
from p2ptrain.trainer.data import folders, loader

CPU = torch.device("cpu")


@click.command()
@click.option("--tables", default=20)
@click.option("--first", default=100, help="The first seed. The defaults were chosen on those from 0.")
@click.option("--drift/--no-drift", default=True)
def main(tables: int, first: int, drift: bool) -> None:
    torch.set_num_threads(1)
    shown, delivered = [], []
    for seed in range(first, first + tables):
        rows = generated(seed, has_drift=drift)
        past, future = rows[: -len(rows) // 20], rows[-len(rows) // 20 :]
        past = past[::-1] if seed % 2 else past
        ours, spread = errors(past, future, {}), errors(past, future, {"time": "none"})
        shown.append((ours[0] / ours[1], spread[0] / spread[1]))
        delivered.append(ours[1] / spread[1])
    newest, anywhere = np.mean(shown, 0).tolist()
    figures = {"shown": newest, "shown_if_spread": anywhere, "delivered": float(np.mean(delivered))}
    store({"drift": drift, "tables": tables} | figures)


def generated(seed: int, *, has_drift: bool) -> pd.DataFrame:
    """Return daily sales. Their level swings, wanders or rises, or the price comes to matter more."""
    random = np.random.default_rng(seed)
    days = np.repeat(np.arange(random.integers(200, 700)), random.integers(2, 8))
    price, heat = random.uniform(1, 9, len(days)), random.uniform(0, 30, len(days))
    drifts = (
        50 * np.sin(days / random.uniform(15, 60) + random.uniform(0, 6)),
        random.normal(0, 4, days[-1] + 1).cumsum()[days],
        150 * (days / days[-1]) ** 2,
        -15 * (price - 5) * (days / days[-1]) ** 2,
    )
    sold = 300 - 8 * price + heat + has_drift * drifts[seed // 2 % 4] + random.normal(0, 5, len(days))
    dates = [date(2023, 1, 1) + timedelta(int(one)) for one in days]
    return pd.DataFrame({"date": dates, "price": price.round(2), "heat": heat.round(1), "sold": sold.round()})


def errors(past: pd.DataFrame, future: pd.DataFrame, settings: dict[str, Any]) -> tuple[float, float]:
    """Train as a swarm of one does. Return the RMSE that is shown, and that of what `try` gives."""
    with TemporaryDirectory() as name:
        os.environ["XDG_CACHE_HOME"] = name
        past.to_csv(Path(name, "past.csv"), index=False)
        future.to_csv(later := Path(name, "future.csv"), index=False)
        folders.set_user_data(str(Path(name, "past.csv")))
        settings = task.completed({"target": "sold"} | settings)
        cfg, setup = (
            task.configure(settings),
            setup_of(Manifest(name="sales", task="table", task_config=settings), 0),
        )
        splits = loader.split(task, cfg, CPU, setup)
        trainer = at_home.alone(task, cfg, setup, splits, CPU).trainer
        shown = scoring.answers_of(trainer.net, task, cfg, splits.test).costs.mean().sqrt()
        if splits.test.source.is_by_time:
            trainer = with_newest(task, cfg, setup, splits, trainer.vector.flat).trainer
        with torch.no_grad():
            scores = scores_for(
                trainer.net.eval(), cfg, predictions.read_inputs(later, schema_of(cfg), cfg.dialect)
            )
        answers = np.array(predictions.answers(schema_of(cfg).target, scores))
        return float(shown), float(np.sqrt(np.mean((answers - future.sold.to_numpy()) ** 2)))


if __name__ == "__main__":
    main()
