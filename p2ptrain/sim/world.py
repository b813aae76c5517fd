"""A swarm in virtual time: links between hosts, and the faults on them.

The same node as in the daemon runs here. Equal seeds give equal runs, on any machine and hash seed.

What is to happen in virtual time, and when.
"""

import hashlib
import math
import struct
from bisect import insort
from collections import OrderedDict
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from itertools import count
from random import Random
from typing import Any

from p2ptrain.node.node import Setup
from p2ptrain.protocol.inputs import PeerDown, PeerUp
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.signed_envelope import ENVELOPE_BYTES, Codec, Opened, Verified
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.sim.collectives import Rings, Stages
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.poison import poison_of
from p2ptrain.sim.trainer import Learner
from p2ptrain.swarm.membership import Members

Event = tuple[Seconds, int, Callable[..., None], tuple[Any, ...]]


class Timeline:
    """Events by time; equal times in the order in which they were planned.

    They are planned on pages of a short time each, and only the present page is kept in order: one heap of
    all events took a twelfth of a simulation. A page of some hundred events costs least.
    """

    def __init__(self, pages_a_second: float = 1.0) -> None:
        self.now: Seconds = 0.0
        self._pages_a_second = pages_a_second
        self._planned = count()
        self._pages: dict[int, list[Event]] = {}
        self._numbers: list[int] = []
        self._present: list[Event] = []
        self._present_number = 0

    def after(self, delay: Seconds, action: Callable[..., None], *arguments: Any) -> None:
        """Let something happen later."""
        when = self.now + delay
        event = (when, next(self._planned), action, arguments)
        number = int(when * self._pages_a_second)
        if number <= self._present_number:
            insort(self._present, event)
        elif (page := self._pages.get(number)) is not None:
            page.append(event)
        else:
            self._pages[number] = [event]
            heappush(self._numbers, number)

    def run(self, until: Seconds) -> None:
        """Let time pass."""
        while True:
            past = 0
            for when, _, action, arguments in self._present:  # grows where it has not come to yet
                if when > until:
                    break
                past += 1
                self.now = when
                action(*arguments)
            del self._present[:past]
            if self._present or not self._numbers or self._numbers[0] > until * self._pages_a_second:
                break
            self._present_number = heappop(self._numbers)
            self._present = self._pages.pop(self._present_number)
            self._present.sort()
        self.now = until


HEARTBEAT_S = 5.0
"""After so long a cut connection is noticed, as in the daemon."""

NO_ANSWER_S = 1.0
"""After so long a dial has failed."""

HOLD_BACK_S = 1.0
"""A reordered message is late by up to this."""

SLOWDOWN = 10.0

PEERS_A_PAGE = 32
"""So many have some hundred events in a second."""

ONCE = (None,)
_SENT = struct.Struct(">dI")

MakeLearner = Callable[[int], Learner]
Observer = Callable[[Host, Seconds], None]


