"""Collects the effects of all parts of a round, and hands each reply to the part that asked for it."""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import replace

from p2ptrain.coordination.contract import Event, PeerMessage
from p2ptrain.protocol.effects import Effect, Evaluate, Send, SetTimer
from p2ptrain.protocol.inputs import Input, TimerFired
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.pieces import pieces_read_by
from p2ptrain.protocol.shared_effects import Discard, SharedRequest, WriteSnapshot
from p2ptrain.protocol.spot_check import SpotCheck
from p2ptrain.protocol.types import BlobId, PeerId, Seconds

TAG = "round:"


class Outbox:
    """Queues effects, and the callbacks that wait for replies and timers.

    `own` holds the messages that this node has sent to itself, so that it is a member like any other.
    """

    def __init__(self, me: PeerId) -> None:
        self._me = me
        self.own: deque[PeerMessage] = deque()
        self._effects: list[Effect] = []
        self._replies: dict[str, tuple[type, Callable[[Any], None]]] = {}
        self._timers: dict[str, Callable[[], None]] = {}
        self._count = 0
        self._reading: dict[str, list[BlobId]] = {}
        self._writing: dict[str, None] = {}
        self._unwanted: dict[BlobId, None] = {}

    def add(self, *effects: Effect) -> None:
        self._effects += effects

    def send(self, to: PeerId, message: Message) -> None:
        if to == self._me:
            self.own.append(PeerMessage(to, message))
        else:
            self._effects.append(Send(to, message))

    def ask[T: Input](
        self, effect: SharedRequest | Evaluate | SpotCheck, kind: type[T], then: Callable[[T | None], None]
    ) -> None:
        """Give a request a tag of its own. `then` gets the trainer's reply, or None if it failed."""
        self._count += 1
        tag = f"{TAG}{self._count}"
        self._replies[tag] = kind, then
        self._reading[tag] = pieces_read_by(effect)
        if isinstance(effect, WriteSnapshot):
            self._writing[tag] = None
        self._effects.append(replace(effect, tag=tag))

    def after(self, key: str, delay_s: Seconds, then: Callable[[], None]) -> None:
        """Call `then` later, in place of any other call with this key."""
        self._timers[TAG + key] = then
        self._effects.append(SetTimer(TAG + key, max(0.0, delay_s)))

    def deliver(self, event: Event) -> None:
        """Call whoever waits for this reply or timer."""
        if isinstance(event, TimerFired):
            if due := self._timers.pop(event.key, None):
                due()
        elif waiting := self._replies.pop(tag := getattr(event, "tag", ""), None):
            del self._reading[tag]
            self._writing.pop(tag, None)
            kind, then = waiting
            then(event if isinstance(event, kind) else None)

    def discard(self, blobs: Iterable[BlobId]) -> None:
        """Delete pieces once no request needs them. The trainer deletes at once, but reads between steps."""
        self._unwanted |= dict.fromkeys(blobs)

    def spare(self, blob: BlobId) -> None:
        """Do not delete a piece after all."""
        self._unwanted.pop(blob, None)

    def drain(self) -> list[Effect]:
        """Return the effects since the last call."""
        if self._unwanted and not self._writing:  # a new snapshot can have the same bytes as an old one
            needed = {blob: None for blobs in self._reading.values() for blob in blobs}
            if free := tuple(blob for blob in self._unwanted if blob not in needed):
                self._effects.append(Discard(free))
                self._unwanted = {blob: None for blob in self._unwanted if blob in needed}
        effects = self._effects
        self._effects = []
        return effects
