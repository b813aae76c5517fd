"""A peer that submits several deltas in one round counts only once in the mean."""

from collections import Counter
from itertools import count
from typing import Any

import pytest
from msgspec.structs import replace

from p2ptrain.coordination.robust_mixing import RobustMixing
from p2ptrain.protocol.effects import Combine
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import PeerId
from p2ptrain.sim.conformance import SimSwarm, scenario
from p2ptrain.sim.host import Host
from p2ptrain.strategies.federated.protocol import Update
from p2ptrain.strategies.parameter_server.protocol import Grad, ShardBlob

pytestmark = pytest.mark.attack

PEERS = 5


def with_a_greedy_one(strategy: str) -> SimSwarm:
    """Return a swarm in which one peer always submits every blob that it has."""
    them = SimSwarm(scenario(strategy, peers=PEERS, steps=200))
    greedy, send, sequence = them.hosts[1], them.world.send, count(10**6)

    def send_more(source: Host, target: PeerId, frame: Verified[Any] | bytes) -> None:
        send(source, target, frame)
        if source is not greedy or not isinstance(frame, Verified):
            return
        for number, blob in enumerate(list(greedy.blobs)):
            match frame.message:
                case Update(blob=str()) as update:
                    more: Any = replace(update, blob=blob, number=update.number + 1 + number)
                case Grad(change=ShardBlob()) as grad:
                    more = replace(grad, change=ShardBlob(blob, 1))
                case _:
                    return
            send(source, target, replace(frame, sequence=next(sequence), message=more))

    them.world.send = send_more  # type: ignore[method-assign]
    return them


@pytest.mark.parametrize(
    ("strategy", "tag", "slot"), [("federated", "add", "mean"), ("parameter_server", "serve", "sum")]
)
def test_each_peer_counts_once_in_a_mean(
    strategy: str, tag: str, slot: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RobustMixing, "accepts", lambda self, peer, own, mixed: True)
    them, added, most = with_a_greedy_one(strategy), Counter[Any](), Counter[Any]()

    def look(host: Host, _: float) -> None:
        for effect in host.effects:
            if isinstance(effect, Combine) and (effect.tag, effect.out) == (tag, slot):
                begins = len(effect.terms) == 1
                key = host.number, effect.ranges
                added[key] = 1 if begins else added[key] + 1
                most[key] = max(most[key], added[key])

    them.world.observers.append(look)
    assert them.finish()
    assert 1 < max(most.values()) <= PEERS
