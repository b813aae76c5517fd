"""Request tags, bounded dictionaries and other small tools that most strategies need."""

import math
from collections.abc import Callable, Iterable
from itertools import pairwise
from typing import Any, Protocol

from p2ptrain.protocol.effects import Combine, Effect, Send
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId, PeerId, Ranges, Ref, Slot
from p2ptrain.protocol.types import remember as remember


class RequestTags:
    """Numbers the tags of trainer requests. After `advance`, replies to earlier requests no longer match."""

    def __init__(self) -> None:
        self.count = 0

    def __call__(self, name: str) -> str:
        return f"{name}:{self.count}"

    def advance(self) -> None:
        self.count += 1


class HasBlob(Protocol):
    @property
    def blob(self) -> BlobId: ...
    @property
    def size_bytes(self) -> int: ...


def offer_of(source: HasBlob, loss: float = 0.0) -> Offer:
    """Return the blob of a message or event in the form that `Context.fetch` takes."""
    return Offer(source.blob, source.size_bytes, loss)


def offered(blob: BlobId | None, size_bytes: int, loss: float = 0.0) -> Offer | None:
    """Like `offer_of`, for a message's optional fields."""
    return Offer(blob, size_bytes, loss) if blob is not None and size_bytes else None


def copy_to(tag: str, slot: Slot, source: Ref, ranges: Ranges = ()) -> Combine:
    """Return the effect that copies weights, or only `ranges` of them, into a slot."""
    return Combine(tag, slot, ((1.0, source),), ranges=ranges)


def deliver_own(me: PeerId, effects: list[Effect], receive: Callable[[Any], list[Effect]]) -> list[Effect]:
    """Replace each message to this node by the effects of receiving it.

    A coordinator can then address its own node like any other member.
    """
    delivered: list[Effect] = []
    for effect in effects:
        delivered += receive(effect.message) if type(effect) is Send and effect.to == me else [effect]
    return delivered


def finite_or_inf(losses: Iterable[float]) -> list[float]:
    """Replace NaN and -inf with inf, so that broken weights compare as the worst."""
    return [loss if math.isfinite(loss) else math.inf for loss in losses]


def describe_claim(claimed: float, measured: float) -> str:
    return f"claimed {claimed:.4g}, measured {measured:.4g}"


def even_ranges(length: int, count: int) -> Ranges:
    """Split `range(length)` into `count` ranges whose lengths differ by at most one."""
    return tuple(pairwise(length * at // count for at in range(count + 1))) if count else ()


def split_evenly[V](items: list[V], count: int) -> list[list[V]]:
    """Split a list into `count` nearly equal parts, omitting empty ones."""
    return [items[start:end] for start, end in even_ranges(len(items), count) if start < end]
