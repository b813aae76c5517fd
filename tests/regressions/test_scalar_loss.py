"""A task with a scalar loss has no standard error. That must not make `federated` reject every delta."""

from dataclasses import replace

from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.scenario import Scenario, build, run_to_end
from p2ptrain.tasks import digits

task = replace(digits.task, loss=lambda net, batch: digits.task.loss(net, batch)[0].mean())


def test_deltas_are_accepted_with_a_scalar_loss() -> None:
    manifest = Manifest(name="t", task=f"{__name__}:task", strategy="federated", steps=50, parts=8)
    scenario = Scenario(manifest=manifest, peers=3, for_s=0.0)
    world = build(scenario)
    run_to_end(world, scenario)
    noted = [note.event for host in world.hosts.values() for _, note in host.notes]
    assert "round" in noted
    assert "refused" not in noted
