"""Which weights are here, who else has which, and which are on their way. Never the bytes."""

from collections.abc import Iterable

from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Drop, Effect, Fetch, Note
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.protocol.types import BlobId, PeerId, Ref

HOLDERS_MAX = 8
"""More sources for one blob are not remembered: two at a time are asked."""

WIDEST = 4
"""Others' weights may be so many times as large as here: f32 where a swarm writes int8."""

NAME_BYTES = 32
"""Of a row, where peers hold different columns. There are no more rows than numbers."""

TOO_LARGE = "it is larger than anything that this swarm needs"


class BlobIndex:
    """Weights by id: held here, held by others, being fetched."""

    __slots__ = ("_bytes_max", "_fetching", "_holders", "_owes_room", "_pinned", "held")

    def __init__(self) -> None:
        self.held: dict[BlobId, None] = {}
        self._bytes_max = limits.BLOB_BYTES_MAX
        self._pinned: BlobId | None = None
        self._owes_room = False
        self._holders: dict[BlobId, list[PeerId]] = {}
        self._fetching: dict[BlobId, None] = {}

    def hold(self, blob: BlobId) -> list[Effect]:
        """A blob is here. The least recently used one goes if there are too many."""
        self.held.pop(blob, None)
        self.held[blob] = None
        return self.make_room() if self._owes_room else self._keep(limits.HELD_BLOBS_MAX)

    def use(self, refs: Iterable[Ref]) -> None:
        """These are needed still, if they are here."""
        for ref in refs:
            if ref in self.held:
                del self.held[BlobId(ref)]
                self.held[BlobId(ref)] = None

    def make_room(self, *, now: bool = True) -> list[Effect]:
        """Keep only what was used last, and what is pinned; or when the next blob comes.

        Before the strategy has begun nobody knows which are the best own weights.
        """
        self._owes_room = not now
        if self._owes_room:
            return []
        dropped = self._keep(limits.CROWDED_BLOBS_MAX)
        return [Note("thinned", {"count": len(dropped)}), *dropped] if dropped else []

    def _keep(self, most: int) -> list[Effect]:
        effects: list[Effect] = []
        while len(self.held) > most + (self._pinned in self.held):
            oldest = next(old for old in self.held if old != self._pinned)
            del self.held[oldest]
            effects.append(Drop(oldest))
        return effects

    def pin(self, blob: BlobId) -> None:
        """Keep a blob whatever comes: the own report names it."""
        self._pinned = blob

    def drop(self, blob: BlobId) -> list[Effect]:
        """A strategy does not need a blob any more; what the own report names stays."""
        if blob == self._pinned or blob not in self.held:
            return []
        del self.held[blob]
        return [Drop(blob)]

    def add_holder(self, blob: BlobId, peer: PeerId) -> None:
        """Somebody else has a blob."""
        holders = self._holders.get(blob)
        if holders is None:
            self._holders[blob] = [peer]
            if len(self._holders) > limits.REPORTS_MAX:
                del self._holders[next(iter(self._holders))]
        elif len(holders) < HOLDERS_MAX and peer not in holders:
            holders.append(peer)

    def holders(self, blob: BlobId) -> list[PeerId]:
        """Others that said they have a blob."""
        return self._holders.get(blob, [])

    def is_fetching(self, blob: BlobId) -> bool:
        """Say whether a blob is on its way."""
        return blob in self._fetching

    def expect(self, ready: TrainerReady, *, has_names: bool) -> None:
        """It is known how large weights are: an offer of 16 GiB would keep the line busy for days."""
        names_bytes = NAME_BYTES * (ready.numbers or ready.parameters) if has_names else 0
        self._bytes_max = limits.BLOB_HEADER_BYTES_MAX + WIDEST * ready.blob_bytes + names_bytes

    def begin_fetch(self, fetch: Fetch) -> str:
        """Count a fetch, or say why it cannot begin."""
        if not fetch.sources:
            return "nobody offers it"
        if fetch.size_bytes > self._bytes_max:
            return TOO_LARGE
        if len(self._fetching) >= limits.FETCHES_MAX:
            return "too many fetches at once"
        self._fetching[fetch.blob] = None
        return ""

    def end_fetch(self, blob: BlobId) -> bool:
        """A fetch is over, well or not; say whether it was awaited."""
        if blob not in self._fetching:
            return False
        del self._fetching[blob]
        return True
