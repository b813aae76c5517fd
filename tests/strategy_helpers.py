"""Tools for observing strategies from outside: through their messages, events and weights."""

from collections.abc import Iterable, Iterator
from random import Random
from typing import Any, NamedTuple

from p2ptrain.coordination.contract import Context
from p2ptrain.membership.blob_index import BlobIndex
from p2ptrain.membership.directory import Members
from p2ptrain.membership.membership import Membership
from p2ptrain.membership.report_store import ReportStore
from p2ptrain.membership.reputation import Reputation
from p2ptrain.protocol.effects import Send
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import OWN, BlobId, PeerId, Ref, Seconds
from p2ptrain.sim.conformance import SimSwarm, ended
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario
from tests.helpers import peer


class FakeContext(Context):
    """A context whose `living` partners, `liars` and `evicted` blobs a test sets directly."""

    def __init__(self, me: int, others: Iterable[int] = (), now: Seconds = 0.0) -> None:
        self.living = {peer(number) for number in others} - {peer(me)}
        self.liars: set[PeerId] = set()
        self.evicted: set[BlobId] = set()
        manifest, rng, reputation = Manifest(name="t", task="toy", seed=3), Random(1), Reputation()
        membership = Membership(peer(me), rng, reputation, Members(sorted(self.living)))
        super().__init__(peer(me), manifest, rng, ReportStore(), membership, reputation, BlobIndex())
        self.now = now

    def partners(self) -> list[PeerId]:
        return sorted(self.living)

    def is_partner(self, peer: PeerId) -> bool:
        return peer in self.living

    def trusts(self, peer: PeerId) -> bool:
        return peer not in self.liars

    def holds(self, blob: BlobId) -> bool:
        return blob not in self.evicted


class Sent(NamedTuple):
    at: Seconds
    host: Host
    to: PeerId
    message: Any


class Observed(SimSwarm):
    """A simulated swarm that records its messages."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._sent: list[Sent] = []
        self.world.observers.append(self._record)

    def _record(self, host: Host, now: Seconds) -> None:
        for effect in host.effects:
            if type(effect) is Send:
                self._sent.append(Sent(now, host, effect.to, effect.message))

    def sent(self, *kinds: type) -> list[Sent]:
        return [one for one in self._sent if isinstance(one.message, kinds)]


def deaths(described: Scenario, numbers: Iterable[int], every: int, late_s: Seconds) -> Iterator[SimSwarm]:
    """Kill each of these peers after every n-th message. Yield the swarms, which must finish in time."""
    usual = ended(SimSwarm(described))
    for number in numbers:
        for messages in range(1 + number, usual.hosts[number].messages_sent, every):
            swarm, what = SimSwarm(described), f"peer {number} died after {messages} messages"
            swarm.die(swarm.hosts[number], messages)
            assert ended(swarm, what).world.now < usual.world.now + late_s, what
            yield swarm


def measured(tag: str, *losses: float) -> Evaluated:
    """Return an evaluation without noise."""
    zeros = (0.0,) * len(losses)
    return Evaluated(tag, losses, zeros, zeros, zeros, 500)


def vector(learner: Any, ref: Ref = OWN) -> Any:
    """Return the values of a learner's weights, slot or blob."""
    return learner.contribution(ref, ())


def activity(host: Host) -> str:
    return host.node.view(host.world.now, with_peers=False).activity


def events(swarm: SimSwarm, event: str) -> list[dict[str, Any]]:
    """Return the fields of all such events, oldest first."""
    found = [(at, note.fields) for host in swarm.hosts for at, note in host.notes if note.event == event]
    return [fields for _, fields in sorted(found, key=lambda one: one[0])]


def event_count(swarm: SimSwarm, event: str) -> int:
    return sum(host.note_counts.get(event, 0) for host in swarm.hosts)


def partition(swarm: SimSwarm, hosts: Iterable[Host]) -> None:
    """Cut these hosts off from the rest. With none, heal the partition."""
    swarm.world.cut_off(host.peer for host in hosts)
