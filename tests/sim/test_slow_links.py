"""Transfers of 80 s at 2 Mbit/s, and steps of 20 s or more."""

import pytest
from msgspec.structs import replace

from p2ptrain.protocol.effects import Effect, Note
from p2ptrain.protocol.inputs import Input, Published, TrainerReady
from p2ptrain.sim.conformance import SimSwarm, StrategyVariant, scenario
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.toy import SIZE, ToyBlobs, ToyLearner

PEERS = 6
UPLOAD = 2.5e5
NUMBER_BYTES = 20_000_000 // SIZE


class HeavyLearner(ToyLearner):
    """Reports its weights as 20 MB."""

    def ready(self) -> TrainerReady:
        return replace(super().ready(), blob_bytes=SIZE * NUMBER_BYTES)

    def perform(self, effect: Effect) -> Input | None:
        answer = super().perform(effect)
        if isinstance(answer, Published):
            return replace(answer, size_bytes=answer.size_bytes // 8 * NUMBER_BYTES)
        return answer


def swarm(strategy: str, steps: int = 200, upload: float = UPLOAD, **settings: str) -> SimSwarm:
    blobs: ToyBlobs = {}
    described = scenario(
        StrategyVariant(strategy, settings),
        peers=PEERS,
        steps=steps,
        step_s=1.0,
        faults=Faults(upload=upload),
    )
    them = SimSwarm(described, lambda number: HeavyLearner(0, number, blobs))
    them.world.run_until(them.world.has_finished, 6.0 * steps, every=10.0)
    return them


def notes(them: SimSwarm, event: str) -> list[Note]:
    return [note for host in them.hosts for _, note in host.notes if note.event == event]


def test_gossip_waits_for_slow_downloads() -> None:
    them = swarm("gossip")
    assert len(notes(them, "averaged")) >= 30


def test_a_version_includes_all_deltas_and_servers_stay() -> None:
    them = swarm("parameter_server")
    assert len(notes(them, "named")) == 1
    changes = [note.fields["changes"] for note in notes(them, "applied")]
    assert changes == [PEERS] * len(changes) != []


def test_a_pipeline_waits_for_stages_that_are_still_downloading() -> None:
    them = swarm("pipeline", upload=(PEERS - 1) * UPLOAD)  # all share the coordinator's line for 80 s
    assert len(notes(them, "line_ended")) <= 1
    assert [host.node.view(them.world.now).step for host in them.hosts] == [200] * PEERS


@pytest.mark.parametrize(
    ("strategy", "good", "bad"),
    [("gossip", "averaged", "exchange_failed"), ("parameter_server", "applied", "renewed")],
)
def test_slow_computers_of_different_speeds_work_together(strategy: str, good: str, bad: str) -> None:
    """A trainer replies only between steps, so timeouts must allow for a whole step."""
    them = SimSwarm(scenario(strategy, peers=4, steps=200, step_s=20.0))
    for number, host in enumerate(them.hosts):
        host.step_s = 20.0 + 8 * number
    them.world.run_until(them.world.has_finished, 20_000.0, every=100.0)
    assert len(notes(them, good)) >= 10
    assert len(notes(them, bad)) <= 2
