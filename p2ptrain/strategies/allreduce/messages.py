"""Messages between ring members and their coordinator."""

from enum import IntEnum
from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, PeerName
from p2ptrain.protocol.types import PeerId

RING_MAX = 64
"""The most members that a message can list."""

AVOIDS_MAX = 16
"""A member that avoids more peers than this is better off alone (guess)."""

COUNT_BITS = 20
"""The low bits of a contribution number count up. The high bits are drawn at each start."""

RingName = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]


class RingOutcome(IntEnum):
    """The outcome of a member's last ring."""

    WELL = 0
    FAILED = 1
    REFUSED = 2
    """The ring completed, but its mean was worse than the member's weights."""


class ShownWeights(Struct, frozen=True, array_like=True):
    """A contribution published for inspection."""

    blob: BlobName
    size_bytes: BlobBytes


class Ready(Message, frozen=True):
    """The sender has finished its steps and is waiting for a ring.

    term: the term of the coordinator addressed.
    number: identifies the contribution; unchanged when the message is repeated.
    turn: the turn of the sender's last ring.
    outcome: how that ring ended.
    silent: the member that fell silent in it.
    shown: the contribution, only after a bad ring. That ring's members receive it too, with term 0.
    avoids: peers that the sender distrusts and does not want in its ring.
    """

    term: Natural
    number: Natural
    turn: Natural
    outcome: RingOutcome = RingOutcome.WELL
    silent: PeerName | None = None
    shown: ShownWeights | None = None
    avoids: Annotated[tuple[PeerName, ...], Meta(max_length=AVOIDS_MAX)] = ()


class RingMember(Struct, frozen=True, array_like=True):
    """A ring member and its contribution."""

    peer: PeerName
    number: Natural
    shown: ShownWeights | None = None


class Ring(Message, frozen=True):
    """Tells members to average now. The only member of a ring continues alone.

    term: the coordinator's term.
    turn: counts rings.
    name: identifies the reduction.
    members: in ring order.
    steps: the length of the next round, unless the settings fix it; 0 if unspecified.
    """

    term: Natural
    turn: Natural
    name: RingName
    members: Annotated[tuple[RingMember, ...], Meta(min_length=1, max_length=RING_MAX)]
    steps: Natural = 0

    @property
    def group(self) -> tuple[PeerId, ...]:
        return tuple(PeerId(place.peer) for place in self.members)

    def member(self, peer: PeerId) -> RingMember | None:
        return next((member for member in self.members if member.peer == peer), None)


class Call(Message, frozen=True):
    """The sender coordinates this term and is waiting for members."""

    term: Natural
