"""Simulated computers that are switched on and off, paused and put to sleep, and their connections."""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from lab.days.schedules import Visit
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Pull
from p2ptrain.protocol.types import PeerId
from p2ptrain.sim.host import Host
from p2ptrain.sim.transfers import HEARTBEAT_S
from p2ptrain.sim.world import World

LOAD_S = 10.0
"""A trainer's start."""


class Computer(Host):
    """Does what the daemon does around a node.

    settings: the inputs that each start begins with.
    shown: the steps that `status` showed when the member last left.
    """

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)
        self.settings: list[inputs.Input] = []
        self.connected: dict[PeerId, None] = {}
        self.shown = self.bytes_received = 0
        self._is_leaving = self.is_in_visit = False
        self._frozen: list[Callable[[], None]] | None = None

    def start(self) -> None:
        for other in self.world.hosts.values():  # as if a link worked at any hour
            if other.boot and other is not self:
                self._contacts[other.peer] = other.opener.open_statement(other.node.own_contact)
        self.setup = replace(self.setup, seed=self.setup.seed + 1)
        super().start()
        for event in self.settings:
            self.feed(event)

    def answer(self, delay: float, event: inputs.Input) -> None:
        super().answer(delay + LOAD_S * isinstance(event, inputs.TrainerReady), event)

    def disk(self) -> object:
        return self.learner.disk(), dict(self.blobs), self.catalogue

    def restore(self, disk: object) -> None:
        """Put a backup in place of all that is stored. A computer that was on starts again."""
        was_on = self.alive and not self.is_asleep
        if self.alive:
            self.crash()
        self._frozen = None
        self.world.on_sleep()
        saved, blobs, self.catalogue = disk
        self.blobs = dict(blobs)
        self.learner.restore(saved)
        if was_on and (self.is_in_visit or self.number == len(self.world.hosts) - 1):
            self.start()

    def arrive(self, visit: Visit) -> None:
        if self._is_leaving:
            return self.world.after(1.0, self.arrive, visit)
        self.learner.visit = visit
        self.is_in_visit = True
        self.world.after(max(0.0, visit.end - self.world.now), self.leave, visit)
        if not self.alive:
            self.start()
        elif self.node.state is State.FINISHED:
            visit.left = visit.begin
        if self._frozen is not None:
            self._wake_up()
        elif self.node.state is State.PAUSED:
            self.lose_trainer("unloaded to free its memory", 0.0)
            self.feed(inputs.Resumed())

    def leave(self, visit: Visit) -> None:
        self.is_in_visit = False
        if visit.ending == "stop":
            self.feed(inputs.Leaving())
        elif visit.ending == "pause":
            self.feed(inputs.Paused("outside its hours"))
        self._go_once_handed_over(visit)

    def _go_once_handed_over(self, visit: Visit) -> None:
        """The wait counts as donated."""
        view = self.node.view(self.world.now, with_peers=False)
        self._is_leaving = view.is_handing_over and self.alive
        if self._is_leaving:
            return self.world.after(1.0, self._go_once_handed_over, visit)
        self.shown = view.swarm_step
        visit.left = self.world.now if visit.left is None else visit.left
        if visit.ending in ("stop", "cut"):
            self.crash()
        elif visit.ending == "sleep":
            self._frozen = []
            self.world.on_sleep()
        return None

    @property
    def is_asleep(self) -> bool:
        return self._frozen is not None

    def _wake_up(self) -> None:
        due = self._frozen
        self._frozen = None
        self.world.on_sleep()
        for act in due:
            act()

    def feed(self, event: inputs.Input) -> None:
        if self._frozen is None:
            super().feed(event)
        else:
            self._frozen.append(partial(self.feed, event))

    def _on_wake(self, boot: int, job: int) -> None:
        if self._frozen is None:
            super()._on_wake(boot, job)
        else:
            self._frozen.append(partial(self._on_wake, boot, job))


class Internet(World):
    """Has connections, so that peers notice a computer that is gone. Nothing starts by itself."""

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments, introduce=True)
        self._events.clear()
        self.handlers[Pull] = self._on_pull
        self._offline: list[PeerId] = []
        self._apart: list[PeerId] = []
        self._passes_messages = False
        self.introducer = self.budgeted = None
        for peer, one in self.hosts.items():
            self.hosts[peer] = Computer(self, one.number, one.setup, one._members, one.learner, one.step_s)

    def connect(self, host: Computer, peer: PeerId) -> None:
        if peer in host.connected:
            return
        if self.reaches(host.peer, peer):
            host.connected[peer] = self.hosts[peer].connected[host.peer] = None
        super().connect(host, peer)

    def send(self, source: Computer, target: PeerId, frame: object) -> None:
        if self.reaches(source.peer, target):
            self.connect(source, target)
        before = source.bytes_sent
        super().send(source, target, frame)
        self.hosts[target].bytes_received += source.bytes_sent - before

    def _on_pull(self, host: Computer, effect: Pull) -> None:
        """A download counts in full, even if it fails."""
        host.bytes_received += effect.size_bytes * (effect.blob not in host.learner.pieces)
        self.transfers.start(host, effect)

    def hang_up(self, host: Computer, peer: PeerId, after_s: float = 0.0) -> None:
        if peer in host.connected:
            for one, other in ((host, peer), (self.hosts[peer], host.peer)):
                del one.connected[other]
                one.feed_later(after_s, inputs.PeerDown(other, "closed"))

    def on_crash(self, host: Computer) -> None:
        for peer in list(host.connected):
            self.hang_up(host, peer, HEARTBEAT_S)

    def cut_off(self, peers: list[PeerId]) -> None:
        """Those that sleep are cut off too."""
        self._offline = peers
        peers = [*peers, *(peer for peer, one in self.hosts.items() if one.is_asleep)]
        super().cut_off(peers)
        for peer in peers:
            for other in list(self.hosts[peer].connected):
                self.hang_up(self.hosts[peer], other, HEARTBEAT_S)

    def _is_cut(self, one: PeerId, other: PeerId) -> bool:
        return one in self._cut or other in self._cut or (one in self._apart) != (other in self._apart)

    def _drops_messages(self, one: PeerId, other: PeerId) -> bool:
        if self._passes_messages:
            return one in self._cut or other in self._cut
        return self._is_cut(one, other)

    def set_apart(self, peers: list[PeerId], *, passes_messages: bool = False) -> None:
        """Let these reach only each other. With `passes_messages`, that holds only for downloads."""
        self._apart = peers
        self._passes_messages = passes_messages
        self.transfers.drop_unreachable()
        for peer in peers:
            for other in [one for one in self.hosts[peer].connected if one not in peers]:
                self.hang_up(self.hosts[peer], other, HEARTBEAT_S)

    def on_sleep(self) -> None:
        self.cut_off(self._offline)
