"""A simulated world with explicit connections, which are dialled, closed and broken by crashes."""

from collections.abc import Sequence
from typing import Any

from p2ptrain.node.node import NodeSetup
from p2ptrain.protocol.inputs import PeerDown, PeerUp
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.signed_envelope import ENVELOPE_BYTES, Verified
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.transfers import HEARTBEAT_S
from p2ptrain.sim.world import NO_ANSWER_S, MakeLearner, World

HANDSHAKE_TRIPS = 4
"""One-way trips for TCP and TLS (RFC 8446)."""


class ConnectedWorld(World):
    """Hosts joined by reliable, ordered connections.

    arrivals: for each direction of each connection, when the last message sent will arrive.
    frames: the number of delivered messages by type.
    """

    def __init__(
        self, setups: Sequence[NodeSetup], faults: Faults, seed: int, learner: MakeLearner, **options: Any
    ) -> None:
        self.arrivals: dict[PeerId, dict[PeerId, Seconds]] = {setup.me: {} for setup in setups}
        self.frames: dict[type[Message], int] = {}
        super().__init__(setups, faults, seed, learner, **options)

    def send(self, source: Host, target: PeerId, frame: Verified[Message] | bytes) -> None:
        """Send a message, dialling first if there is no connection."""
        size = ENVELOPE_BYTES + len(frame.raw) if isinstance(frame, Verified) else len(frame)
        source.bytes_sent += size
        source.messages_sent += 1
        connections = self.arrivals[source.peer]
        if target not in connections:
            self.connect(source, target)
            self.after(HANDSHAKE_TRIPS * self.faults.latency_s, self._send_after_dial, source, target, frame)
            return
        at = connections[target] = max(connections[target], self.now + self.latency(size))
        self.after(at - self.now, self._arrive, source.peer, target, frame)

    def connect(self, host: Host, peer: PeerId) -> None:
        """Dial a peer. Both sides are notified after the handshake."""
        if peer not in self.arrivals[host.peer]:
            self.after(HANDSHAKE_TRIPS * self.latency(0), self._complete_dial, host, host.boot, peer)

    def hang_up(self, host: Host, peer: PeerId) -> None:
        """Close a connection after the messages in flight have arrived."""
        connections = self.arrivals[host.peer]
        if peer in connections:
            wait_s = max(0.0, connections[peer] - self.now) + self.latency(0)
            self.after(wait_s, self._disconnect, host.peer, peer, "the other side ended the connection")

    def on_crash(self, host: Host) -> None:
        """Break all of a host's connections. Its peers notice at the next heartbeat."""
        for peer in list(self.arrivals[host.peer]):
            del self.arrivals[host.peer][peer]
            self.after(HEARTBEAT_S, self._notice, peer, host.peer)

    def _send_after_dial(self, source: Host, target: PeerId, frame: Verified[Message] | bytes) -> None:
        if source.alive and target in self.arrivals[source.peer]:
            self.after(self.latency(0), self._arrive, source.peer, target, frame)

    def _arrive(self, source: PeerId, target: PeerId, frame: Verified[Message] | bytes) -> None:
        other = self.hosts[target]
        if source in self.arrivals[target]:
            if isinstance(frame, Verified):
                kind = type(frame.message)
                self.frames[kind] = self.frames.get(kind, 0) + 1
            other.on_frame(source, frame)

    def _complete_dial(self, host: Host, boot: int, peer: PeerId) -> None:
        if not host.alive or host.boot != boot or peer in self.arrivals[host.peer]:
            return
        if not self.reaches(host.peer, peer):
            host.feed_later(NO_ANSWER_S, PeerDown(peer, "no answer"))
            return
        self.arrivals[host.peer][peer] = self.arrivals[peer][host.peer] = self.now
        host.feed(PeerUp(peer))
        self.hosts[peer].feed(PeerUp(host.peer))

    def _disconnect(self, one: PeerId, other: PeerId, reason: str) -> None:
        if self.arrivals[one].pop(other, None) is not None:
            self.hosts[one].feed(PeerDown(other, "this computer ended the connection"))
        self._notice(other, one, reason)

    def _notice(self, peer: PeerId, gone: PeerId, reason: str = "the connection was lost") -> None:
        if peer in self.arrivals[gone]:
            return  # it has reconnected in the meantime
        if self.arrivals[peer].pop(gone, None) is not None:
            self.hosts[peer].feed(PeerDown(gone, reason))
