"""Finds the own rows among those of each other peer, without a name that anybody could read.

Two peers each blind the names of their rows, and then each other's. What both have blinded is the same for
the same row, so each learns which of its own rows the other has, and where; and nothing of the rest
(PyVertical 2104.00489). That is done once for each pair, and again only for who has forgotten it.
"""

from collections.abc import Iterable

from p2ptrain.protocol.effects import Blind, Drop, Effect, Match
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import BlobId, PeerId, Seconds, peer_text
from p2ptrain.strategies.federated.vertical.messages import Other, offered
from p2ptrain.strategy.contract import Context
from p2ptrain.strategy.download_queue import DownloadQueue

NAMES = "names"
FOR, FOUND = "names for ", "rows of "


class Wanted:
    """What a blob of names is for. is_ours: they are the own names, and not the other's."""

    __slots__ = ("is_ours", "peer")

    def __init__(self, peer: PeerId, *, is_ours: bool) -> None:
        self.peer, self.is_ours = peer, is_ours


class Rows:
    """The own part in that.

    Attributes:
        part: which columns this peer holds.
        names: of the own rows, blinded; None before that.
        matched: parts of the columns in whose holders' order the own rows are known.
        moved: when something of this was last done.
        blinding_s: the names of all rows take so long to be blinded here.
    """

    def __init__(self, intake: DownloadQueue[object]) -> None:
        self.part = 0
        self.names: Offer | None = None
        self.matched: dict[int, None] = {}
        self.moved = self.blinding_s = 0.0
        self._intake = intake

    def begin(self, now: Seconds) -> list[Effect]:
        """Blind the own names."""
        self.moved = now
        return [Blind(NAMES)]

    def on_named(self, now: Seconds, names: Offer) -> None:
        """The own names are blinded."""
        self.blinding_s = now - self.moved
        self.names, self.moved = names, now

    def knows(self, other: Other) -> bool:
        """Say whether the own rows are found among a peer's: who has the same columns has the same order."""
        return other.said is not None and (other.said.part == self.part or other.said.part in self.matched)

    def has_found(self, other: Other) -> bool:
        """Say whether a peer has other columns, and the own rows are known among its."""
        return other.said is not None and other.said.part in self.matched

    def _is_over(self, other: Other) -> bool:
        """Say whether both have found their rows."""
        said = other.said
        return said is not None and self.knows(other) and (said.matched or said.part == self.part)

    def look(self, ctx: Context, peer: PeerId, other: Other) -> list[Effect]:
        """Do what is next with a peer, for itself or for this one."""
        said = other.said
        if said is None or self._is_over(other):
            return []
        names, yours = offered(said.names, said.names_bytes), offered(said.yours, said.yours_bytes)
        effects: list[Effect] = []
        if names is not None and other.asked != names.blob:
            other.asked, other.both = names.blob, None
            effects += self._intake.add(ctx, peer, names, Wanted(peer, is_ours=False))
        if yours is not None and other.ours is None and not self.knows(other):
            effects += self._intake.add(ctx, peer, yours, Wanted(peer, is_ours=True))
        return effects

    def on_fetched(self, wanted: Wanted, other: Other, blob: BlobId) -> list[Effect]:
        """Names are here."""
        if not wanted.is_ours:
            return [Blind(FOR + peer_text(wanted.peer), blob)]
        other.ours = blob
        return self._match(wanted.peer, other)

    def on_lost(self, wanted: Wanted, other: Other) -> None:
        """Names did not come: they are asked for again."""
        if not wanted.is_ours:
            other.asked = None

    def on_blinded(self, now: Seconds, both: Offer, peer: PeerId, other: Other) -> list[Effect]:
        """A peer's names are blinded by both."""
        self.moved, other.both = now, both
        return [*([Drop(other.asked)] if other.asked else []), *self._match(peer, other)]

    def on_not_blinded(self, ctx: Context, other: Other) -> None:
        """A peer's names could not be blinded: if they had to make room, they are asked for again."""
        if other.asked is not None and not ctx.holds(other.asked):
            other.asked = None

    def _match(self, peer: PeerId, other: Other) -> list[Effect]:
        said = other.said
        if other.ours is None or other.both is None or said is None or self.knows(other):
            return []
        return [Match(f"{FOUND}{said.part} {peer_text(peer)}", said.part, other.ours, other.both.blob)]

    def on_found(self, now: Seconds, part: int, other: Other) -> list[Effect]:
        """The own rows are found among those of a peer that holds this part of the columns."""
        self.moved = now
        self.matched[part] = None
        ours, other.ours = other.ours, None
        return [Drop(ours)] if ours else []

    def renew(self, ctx: Context, others: Iterable[Other]) -> list[Effect]:
        """Let go of what nobody needs; blind again what is gone and still needed: it comes out the same."""
        effects: list[Effect] = []
        for other in others:
            if other.ours is not None and not ctx.holds(other.ours):
                other.ours = None
            both = other.both
            if both is not None and self._is_over(other):
                other.both = None
                effects.append(Drop(both.blob))
            elif both is not None and not ctx.holds(both.blob):
                other.asked = other.both = None
        is_needed = any(not self._is_over(other) for other in others)
        if is_needed and self.names is not None and not ctx.holds(self.names.blob):
            self.names = None
            effects += self.begin(ctx.now)
        return effects

    def tell(self, other: Other) -> dict[str, object]:
        """Return what of this a peer still needs to hear."""
        if self._is_over(other):
            return {}
        names, both = self.names, other.both
        return {
            "names": names.blob if names else None,
            "names_bytes": names.size_bytes if names else 1,
            "yours": both.blob if both else None,
            "yours_bytes": both.size_bytes if both else 1,
        }
