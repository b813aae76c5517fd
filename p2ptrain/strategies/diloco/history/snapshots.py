"""The snapshots that a member has written or downloaded. It owns their parts, and deletes them."""

from collections.abc import Callable
from functools import partial

from p2ptrain.protocol.inputs import Encoded
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.shared_effects import WriteSnapshot
from p2ptrain.strategies.diloco.messages import SnapshotOffer
from p2ptrain.strategies.diloco.state.member import Member

RECENT_MAX = 2
"""The one before the last may still be downloading."""

FOR_EVER = 2**40
"""In rounds."""


class Snapshots:
    def __init__(self, member: Member) -> None:
        self._member = member
        self._recent: list[SnapshotOffer] = []
        self._archived: list[SnapshotOffer] = []
        self._writing = 0

    @property
    def is_writing(self) -> bool:
        return self._writing > 0

    def usable(self) -> list[SnapshotOffer]:
        """Return those that are whole and from which a member can replay this one's history, oldest first."""
        member = self._member
        return [
            one
            for one in self._recent
            if member.history.digest(one.position.round) == one.position.digest
            and all(map(member.pieces.holds, one.parts))
        ]

    def age(self, offer: SnapshotOffer) -> float:
        """Return the cycles since a snapshot."""
        return (self._member.history.tip.round - offer.position.round) / self._member.fragments

    def add(self, offer: SnapshotOffer) -> None:
        """Own a snapshot, whether or not its parts have arrived."""
        self._recent = [*(one for one in self._recent if one.parts != offer.parts), offer]
        if len(self._recent) > RECENT_MAX:
            self.drop(self._recent[0])

    def drop(self, offer: SnapshotOffer) -> None:
        self._recent = [one for one in self._recent if one is not offer]
        self._release(offer)

    def archive(self, offers: list[SnapshotOffer]) -> None:
        """Hold these, whose parts are here, until the next call."""
        before = self._archived
        self._archived = offers
        for piece in (piece for offer in offers for piece in offer.parts):
            self._member.pieces.keep(piece.blob, FOR_EVER)
        for offer in before:
            self._release(offer)

    def _release(self, offer: SnapshotOffer) -> None:
        for piece in offer.parts:
            if all(piece not in one.parts for one in (*self._recent, *self._archived)):
                self._member.pieces.drop(piece.blob)

    def write(self, then: Callable[[SnapshotOffer | None], None] = lambda _: None) -> None:
        """Write the shared weights as they are after the requests so far, unless that has been done.

        `then` gets the snapshot, or None if it could not be written.
        """
        member = self._member
        label = member.label
        fragments = member.fragments
        parts: dict[int, Piece | None] = {}
        if done := [one for one in self.usable() if one.position == label.position]:
            return then(done[0])

        def on_written(at: int, reply: Encoded | None) -> None:
            self._writing -= 1
            parts[at] = reply.pieces[0] if reply else None
            if reply is not None:
                member.pieces.keep(reply.pieces[0].blob, member.history.length)
            if len(parts) < fragments:
                return None
            pieces = tuple(filter(None, (parts[one] for one in range(fragments))))
            if len(pieces) < fragments:
                return then(None)
            self.add(offer := SnapshotOffer(label.position, label.terms, member.parameters, pieces, ()))
            return then(offer)

        for at in range(fragments):
            self._writing += 1
            member.out.ask(WriteSnapshot("", at), Encoded, partial(on_written, at))
        return None
