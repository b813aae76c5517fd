"""Every strategy sends only the trainable weights."""

from dataclasses import replace
from functools import cache

import pytest
import torch
from torch import nn

from p2ptrain.node import strategies
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.scenario import Scenario, build, run_to_end
from p2ptrain.tasks import digits


@cache
def base():
    return torch.zeros(2 * 10**6, dtype=torch.bfloat16)


def model(cfg):
    fixed = nn.Linear(32, 32).requires_grad_(False)
    net = nn.Sequential(nn.Flatten(), nn.Linear(64, 32), fixed, nn.ReLU(), nn.Linear(32, 10))
    net.base = nn.Parameter(base(), requires_grad=False)
    return net


task = replace(digits.task, model=model, optimizer=lambda net, _: torch.optim.Adam(net.parameters(), 0.02))


@pytest.mark.parametrize("strategy", strategies.names())
def test_a_frozen_base_of_4_mb_is_never_sent(strategy):
    manifest = Manifest(name="t", task=f"{__name__}:task", strategy=strategy, steps=55, seed=1, codec="auto")
    scenario = Scenario(manifest=manifest, peers=2, seed=1, for_s=0.0, step_s=0.4)
    world = build(scenario)
    run_to_end(world, scenario)
    assert min(host.learner.score()[1] for host in world.hosts.values()) > 0.7
    assert 0 < sum(host.bytes_sent for host in world.hosts.values()) < 2e6
