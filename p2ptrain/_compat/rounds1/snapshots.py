"""Writes snapshots of the shared weights for members that cannot replay, and tests one before it is used."""

import math
from collections.abc import Callable
from functools import partial

from p2ptrain._compat.rounds1.messages import Snapshot
from p2ptrain.coordination.claims import claim_limit
from p2ptrain.coordination.progress import SNAPSHOT
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Accuse, Evaluate
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import Combined, Encoded, Evaluated
from p2ptrain.protocol.shared_effects import ReadShared, WriteSnapshot
from p2ptrain.protocol.types import OWN, PeerId
from p2ptrain.strategies.diloco._messages import Position
from p2ptrain.strategies.diloco._state.member import Member

WRITERS = 8
"""The most senior members write a snapshot. It is the same on all, so a newcomer takes parts from each."""

FRESH_SHARE = 0.25
"""A snapshot is offered for this share of the time that means are kept. The rest is for its download."""

TOLERANCE = 0.1
"""A history with more work wins, unless its validation loss is higher than the local one by this share."""

ROUND_MAX = 2**40
"""Only an invented history gets this far, and its numbers could outgrow a message. A leader that inherits one
begins anew. Snapshots are taken up to twice this, so that an honest leader's is never refused."""


class Snapshots:
    def __init__(self, member: Member) -> None:
        self._member, self._ctx, self._out = member, member.ctx, member.out
        self._written: list[Snapshot] = []
        self.is_writing = False

    @property
    def offer(self) -> Snapshot | None:
        """The last snapshot, if a member can still replay from there."""
        history = self._member.history
        for last in self._written[-1:]:
            age = history.tip.round - last.position.round
            if (
                age <= FRESH_SHARE * history.length
                and history.digest(last.position.round) == last.position.digest
            ):
                return last
        return None

    def write(self, writers: tuple[PeerId, ...]) -> None:
        """Write the shared weights as they are after the requests so far."""
        if not self.is_writing:
            self.is_writing = True
            then = partial(self._on_written, self._member.history.applied, writers)
            self._out.ask(WriteSnapshot(""), Encoded, then)

    def _on_written(self, position: Position, writers: tuple[PeerId, ...], reply: Encoded | None) -> None:
        self.is_writing, pieces = False, self._member.pieces
        for piece in reply.pieces if reply else ():
            pieces.keep(piece.blob, self._member.history.length)
            old, self._written = self._written[:-1], [*self._written[-1:], Snapshot(piece, position, writers)]
            for one in old:  # the one before the last may still be downloading
                if all(one.snapshot != kept.snapshot for kept in self._written):
                    pieces.drop(one.snapshot.blob)

    def test(self, leader: PeerId, offer: Snapshot, then: Callable[[bool], None]) -> None:
        """Download and evaluate a leader's snapshot. `then` learns whether to follow that leader."""
        if (
            offer.snapshot.size_bytes > 6.1 * self._member.parameters + 64
            or offer.position.round > 2 * ROUND_MAX
        ):
            return then(False)
        # The local weights are evaluated now, because only they improve during the download.
        return self._out.ask(Evaluate("", (OWN,)), Evaluated, partial(self._download, leader, offer, then))

    def _download(
        self, leader: PeerId, offer: Snapshot, then: Callable[[bool], None], own: Evaluated | None
    ) -> None:
        piece, limit, reads = offer.snapshot, math.inf, list[Combined | None]()
        # With other data than the swarm's, the local weights may always look better here.
        if own is not None and math.isfinite(own.losses[0]) and self._ctx.manifest.has_comparable_losses:
            limit = claim_limit(own.losses[0], TOLERANCE, own.errors[0])

        def on_pulled(has_arrived: bool) -> None:
            if not has_arrived:
                return then(False)
            # The slot is borrowed from `Progress`, so both are requested at once.
            self._member.has_borrowed_slot = True
            self._out.ask(ReadShared("", SNAPSHOT, piece.blob), Combined, reads.append)
            return self._out.ask(Evaluate("", (SNAPSHOT,)), Evaluated, on_evaluated)

        def on_evaluated(reply: Evaluated | None) -> None:
            if reads == [None]:
                self._out.add(Accuse(leader, Offence.BAD_WEIGHTS, "a snapshot that does not fit the model"))
            loss = reply.losses[0] if reply is not None and any(reads) else math.nan
            then(math.isfinite(loss) and loss <= limit)

        sources = [leader, *offer.sources[:WRITERS]]
        self._ctx.rng.shuffle(sources)
        self._member.pieces.pull(piece, sources, 30 + piece.size_bytes / limits.UPLOAD_MIN, 1, on_pulled)
