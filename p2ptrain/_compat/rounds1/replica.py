"""The shared weights in the first protocol. Their label is a bare position, and no leader is trusted."""

from collections.abc import Sequence
from functools import partial

import msgspec

from p2ptrain._compat.rounds1.contributor import FirstContributor
from p2ptrain.protocol.inputs import Shared
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.shared_effects import Apply, LocalChange, OpenShared
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.diloco._messages import Mean, Position, Record
from p2ptrain.strategies.diloco._rounds.replica import Replica, Then


class FirstReplica(Replica):
    _contributor: FirstContributor

    def resume(self, records: Sequence[Record], then: Then) -> None:
        """Continue the checkpoint's history. Its last records and their means stay, for others to replay."""
        effect = OpenShared("", self._member.fragments, label=_label(Position()), sweeps=True)
        self._open(effect, records, then)

    def restart(self, position: Position, snapshot: Piece | None, then: Then) -> None:
        """Start at a position, from a snapshot or else from the local weights."""
        member = self._member
        member.since = [member.work.samples] * member.fragments
        member.moved = {}
        blob = snapshot.blob if snapshot else None
        is_first = not self.check[1]
        effect = OpenShared("", member.fragments, True, blob, _label(position), sweeps=is_first)
        self._open(effect, (), then)

    def _read_label(self, reply: Shared) -> Position:
        found = msgspec.msgpack.decode(reply.label, type=Position)
        return found if found.digest else Position(0, reply.digest, found.work)

    def _sources(self, record: Record, mean: Mean, count: int) -> list[PeerId]:
        return self._many_sources(record, mean, count)

    def _trusts_leader(self) -> bool:
        return False

    def _apply(self, record: Record) -> None:
        member = self._member
        round_ = self._member.closed_by(record)
        fragment = round_ % member.fragments
        change = self._change(record, round_)
        if record.means and change is LocalChange.DROP:
            member.since[fragment] = member.work.samples
        elif record.means and change is LocalChange.SENT:
            self._contributor.on_averaged(fragment)
        # The label is stored with the weights, so a checkpoint never has one without the other.
        position = member.history.advance()
        self._applying = record
        label = _label(position)
        member.moved[fragment] = position.digest
        means = tuple((mean.slice.span, mean.piece.blob) for mean in record.means)
        effect = Apply("", fragment, means, record.rate, record.momentum, change, label, bool(record.ended))
        self._out.ask(effect, Shared, partial(self._on_applied, record))
        self._listener.on_applying()
        self._contributor.contribute()

    def _differs(self, record: Record) -> bool:
        return self._hashes.get(record.checked, record.check) != record.check


def _label(position: Position) -> bytes:
    return msgspec.msgpack.encode(position)
