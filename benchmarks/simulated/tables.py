"""Four owners of a table train together, beside scikit-learn's trees and linear models, alone and pooled.

A table is a CSV file whose last column is the target. Its column `owner` has the letters a to d, and `unseen`
is 1 for the rows on which every model is scored. The baselines need scikit-learn.
"""

import os
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
import pandas as pd
import torch

from benchmarks.store import store
from p2ptrain.cli.common.options import parse_settings
from p2ptrain.protocol.manifest import AUTO, Manifest
from p2ptrain.protocol.types import OWN
from p2ptrain.sim.scenario import Scenario, build, run_to_end
from p2ptrain.sim.torch_learner import TorchLearner, setup_of
from p2ptrain.tasks.table import predictions
from p2ptrain.tasks.table import task as table_task
from p2ptrain.tasks.table.answering import scores_for
from p2ptrain.tasks.table.config import schema_of
from p2ptrain.trainer import result
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.result import TrainedModel

OWNERS = "abcd"
STEP_S = 0.002


@click.command()
@click.argument("files", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--seeds", default=3)
@click.option("--set", "settings", multiple=True, help="A setting of the task.")
@click.option("--steps", default=0, help="By default the task's usual ones.")
@click.option("--tuning", is_flag=True, help="Score a tenth of the owners' rows, and store nothing.")
def main(files: tuple[Path, ...], seeds: int, settings: tuple[str, ...], steps: int, tuning: bool) -> None:
    torch.set_num_threads(1)
    for file in files:
        rows = pd.read_csv(file)
        if tuning:
            rows = rows[rows.unseen == 0].assign(unseen=lambda it: (np.arange(len(it)) % 10 == 0) * 1)
        began = time.process_time()
        runs = [together(rows, parse_settings(settings), steps, seed) for seed in range(1, seeds + 1)]
        figures = {"table": file.name.partition(".")[0], "seconds": (time.process_time() - began) / seeds}
        figures["p2ptrain"] = [score(rows, one) for one in runs]
        if tuning:
            click.echo(figures)
        else:
            store(figures | baselines(rows))


def together(rows: pd.DataFrame, settings: dict[str, Any], steps: int, seed: int) -> Any:
    """Simulate the product's `gossip`, and return what the founder's model answers for the unseen rows."""
    with TemporaryDirectory() as name:
        os.environ["XDG_CACHE_HOME"] = name
        files = dealt(rows, Path(name))
        model = result_of(
            [files[one] for one in OWNERS], {"target": rows.columns[-1]} | settings, steps, seed
        )
        return answers_of(model.net, model.cfg, files["unseen"])


def dealt(rows: pd.DataFrame, folder: Path) -> dict[str, Path]:
    """Write each owner's rows, and the unseen ones."""
    files = {one: folder / f"{one}.csv" for one in (*OWNERS, "unseen")}
    for one, file in files.items():
        chosen = rows.unseen == 1 if one == "unseen" else (rows.unseen == 0) & (rows.owner == one)
        rows[chosen].drop(columns=["owner", "unseen"]).to_csv(file, index=False)
    return files


def result_of(files: list[Path], settings: dict[str, Any], steps: int, seed: int) -> TrainedModel:
    """Return the result of a swarm whose members have these files. The first is the founder's."""

    def learner(number: int) -> TorchLearner:
        folders.set_user_data(str(files[number % len(files)]))
        return TorchLearner(manifest, number)

    folders.set_user_data(str(files[0]))
    settings = table_task.task.completed(settings)
    steps = steps or settings["usual_steps"]
    manifest = Manifest(name="owners", task="table", task_config=settings, steps=steps, seed=seed, codec=AUTO)
    scenario = Scenario(manifest=manifest, peers=len(files), seed=seed, for_s=0, step_s=STEP_S)
    world = build(scenario, learner)
    run_to_end(world, scenario)
    host: Any = next(iter(world.hosts.values()))
    kept, model = host.node.context.result.kept, result.build(setup_of(manifest, 0))
    model.vector.load(host.learner.contribution(kept.offer.blob if kept else OWN, ()))
    return model


def answers_of(net: torch.nn.Module, cfg: Any, file: Path) -> Any:
    """Return a number for each row, or the probabilities of the classes in their sorted order."""
    schema = schema_of(cfg)
    with torch.no_grad():
        scores = scores_for(net.eval(), cfg, predictions.read_inputs(file, schema, cfg.dialect))
    if not schema.target.categories:
        return np.array(predictions.answers(schema.target, scores))
    return scores.softmax(1).numpy()[:, np.argsort(schema.target.categories)]


def targets(rows: pd.DataFrame) -> Any:
    column = rows[rows.columns[-1]]
    return (
        column.to_numpy(float)
        if pd.api.types.is_numeric_dtype(column)
        else pd.factorize(column, sort=True)[0]
    )


def score(rows: pd.DataFrame, answers: Any) -> dict[str, float]:
    truth = targets(rows)[rows.unseen == 1]
    if answers.ndim == 1:
        return {"rmse": float(np.sqrt(np.mean((answers - truth) ** 2)))}
    loss = -np.log(answers[np.arange(len(truth)), truth].clip(1e-7)).mean()
    return {"loss": float(loss), "accuracy": float(np.mean(answers.argmax(1) == truth))}


def baselines(rows: pd.DataFrame) -> dict[str, Any]:
    """`alone`: each owner predicts its own unseen rows. Both models have scikit-learn's defaults."""
    from sklearn import ensemble, impute, linear_model, pipeline, preprocessing

    truth = targets(rows)
    inputs = pd.get_dummies(rows.drop(columns=["owner", "unseen", rows.columns[-1]]), dtype=float)
    is_number = truth.dtype == float
    is_unseen = (rows.unseen == 1).to_numpy()

    def answers(kind: str, chosen: Any) -> Any:
        trees = (
            ensemble.HistGradientBoostingRegressor if is_number else ensemble.HistGradientBoostingClassifier
        )
        linear = linear_model.RidgeCV() if is_number else linear_model.LogisticRegression(max_iter=300)
        scaled = pipeline.make_pipeline(
            impute.SimpleImputer(add_indicator=True), preprocessing.StandardScaler(), linear
        )
        model = trees(random_state=0) if kind == "trees" else scaled
        varied = inputs.loc[:, inputs[chosen].nunique() > 1]
        model.fit(varied[chosen], truth[chosen])
        return (model.predict if is_number else model.predict_proba)(varied[is_unseen])

    found = {}
    whose = pd.factorize(rows.owner[is_unseen], sort=True)[0]
    for kind in ("trees", "linear"):
        alone = np.stack([answers(kind, ~is_unseen & (rows.owner == one)) for one in OWNERS])
        found[f"{kind} alone"] = score(rows, alone[whose, np.arange(len(whose))])
        found[f"{kind} pooled"] = score(rows, answers(kind, ~is_unseen))
    return found


if __name__ == "__main__":
    main()
