"""Where a loss was one number for all that is held out, federated rounds refused everybody's way.

How sure one number is, is not known. Taken as infinitely unsure, nobody was ever no worse: all ended with the
random weights of the start.
"""

from dataclasses import replace

from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.scenario import Scenario, build, run_to_end, torch_learners
from p2ptrain.tasks import digits

task = replace(digits.task, loss=lambda net, batch: digits.task.loss(net, batch)[0].mean())  # type: ignore[index]


def test_ways_are_let_in() -> None:
    manifest = Manifest(name="t", task=f"{__name__}:task", strategy="federated", steps=50, parts=8)
    scenario = Scenario(manifest=manifest, peers=3, for_s=0.0)
    world = build(scenario, torch_learners(manifest))
    run_to_end(world, scenario)
    noted = [note.event for host in world.hosts.values() for _, note in host.notes]
    assert "round" in noted
    assert "refused" not in noted
