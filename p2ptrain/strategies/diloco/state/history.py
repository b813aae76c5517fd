"""The chain of records that leads to a member's shared weights, and the records that it has yet to apply."""

from collections.abc import Sequence

from p2ptrain.strategies.diloco.messages import Position, Record


class RecordLog:
    """Keeps the last `length` records for members that have missed them.

    applied: the position of the shared weights, counting requests that the trainer has yet to finish.
    tip: the position of the last record.
    """

    def __init__(self, length: int) -> None:
        self.length = length
        self.restart(Position())

    def restart(self, position: Position) -> None:
        self.applied = self.tip = position
        self._records: dict[int, Record] = {}
        self._positions = {position.round: position}

    def rewind(self, position: Position, records: Sequence[Record]) -> None:
        """Restart at a position, and keep those of some consecutive records that lead up to it."""
        self.restart(position)
        for record in reversed(records):
            found = record.position()
            later = self._records.get(record.round + 1)
            if found == position or (later is not None and later.parent == found.digest):
                self._records[record.round] = record
                self._positions[record.round] = found
        self._records = dict(sorted(self._records.items()))

    @property
    def records(self) -> list[Record]:
        return list(self._records.values())

    def record(self, round_: int) -> Record | None:
        return self._records.get(round_)

    def position(self, round_: int) -> Position | None:
        return self._positions.get(round_)

    def digest(self, round_: int) -> bytes | None:
        position = self._positions.get(round_)
        return position.digest if position else None

    @property
    def latest(self) -> Record | None:
        return self.record(self.tip.round)

    def is_extended_by(self, record: Record) -> bool:
        is_next = record.round == self.tip.round + 1 and record.parent == self.tip.digest
        # The bound keeps a leader from filling the memory of a member that cannot keep up.
        return is_next and record.round - self.applied.round <= self.length

    def add(self, record: Record) -> None:
        self._records[record.round] = record
        self.tip = self._positions[record.round] = record.position()

    def advance(self) -> Position:
        """Count the next record as applied."""
        self.applied = self._positions[self.applied.round + 1]
        self._records.pop(self.applied.round - self.length, None)
        self._positions.pop(self.applied.round - self.length - 1, None)
        return self.applied

    def drop_unapplied(self) -> None:
        """Forget the records that another leader may not continue."""
        for round_ in range(self.applied.round + 1, self.tip.round + 1):
            del self._records[round_], self._positions[round_]
        self.tip = self.applied
