"""One simulated computer: a node, its trainer, and the hands that carry out its effects.

Signatures that cost a microsecond: in a simulation nobody has to fear for keys.
"""

import hashlib
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from p2ptrain.node.node import Node, Setup
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import (
    Dial,
    Drop,
    Effect,
    Fetch,
    Halt,
    Hangup,
    Note,
    Reduce,
    Remember,
    Send,
    SetTimer,
    Sign,
    Stage,
)
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.messages import Message, Report
from p2ptrain.protocol.signed_envelope import Opener, ReplayGuard, Sealer, Verified, remember
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, SwarmId
from p2ptrain.sim import faults
from p2ptrain.sim.trainer import Learner, SimTrainer
from p2ptrain.swarm.membership import Members

if TYPE_CHECKING:
    from p2ptrain.sim.world import World

SWARM = SwarmId(bytes(32))
CERTIFICATE = b"member"


def peer_number(number: int) -> PeerId:
    """Return the id of the n-th simulated peer: spread over the whole range, the same in every run."""
    return PeerId(hashlib.blake2b(number.to_bytes(8, "big"), digest_size=32).digest())


def _tag(peer: PeerId, data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=64, key=peer).digest()


class SimSigner:
    """Signs for one peer."""

    def __init__(self, peer: PeerId) -> None:
        self.peer = peer

    def sign(self, data: bytes) -> bytes:
        """Return a tag over the data."""
        return _tag(self.peer, data)


class SimVerifier:
    """Checks tags; every simulated peer is a member."""

    def verify(self, peer: PeerId, signature: bytes, data: bytes) -> bool:
        """Say whether the tag is the peer's."""
        return _tag(peer, data) == signature

    def vouch(self, peer: PeerId, certificate: bytes) -> bool:
        """Everyone who says so is a member."""
        return certificate == CERTIFICATE


ASK_INTRODUCER_S = 5.0

START_S = 0.0
"""A trainer is ready at once: its start belongs to the daemon, not to the protocol."""


