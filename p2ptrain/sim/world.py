"""The discrete-event simulator: a virtual clock, and a faulty network between hosts.

It runs the same `Node` as the daemon. A seed gives the same run on any machine and with any hash seed.
"""

import hashlib
import math
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from heapq import heappop, heappush
from itertools import count
from random import Random
from typing import Any

from p2ptrain.coordination.budget import PER_DAY
from p2ptrain.membership.directory import Members
from p2ptrain.node.lifecycle import State
from p2ptrain.node.node import NodeSetup
from p2ptrain.protocol.effects import Dial, Fetch, Halt, Hangup, Pull, Reduce, Send, Stage, Throttle
from p2ptrain.protocol.inputs import Budgeted, FetchFailed, PeerDown, PeerUp
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.signed_envelope import ENVELOPE_BYTES, MessageCodec, StatementCache, Verified
from p2ptrain.protocol.spot_check import SpotCheck
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.sim.collectives import SimPipelines, SimRings
from p2ptrain.sim.faults import RUBBISH_SHARE, Faults, poison_of
from p2ptrain.sim.host import LOCAL_HANDLERS, Handlers, Host, Observer
from p2ptrain.sim.meters import Meters
from p2ptrain.sim.standstill import Standstill
from p2ptrain.sim.trainer import Learner
from p2ptrain.sim.transfers import HEARTBEAT_S, SimTransfers

NO_ANSWER_S = 1.0
"""The dial timeout."""

HOLD_BACK_S = 1.0
"""The longest extra delay of a reordered message."""

SLOWDOWN = 10.0

ONCE = (None,)
_SENT = struct.Struct(">dI")
_codec_for = lru_cache(maxsize=8)(MessageCodec)

MakeLearner = Callable[[int], Learner]

Event = tuple[Seconds, int, Callable[..., None], tuple[Any, ...]]


class Timeline:
    """An event queue. Events run in time order, and ties run in the order they were scheduled."""

    def __init__(self) -> None:
        self.now: Seconds = 0.0
        self.standstill = Standstill()
        self._order = count()
        self._events: list[Event] = []

    def after(self, delay: Seconds, action: Callable[..., None], *arguments: Any) -> None:
        """Schedule a call."""
        heappush(self._events, (self.now + delay, next(self._order), action, arguments))

    def run(self, until: Seconds) -> None:
        """Run all events up to the time `until`."""
        events = self._events
        while events and events[0][0] <= until:
            self.now, _, action, arguments = heappop(events)
            self.standstill.count(self.now, action)
            action(*arguments)
        self.now = until


