"""The only caller of `Node.handle`: feeds inputs, carries out effects, never awaits between the two."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

from p2ptrain.control.formatting import human_seconds
from p2ptrain.daemon.effect_handlers import Blinder, forget_rings, reduce
from p2ptrain.daemon.pipeline_stage import Answer, stage
from p2ptrain.daemon.runtime import now
from p2ptrain.net.blobs.fetch import Liars, fetch_from_any
from p2ptrain.net.channel.sockets import Background
from p2ptrain.net.transport import Transport
from p2ptrain.node.node import Node
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import (
    Blind,
    Checkpoint,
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
from p2ptrain.protocol.errors import Offence, P2PTrainError, RemoteProtocolError, WeightsError
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.signed_envelope import VERSION, Opener, Sealer, version_of
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, count, short
from p2ptrain.trainer.process.messages import Command, Export, Import, Name

SILENT_S: Seconds = 300.0
"""After so long without an answer a trainer hangs, or is slower than its owner expects (guess)."""


class TrainerPort(Protocol):
    """What the driver needs of a trainer."""

    def send(self, command: Command) -> None:
        """Hand a command over."""
        ...

    async def accept(self, blob: Any) -> str:
        """Have fetched weights checked; raises P2PTrainError when nobody can."""
        ...

    async def move(self, command: Export | Import | Name) -> int:
        """Have numbers or names written to a file, or numbers read; raises P2PTrainError if it cannot be."""
        ...

    def begin_stage(self, effect: Stage, put: Callable[[Answer | None], None]) -> bool:
        """Have a part in a line begin, see `Stager`."""
        ...


class Recorder(Protocol):
    """Writes down what happened."""

    def record(self, at: Seconds, event: Input, effects: list[Effect]) -> None:
        """Take one input and its effects."""
        ...


class Driver:
    """Connects a node with the world. It is the `Events` of the transport.

    Args:
        remember: keeps a peer's signed contact for the next start.
        note: tells the owner.

    greet: told of every peer that was connected,
    parted: and of every connection that ended or could not be made, and why.
    """

    def __init__(
        self,
        node: Node,
        sealer: Sealer,
        opener: Opener,
        journal: Recorder,
        blobs: Path,
        remember: Callable[[PeerId, bytes], None],
        note: Callable[[Note], None],
    ) -> None:
        self.node = node
        self.transport: Transport
        self.trainer: TrainerPort
        self.greet: Callable[[PeerId], None] = lambda _: None
        self.parted: Callable[[PeerId, str], None] = lambda *_: None
        self._sealer = sealer
        self._opener = opener
        self._journal = journal
        self._blobs = blobs
        forget_rings(blobs)
        self._blinder = Blinder(blobs)
        self._remember = remember
        self._note = note
        self._inbox: deque[Input] = deque()
        self._feeding = False
        self._closed = False
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._background = Background()
        self._liars = Liars()
        self._checks = Buckets(limits.SIGNATURES_PER_S, limits.SIGNATURES_BURST, limits.PEERS_MAX)
        self._unwanted: set[BlobId] = set()
        self._foreign: dict[PeerId, int] = {}
        self._halts = 0
        self._mistake: Exception | None = None
        self._saving: asyncio.Future[bool] | None = None
        self._saving_since: Seconds = 0.0
        self._hands: dict[type[Effect], Callable[[Any], None]] = {
            Send: self._send,
            Sign: self._sign,
            Dial: self._dial,
            Hangup: self._hang_up,
            Fetch: self._fetch,
            Blind: self._blind,
            Reduce: self._reduce,
            Stage: self._stage,
            Halt: self._halt,
            Drop: self._drop,
            Remember: self._keep_contact,
            SetTimer: self._set_timer,
            Note: self._note,
        }

    # -- inputs ------------------------------------------------------------------------------------

    def feed(self, event: Input) -> None:
        """Hand an input to the node and carry out what it wants; what follows at once queues up.

        A mistake costs only what it happened in. It is raised when all else is done.
        """
        self._inbox.append(event)
        if self._feeding or self._closed:
            return
        self._feeding = True
        effects, mistakes = deque[Effect](), list[Exception]()
        while effects or self._inbox:
            try:
                if effects:
                    effect = effects.popleft()
                    self._hands.get(type(effect), self._learn)(effect)
                else:
                    effects.extend(self._ask_node(self._inbox.popleft()))
            except Exception as mistake:  # noqa: BLE001 - of a strategy, perhaps somebody's own
                mistakes.append(mistake)
                self._mistake = mistake
        self._feeding = False
        if mistakes:
            raise mistakes[0] if len(mistakes) == 1 else ExceptionGroup("several at once", mistakes)

    def _ask_node(self, event: Input) -> list[Effect]:
        if self._saving is not None and _ends_saving(event):
            self._saving.set_result(isinstance(event, inputs.Saved))
            self._saving = None
        if isinstance(event, inputs.TrainerReady | inputs.Trained | inputs.Staged):
            self._mistake = None  # it goes on all the same
        at = now()
        effects = self.node.handle(at, event)
        self._journal.record(at, event, effects)
        return effects

    def received(self, peer: PeerId, frame: bytes) -> None:
        """Open a frame: the one place where a peer's fault is caught."""
        checked = self._opener.checked
        try:
            message = self._opener.receive(frame, peer)
        except RemoteProtocolError as error:
            self.feed(inputs.Offended(peer, error.offence, error.detail))
            return
        if message is not None:
            if self._checks.take(peer, now(), self._opener.checked - checked):
                self.feed(inputs.Received(peer, message))
            else:
                self.feed(inputs.Offended(peer, Offence.FLOODING, "too many signatures"))
        elif (version := version_of(frame)) != VERSION and peer not in self._foreign:
            self._foreign[peer] = version
            self._note(Note("other_version", {"peer": short(peer), "speaks": version, "here": VERSION}))

    def peer_up(self, peer: PeerId) -> None:
        """A connection stands."""
        self.feed(inputs.PeerUp(peer))
        self.greet(peer)

    @property
    def misheard(self) -> str:
        """Who of those connected speaks another version of the protocol, in words; mostly empty."""
        newer = sum(version > VERSION for version in self._foreign.values())
        if newer:
            return (
                f"{count(newer, 'peer')} with a newer p2ptrain, which this one does not understand: update it"
            )
        older = len(self._foreign)
        return f"{count(older, 'peer')} with a p2ptrain too old to be understood" if older else ""

    @property
    def mistake(self) -> str:
        """What went wrong since the last steps, in words; mostly empty. It may wait for ever now."""
        if self._mistake is None:
            return ""
        return (
            f"a mistake in p2ptrain: {self._mistake!r:.200}; `p2ptrain logs` shows where; `p2ptrain stop` "
            "and `p2ptrain start` let it go on from the last checkpoint"
        )

    @property
    def silence(self) -> str:
        """Whether the trainer hangs, in words; mostly empty. Every few minutes a checkpoint is asked for."""
        waited_s = now() - self._saving_since if self._saving else 0.0
        if waited_s < SILENT_S:
            return ""
        return (
            f"the trainer has not answered for {human_seconds(waited_s)}; if it lasts, restart it by "
            "`p2ptrain stop` and `p2ptrain start`"
        )

    def peer_down(self, peer: PeerId, reason: str) -> None:
        """A connection ended, or a dial failed."""
        self._foreign.pop(peer, None)
        self.feed(inputs.PeerDown(peer, reason))
        self.parted(peer, reason)

    def offended(self, peer: PeerId, offence: Offence, detail: str) -> None:
        """The transport caught a peer."""
        self.feed(inputs.Offended(peer, offence, detail))

    def introduce(self, contact: Contact) -> None:
        """Say something new of this node: sign it, and tell everyone connected."""
        self.feed(inputs.Signed(self._sealer.seal(contact)))

    def refuses(self, peer: PeerId) -> bool:
        """Say whether a peer is turned away now: asked in every handshake."""
        return not self.node.admits(peer, now())

    async def saved(self, timeout_s: Seconds) -> bool:
        """Wait for the checkpoint that was asked for, if any; say whether it is on the disk."""
        if self._saving is None:
            return True
        done, _ = await asyncio.wait([self._saving], timeout=timeout_s)
        return any(one.result() for one in done)

    async def close(self) -> None:
        """Carry nothing out any more."""
        self._closed = True
        for timer in self._timers.values():
            timer.cancel()
        await self._background.cancel()

    # -- effects -----------------------------------------------------------------------------------

    def _send(self, effect: Send) -> None:
        self.transport.send(effect.to, self._sealer.seal(effect.message).raw)

    def _sign(self, effect: Sign) -> None:
        self._inbox.append(inputs.Signed(self._sealer.seal(effect.statement)))

    def _dial(self, effect: Dial) -> None:
        self._background.start(self._connect(effect))

    async def _connect(self, effect: Dial) -> None:
        await self.transport.dial(effect.peer, effect.addresses)

    def _hang_up(self, effect: Hangup) -> None:
        self.transport.hangup(effect.peer, effect.reason)

    def _fetch(self, effect: Fetch) -> None:
        self._background.start(self._bring(effect))

    async def _bring(self, effect: Fetch) -> None:
        """Fetch, have the trainer check, and only then tell the node."""
        file = self._blobs / effect.blob
        self._unwanted.discard(effect.blob)

        def lied(liar: PeerId, error: RemoteProtocolError) -> None:
            self._liars.add(effect.blob, liar)
            self.offended(liar, error.offence, error.detail)

        try:
            source = await fetch_from_any(
                self.transport,
                self._liars.without(effect.blob, effect.sources),
                effect.blob,
                effect.size_bytes,
                self._blobs,
                effect.timeout_s,
                lied,
            )
            refusal = await self.trainer.accept(effect.blob)
        except WeightsError as error:
            self._refuse(effect, error.message)
            return
        except P2PTrainError as error:
            self._delete(effect.blob)  # nobody has checked it
            self.feed(inputs.FetchFailed(effect.blob, error.message))
            return
        if refusal and not file.exists():
            # An older `Drop` of the same blob reached the trainer late: nobody's fault.
            self.feed(inputs.FetchFailed(effect.blob, refusal))
        elif refusal:
            self._refuse(effect, refusal)
        else:
            self.feed(inputs.Fetched(effect.blob, source))

    def _refuse(self, effect: Fetch, why: str) -> None:
        """Charge weights that are no good to their author: whoever passed them on could not know."""
        author = effect.sources[0]
        self._delete(effect.blob)
        self.offended(author, Offence.BAD_WEIGHTS, why)
        self.feed(inputs.FetchFailed(effect.blob, why, author))

    def _blind(self, effect: Blind) -> None:
        self._background.start(self._blinder.blind(effect, self.trainer, self.feed))

    def _reduce(self, effect: Reduce) -> None:
        self._background.start(reduce(effect, self.transport.flows, self.trainer, self._blobs, self.feed))

    def _stage(self, effect: Stage) -> None:
        halts = self._halts
        flows, trainer = self.transport.flows, self.trainer
        self._background.start(stage(effect, flows, trainer, self.feed, lambda: self._halts != halts))

    def _halt(self, effect: Halt) -> None:
        self._halts += 1
        self._learn(effect)

    def _keep_contact(self, effect: Remember) -> None:
        contact = self._opener.open_statement(effect.raw).message
        if isinstance(contact, Contact):
            self.transport.learn(effect.peer, contact.addresses)
        self._remember(effect.peer, effect.raw)

    def _drop(self, effect: Drop) -> None:
        self.trainer.send(effect)
        self._delete(effect.blob)

    def _delete(self, blob: BlobId) -> None:
        """Delete weights. Windows keeps a file that is being sent: it goes with one of the next."""
        self._unwanted.add(blob)
        for one in tuple(self._unwanted):
            with suppress(OSError):
                (self._blobs / one).unlink(missing_ok=True)
                self._unwanted.discard(one)

    def _set_timer(self, effect: SetTimer) -> None:
        old = self._timers.pop(effect.key, None)
        if old is not None:
            old.cancel()
        loop = asyncio.get_running_loop()
        self._timers[effect.key] = loop.call_later(effect.after_s, self._on_timer, effect.key)

    def _on_timer(self, key: str) -> None:
        self._timers.pop(key, None)
        self.feed(inputs.TimerFired(key))

    def _learn(self, effect: Any) -> None:
        if self._saving is None and isinstance(effect, Checkpoint):
            self._saving, self._saving_since = asyncio.get_running_loop().create_future(), now()
        self.trainer.send(effect)


def _ends_saving(event: Input) -> bool:
    failed = isinstance(event, inputs.LearnFailed) and event.tag == "checkpoint"
    return failed or isinstance(event, inputs.Saved | inputs.TrainerLost)


def describe(note: Note) -> str:
    """Write a note as one line of the log."""
    fields = " ".join(f"{name}={_plain(value)}" for name, value in note.fields.items())
    return f"{note.event} {fields}".rstrip()


def _plain(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.6g}"
    if isinstance(value, bytes):
        return short(PeerId(value))
    text = str(value)
    return repr(text) if " " in text else text
