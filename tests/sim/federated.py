"""Helpers for simulated `federated` swarms."""

from collections.abc import Iterator
from statistics import fmean
from typing import Any

from p2ptrain.protocol.effects import Combine, Send, Train
from p2ptrain.sim.conformance import (
    ALL,
    FAULT_PROFILES,
    SimSwarm,
    StrategyVariant,
    ended,
    scenario,
    solo_loss,
)
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.toy import Vector
from p2ptrain.strategies.federated.protocol import Known, Task
from tests.strategy_helpers import Observed, events, vector

STEPS, STEP_S = 300, 0.1


def swarm(
    peers: int = 6, seed: int = 1, faults: Faults | None = None, steps: int = STEPS, **config: Any
) -> Observed:
    faults, variant = faults or Faults(latency_s=0.05), StrategyVariant("federated", config)
    introduce = config.pop("introduce", False)
    described = scenario(
        variant, peers=peers, steps=steps, seed=seed, faults=faults, step_s=STEP_S, introduce=introduce
    )
    return Observed(described)


def survives_all_faults(variant: StrategyVariant) -> None:
    """Like the conformance requirements with all faults at once, but on two seeds."""
    seeds, faults = (0, 1), FAULT_PROFILES[ALL]
    swarms = [ended(SimSwarm(scenario(variant, seed=seed, faults=faults))) for seed in seeds]
    losses = [loss for them in swarms for loss in them.losses()]
    assert fmean(losses) < fmean(solo_loss(variant, seed) for seed in seeds)
    assert [max(host.learner.step for host in them.honest) for them in swarms] == [STEPS] * len(seeds)


class Heard:
    """Records the rounds from now on.

    deltas: the blobs added to each round's mean.
    trained: how often each peer trained in each round.
    known: the (sender, recipient) pairs of `Known` messages with weights.
    """

    def __init__(self, them: SimSwarm) -> None:
        self.tasks: dict[int, Task] = {}
        self.asked: dict[int, dict[bytes, None]] = {}
        self.deltas: dict[int, list[str]] = {}
        self.trained: dict[tuple[int, int], int] = {}
        self.known: dict[tuple[bytes, bytes], None] = {}
        them.world.observers.append(self._look)

    def _look(self, host: Host, _: float) -> None:
        for effect in host.effects:
            match effect:
                case Send(to=to, message=Task() as task):
                    self.tasks[task.round] = task
                    if task.asked:
                        self.asked.setdefault(task.round, {})[to] = None
                case Send(to=to, message=Known(blob=str())):
                    self.known[host.peer, to] = None
                case Combine(tag="add", terms=(*_, (_, delta))):
                    self.deltas.setdefault(max(self.tasks), []).append(delta)
                case Train(round=number):
                    self.trained[number, host.number] = self.trained.get((number, host.number), 0) + 1


def holder(them: Observed) -> Host:
    """Return the current coordinator."""
    return them.sent(Task)[-1].host


def holder_of(them: SimSwarm) -> Host:
    """Return the host that will coordinate first."""
    trial = swarm(len(them.hosts))
    trial.world.run(1.0)
    return them.hosts[holder(trial).number]


def rounds(them: SimSwarm) -> list[dict[str, Any]]:
    return events(them, "round")


def weights(them: SimSwarm) -> Iterator[Vector]:
    return (vector(host.learner) for host in them.honest)


def bystander(them: SimSwarm) -> Host:
    """Return a host that does not coordinate."""
    return next(host for host in them.hosts if host is not holder(them))
