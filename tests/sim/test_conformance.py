"""Runs the conformance requirements on every strategy in `strategies/`."""

import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from random import Random

import numpy as np
import pytest

from p2ptrain.coordination.error_feedback import ErrorFeedback
from p2ptrain.node.strategies import load, names
from p2ptrain.protocol import inputs
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.sim.conformance import (
    REQUIREMENTS,
    NotMetError,
    Requirement,
    SimSwarm,
    compresses,
    scenario,
    survives_deaths,
)
from p2ptrain.sim.scenario import alone_score
from p2ptrain.trainer.diloco import means, rule
from tests.anything import edge_message
from tests.helpers import first_of
from tests.sim import forked_deaths

every_strategy = pytest.mark.parametrize("strategy", names())

MARKS = {"survives liars": pytest.mark.byzantine, "survives calm": pytest.mark.thorough}
"""The calm runs are among those of "learns more together than alone"."""


@every_strategy
@pytest.mark.parametrize(
    "requirement",
    [
        pytest.param(one, marks=MARKS.get(one.name, ()), id=one.name)
        for one in REQUIREMENTS
        if one.try_ is not survives_deaths
    ],
)
def test_requirement(strategy: str, requirement: Requirement) -> None:
    requirement.try_(strategy)


@every_strategy
@pytest.mark.parametrize("reports_apart", first_of([4, 1], 1))
def test_any_peer_may_die_after_any_message(strategy: str, reports_apart: int, monkeypatch) -> None:
    if strategy == "diloco" and sys.platform == "linux":  # it sends far more messages than the others
        subprocess.run(
            [sys.executable, "-Werror", forked_deaths.__file__, strategy, str(reports_apart)], check=True
        )
        return
    # The runs are alike until the death, so these pure functions mostly repeat themselves.
    mean_of, exact = cache(means.mean_of), rule.encode
    encode = cache(lambda data: exact(np.frombuffer(data, np.float32)))
    monkeypatch.setattr(rule, "encode", lambda values: encode(values.tobytes()))
    monkeypatch.setattr(means, "mean_of", lambda parts, *rest: mean_of(tuple(parts), *rest))
    works_by_reports = strategy in ("polytope", "restart")
    survives_deaths(strategy, 1 if works_by_reports else reports_apart)


# -- joining -----------------------------------------------------------------------------------------


@every_strategy
def test_a_late_peer_joins_through_one_introducer(strategy: str) -> None:
    described = scenario(strategy, introduce=True)
    swarm = SimSwarm(described)
    late = swarm.hosts[-1]
    swarm.world.run(0.0)
    late.crash()
    swarm.world.after(40.0, late.start)
    swarm.world.run(35.0)
    assert all(len(host.node.members) >= described.peers - 1 for host in swarm.hosts[:-1])
    swarm.world.run(45.0)
    assert all(len(host.node.members) == described.peers for host in swarm.hosts)
    assert swarm.finish()
    assert late.learner.score()[0] < alone_score(described, late)[0]


@every_strategy
def test_a_newcomer_retries_while_the_introducer_is_down(strategy: str) -> None:
    swarm = SimSwarm(scenario(strategy, introduce=True))
    introducer, late = swarm.hosts[0], swarm.hosts[-1]
    swarm.world.run(0.0)
    late.crash()
    swarm.world.run(20.0)
    introducer.crash()
    late.start()
    swarm.world.run(40.0)
    introducer.start()
    swarm.world.run(60.0)
    assert len(late.node.members) == len(swarm.hosts)


# -- foreign messages --------------------------------------------------------------------------------


FIELDS = {
    "path": (1,),
    "entries": (),
    "has_ended": False,
    "counted": 0,
    "number": 1,
    "blob": "0" * 64,
    "size_bytes": 64,
    "turn": 0,
    "is_fragment": False,
    "origin": bytes(32),
    "hop": 0,
    "count": 1,
    "mean": "0" * 64,
    "met": (),
    "shard": 0,
    "shards": (0,),
    "servers": (bytes(32),),
    "version": 0,
    "known": None,
    "change": None,
    "numbers": None,
    "left": 50,
    "seconds": 1.0,
    "newest": None,
    "term": 0,
    "round": 1,
    "base": "0" * 64,
    "lines": (),
    "jobs": (),
    "result": None,
    "step": 0,
    "base_bytes": 64,
    "taken": 0,
    "pace": 0.0,
    "piece": "0" * 64,
    "piece_bytes": 64,
    "room": 0,
    "loss": 0.0,
    "holder": bytes(32),
    "mass": 0.5,
    "age": 0,
    "final": False,
    "asked": True,
    "last": False,
    "got": 0,
    "deadline_s": 0.0,
    "wait_s": 0.0,
    "control": None,
    "control_bytes": 64,
    "steps": 50,
    "samples": 1600,
    "train_loss": 0.0,
    "outcome": 0,
    "silent": None,
    "shown": None,
    "avoids": (),
    "name": "0" * 32,
    "members": (),
    "part": 0,
    "matched": False,
    "names": None,
    "names_bytes": 64,
    "yours": None,
    "yours_bytes": 64,
    "given": None,
    "given_bytes": 64,
    "heard": 0,
    "forwarder": None,
    "followers": (),
}


class Foreign(Message, frozen=True):
    """A message of another strategy."""

    number: int = 0


def foreign_messages() -> Iterator[type[Message]]:
    yield Foreign
    for name in names():
        yield from load(name).messages


@every_strategy
def test_messages_of_other_strategies_are_ignored(strategy: str) -> None:
    """The codec would drop them first; this is a second line of defence."""
    swarm = SimSwarm(scenario(strategy, peers=3))
    swarm.world.run(10.0)
    host, other = swarm.hosts[0], swarm.hosts[1].peer
    for kind in foreign_messages():
        if kind not in load(strategy).messages:
            if kind in load("diloco").messages:
                message = edge_message(kind, Random(1), [other])
            else:
                message = kind(**{name: FIELDS[name] for name in kind.__struct_fields__})
            event = inputs.Received(other, Verified(other, 9, 10**6, message, b""))
            assert host.node.handle(swarm.world.now, event) == []


def test_error_feedback_that_never_subtracts_what_was_sent_is_found(monkeypatch):
    right = ErrorFeedback.on_published
    monkeypatch.setattr(ErrorFeedback, "on_published", lambda *given: right(*given)[:0])
    with pytest.raises(NotMetError, match="with compression"):
        compresses("federated")