class World(Timeline):
    """A swarm in virtual time.

    Args:
        setups: one per node.
        faults: the faults to inject.
        seed: seeds all randomness outside the nodes.
        learner: creates the n-th host's learner.
        step_s: virtual seconds per optimiser step at normal speed.
        introduce: if set, nodes must join through the first node. Otherwise they all know each other.
        like, budget, speeds: see `Scenario`.
    """

    def __init__(
        self,
        setups: Sequence[NodeSetup],
        faults: Faults,
        seed: int,
        learner: MakeLearner,
        *,
        step_s: Seconds = 0.1,
        introduce: bool = False,
        like: int = 0,
        budget: int | None = None,
        speeds: Sequence[float] = (),
    ) -> None:
        super().__init__()
        self.faults, self.like = faults, like
        self.budgeted: Budgeted | None = None
        if budget is not None or faults.upload:
            self.budgeted = Budgeted(PER_DAY if budget is None else budget, 0.0, faults.upload)
        self.has_duplicates = faults.duplicate > 0
        self.rng = Random(seed)
        self.codec = _codec_for(setups[0].rules.messages)
        self.opened: StatementCache = OrderedDict()
        self.observers: list[Observer] = [self._let_clock_jump] if faults.clock_jumps else []
        self._trace = hashlib.blake2b(digest_size=16)
        self._cut: dict[PeerId, None] = {}
        self.stages = SimPipelines(self)
        self.rings = SimRings(self)
        self.transfers = SimTransfers(self)
        self.meters = Meters(self.transfers)
        if setups[0].manifest.has_history:
            self.observers.append(self.meters.observe)
        self.handlers: Handlers = {
            **LOCAL_HANDLERS,
            Send: self._on_send,
            Fetch: self._on_fetch,
            Pull: self.transfers.start,
            Throttle: lambda host, effect: self.transfers.uplink(host).throttle(effect.bytes_per_s),
            SpotCheck: lambda host, effect: host.learn(effect.with_slots(lambda it: self.hosts[it].number)),
            Halt: self._on_halt,
            Dial: lambda host, effect: self.connect(host, effect.peer),
            Hangup: lambda host, effect: self.hang_up(host, effect.peer),
            Stage: lambda host, effect: self.stages.ask(host, effect),
            Reduce: lambda host, effect: self.rings.ask(host, effect),
        }
        members = Members(setup.me for setup in setups)
        self.hosts: dict[PeerId, Host] = {}
        for number, setup in enumerate(setups):
            slow = self.rng.random() < faults.slow
            known = Members([setup.me]) if introduce else members
            own_s = step_s * (SLOWDOWN if slow else 1.0) / (speeds[number % len(speeds)] if speeds else 1.0)
            host = Host(self, number, setup, known, learner(number), own_s)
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
            self.after(faults.until_s, self._end_faults)

    @property
    def honest(self) -> list[Host]:
        """The hosts that are alive and do not lie."""
        return [host for host in self.hosts.values() if host.alive and not host.lies]

    def has_finished(self) -> bool:
        """Return whether there are live honest hosts and all of them have finished."""
        for host in self.hosts.values():
            if host.alive and not host.lies and host.node.state is not State.FINISHED:
                return False
        return bool(self.honest)

    def run_until(self, done: Callable[[], bool], most: Seconds, every: Seconds = 0.5) -> bool:
        """Run until `done()` or the time `most`, polling at intervals of `every`. Return `done()`."""
        while not done() and self.now < most:
            self.run(min(most, self.now + every))
        return done()

    @property
    def trace_digest(self) -> str:
        """A hash of all signed statements, and of the time and size of all messages."""
        return self._trace.hexdigest()

    def trace(self, statement: bytes) -> None:
        self._trace.update(statement)

    # -- effects -----------------------------------------------------------------------------------

    def _on_send(self, host: Host, effect: Send) -> None:
        """Skip the outer signature, since a simulated sender cannot forge its identity."""
        if host.lies_openly and self.rng.random() < RUBBISH_SHARE:
            self.send(host, effect.to, self.rng.randbytes(math.ceil(self.rng.expovariate(1 / 200))))
        message = effect.message
        if message.is_forwarded:
            return self.send(host, effect.to, host.seal(message))
        body, carried = self.codec.encode(message)[1], host.opener.open_carried(message)
        unsigned = Verified(host.peer, host.boot, host.messages_sent, message, body, carried)
        return self.send(host, effect.to, unsigned)

    def _on_fetch(self, host: Host, effect: Fetch) -> None:
        """Begin a simulated download.

        With no uplink to share, the outcome is known at once, which keeps large simulations fast.
        """
        if any(map(self.transfers.is_limited, effect.sources)):
            return self.transfers.start(host, effect)
        duration, source = self.transfer(host, effect.blob, effect.size_bytes, effect.sources)
        if source is None or duration > effect.timeout_s:
            host.feed_later(min(duration, effect.timeout_s), FetchFailed(effect.blob, "no peer sent it"))
        else:
            self.after(duration, host.on_downloaded, host.boot, effect, self.hosts[source])

    def _on_halt(self, host: Host, effect: Halt) -> None:
        self.stages.stop(host, "stopped by its owner")
        host.learn(effect)

    def end_transfers(self, host: Host) -> None:
        self.transfers.on_crash(host)

    def on_trainer_lost(self, host: Host) -> None:
        self.stages.stop(host, "its trainer died")

    # -- the network -------------------------------------------------------------------------------

    def send(self, source: Host, target: PeerId, frame: Verified[Message] | bytes) -> None:
        """Deliver a frame, subject to faults. Only raw bytes are verified and decoded on arrival."""
        size = ENVELOPE_BYTES + len(frame.raw) if isinstance(frame, Verified) else len(frame)
        source.bytes_sent += size
        source.messages_sent += 1
        self._trace.update(_SENT.pack(self.now, size))
        other = self.hosts.get(target)
        if other is None or not other.alive or self._drops_messages(source.peer, target):
            wait_s = HEARTBEAT_S if other is not None and other.alive else 2 * self.faults.latency_s
            self.after(wait_s, source.on_unreachable, source.boot, target)
            return
        faults, random = self.faults, self.rng.random
        for _ in range(2) if faults.duplicate and random() < faults.duplicate else ONCE:
            if random() >= faults.loss:
                held_s = HOLD_BACK_S * random() if faults.reorder and random() < faults.reorder else 0.0
                self.after(self.latency(size) + held_s, other.on_frame, source.peer, frame)

    def latency(self, size_bytes: int) -> Seconds:
        """Draw the delivery time for a message of this size."""
        faults = self.faults
        sending_s = size_bytes / faults.upload if faults.upload else 0.0
        return faults.latency_s * (0.5 - 0.5 * math.log(1.0 - self.rng.random())) + sending_s

    def is_lost(self) -> bool:
        """Draw whether a request for a transfer is lost."""
        return self.rng.random() < self.faults.loss

    def reaches(self, source: PeerId, target: PeerId) -> bool:
        """Return whether the target is up and on the same side of any partition."""
        other = self.hosts.get(target)
        return other is not None and other.alive and not self._is_cut(source, target)

    def connect(self, host: Host, peer: PeerId) -> None:
        """Report the outcome of a dial. Connections themselves are not modelled."""
        if not self.reaches(host.peer, peer):
            host.feed_later(NO_ANSWER_S, PeerDown(peer, "no answer"))
            return
        delay = self.latency(0)
        host.feed_later(delay, PeerUp(peer))
        self.hosts[peer].feed_later(delay, PeerUp(host.peer))

    def hang_up(self, host: Host, peer: PeerId) -> None:
        """Do nothing, since the node itself ignores the peer. A hook for worlds that model connections."""

    def on_crash(self, host: Host) -> None:
        """Do nothing, since peers notice when they next send. A hook for worlds that model connections."""

    def transfer(
        self, reader: Host, blob: BlobId, size_bytes: int, sources: Sequence[PeerId]
    ) -> tuple[Seconds, PeerId | None]:
        """Try idle sources in order. Return the total time, and the source that delivered, if any."""
        waited = 0.0
        for source in sources:
            lost = self.is_lost()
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

    def _end_faults(self) -> None:
        self.faults = self.faults.cleared()

    def _plan_liars(self) -> None:
        hosts = list(self.hosts.values())
        count = round(self.faults.liars * len(hosts))
        for number, host in enumerate(self.rng.sample(hosts, count)):
            host.lies = True
            host.learner.poison = poison_of(self.faults.attack, number, is_quiet=bool(self.faults.role))
            host.learner.lies_as = self.faults.role or "both"

    def _crash(self, host: Host) -> None:
        faults = self.faults
        if not faults.churn:
            return
        host.crash()
        share = min(faults.churn, 0.95)
        away_s = self.rng.expovariate((1 - share) / (share * faults.session_s))
        self.after(min(away_s, max(0.0, faults.until_s - self.now)), self._reboot, host)

    def _reboot(self, host: Host) -> None:
        host.start()
        self.after(self.rng.expovariate(1 / self.faults.session_s), self._crash, host)

    def cut_off(self, peers: Iterable[PeerId]) -> None:
        """Separate these peers from the rest, replacing any earlier partition."""
        self._cut = dict.fromkeys(peers)
        self.transfers.drop_unreachable()

    def _partition(self) -> None:
        faults = self.faults
        if not faults.partition:
            return
        share = self.rng.random()
        self.cut_off(peer for peer in self.hosts if self.rng.random() < share)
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

    def _drops_messages(self, one: PeerId, other: PeerId) -> bool:
        return self._is_cut(one, other)

    def _is_cut(self, one: PeerId, other: PeerId) -> bool:
        return bool(self._cut) and (one in self._cut) != (other in self._cut)
