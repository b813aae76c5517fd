"""A simulated computer: a node, its trainer and its disk. `World` performs its network effects."""

import hashlib
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from msgspec.structs import replace

from p2ptrain.coordination.result import Result
from p2ptrain.membership.directory import Members
from p2ptrain.node.node import Node, NodeSetup
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Drop, Effect, Fetch, Note, Remember, SetTimer, Sign, StoreCatalogue
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.messages import Message, Report
from p2ptrain.protocol.signed_envelope import (
    MessageCodec,
    Opener,
    ReplayGuard,
    Sealer,
    StatementCache,
    Verified,
    remember,
)
from p2ptrain.protocol.spot_check import Vouch
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, SwarmId
from p2ptrain.sim.faults import Faults, claim
from p2ptrain.sim.likeness import enlarged
from p2ptrain.sim.standstill import Standstill
from p2ptrain.sim.trainer import Learner, SimTrainer

SWARM = SwarmId(bytes(32))
CERTIFICATE = b"member"
ASK_INTRODUCER_S = 5.0

DROPPED_MAX = 64
"""The learner still keeps so many dropped blobs, because a download of one may be under way (guess)."""

Observer = Callable[["Host", Seconds], None]
Handlers = dict[type[Effect], Callable[["Host", Any], None]]


def peer_number(number: int) -> PeerId:
    """Return the id of the n-th simulated peer. Ids are evenly spread and the same in every run."""
    return PeerId(hashlib.blake2b(number.to_bytes(8, "big"), digest_size=32).digest())


def _tag(peer: PeerId, data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=64, key=peer).digest()


class SimSigner:
    """Signs with a keyed hash, which takes a microsecond. Simulations need no real security."""

    def __init__(self, peer: PeerId) -> None:
        self.peer = peer

    def sign(self, data: bytes) -> bytes:
        return _tag(self.peer, data)


class SimVerifier:
    """Verifies `SimSigner` signatures, and accepts any peer that presents `CERTIFICATE`."""

    def verify(self, peer: PeerId, signature: bytes, data: bytes) -> bool:
        return _tag(peer, data) == signature

    def vouch(self, peer: PeerId, certificate: bytes) -> bool:
        return certificate == CERTIFICATE


class Environment(Protocol):
    """The part of `World` that hosts and collectives use."""

    now: Seconds
    standstill: Standstill
    faults: Faults
    like: int
    budgeted: inputs.Budgeted | None
    has_duplicates: bool
    codec: MessageCodec
    opened: StatementCache
    introducer: PeerId | None
    handlers: Handlers
    observers: list[Observer]

    def after(self, delay: Seconds, action: Callable[..., None], *arguments: Any) -> None: ...
    def trace(self, statement: bytes) -> None: ...
    def reaches(self, source: PeerId, target: PeerId) -> bool: ...
    def connect(self, host: Host, peer: PeerId) -> None: ...
    def on_crash(self, host: Host) -> None: ...
    def end_transfers(self, host: Host) -> None: ...
    def on_trainer_lost(self, host: Host) -> None: ...


