"""Makes up for lossy codecs."""

from p2ptrain.protocol.effects import Combine, Effect, Publish
from p2ptrain.protocol.types import BlobId, Ranges, Ref, Slot


class ErrorFeedback:
    """Adds what a codec drops from one message to the next, per range of weights (Seide 2014)."""

    def __init__(self, name: str) -> None:
        self._residual = Slot(Ref(name))
        self._owed: dict[Ranges, None] = {}
        self._writing: dict[Ranges, None] = {}

    def publish(self, tag: str, ref: Ref, codec: str | None, ranges: Ranges = ()) -> list[Effect]:
        """Publish values plus the residual. Without a codec, publish them unchanged."""
        owed = ((1.0, self._residual),) if ranges in self._owed else ()
        self._owed.pop(ranges, None)
        if codec is None:
            self._writing.pop(ranges, None)
            return [Publish(tag, ref, ranges=ranges)]
        self._writing[ranges] = None
        total = Combine("feedback", self._residual, ((1.0, ref), *owed), ranges=ranges)
        return [total, Publish(tag, self._residual, codec=codec, ranges=ranges)]

    def on_published(self, blob: BlobId, ranges: Ranges = ()) -> list[Effect]:
        """Keep the compression error as the new residual."""
        if ranges not in self._writing:
            return []
        self._owed[ranges] = self._writing.pop(ranges)
        return [Combine("feedback", self._residual, ((1.0, self._residual), (-1.0, blob)), ranges=ranges)]
