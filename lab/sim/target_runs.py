"""Simulated runs that stop at a target loss."""

from p2ptrain.membership.report_gossip import ReportGossipConfig
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import Seconds
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario

TARGET = 0.45
"""About ten seconds of search away."""

STORM = Faults(loss=0.3, churn=0.3, liars=3 / 16)

PERIOD_S = ReportGossipConfig().period_s


class Race:
    """A swarm of 16 with a target, run until everyone alive has stopped."""

    def __init__(self, seed: int, faults: Faults) -> None:
        manifest = Manifest(name="t", task="toy", strategy="restart", steps=20_000, target_loss=TARGET)
        self.swarm = SimSwarm(Scenario(manifest=manifest, peers=16, faults=faults, seed=seed, alone=False))
        self.first_hit: Seconds | None = None
        self.swarm.world.observers.append(self._look)
        self.stopped = self.swarm.world.run_until(self.swarm.has_finished, 2_000.0, every=0.2)

    def _look(self, host: Host, now: Seconds) -> None:
        if not host.lies and self.first_hit is None and host.node.state is State.FINISHED:
            self.first_hit = now

    def holds_target(self) -> bool:
        """Return whether all peers ended with good enough weights."""
        return all(host.learner.score()[0] <= 1.1 * TARGET for host in self.swarm.honest)

    def downloads(self) -> int:
        """Return the most downloads by any honest peer."""
        return max(host.downloads for host in self.swarm.honest)

    def periods(self) -> float:
        """Return the time from the first one's stop to the last one's."""
        assert self.first_hit is not None
        return (self.swarm.world.now - self.first_hit) / PERIOD_S