class Host:
    """A computer that may crash and come back."""

    __slots__ = (
        "_contacts",
        "_feeding",
        "_inbox",
        "_members",
        "_opener",
        "_replays",
        "_sealer",
        "_timers",
        "ahead_s",
        "alive",
        "blobs",
        "boot",
        "bytes_sent",
        "downloads",
        "effects",
        "frames_received",
        "learner",
        "lies",
        "messages_sent",
        "node",
        "note_counts",
        "notes",
        "number",
        "peer",
        "setup",
        "step_s",
        "trainer",
        "world",
    )

    def __init__(
        self, world: "World", number: int, setup: Setup, members: Members, learner: Learner, step_s: Seconds
    ) -> None:
        self.world = world
        self.number = number
        self.peer = setup.me
        self.alive = False
        self.lies = False
        self.boot = 0
        self.blobs: dict[BlobId, None] = {}
        self.notes: list[tuple[Seconds, Note]] = []
        self.note_counts: dict[str, int] = {}
        self.bytes_sent = self.messages_sent = self.frames_received = 0
        self.downloads = 0
        self.node: Node
        self.effects: list[Effect] = []
        """Of the input handled last: what the checks look at."""
        self.setup = setup
        self._members = members
        self.learner = learner
        self.step_s = step_s
        self.ahead_s: Seconds = 0.0
        """The clock: so far it has jumped."""
        self._timers: dict[str, inputs.TimerFired] = {}
        self._contacts: dict[PeerId, Verified[Message]] = {}
        self._inbox: deque[Input] = deque()
        self._feeding = False
        self._sealer: Sealer
        self._opener: Opener
        self._replays: ReplayGuard | None
        self.trainer: SimTrainer

    # -- life --------------------------------------------------------------------------------------

    def start(self) -> None:
        """Boot: a new node, the learner from its checkpoint, what is remembered of others."""
        world = self.world
        self.boot += 1
        self.alive = True
        setup = self.setup
        self.node = Node(setup, self._members)
        self._sealer = Sealer(SimSigner(self.peer), SWARM, world.codec, self.boot)
        self._opener = Opener(SimVerifier(), SWARM, world.codec, world.opened)
        self._replays = ReplayGuard() if world.doubles else None
        ready = self._start_trainer()
        self.feed(inputs.Started(tuple(self._contacts.values()), tuple(self.blobs)))
        self._look_for_others(self.boot)
        self.answer(START_S, ready)

    def _look_for_others(self, boot: int) -> None:
        """Ask the introducer until somebody is known, as with an invite."""
        introducer = self.world.introducer
        if self.alive and boot == self.boot and introducer not in (None, self.peer) and not self._contacts:
            self.connect(introducer)
            self.world.after(ASK_INTRODUCER_S, self._look_for_others, boot)

    def crash(self) -> None:
        """Lose everything that is not on disk."""
        self.alive = False
        self._inbox.clear()
        self._timers = {}
        self.world.on_crash(self)

    # -- inputs ------------------------------------------------------------------------------------

    def feed(self, event: Input) -> None:
        """Hand an input to the node and carry out what it wants; inputs that follow at once queue up."""
        if not self.alive:
            return
        if self._feeding:
            self._inbox.append(event)
            return
        self._feeding = True
        world, inbox = self.world, self._inbox
        while True:
            self.effects = self.node.handle(world.now + self.ahead_s, event)
            for effect in self.effects:
                HANDS[type(effect)](self, effect)
            for observer in world.observers:
                observer(self, world.now)
            if not inbox:
                break
            event = inbox.popleft()
        self._feeding = False

    def _start_trainer(self) -> inputs.TrainerReady:
        ready = self.learner.ready()
        self.trainer = SimTrainer(self.learner, ready, self.step_s, self.answer, self._wake)
        return ready

    def lose_trainer(self, reason: str, retry_s: Seconds) -> None:
        """The trainer dies, and is there again after a while; its place in a line of peers is empty."""
        self.world.stages.stop(self, "its trainer died")
        ready = self._start_trainer()
        self.feed(inputs.TrainerLost(reason, retry_s))
        self.feed_later(retry_s, ready)

    def on_frame(self, source: PeerId, frame: Verified[Message] | bytes) -> None:
        """A message arrived, or bytes that no node sent."""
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
            message = self._opener.receive(raw, source)
        except RemoteProtocolError as error:
            self.feed(inputs.Offended(source, error.offence, error.detail))
            return
        if message is not None:
            self.feed(inputs.Received(source, message))

    def on_unreachable(self, boot: int, peer: PeerId) -> None:
        """A message could not be handed over."""
        if self.alive and boot == self.boot and not self.world.reaches(self.peer, peer):
            self.feed(inputs.PeerDown(peer, "no connection"))

    def _later(self, boot: int, event: Input) -> None:
        if self.alive and boot == self.boot:
            self.feed(event)

    def answer(self, delay: Seconds, event: Input) -> None:
        """Hand in what an effect led to, after a while."""
        if type(event) is inputs.Published:
            self.blobs[event.blob] = None
        if delay == 0.0 and self._feeding:
            self._inbox.append(event)
        else:
            self.world.after(delay, self._later, self.boot, event)

    def _wake(self, delay: Seconds, job: int) -> None:
        self.world.after(delay, self._on_wake, self.boot, job)

    def _on_wake(self, boot: int, job: int) -> None:
        if self.alive and boot == self.boot:
            self.trainer.on_wake(self.world.now, job)

    # -- effects -----------------------------------------------------------------------------------

    def _send(self, effect: Send) -> None:
        """Only statements are signed: who hands a message over here cannot lie about its own name."""
        if self.lies:
            faults.send_rubbish(self, effect.to)
        message = effect.message
        body, carried = self.world.codec.encode(message)[1], self._opener.open_carried(message)
        frame = Verified(self.peer, self.boot, self.messages_sent, message, body, carried)
        self.world.send(self, effect.to, frame)

    def _set_timer(self, effect: SetTimer) -> None:
        event = self._timers[effect.key] = inputs.TimerFired(effect.key)
        self.world.after(effect.after_s, self._on_timer, event)

    def _sign(self, effect: Sign) -> None:
        statement = faults.claim(effect.statement) if self.lies else effect.statement
        sealed = self._sealer.seal(statement)
        self.world.trace(sealed.raw)
        if isinstance(statement, Report) and not self.lies:
            remember(self.world.opened, sealed)  # nobody has to decode what was sealed here
        self._inbox.append(inputs.Signed(sealed))

    def _drop(self, effect: Drop) -> None:
        self.blobs.pop(effect.blob, None)

    def _remember(self, effect: Remember) -> None:
        self._contacts[effect.peer] = self._opener.open_statement(effect.raw)

    def _hang_up(self, effect: Hangup) -> None:
        self.world.hang_up(self, effect.peer)

    def learn(self, effect: Effect) -> None:
        """Hand an effect to the trainer."""
        self.trainer.perform(self.world.now, effect)

    def _stage(self, effect: Stage) -> None:
        self.world.stages.ask(self, effect)

    def _reduce(self, effect: Reduce) -> None:
        self.world.rings.ask(self, effect)

    def _halt(self, effect: Halt) -> None:
        self.world.stages.stop(self, "stopped by its owner")
        self.learn(effect)

    def _on_timer(self, event: inputs.TimerFired) -> None:
        if self._timers.get(event.key) is event:  # neither set anew nor forgotten in a crash
            self.feed(event)

    def _note(self, note: Note) -> None:
        self.note_counts[note.event] = self.note_counts.get(note.event, 0) + 1
        if len(self.notes) < 10_000:
            self.notes.append((self.world.now, note))

    def _dial(self, effect: Dial) -> None:
        self.connect(effect.peer)

    def connect(self, peer: PeerId) -> None:
        """Try to reach another host; both learn of it."""
        self.world.connect(self, peer)

    def feed_later(self, delay: Seconds, event: Input) -> None:
        """Hand an input to the node after a while, unless the computer starts anew before."""
        self.world.after(delay, self._later, self.boot, event)

    def _fetch(self, effect: Fetch) -> None:
        world = self.world
        duration, source = world.transfer(self, effect.blob, effect.size_bytes, effect.sources)
        if source is None or duration > effect.timeout_s:
            failed = inputs.FetchFailed(effect.blob, "nobody gave it")
            world.after(min(duration, effect.timeout_s), self._later, self.boot, failed)
        else:
            world.after(duration, self._on_arrived, self.boot, effect, source)

    def _on_arrived(self, boot: int, effect: Fetch, source: PeerId) -> None:
        if not self.alive or boot != self.boot:
            return
        self.downloads += 1
        blob, author = effect.blob, effect.sources[0]
        refusal = self.learner.accept(blob, self.world.hosts[source].learner)
        if refusal:
            self.feed(inputs.Offended(author, Offence.BAD_WEIGHTS, refusal))
            self.feed(inputs.FetchFailed(blob, refusal, author))
            return
        self.blobs[blob] = None
        self.feed(inputs.Fetched(blob, source))


HANDS: dict[type[Effect], Callable[[Host, Any], None]] = {
    **dict.fromkeys(Effect.__subclasses__(), Host.learn),
    Send: Host._send,
    SetTimer: Host._set_timer,
    Note: Host._note,
    Sign: Host._sign,
    Fetch: Host._fetch,
    Dial: Host._dial,
    Drop: Host._drop,
    Remember: Host._remember,
    Hangup: Host._hang_up,
    Stage: Host._stage,
    Reduce: Host._reduce,
    Halt: Host._halt,
}
"""Whatever has no hand of its own goes to the trainer."""
