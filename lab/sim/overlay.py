"""Large swarms of real nodes that know all members and have connections to few."""

from collections.abc import Iterable
from statistics import fmean

from lab.sim.connections import ConnectedWorld
from lab.sim.no_config import NoConfig
from p2ptrain.coordination.contract import Context, Event, Rules
from p2ptrain.membership import membership
from p2ptrain.membership.directory import Directory, Members
from p2ptrain.membership.neighbours import DIALLED, NeighbourSelection
from p2ptrain.membership.report_gossip import ReportGossipConfig
from p2ptrain.node.node import NodeSetup
from p2ptrain.protocol.effects import Effect
from p2ptrain.protocol.inputs import Input, TimerFired, TrainerReady
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Contact, Graft, Have, Push
from p2ptrain.protocol.signed_envelope import MessageCodec, Sealer, Verified
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.sim.faults import Faults, Poison
from p2ptrain.sim.host import CERTIFICATE, SWARM, Host, SimSigner, peer_number
from p2ptrain.sim.trainer import Learner

LATENCY_S = 0.04

SETTLE_S: Seconds = 10.0
"""Time for the links to form, including retries after refusals."""

SPREAD_S: Seconds = 4.0
"""Anything later arrives by anti-entropy rather than broadcast."""

REPAIRED_S: Seconds = 45.0
"""Time for every member to run anti-entropy, even one without links."""

NOTICED_S: Seconds = 4.5
"""Too short for a death to be detected, so no link is replaced."""


class Idle:
    """A strategy that does nothing."""

    def start(self, ctx: Context, ready: TrainerReady) -> list[Effect]:
        return []

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        return []

    def memory(self) -> bytes:
        return b""

    def activity(self) -> str:
        return "idle"


class Nothing:
    """A learner that has nothing to learn."""

    poison: Poison | None = None

    def ready(self) -> TrainerReady:
        return TrainerReady(0, 0, 1, 1)

    def accept(self, blob: BlobId, source: Learner) -> str:
        return ""

    def perform(self, effect: Effect) -> Input | None:
        return None

    def score(self) -> tuple[float, float | None]:
        return 0.0, None


RULES = Rules("idle", NoConfig, (), lambda _: Idle())
QUIET = ReportGossipConfig(period_s=1e9)
"""Turns report gossip off."""


def address(number: int) -> str:
    return f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}:7070"


class Overlay:
    """A swarm whose members all know each other's contacts."""

    def __init__(self, peers: int, seed: int) -> None:
        manifest = Manifest(name="t", task="toy", strategy="idle")
        contacts = [Contact(CERTIFICATE, (address(number),)) for number in range(peers)]
        setups = [
            NodeSetup(peer_number(n), manifest, RULES, NoConfig(), seed * 1_000_003 + n, contact, QUIET)
            for n, contact in enumerate(contacts)
        ]
        self.world = ConnectedWorld(setups, Faults(latency_s=LATENCY_S), seed, lambda _: Nothing())
        self.hosts = list(self.world.hosts.values())
        self.renewed: dict[PeerId, None] = {}
        self.directory = Directory()
        for setup, contact in zip(setups, contacts, strict=True):
            self.directory.learn(first_contact(setup.me, contact), 0.0)
        members = Members((setup.me for setup in setups), self.directory)
        for host in self.hosts:
            host._members = members

    def pass_time(self, seconds: Seconds) -> None:
        self.world.run(self.world.now + seconds)

    @property
    def living(self) -> list[Host]:
        return [host for host in self.hosts if host.alive]

    def broadcast(self, host: Host, wait_s: Seconds = SPREAD_S) -> tuple[float, float, float]:
        """Renew a contact. Return the fraction of live hosts reached, and pushes and ids per host."""
        self.world.frames.clear()
        self.renewed[host.peer] = None
        host.feed(TimerFired(membership.RENEW_TIMER))
        self.pass_time(wait_s)
        frames, living = self.world.frames, self.living
        share = fmean(self.knows(other, host) for other in living)
        names = frames.get(Have, 0) + frames.get(Graft, 0)
        return share, frames.get(Push, 0) / len(living), names / len(living)

    def knows(self, host: Host, author: Host) -> bool:
        """Return whether a host has the newest contact of another."""
        record, own = directory_of(host).get(author.peer), directory_of(author).get(author.peer)
        return record is not None and own is not None and record.name == own.name

    def missed(self) -> int:
        """Count the live hosts that lack a renewed contact."""
        renewed = [host for host in self.hosts if host.peer in self.renewed]
        return sum(not all(self.knows(other, host) for host in renewed) for other in self.living)

    def kill(self, share: float) -> None:
        for host in self.world.rng.sample(self.living, round(share * len(self.living))):
            host.crash()


def first_contact(peer: PeerId, contact: Contact) -> Verified[Contact]:
    """Return the contact that a host signs on its first boot."""
    return Sealer(SimSigner(peer), SWARM, MessageCodec(), 1).seal(contact)  # type: ignore[return-value]


def directory_of(host: Host) -> Directory:
    return host.node._membership._directory


def links_of(host: Host) -> NeighbourSelection:
    return host.node._membership._links


def in_degrees(hosts: Iterable[Host]) -> list[int]:
    return [len(links_of(host)._accepted) for host in hosts]


def random_sd(peers: int) -> float:
    """Return the standard deviation of the in-degree if each member dials `DIALLED` random peers."""
    return (DIALLED * (1 - DIALLED / (peers - 1))) ** 0.5
