"""The settings and messages of `allreduce`, on which all members must agree."""

from enum import IntEnum
from typing import Annotated, Literal

from msgspec import Meta, Struct

from p2ptrain.coordination.setting_types import NonNegative, Positive, PositiveInt, PositiveShare
from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, PeerName
from p2ptrain.protocol.types import PeerId

USUAL_STEPS = 16

RING_MAX = 64
"""The most members that a message can list."""

AVOIDS_MAX = 16
"""A member that avoids more peers than this is better off alone (guess)."""

COUNT_BITS = 20
"""The low bits of a contribution number count up. The high bits are drawn at each start."""

RingName = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]


class Config(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings shared by the whole swarm. Defaults are guesses unless noted.

    round_steps: optimiser steps between two means; 1 for synchronous training; 0 lets the coordinator
        choose from the cost of a ring.
    quorum: the share of expected members that is enough once the deadline has passed.
    ask_again_s: an unanswered request is repeated after this time.
    silence_s: the timeout for a silent ring member; shorter if earlier rings were fast.
    examples: validation examples for evaluating a mean.
    scale_lr: take longer steps as more members join; false leaves the task's optimiser unchanged.
    outer, momentum: `average` continues from the mean; `momentum` and `nesterov` overshoot it by this share.
    report_s, settle_s: as in `gossip` and `restart`.
    """

    round_steps: Annotated[int, Meta(ge=0)] = 0
    quorum: PositiveShare = 0.5
    ask_again_s: Positive = 1.0
    silence_s: Positive = 10.0
    examples: PositiveInt = 128
    report_s: Positive = 2.0
    settle_s: NonNegative = 20.0
    scale_lr: bool = True
    outer: Literal["average", "momentum", "nesterov"] = "average"
    momentum: Annotated[float, Meta(ge=0.0, lt=1.0)] = 0.3


class RingOutcome(IntEnum):
    """The outcome of a member's last ring."""

    OK = 0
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
    outcome: RingOutcome = RingOutcome.OK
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
