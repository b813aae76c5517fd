"""Sets up simulated swarms of `diloco`, with or without liars."""

from msgspec.structs import replace

from p2ptrain.protocol import effects
from p2ptrain.sim.conformance import SimSwarm, StrategyVariant, ended, scenario
from p2ptrain.sim.faults import Faults
from p2ptrain.strategies.diloco.messages import Record
from tests.sim.wide import WideLearner

LIKE, LINE, FRAGMENTS = 125_000_000, 2.5e6, 4


class Swarm(SimSwarm):
    """records: (time, record) in the order that leaders published them."""

    def __init__(self, peers=4, steps=200, *, like=LIKE, budget=0, faults=None, settings=None, **options):
        variant, blobs = StrategyVariant("diloco", {"fragments": FRAGMENTS} | (settings or {})), {}
        faults = Faults(upload=LINE, latency_s=0.025, **faults or {})
        described = scenario(
            variant, peers=peers, steps=steps, faults=faults, step_s=1.0, like=like, budget=budget, **options
        )
        super().__init__(described, lambda number: WideLearner(number, blobs))
        self.records = []
        self.world.observers.append(self._observe)

    def _observe(self, host, now):
        for effect in host.effects:
            sent = effect.message if isinstance(effect, effects.Send) else None
            is_new = isinstance(sent, Record) and sent.leader == host.peer
            if is_new and all(sent != known for _, known in self.records[-200:]):
                self.records.append((now, sent))

    def until(self, seconds):
        self.world.run(seconds)
        return self

    @property
    def leader(self):
        return self.world.hosts[self.records[-1][1].leader]

    @property
    def followers(self):
        return [host for host in self.hosts if host is not self.leader]

    def between(self, begin, end):
        return [record for at, record in self.records if begin <= at <= end]

    def cycle_s(self, begin, end):
        times = [at + record.wait_s for at, record in self.records if begin <= at <= end]
        return FRAGMENTS * (times[-1] - times[0]) / (len(times) - 1)

    def count(self, event):
        return sum(host.note_counts.get(event, 0) for host in self.honest)

    def agrees(self):
        """Return whether all end with the same local weights, which are the shared ones."""
        ended(self)
        hashes = {notes(host, "shared")[-1]["hash"] for host in self.honest}
        return len(hashes) == len({host.learner.own.tobytes() for host in self.honest}) == 1

    def charged(self):
        return {fields["peer"] for host in self.honest for fields in notes(host, "peer_charged")}


def notes(host, event):
    return [note.fields for _, note in host.notes if note.event == event]


def with_liars(liars, role, poison, them):
    for host in liars:
        host.lies, host.learner.poison, host.learner.lies_as = True, poison, role
    them.world.faults = replace(them.world.faults, role=role)  # quietly
    return them
