"""One message that named the last round there can be: no later one followed, and nobody trained any more."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from p2ptrain.protocol.effects import Send
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import BlobId
from p2ptrain.sim.conformance import SimSwarm, scenario
from p2ptrain.sim.host import Host
from p2ptrain.strategies.layerwise.messages import Assign
from p2ptrain.strategies.pipeline.coordinator import Ready, Round
from p2ptrain.strategies.pipeline.stage_assignment import Pipeline, PipelineMember
from p2ptrain.strategy.leader_election import ROUNDS_AHEAD_MAX

pytestmark = pytest.mark.attack

LAST = 2**53


def ready(term: int, _: BlobId, __: SimSwarm) -> Message:
    return Ready(term, LAST)


def plan(term: int, blob: BlobId, them: SimSwarm) -> Message:
    places = tuple(PipelineMember(host.peer, at, at + 1) for at, host in enumerate(them.hosts))
    return Round(term, LAST, blob, 64, (Pipeline(10, places),))


def assign(term: int, blob: BlobId, _: SimSwarm) -> Message:
    return Assign(term, LAST, blob, 64, 1.0, 0, 1, 10)


@pytest.mark.parametrize(
    ("strategy", "word"), [("pipeline", ready), ("pipeline", plan), ("layerwise", assign)]
)
def test_rounds_cannot_be_used_up(strategy: str, word: Callable[[int, BlobId, SimSwarm], Message]) -> None:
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
                word_: Verified[Any] = Verified(
                    mallory.peer, mallory.boot, 10**6 + term, word(term, blob, them), b""
                )
                host.on_frame(mallory.peer, word_)
    assert them.finish()
    assert latest < LAST, "whoever says a higher number is refused by everybody"


FAR = 3 * ROUNDS_AHEAD_MAX


def drive_plan(them: Any) -> None:
    them._post.plan = replace(them._post.plan, round=FAR)


def drive_weights(them: Any) -> None:
    for knows in filter(None, (them._worker, them._coordinator.rounds)):
        knows.newest = replace(knows.newest, number=FAR)
    them._worker.number = FAR


@pytest.mark.parametrize(
    ("strategy", "drive", "number"),
    [
        ("pipeline", drive_plan, lambda them: them._post.plan.round),
        ("layerwise", drive_weights, lambda them: them._worker.number),
    ],
    ids=["pipeline", "layerwise"],
)
def test_who_comes_after_such_words_is_not_left_out(
    strategy: str, drive: Callable[[Any], None], number: Callable[[Any], int]
) -> None:
    """What was too far ahead for a newcomer was ignored for ever."""
    them = SimSwarm(scenario(strategy, peers=5, steps=600))
    them.world.run(0.0)
    *others, late = them.hosts
    late.crash()
    them.world.run(20.0)
    for host in others:
        drive(host.node._strategy)
    late.start()
    them.world.run(80.0)
    assert number(late.node._strategy) >= FAR
