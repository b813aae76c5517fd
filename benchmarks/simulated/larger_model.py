"""Checks the scale model against a larger one: four members' speedup, their cosines, and the filters.

    python -m benchmarks.simulated.larger_model scale.txt together
    python -m benchmarks.simulated.larger_model scale.txt alone --steps 1500

Each takes about half an hour on one core. Both use the size's own learning rate unless told.
"""

from itertools import combinations
from pathlib import Path
from statistics import quantiles
from unittest.mock import patch

import click
from msgspec.structs import replace

from benchmarks.store import commit, store
from p2ptrain.cli.common.context import use_data
from p2ptrain.cli.common.simulated import swarm_of
from p2ptrain.planning.costs import UPLINK
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim import timed_run
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import Scenario
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.trainer.diloco import means, rule
from p2ptrain.trainer.task import find

MEMBERS = 4


class Watch:
    """Looks at every mean of three or more updates. All members are honest."""

    def __init__(self) -> None:
        self.cosines: list[float] = []
        self.updates = self.dropped = self.dropped_if_independent = 0
        self._mean_of = means.mean_of

    def mean_of(self, parts: list[tuple[int, bytes]], count: int, *more: object) -> means.Mean:
        mean = self._mean_of(parts, count, *more)
        if len(parts) > 2:
            updates = [rule.decode(piece, count) for _, piece in parts]
            self.cosines += [rule.cosine(*pair) for pair in combinations(updates, 2)]
            self.updates += len(parts)
            self.dropped += len(parts) - len(mean.used)
            self.dropped_if_independent += rule.robust_mean(updates, [1] * len(parts))[1].count(False)
        return mean


def together(manifest: Manifest) -> dict[str, object]:
    faults = Faults(upload=UPLINK, latency_s=0.025)
    scenario = Scenario(
        manifest=manifest, peers=1, for_s=0, step_s=1, checks=False, like=125 * 10**6, budget=0, faults=faults
    )
    watch = Watch()
    with patch.object(means, "mean_of", watch.mean_of):
        run = timed_run.run(swarm_of(scenario, MEMBERS), manifest.seed)
    third = len(watch.cosines) // 3
    thirds = [watch.cosines[at * third : (at + 1) * third] for at in range(3)]
    return {
        "loss": round(run.loss, 4),
        "seconds": round(run.seconds),
        "cosines": [[round(one, 3) for one in quantiles(part, n=20)[::9]] for part in thirds],
        "updates": watch.updates,
        "dropped": watch.dropped,
        "dropped_if_independent": watch.dropped_if_independent,
        "accused": run.accused,
    }


def alone(manifest: Manifest) -> dict[str, object]:
    learner = TorchLearner(manifest, 0)
    learner.perform(Train(manifest.steps, members=1))
    return {"loss": round(learner.score()[0], 4)}


@click.command(help=__doc__)
@click.argument("text", type=click.Path(exists=True, path_type=Path))
@click.argument("how", type=click.Choice(["together", "alone"]))
@click.option("--size", default="5m")
@click.option("--steps", default=600, help="Of each member.")
@click.option("--lr", default=0.0)
def main(text: Path, how: str, size: str, steps: int, lr: float) -> None:
    began_at = commit()
    use_data(str(text))
    settings = {"data": "same", "size": size, "context": 128, "batch_size": 8} | ({"lr": lr} if lr else {})
    manifest = Manifest(name="larger", task="text", strategy="diloco", steps=steps, seed=1)
    manifest = replace(manifest, task_config=find("text").completed(settings))
    figures = together(manifest) if how == "together" else alone(manifest)
    store({"how": how, "steps": steps, **figures, "commit": began_at})


if __name__ == "__main__":
    main()
