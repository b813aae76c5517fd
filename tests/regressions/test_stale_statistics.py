"""A stale delta must not make a batch norm variance negative, which would look like a lie."""

from dataclasses import replace
from typing import Any

import pytest
from torch import nn

from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.scenario import Scenario, build, run_to_end
from p2ptrain.tasks import digits


def normed(_: Any) -> nn.Module:
    hidden = (nn.Linear(64, 32), nn.BatchNorm1d(32), nn.ReLU())
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(32, 10))


task = replace(digits.task, model=normed)


@pytest.mark.parametrize(
    ("strategy", "settings"),
    [("parameter_server", {"mode": "async"}), ("federated", {"algorithm": "fedbuff"})],
)
def test_stale_batch_norm_statistics_cause_no_accusations(strategy: str, settings: dict[str, Any]) -> None:
    manifest = Manifest(
        name="t", task=f"{__name__}:task", strategy=strategy, strategy_config=settings, steps=150, parts=4
    )
    scenario = Scenario(manifest=manifest, peers=4, seed=1, for_s=0.0, step_s=0.05)
    world = build(scenario)
    run_to_end(world, scenario)
    noted = [(note.event, note.fields) for host in world.hosts.values() for _, note in host.notes]
    assert [fields for event, fields in noted if event == "peer_charged"] == []
    assert [fields for event, fields in noted if event == "refused" and not fields["mixed"] < 10] == []