class Host:
    """A computer that can crash and restart."""

    # Slots on the classes that handle every message speed up large simulations (measured).
    __slots__ = (
        "_contacts",
        "_dropped",
        "_feeding",
        "_members",
        "_replays",
        "_sealer",
        "_shared_at",
        "_timers",
        "ahead_s",
        "alive",
        "blobs",
        "boot",
        "bytes_sent",
        "catalogue",
        "downloads",
        "effects",
        "event",
        "frames_received",
        "inbox",
        "learner",
        "lies",
        "messages_sent",
        "node",
        "note_counts",
        "notes",
        "number",
        "opener",
        "peer",
        "scale",
        "setup",
        "step_s",
        "trainer",
        "world",
    )  # fmt: skip

    def __init__(
        self,
        world: Environment,
        number: int,
        setup: NodeSetup,
        members: Members,
        learner: Learner,
        step_s: Seconds,
    ) -> None:
        self.world = world
        self.number = number
        self.peer = setup.me
        self.alive = False
        self.lies = False
        self.boot = 0
        self.blobs: dict[BlobId, None] = {}
        self._dropped: list[Drop] = []
        self.catalogue = b""
        self.node: Node
        self.notes: list[tuple[Seconds, Note]] = []
        self.note_counts: dict[str, int] = {}
        self.bytes_sent = self.messages_sent = self.frames_received = 0
        self.downloads = 0
        self.event: Input = inputs.Started()
        self.effects: list[Effect] = []
        """The last input and its effects, for observers."""
        self.setup = setup
        self._members = members
        self.learner = learner
        self.step_s = step_s
        self.scale = 1.0
        """Weights are charged at this many times their size."""
        self.ahead_s: Seconds = 0.0
        """How far this host's clock has jumped ahead."""
        self._timers: dict[str, inputs.TimerFired] = {}
        self._contacts: dict[PeerId, Verified[Message]] = {}
        self.inbox: deque[Input] = deque()
        self._feeding = False
        self._shared_at: Seconds = -1.0

    @property
    def lies_openly(self) -> bool:
        """Whether it also sends rubbish and claims a false loss, which gives a liar away."""
        return self.lies and not self.world.faults.role

    # -- lifecycle -----------------------------------------------------------------------------------

    def start(self) -> None:
        """Boot a new node from the saved checkpoint, contacts and blobs."""
        world = self.world
        self.boot += 1
        self.alive = True
        result = self.node.context.result if self.boot > 1 else Result()  # a daemon stores each change
        self.node = Node(self.setup, self._members)
        self._sealer = Sealer(SimSigner(self.peer), SWARM, world.codec, self.boot)
        self.opener = Opener(SimVerifier(), SWARM, world.codec, world.opened)
        self._replays = ReplayGuard() if world.has_duplicates else None
        ready = self._start_trainer()
        if self.catalogue or result != Result():
            self.feed(inputs.Recalled(self.catalogue, result.encode()))
        self.feed(inputs.Started(tuple(self._contacts.values()), tuple(self.blobs)))
        if world.budgeted is not None:
            self.feed(world.budgeted)
        self._dial_introducer(self.boot)
        self.answer(0.0, ready)  # a trainer's start-up time is not part of the protocol

    def _dial_introducer(self, boot: int) -> None:
        """Keep dialling the introducer until a contact is known, as when joining with an invite."""
        introducer = self.world.introducer
        if self.alive and boot == self.boot and introducer not in (None, self.peer) and not self._contacts:
            self.world.connect(self, introducer)
            self.world.after(ASK_INTRODUCER_S, self._dial_introducer, boot)

    def crash(self) -> None:
        """Lose everything that is not on disk."""
        self.alive = False
        self.inbox.clear()
        self._timers = {}
        self.world.end_transfers(self)
        self.world.on_crash(self)

    # -- inputs ------------------------------------------------------------------------------------

    def feed(self, event: Input) -> None:
        """Pass an input to the node and perform its effects. Inputs that they cause are queued."""
        if not self.alive:
            return
        if self._feeding:
            self.inbox.append(event)
            return
        self._feeding = True
        world, inbox, handlers = self.world, self.inbox, self.world.handlers
        while True:
            self.event = event
            self.effects = self.node.handle(world.now + self.ahead_s, event)
            for effect in self.effects:
                handlers[type(effect)](self, effect)
            for observer in world.observers:
                observer(self, world.now)
            if not inbox:
                break
            event = inbox.popleft()
            world.standstill.count(world.now, event)
        self._feeding = False

    def _start_trainer(self) -> inputs.TrainerReady:
        ready = self.learner.ready()
        self.scale = self.world.like / ready.parameters if self.world.like else 1.0
        self.trainer = SimTrainer(
            self.learner, enlarged(ready, self.scale), self.step_s, self.answer, self._wake
        )
        return ready

    def lose_trainer(self, reason: str, retry_s: Seconds) -> None:
        """Kill the trainer and restart it after `retry_s`."""
        self.world.on_trainer_lost(self)
        ready = self._start_trainer()
        self.feed(inputs.TrainerLost(reason, retry_s))
        self.answer(retry_s, ready)

    def on_frame(self, source: PeerId, frame: Verified[Message] | bytes) -> None:
        """Receive a message, or raw bytes that still need verifying."""
        if not self.alive:
            return
        self.frames_received += 1
        if not isinstance(frame, Verified):
            self._open(source, frame)
        elif self._replays is None or self._replays.fresh(source, frame.boot, frame.sequence):
            self.feed(inputs.Received(source, frame))
        else:
            self.feed(inputs.Offended(source, Offence.REPLAYED, f"{frame.boot}/{frame.sequence}"))

    def _open(self, source: PeerId, raw: bytes) -> None:
        try:
            message = self.opener.receive(raw, source)
        except RemoteProtocolError as error:
            self.feed(inputs.Offended(source, error.offence, error.detail))
            return
        if message is not None:
            self.feed(inputs.Received(source, message))

    def on_unreachable(self, boot: int, peer: PeerId) -> None:
        """Report a failed delivery, unless the peer has become reachable again."""
        if self.alive and boot == self.boot and not self.world.reaches(self.peer, peer):
            self.feed(inputs.PeerDown(peer, "no connection"))

    def _later(self, boot: int, event: Input) -> None:
        if boot == self.boot:
            self.feed(event)

    def feed_later(self, delay: Seconds, event: Input) -> None:
        """Deliver an input after a delay, unless the host crashes first."""
        self.world.after(delay, self._later, self.boot, event)

    def on_downloaded(self, boot: int, effect: Fetch, source: Host) -> None:
        """Validate a downloaded blob and report the outcome to the node."""
        if not self.alive or boot != self.boot:
            return
        self.downloads += 1
        blob, author = effect.blob, effect.sources[0]
        refusal = self.learner.accept(blob, source.learner)
        if refusal:
            self.feed(inputs.Offended(author, Offence.BAD_WEIGHTS, refusal))
            self.feed(inputs.FetchFailed(blob, refusal, author))
            return
        self.blobs[blob] = None
        self.feed(inputs.Fetched(blob, source.peer))

    def answer(self, delay: Seconds, event: Input) -> None:
        """Deliver the trainer's reply after a delay."""
        if self.scale != 1.0:
            event = enlarged(event, self.scale)
        if type(event) is inputs.Published:
            self.blobs[event.blob] = None
        is_shared = type(event) is inputs.Shared  # as in a pipe, none may overtake one of the same moment
        if delay == 0.0 and self._feeding and not (is_shared and self._shared_at == self.world.now):
            self.inbox.append(event)
        else:
            if is_shared:
                self._shared_at = self.world.now + delay
            self.world.after(delay, self._later, self.boot, event)

    def _wake(self, delay: Seconds, job: int) -> None:
        self.world.after(delay, self._on_wake, self.boot, job)

    def _on_wake(self, boot: int, job: int) -> None:
        if self.alive and boot == self.boot:
            self.trainer.on_wake(self.world.now, job)

    # -- effects -----------------------------------------------------------------------------------

    def _set_timer(self, effect: SetTimer) -> None:
        event = self._timers[effect.key] = inputs.TimerFired(effect.key)
        self.world.after(effect.after_s, self._on_timer, event)

    def _sign(self, effect: Sign) -> None:
        statement = claim(effect.statement) if self.lies_openly else effect.statement
        sealed = self._sealer.seal(statement)
        self.world.trace(sealed.raw)
        if isinstance(statement, Report) and not self.lies:
            remember(self.world.opened, sealed)  # saves the receivers from decoding it
        self.inbox.append(inputs.Signed(sealed))

    def seal(self, message: Message) -> Verified[Message]:
        """Sign a message that its receiver may forward. It is numbered like the unsigned ones."""
        return replace(self._sealer.seal(message), sequence=self.messages_sent)

    def _store_catalogue(self, effect: StoreCatalogue) -> None:
        self.catalogue = effect.register

    def _drop(self, effect: Drop) -> None:
        self.blobs.pop(effect.blob, None)
        self._dropped.append(effect)
        if len(self._dropped) > DROPPED_MAX:
            oldest = self._dropped.pop(0)
            if oldest.blob not in self.blobs and oldest not in self._dropped:
                self.learner.perform(oldest)

    def _remember(self, effect: Remember) -> None:
        self._contacts[effect.peer] = self.opener.open_statement(effect.raw)

    def learn(self, effect: Effect) -> None:
        """Pass an effect to the trainer."""
        self.trainer.perform(self.world.now, effect)

    def _on_timer(self, event: inputs.TimerFired) -> None:
        if self._timers.get(event.key) is event:  # not replaced, and not lost in a crash
            self.feed(event)

    def _note(self, note: Note) -> None:
        self.note_counts[note.event] = self.note_counts.get(note.event, 0) + 1
        if len(self.notes) < 10_000:
            self.notes.append((self.world.now, note))


LOCAL_HANDLERS: Handlers = {
    **dict.fromkeys(Effect.__subclasses__(), Host.learn),
    SetTimer: Host._set_timer,
    Note: Host._note,
    Sign: Host._sign,
    Drop: Host._drop,
    StoreCatalogue: Host._store_catalogue,
    Vouch: lambda *_: None,
    Remember: Host._remember,
}
"""Effects go to the trainer by default. `World` adds the handlers that involve other hosts."""
