"""Is joining ever a loss? Sets what `try` gives each owner of a table beside its swarm of one.

The tables are those of `tables.py`.
"""

import os
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
import pandas as pd
import torch
from msgspec.structs import replace

from benchmarks.simulated.tables import OWNERS, answers_of, dealt, result_of, score
from benchmarks.store import store
from p2ptrain.tasks.table import own_model
from p2ptrain.trainer.data import folders, loader
from p2ptrain.trainer.result import TrainedModel


@click.command()
@click.argument("files", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--seeds", default=3)
def main(files: tuple[Path, ...], seeds: int) -> None:
    torch.set_num_threads(1)
    for file in files:
        rows = pd.read_csv(file)
        found = pd.DataFrame([one for seed in range(1, seeds + 1) for one in members(rows, seed)])
        store({"table": file.name.partition(".")[0]} | found.mean().to_dict())


def members(rows: pd.DataFrame, seed: int) -> list[dict[str, float]]:
    """Return each owner's error as a share of that alone: the RMSE, or the log loss."""
    found = []
    with TemporaryDirectory() as name:
        os.environ["XDG_CACHE_HOME"] = name
        files = dealt(rows, Path(name))
        settings = {"target": rows.columns[-1]}
        common = result_of([files[one] for one in OWNERS], settings, 0, seed)
        for number, owner in enumerate(OWNERS):
            is_own = (rows.owner[rows.unseen == 1] == owner).to_numpy()

            def error(model: TrainedModel, net: Any, owner: str = owner, is_own: Any = is_own) -> float:
                answers = answers_of(net, model.cfg, files["unseen"])[is_own]
                return next(iter(score(rows[rows.owner == owner], answers).values()))

            folders.set_user_data(str(files[owner]))
            common.setup = replace(common.setup, slot=number, peer_seed=number)
            splits = loader.split(common.task, common.cfg, common.device, common.setup)
            own = own_model.instead_of_common(common, splits)
            given = error(common, own.trainer.net if own else common.net)
            alone = result_of([files[owner]], settings, 0, seed)
            least = error(alone, alone.net)
            shares = {"common": error(common, common.net) / least, "given": given / least}
            found.append(
                shares
                | {"personal": float(own is not None), "square": given**2 * np.mean(is_own) * len(OWNERS)}
            )
    return found


if __name__ == "__main__":
    main()
