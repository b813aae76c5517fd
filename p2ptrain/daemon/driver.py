"""The only caller of `Node.handle`: feeds it inputs and executes its effects, with no await in between."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from p2ptrain.daemon.training.blinder import Blinder
from p2ptrain.daemon.training.pipeline_stage import stage
from p2ptrain.daemon.training.trainer import TrainerProcess
from p2ptrain.display.formatting import human_seconds
from p2ptrain.net.blobs.chunks import PIECES
from p2ptrain.net.blobs.fetch import Liars, fetch_from_any
from p2ptrain.net.blobs.pull import Puller
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.net.transport import Transport
from p2ptrain.node.node import Node
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import (
    Blind,
    Checkpoint,
    Declare,
    Dial,
    Drop,
    Effect,
    Fetch,
    Halt,
    Hangup,
    Note,
    Pull,
    Reduce,
    Remember,
    Send,
    SetTimer,
    Sign,
    Stage,
    StoreCatalogue,
    Throttle,
)
from p2ptrain.protocol.errors import Offence, P2PTrainError, RemoteProtocolError, WeightsError
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.messages import Contact, Message
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.signed_envelope import Opener, Sealer
from p2ptrain.protocol.spot_check import SpotCheck, Vouch
from p2ptrain.protocol.summaries import Entry
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.protocol.version import PROTOCOL
from p2ptrain.system import portable

SILENT_S: Seconds = 300.0
"""A trainer that is silent this long has hung, or is slower than the user expects (guess)."""


class Driver:
    """Connects a node to the transport, the trainer and timers. It receives the transport's events.

    Args:
        remember: saves a peer's signed contact for the next start.
        note: reports an event to the user.

    Attributes:
        on_connect: called when a peer connects.
        on_disconnect: called when a connection closes or a dial fails.
        slot_of: returns the slot in a peer's certificate, if that is known.
        store_catalogue: keeps the list of snapshots and rollbacks.
        declare: signs this member's entry for a solved head.
        observers: each is called with every input and its effects.
    """

    def __init__(
        self,
        node: Node,
        sealer: Sealer,
        opener: Opener,
        blobs: Path,
        remember: Callable[[PeerId, bytes], None],
        note: Callable[[Note], None],
    ) -> None:
        self.node = node
        self.transport: Transport
        self.trainer: TrainerProcess
        self.on_connect: Callable[[PeerId], None] = lambda _: None
        self.on_disconnect: Callable[[PeerId], None] = lambda _: None
        self.slot_of: Callable[[PeerId], int | None] = lambda _: None
        self.store_catalogue: Callable[[bytes], None] = lambda _: None
        self.declare: Callable[[Entry], None] = lambda _: None
        self.observers: list[Callable[[Seconds, Input, list[Effect]], None]] = []
        self._sealer = sealer
        self._opener = opener
        self._blobs = blobs
        for leftover in (*blobs.glob("*.names"), *blobs.glob("*.ring")):  # of `Blind` and `Reduce`
            portable.discard(leftover)
        self._blinder = Blinder(blobs)
        self._remember = remember
        self._note = note
        self._inbox: deque[Input] = deque()
        self._feeding = False
        self._closed = False
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._background = Background()
        self._liars = Liars()
        self._signature_budget = Buckets(limits.SIGNATURES_PER_S, limits.SIGNATURES_BURST, limits.PEERS_MAX)
        self._unwanted: set[BlobId] = set()
        self._halts = 0
        self._error: Exception | None = None
        self.saving: asyncio.Future[bool] | None = None
        self._saving_since: Seconds = 0.0
        self._saves_pending = 0
        self.save_failure = ""
        self._handlers: dict[type[Effect], Callable[[Any], None]] = {
            Send: self._send,
            Sign: self._sign,
            Dial: self._dial,
            Hangup: self._hang_up,
            Fetch: self._fetch,
            Pull: self._pull,
            Throttle: self._throttle,
            Blind: self._blind,
            Reduce: self._reduce,
            Stage: self._stage,
            Halt: self._halt,
            Drop: self._drop,
            Remember: self._store_contact,
            StoreCatalogue: lambda effect: self.store_catalogue(effect.register),
            Declare: lambda effect: self.declare(effect.entry),
            SetTimer: self._set_timer,
            Note: self._note,
            SpotCheck: lambda effect: self._to_trainer(effect.with_slots(self.slot_of)),
            Vouch: lambda _: None,
        }

    # -- inputs --------------------------------------------------------------------------------------

    def feed(self, event: Input) -> None:
        """Pass an input to the node and execute its effects. Inputs that arise meanwhile are queued.

        An exception aborts only the input or effect that caused it, and is raised once the queue is empty.
        """
        self._inbox.append(event)
        if self._feeding or self._closed:
            return
        self._feeding = True
        effects, errors = deque[Effect](), list[Exception]()
        while effects or self._inbox:
            try:
                if effects:
                    effect = effects.popleft()
                    self._handlers.get(type(effect), self._to_trainer)(effect)
                else:
                    effects.extend(self._handle(self._inbox.popleft()))
            except Exception as error:  # noqa: BLE001 - may come from a user's strategy
                errors.append(error)
                self._error = error
        self._feeding = False
        if errors:
            raise errors[0] if len(errors) == 1 else ExceptionGroup("several errors", errors)

    def _handle(self, event: Input) -> list[Effect]:
        if self.saving is not None and _ends_saving(event):
            self._on_save_ended(self.saving, event)
        if isinstance(event, inputs.TrainerReady | inputs.Trained | inputs.Staged):
            self._error = None  # training continues despite the error
        at = loop_time()
        effects = self.node.handle(at, event)
        for observe in self.observers:
            observe(at, event, effects)
        return effects

    def received(self, peer: PeerId, frame: bytes) -> None:
        """Verify and decode a frame. This is the one place that catches a peer's invalid messages."""
        checked = self._opener.checked
        try:
            message = self._opener.receive(frame, peer)
        except RemoteProtocolError as error:
            self.feed(inputs.Offended(peer, error.offence, error.detail))
            return
        if message is not None:
            if self._signature_budget.take(peer, loop_time(), self._opener.checked - checked):
                self.feed(inputs.Received(peer, message))
            else:
                self.feed(inputs.Offended(peer, Offence.FLOODING, "too many signatures"))

    def peer_up(self, peer: PeerId) -> None:
        self.feed(inputs.PeerUp(peer))
        self.on_connect(peer)

    @property
    def error_warning(self) -> str:
        """An internal error since the last training step, which may have stalled the node; usually empty."""
        if self._error is None:
            return ""
        return (
            f"internal error: {self._error!r:.200}; see `p2ptrain logs`; run `p2ptrain stop` "
            "and `p2ptrain start` to resume from the last checkpoint"
        )

    @property
    def hang_warning(self) -> str:
        """A warning if the trainer has not replied to the periodic checkpoint request; usually empty."""
        waited_s = loop_time() - self._saving_since if self.saving else 0.0
        if waited_s < SILENT_S:
            return ""
        return (
            f"the trainer has not answered for {human_seconds(waited_s)}; if this persists, run "
            "`p2ptrain stop` and `p2ptrain start`"
        )

    def peer_down(self, peer: PeerId, reason: str) -> None:
        self.feed(inputs.PeerDown(peer, reason))
        self.on_disconnect(peer)

    def offended(self, peer: PeerId, offence: Offence, detail: str) -> None:
        self.feed(inputs.Offended(peer, offence, detail))

    def introduce(self, contact: Contact) -> None:
        """Sign this node's updated contact and send it to all connected peers."""
        self.feed(inputs.Signed(self._sealer.seal(contact)))

    def sign_with(self, sealer: Sealer) -> None:
        """Sign all further messages with another boot number."""
        self._sealer = sealer

    def send(self, peer: PeerId, message: Message) -> None:
        self.transport.send(peer, self._sealer.seal(message).raw)

    def dial(self, peer: PeerId) -> None:
        self._background.start(self.transport.dial(peer))

    async def saved(self, timeout_s: Seconds) -> bool:
        """Wait for the pending checkpoint, if any, and return whether it was saved."""
        if self.saving is None:
            return True
        done, _ = await asyncio.wait([self.saving], timeout=timeout_s)
        return any(one.result() for one in done)

    async def close(self) -> None:
        self._closed = True
        for timer in self._timers.values():
            timer.cancel()
        await self._background.cancel()

    # -- effects -------------------------------------------------------------------------------------

    def _send(self, effect: Send) -> None:
        self.send(effect.to, effect.message)

    def _sign(self, effect: Sign) -> None:
        self._inbox.append(inputs.Signed(self._sealer.seal(effect.statement)))

    def _dial(self, effect: Dial) -> None:
        self._background.start(self.transport.dial(effect.peer, effect.addresses))

    def _hang_up(self, effect: Hangup) -> None:
        self.transport.hangup(effect.peer, effect.reason)

    def _fetch(self, effect: Fetch) -> None:
        self._background.start(self._download(effect))

    async def _download(self, effect: Fetch) -> None:
        """Download a blob, and notify the node only after the trainer has validated it."""
        file = self._blobs / effect.blob
        self._unwanted.discard(effect.blob)
        try:
            source = await fetch_from_any(
                self.transport,
                self._liars.without(effect.blob, effect.sources),
                effect.blob,
                effect.size_bytes,
                self._blobs,
                effect.timeout_s,
                partial(self._lied, effect.blob),
            )
            refusal = await self.trainer.accept(effect.blob)
        except WeightsError as error:
            self._refuse(effect, error.message)
            return
        except P2PTrainError as error:
            self._delete(effect.blob)  # it has not been validated
            self.feed(inputs.FetchFailed(effect.blob, error.message))
            return
        if refusal and not file.exists():
            # An earlier `Drop` of this blob reached the trainer late, so no peer is at fault.
            self.feed(inputs.FetchFailed(effect.blob, refusal))
        elif refusal:
            self._refuse(effect, refusal)
        else:
            self.feed(inputs.Fetched(effect.blob, source))

    def _refuse(self, effect: Fetch, reason: str) -> None:
        """Blame invalid weights on their author: peers that forwarded them could not have known."""
        author = effect.sources[0]
        self._delete(effect.blob)
        self.offended(author, Offence.BAD_WEIGHTS, reason)
        self.feed(inputs.FetchFailed(effect.blob, reason, author))

    def _pull(self, effect: Pull) -> None:
        self._background.start(self._download_piece(effect))

    @cached_property
    def _puller(self) -> Puller:
        return Puller(self.transport, self._blobs / PIECES)

    async def _download_piece(self, effect: Pull) -> None:
        sources, lied = self._liars.without(effect.blob, effect.sources), partial(self._lied, effect.blob)
        try:
            await self._puller.pull(sources, effect.blob, effect.size_bytes, effect.timeout_s, lied)
        except P2PTrainError as error:
            self.feed(inputs.PullFailed(effect.blob, error.message))
        else:
            self.feed(inputs.Pulled(effect.blob))

    def _lied(self, blob: BlobId, liar: PeerId, error: RemoteProtocolError) -> None:
        self._liars.add(blob, liar)
        self.offended(liar, error.offence, error.detail)

    def _throttle(self, effect: Throttle) -> None:
        self.transport.blobs.throttle.bytes_per_s = effect.bytes_per_s

    def _blind(self, effect: Blind) -> None:
        self._background.start(self._blinder.blind(effect, self.trainer, self.feed))

    def _reduce(self, effect: Reduce) -> None:
        from p2ptrain.daemon.training.ring_allreduce import (
            reduce,
        )  # numpy would add a sixth to every daemon's start

        self._background.start(reduce(effect, self.transport.streams, self.trainer, self._blobs, self.feed))

    def _stage(self, effect: Stage) -> None:
        halts = self._halts
        streams, trainer = self.transport.streams, self.trainer
        self._background.start(stage(effect, streams, trainer, self.feed, lambda: self._halts != halts))

    def _halt(self, effect: Halt) -> None:
        self._halts += 1
        self._to_trainer(effect)

    def _store_contact(self, effect: Remember) -> None:
        contact = self._opener.open_statement(effect.raw).message
        if isinstance(contact, Contact):
            self.transport.learn(effect.peer, contact.addresses)
            if contact.status is not None and contact.status.protocol == PROTOCOL:
                self.transport.other_protocols.saw(effect.peer, PROTOCOL)  # it may never connect here
        self._remember(effect.peer, effect.raw)

    def _drop(self, effect: Drop) -> None:
        self.trainer.send(effect)
        self._delete(effect.blob)

    def _delete(self, blob: BlobId) -> None:
        """Delete a blob. Windows cannot delete a file that is being sent, so later calls retry."""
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

    def _to_trainer(self, effect: Any) -> None:
        if isinstance(effect, Checkpoint):
            self._saves_pending += 1
            if self.saving is None:
                self.saving, self._saving_since = asyncio.get_running_loop().create_future(), loop_time()
        self.trainer.send(effect)

    def _on_save_ended(self, saving: asyncio.Future[bool], event: Input) -> None:
        """Count a reply to a request for a checkpoint, and wake those who wait.

        Only the reply to the last request counts: an earlier checkpoint lacks the latest steps.
        """
        self._saves_pending = 0 if isinstance(event, inputs.TrainerLost) else self._saves_pending - 1
        self._saving_since = loop_time()
        if not self._saves_pending:
            self.save_failure = getattr(event, "reason", "")
            saving.set_result(isinstance(event, inputs.Saved))
            self.saving = None


def _ends_saving(event: Input) -> bool:
    failed = isinstance(event, inputs.LearnFailed) and event.tag == "checkpoint"
    return failed or isinstance(event, inputs.Saved | inputs.TrainerLost)
