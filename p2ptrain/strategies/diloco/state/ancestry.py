"""What weights carry with them wherever they are stored: their position, their work and their ancestry."""

from typing import NamedTuple

import msgspec
from msgspec import Struct

from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.messages import TERMS_MAX, Position, Term

LONG_AGO: Seconds = -1e10


class Fork(NamedTuple):
    """The last round that two histories share, and the work up to it."""

    round: int
    work: int


class Label(Struct, frozen=True, array_like=True):
    """Places the shared weights in their history, and is stored with them. Fields may only be appended.

    terms: the ancestry, oldest first. A term has one author and no branches, so this places every ancestor.
    accounted: the Unix time up to which their work has used up the speed limit; see `limits.py`.
    """

    position: Position = Position()
    terms: tuple[Term, ...] = ()
    parameters: int = 0
    accounted: Seconds = LONG_AGO

    @classmethod
    def decode(cls, data: bytes) -> Label:
        return msgspec.msgpack.decode(data, type=cls)

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def terms_with(self, term: bytes) -> tuple[Term, ...]:
        """Return the ancestry of the next position, which belongs to this term."""
        if self.terms and self.terms[-1].id == term:
            return self.terms
        return (*self.terms, Term(term, self.position.round + 1, self.position.work))[-TERMS_MAX:]

    def fork(self, other: Label) -> Fork | None:
        """Return where two histories part; None if they share no term."""
        theirs = other._ends()
        for term, end in reversed(self._ends().items()):
            if term in theirs:
                return min(end, theirs[term])
        return None

    def descends_from(self, other: Label) -> bool:
        """Return whether the other weights are these, or an ancestor."""
        fork = self.fork(other)
        return fork is not None and fork.round == other.position.round

    def contains(self, term: bytes, round_: int) -> bool:
        """Return whether these weights are those of a term's round, or descend from them."""
        return any(one.id == term and one.round <= round_ <= end.round for one, end in self._ends().items())

    def is_on_line(self, term: bytes, round_: int) -> bool:
        """Return whether these weights contain a term's round, or are in that term and before it."""
        return self.contains(term, min(round_, self.position.round))

    def term_at(self, round_: int) -> bytes:
        """Return the term of the ancestor at a round; empty if there is none."""
        return next((one.id for one in self.terms if self.contains(one.id, round_)), b"")

    def _ends(self) -> dict[Term, Fork]:
        ends = [Fork(later.round - 1, later.work) for later in self.terms[1:]]
        ends.append(Fork(self.position.round, self.position.work))
        return dict(zip(self.terms, ends, strict=False))