class World(Timeline):
    """A swarm in virtual time.

    Args:
        setups: one node each; `me` of each is its address.
        faults: the weather.
        seed: of everything random outside of the nodes.
        learner: makes the learner of the n-th host.
        step_s: virtual seconds of one optimiser step on a peer that is not slow.
        introduce: nodes know only the first at the start, and connect; otherwise all know all.
    """

    def __init__(
        self,
        setups: Sequence[Setup],
        faults: Faults,
        seed: int,
        learner: MakeLearner,
        *,
        step_s: Seconds = 0.1,
        introduce: bool = False,
    ) -> None:
        super().__init__(len(setups) / PEERS_A_PAGE)
        self.faults = faults
        self.doubles = faults.duplicate > 0
        self.rng = Random(seed)
        self.codec = Codec(setups[0].rules.messages)
        self.opened: Opened = OrderedDict()
        self.observers: list[Observer] = [self._let_clock_jump] if faults.clock_jumps else []
        self._trace = hashlib.blake2b(digest_size=16)
        self._cut: dict[PeerId, None] = {}
        self.stages = Stages(self)
        self.rings = Rings(self)
        members = Members(setup.me for setup in setups)
        self.hosts: dict[PeerId, Host] = {}
        for number, setup in enumerate(setups):
            slow = self.rng.random() < faults.slow
            known = Members([setup.me]) if introduce else members
            host = Host(self, number, setup, known, learner(number), step_s * (SLOWDOWN if slow else 1.0))
            self.hosts[setup.me] = host
        self._plan_liars()
        self.introducer = setups[0].me if introduce else None
        for host in self.hosts.values():
            self.after(0.0, host.start)
            if faults.churn > 0:
                self.after(self.rng.expovariate(1 / faults.session_s), self._crash, host)
        if faults.partition > 0:
            self.after(self.rng.expovariate(1 / faults.partition_s), self._partition)
        if math.isfinite(faults.until_s):
            self.after(faults.until_s, self._clear_up)

    # -- time --------------------------------------------------------------------------------------

    def run_until(self, done: Callable[[], bool], most: Seconds, every: Seconds = 0.5) -> bool:
        """Let time pass until something holds, looked at every so often; say whether it came true."""
        while not done() and self.now < most:
            self.run(min(most, self.now + every))
        return done()

    # -- trace -------------------------------------------------------------------------------------

    @property
    def trace_digest(self) -> str:
        """Equal for equal runs."""
        return self._trace.hexdigest()

    def trace(self, statement: bytes) -> None:
        """Put what a host signed into the trace, besides when and how much is sent."""
        self._trace.update(statement)

    # -- the network -------------------------------------------------------------------------------

    def send(self, source: Host, target: PeerId, frame: Verified[Message] | bytes) -> None:
        """Carry a message, or lose it.

        What was said here is not verified and decoded again there: it is the same object. Only bytes
        that nobody said go through the whole border.
        """
        size = ENVELOPE_BYTES + len(frame.raw) if isinstance(frame, Verified) else len(frame)
        source.bytes_sent += size
        source.messages_sent += 1
        self._trace.update(_SENT.pack(self.now, size))
        other = self.hosts.get(target)
        if other is None or not other.alive or (self._cut and self._is_cut(source.peer, target)):
            wait_s = HEARTBEAT_S if other is not None and other.alive else 2 * self.faults.latency_s
            self.after(wait_s, source.on_unreachable, source.boot, target)
            return
        faults, random = self.faults, self.rng.random
        for _ in range(2) if faults.duplicate and random() < faults.duplicate else ONCE:
            if random() >= faults.loss:
                held_s = HOLD_BACK_S * random() if faults.reorder and random() < faults.reorder else 0.0
                self.after(self.latency(size) + held_s, other.on_frame, source.peer, frame)

    def latency(self, size_bytes: int) -> Seconds:
        """Draw the time that so many bytes take."""
        faults = self.faults
        sending_s = size_bytes / faults.upload if faults.upload else 0.0
        return faults.latency_s * (0.5 - 0.5 * math.log(1.0 - self.rng.random())) + sending_s

    def reaches(self, source: PeerId, target: PeerId) -> bool:
        """Say whether two hosts could talk now."""
        other = self.hosts.get(target)
        return other is not None and other.alive and not self._is_cut(source, target)

    def connect(self, host: Host, peer: PeerId) -> None:
        """Let one host reach another: without lines they only learn that they can."""
        if not self.reaches(host.peer, peer):
            host.feed_later(NO_ANSWER_S, PeerDown(peer, "no answer"))
            return
        delay = self.latency(0)
        host.feed_later(delay, PeerUp(peer))
        self.hosts[peer].feed_later(delay, PeerUp(host.peer))

    def hang_up(self, host: Host, peer: PeerId) -> None:
        """End a connection: the node itself stops listening, there is no line to cut."""

    def on_crash(self, host: Host) -> None:
        """A host is off: without lines nobody learns of it before it is asked something."""

    def transfer(
        self, reader: Host, blob: BlobId, size_bytes: int, sources: Sequence[PeerId]
    ) -> tuple[Seconds, PeerId | None]:
        """Choose the first source that gives the blob; return the time it takes and the source."""
        waited = 0.0
        for source in sources:
            lost = self.rng.random() < self.faults.loss
            if not self.reaches(reader.peer, source) or lost:
                waited += 2 * self.faults.latency_s
                continue
            holder = self.hosts[source]
            waited += self.latency(size_bytes) + 2 * self.faults.latency_s
            if blob in holder.blobs:
                holder.bytes_sent += size_bytes
                return waited, source
        return waited, None

    # -- faults ------------------------------------------------------------------------------------

    def _clear_up(self) -> None:
        self.faults = self.faults.cleared()

    def _plan_liars(self) -> None:
        hosts = list(self.hosts.values())
        count = round(self.faults.liars * len(hosts))
        for number, host in enumerate(self.rng.sample(hosts, count)):
            host.lies = True
            host.learner.poison = poison_of(self.faults.attack, number)

    def _crash(self, host: Host) -> None:
        faults = self.faults
        if not faults.churn:
            return
        host.crash()
        share = min(faults.churn, 0.95)
        away_s = self.rng.expovariate((1 - share) / (share * faults.session_s))
        self.after(min(away_s, max(0.0, faults.until_s - self.now)), self._return, host)

    def _return(self, host: Host) -> None:
        host.start()
        self.after(self.rng.expovariate(1 / self.faults.session_s), self._crash, host)

    def _partition(self) -> None:
        faults = self.faults
        if not faults.partition:
            return
        share = self.rng.random()
        self._cut = {peer: None for peer in self.hosts if self.rng.random() < share}
        length_s = self.rng.expovariate(1 / faults.partition_s)
        self.after(min(length_s, max(0.0, faults.until_s - self.now)), self._heal)

    def _heal(self) -> None:
        self._cut = {}
        part = min(self.faults.partition, 0.95)
        if not part:
            return
        self.after(self.rng.expovariate(part / ((1 - part) * self.faults.partition_s)), self._partition)

    def _let_clock_jump(self, host: Host, _: Seconds) -> None:
        if self.faults.clock_jumps and self.rng.random() < self.faults.clock_jumps:
            host.ahead_s += self.rng.uniform(0, 3600)

    def _is_cut(self, one: PeerId, other: PeerId) -> bool:
        return bool(self._cut) and (one in self._cut) != (other in self._cut)
