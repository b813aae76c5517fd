"""What attached scripts tell each other through their daemons, beside the strategy. Does not import torch."""

from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.protocol.messages import Natural, Number

BATCHES, REFUSED_MAX = 4, 8

Reference = Annotated[str, Meta(pattern=r"^(blob:[0-9a-f]{64}:[0-9]{1,14})?\Z")]


class Statement(Struct, frozen=True, tag=True):
    """A script's word about itself.

    batches: digests of its first batches.
    result, loss: its final weights as a swarm file, once it has any, and the loss that their author claims.
    was_agreed: whether an earlier run agreed on that result.
    refused: others' results that it will not take.
    pulse: changes while it downloads one.
    has_script: false for `p2ptrain collect`, which can neither train nor evaluate.
    apart: a swarm file with what the strategy has not averaged, once the steps are done.
    """

    step: Natural = 0
    batches: Annotated[tuple[Natural, ...], Meta(max_length=BATCHES)] = ()
    result: Reference = ""
    loss: Number = 0.0
    was_agreed: bool = False
    refused: Annotated[tuple[Reference, ...], Meta(max_length=REFUSED_MAX)] = ()
    pulse: Natural = 0
    has_script: bool = False
    apart: Reference = ""


class Partner(Struct, frozen=True):
    """Another member that trains.

    received: the last local statement that it has confirmed.
    is_mute: it runs a task, and makes no statements.
    is_stalled: its statement has not changed for long.
    """

    name: str
    statement: Statement = Statement()
    received: Statement | None = None
    is_connected: bool = True
    is_mute: bool = False
    is_stalled: bool = False


class SwarmNews(Struct, frozen=True, tag=True):
    """All partners of this run so far, and what keeps the swarm from helping now."""

    partners: tuple[Partner, ...] = ()
    warnings: tuple[str, ...] = ()
