"""Whose batches are in which weights. No counter of the product is read for this.

Each batch is one bit of a number. Such a number is kept for a few places of each fragment, the *probes*, and
goes wherever those values go. A batch counts once it is in a mean, whatever its weight there.
"""

from collections.abc import Iterable

from p2ptrain.protocol import inputs, shared_effects
from p2ptrain.protocol.shared_effects import WHOLE, LocalChange, Span
from p2ptrain.protocol.types import remember

PROBES = 32

Marks = dict[int, int]
"""Batches by probe."""


def count(marks: Marks, among: int = -1) -> float:
    """Return the batches in some weights, on average over the probes."""
    return sum((one & among).bit_count() for one in marks.values()) / PROBES


class MarkedPiece(bytes):
    """The simulator passes this object on, so the marks travel with the piece."""

    marks: Marks


class Pieces(dict[str, bytes]):
    """A lone member's mean can be the same bytes as its update. Writing them again keeps the marks."""

    def __setitem__(self, blob: str, piece: bytes) -> None:
        if isinstance(piece, MarkedPiece) or blob not in self:
            super().__setitem__(blob, piece)


class Books:
    """The marks of one computer's local and shared weights."""

    def __init__(self, fragments: int, pieces: dict[str, bytes]) -> None:
        self._fragments = fragments
        self._pieces = pieces
        self._local: Marks = dict.fromkeys(range(PROBES), 0)
        self._trained = 0
        self.shared = self._local
        self.past: dict[bytes, Marks] = {}
        self._sent: Marks = {}

    @property
    def local(self) -> Marks:
        if self._trained:
            self.local = {probe: one | self._trained for probe, one in self._local.items()}
        return self._local

    @local.setter
    def local(self, marks: Marks) -> None:
        self._local = marks
        self._trained = 0

    def on_trained(self, batches: int) -> None:
        self._trained |= batches

    def in_pieces(self, blobs: Iterable[str]) -> Marks:
        marks: Marks = {}
        for blob in blobs:
            for probe, one in self._pieces[blob].marks.items():
                marks[probe] = marks.get(probe, 0) | one
        return marks

    def on_encoded(self, effect: shared_effects.SharedEffect, reply: inputs.Encoded) -> None:
        match effect:
            case shared_effects.Encode():
                for span, piece in zip(effect.spans, reply.pieces, strict=True):
                    new = {
                        at: self.local[at] & ~self.shared[at] for at in self._probes(effect.fragment, span)
                    }
                    self._sent |= new
                    self._mark(piece.blob, new)
            case shared_effects.Aggregate() if reply.pieces:
                self._mark(reply.pieces[0].blob, self.in_pieces(effect.parts[at][1] for at in reply.used))
            case shared_effects.WriteSnapshot():
                self._mark(
                    reply.pieces[0].blob, {at: self.shared[at] for at in self._probes(effect.fragment)}
                )

    def on_shared(self, effect: shared_effects.SharedEffect, reply: inputs.Shared) -> None:
        if isinstance(effect, shared_effects.Apply):
            self._apply(effect)
        elif effect.snapshot:
            self.shared = self.local = self.in_pieces(effect.snapshot_parts)
        elif effect.is_fresh or not self.past:
            self.shared = self.local
        else:  # a checkpoint, or records that were undone
            self.shared = self.past[reply.digest]
        remember(self.past, reply.digest, self.shared, 16)

    def _apply(self, effect: shared_effects.Apply) -> None:
        shared = dict(self.shared)
        local = dict(self.local)
        for span, blob in effect.means:
            for at in self._probes(effect.fragment, span):
                mean = self._pieces[blob].marks.get(at, 0)
                shared[at] |= mean
                if effect.change is LocalChange.SENT:
                    local[at] = local[at] & ~self._sent.get(at, 0) | mean
                elif effect.change is LocalChange.KEPT:
                    local[at] |= mean
        for at in self._probes(effect.fragment):
            self._sent.pop(at, None)
            if effect.means and effect.change is LocalChange.DROP:
                local[at] = shared[at]
        self.shared = shared
        self.local = local

    def _probes(self, fragment: int, span: Span = (0, WHOLE)) -> list[int]:
        here = range(fragment, PROBES, self._fragments)
        return [at for at in here if span[0] <= (2 * at + 1) * WHOLE // (2 * PROBES) < span[1]]

    def _mark(self, blob: str, marks: Marks) -> None:
        """Two parts of a snapshot can be the same bytes, such as zeros."""
        before = getattr(self._pieces[blob], "marks", {})
        piece = self._pieces[blob] = MarkedPiece(self._pieces[blob])
        piece.marks = before | marks
