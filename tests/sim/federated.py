"""Simulated swarms that average in rounds, and what is said and done in them."""

from collections.abc import Iterator
from typing import Any

from p2ptrain.protocol.effects import Combine, Send, Train
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario
from p2ptrain.sim.toy import Vector
from p2ptrain.strategies.federated.messages import Known, Task

STEPS, STEP_S = 300, 0.1


def swarm(
    peers: int = 6,
    seed: int = 1,
    faults: Faults | None = None,
    steps: int = STEPS,
    introduce: bool = False,
    **config: Any,
) -> SimSwarm:
    manifest = Manifest(name="t", task="toy", strategy="federated", steps=steps, strategy_config=config)
    weather = faults or Faults(latency_s=0.05)
    return SimSwarm(
        Scenario(
            manifest=manifest,
            peers=peers,
            faults=weather,
            for_s=0.0,
            step_s=STEP_S,
            seed=seed,
            introduce=introduce,
        )
    )


class Heard:
    """What is said and done, from now on.

    ways: added to the mean of a round.
    trained: so often a peer trained in a round.
    known: who told whom of other global weights.
    """

    def __init__(self, them: SimSwarm) -> None:
        self.tasks: dict[int, Task] = {}
        self.asked: dict[int, dict[bytes, None]] = {}
        self.ways: dict[int, list[str]] = {}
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
                case Combine(tag="add", terms=(*_, (_, way))):
                    self.ways.setdefault(max(self.tasks), []).append(way)
                case Train(round=number):
                    self.trained[number, host.number] = self.trained.get((number, host.number), 0) + 1


def blobs(them: SimSwarm) -> dict[str, Vector]:
    return dict(them.hosts[0].learner._blobs)  # type: ignore[attr-defined]


def holder(them: SimSwarm) -> Host:
    """Who coordinates now, as all see it."""
    (found,) = {host.node._strategy._lease.holder for host in them.honest}  # type: ignore[union-attr]
    return next(host for host in them.hosts if host.peer == found)


def holder_of(them: SimSwarm) -> Host:
    """Who will coordinate first."""
    trial = swarm(len(them.hosts))
    trial.world.run(1.0)
    return them.hosts[holder(trial).number]


def rounds(them: SimSwarm) -> list[dict[str, Any]]:
    notes = [(when, note.fields) for host in them.hosts for when, note in host.notes if note.event == "round"]
    return [fields for _, fields in sorted(notes, key=lambda one: one[0])]


def notes(them: SimSwarm, event: str) -> int:
    return sum(host.note_counts.get(event, 0) for host in them.hosts)


def weights(them: SimSwarm) -> Iterator[Vector]:
    return (host.learner._own for host in them.honest)  # type: ignore[attr-defined]


def bystander(them: SimSwarm) -> Host:
    """Return somebody who does not coordinate."""
    return next(host for host in them.hosts if host is not holder(them))
