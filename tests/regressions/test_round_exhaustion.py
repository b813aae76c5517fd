"""A message with the highest possible round number must not stop the rounds."""

from collections.abc import Callable
from typing import Any

import pytest

from p2ptrain.coordination import leader_election
from p2ptrain.protocol.effects import Send
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import BlobId
from p2ptrain.sim.conformance import SimSwarm, StrategyVariant, scenario
from p2ptrain.sim.host import Host
from p2ptrain.strategies.layerwise import protocol as layerwise
from p2ptrain.strategies.pipeline.protocol import Ready, Round
from p2ptrain.strategies.pipeline.stage_assignment import Pipeline, PipelineMember
from tests.strategy_helpers import Observed

pytestmark = pytest.mark.attack

LAST = 2**53


def ready(term: int, _: BlobId, __: SimSwarm) -> Message:
    return Ready(term, LAST)


def plan(term: int, blob: BlobId, them: SimSwarm) -> Message:
    places = tuple(PipelineMember(host.peer, at, at + 1) for at, host in enumerate(them.hosts))
    return Round(term, LAST, blob, 64, (Pipeline(10, places),))


def jobs(term: int, blob: BlobId, them: SimSwarm) -> Message:
    return layerwise.Round(
        term, LAST, blob, 64, 1.0, tuple(layerwise.Job(one.peer, (0, 1), 10) for one in them.hosts)
    )


def idle(term: int, _: BlobId, __: SimSwarm) -> Message:
    return layerwise.Ready(term, LAST, 10)


@pytest.mark.parametrize(
    ("strategy", "forge"), [("pipeline", ready), ("pipeline", plan), ("layerwise", idle), ("layerwise", jobs)]
)
def test_rounds_cannot_be_used_up(strategy: str, forge: Callable[[int, BlobId, SimSwarm], Message]) -> None:
    them = SimSwarm(scenario(strategy, peers=4, steps=200))
    them.world.run(20.0)
    mallory, latest = them.hosts[1], 0
    blob = next(reversed(mallory.blobs))

    def look(host: Host, _: float) -> None:
        nonlocal latest
        said = [effect.message for effect in host.effects if isinstance(effect, Send)]
        latest = max([latest, *(getattr(message, "round", 0) for message in said)])

    them.world.observers.append(look)
    for term in range(3):
        for host in them.hosts:
            if host is not mallory:
                forged: Verified[Any] = Verified(
                    mallory.peer, mallory.boot, 10**6 + term, forge(term, blob, them), b""
                )
                host.on_frame(mallory.peer, forged)
    assert them.finish()
    assert latest < LAST, "a higher number would not be valid"


@pytest.mark.parametrize("strategy", ["pipeline", "layerwise"])
def test_a_newcomer_catches_up_with_round_numbers_beyond_the_limit(
    strategy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_election, "ROUNDS_AHEAD_MAX", 3)
    them = Observed(scenario(StrategyVariant(strategy, {"round_steps": 10}), peers=5, steps=600))
    them.world.run(0.0)
    late = them.hosts[-1]
    late.crash()
    them.world.run(60.0)
    missed = them.sent(layerwise.Round, Round)[-1].message.round
    assert missed > 9
    late.start()
    them.world.run(120.0)
    assert (
        max(
            one.message.round
            for one in them.sent(Ready, Round, layerwise.Ready, layerwise.Round)
            if one.host is late
        )
        > missed
    )
