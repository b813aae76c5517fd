"""Downloads pieces, and deletes each a number of rounds after it was last needed."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass

from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.effects import Pull
from p2ptrain.protocol.inputs import Pulled, PullFailed
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.types import BlobId, PeerId, Seconds
from p2ptrain.strategies.diloco.state.outbox import Outbox

TRIES = 3


@dataclass
class Download:
    effect: Pull
    until: Seconds
    rounds: int
    waiting: list[Callable[[bool], None]]
    tries: int = 1


class Pieces:
    def __init__(self, ctx: Context, out: Outbox) -> None:
        self._ctx = ctx
        self._out = out
        self._now = 0
        self._expiry: dict[BlobId, int] = {}
        self._found: dict[BlobId, None] = {}
        self._downloads: dict[BlobId, Download] = {}

    def holds(self, piece: Piece) -> bool:
        return piece.blob in self._expiry or piece.blob in self._found

    def on_found(self, blobs: Iterable[BlobId]) -> None:
        """Hold what an earlier run has left. The means since its checkpoint need not be downloaded again."""
        self._found |= dict.fromkeys(blob for blob in blobs if blob not in self._expiry)

    def drop_found(self) -> None:
        """Delete those of them that were not needed."""
        self._out.discard(self._found)
        self._found = {}

    def keep(self, blob: BlobId, rounds: int) -> None:
        """Keep a piece that is here for at least this many more rounds."""
        self._found.pop(blob, None)
        self._out.spare(blob)
        self._expiry[blob] = max(self._expiry.get(blob, 0), self._now + rounds)

    def keep_held(self, blobs: Collection[BlobId], rounds: int) -> bool:
        """`keep` these pieces and return True, if all are still here."""
        are_held = all(blob in self._expiry for blob in blobs)
        for blob in blobs if are_held else ():
            self.keep(blob, rounds)
        return are_held

    def pull(
        self,
        piece: Piece,
        sources: Iterable[PeerId],
        timeout_s: Seconds,
        rounds: int,
        then: Callable[[bool], None],
    ) -> None:
        """Get a piece and `keep` it. `then` learns whether that worked, perhaps at once."""
        ctx = self._ctx
        blob = piece.blob
        if self.holds(piece):
            self.keep(blob, rounds)
            return then(True)
        if download := self._downloads.get(blob):
            download.rounds = max(download.rounds, rounds)
            return download.waiting.append(then)
        usable = [peer for peer in sources if peer != ctx.me and ctx.membership.reachable(peer, ctx.now)]
        if not usable:
            return then(False)
        self._out.spare(blob)  # the download may find it still there
        effect = Pull(blob, piece.size_bytes, tuple(dict.fromkeys(usable)), timeout_s)
        self._downloads[blob] = Download(effect, ctx.now + timeout_s, rounds, [then])
        return self._out.add(effect)

    def asked_first(self) -> Counter[PeerId]:
        """Count the running downloads by their first source."""
        return Counter(one.effect.sources[0] for one in self._downloads.values())

    def on_pulled(self, event: Pulled | PullFailed) -> None:
        download = self._downloads.get(event.blob)
        if download is None:
            return
        if isinstance(event, Pulled):
            self.keep(event.blob, download.rounds)
            self._ctx.pacing.outcomes.on_downloaded()
        elif download.tries < TRIES and self._ctx.now < download.until:
            download.tries += 1
            return self._out.add(download.effect)
        else:
            self._ctx.pacing.outcomes.on_failed(event.reason)
        del self._downloads[event.blob]
        for then in download.waiting:
            then(isinstance(event, Pulled))

    def drop(self, blob: BlobId) -> None:
        if self._expiry.pop(blob, None) is not None:
            self._out.discard([blob])

    def advance(self) -> None:
        """Count a round."""
        # Rounds and not seconds, so that a night without training deletes nothing.
        self._now += 1
        expired = tuple(blob for blob, expiry in self._expiry.items() if expiry < self._now)
        for blob in expired:
            del self._expiry[blob]
        self._out.discard(expired)
