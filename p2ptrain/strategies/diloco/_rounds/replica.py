"""Keeps a member's shared weights in step with its history: pulls each record's means and applies them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import msgspec

from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.inputs import Shared
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.shared_effects import Apply, LocalChange, OpenShared
from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.strategies.diloco._rounds.auditor import Auditor, Verdict
from p2ptrain.strategies.diloco._rounds.contributor import Contributor
from p2ptrain.strategies.diloco._rounds.member import Member
from p2ptrain.strategies.diloco._rounds.messages import Mean, Position, Record

AHEAD = 6
"""Records whose means are downloaded at once. With fewer, a member that returns hardly gains on the rest."""

SOURCES = 5
"""Members that are asked for an old mean before the leader is. Those that catch up have many of them too."""

PULLS_MAX = 4
PULL_AGAIN_S = 1.0
"""A mean that nobody sends this many times is lost, and the member needs a snapshot."""


class Listener(Protocol):
    def on_applied(self, record: Record) -> None:
        """A record is in the weights."""

    def on_refused(self, verdict: Verdict) -> None:
        """The leader's next record has a mean that looks dishonest and was not proved right."""

    def on_suspicious(self, record: Record, mean: Mean) -> None:
        """A mean looks dishonest, but is too small to do harm once."""

    def on_applying(self) -> None:
        """The trainer has been asked to apply a record."""

    def on_lost(self, why: str) -> None:
        """The shared weights cannot follow the history, or differ from the leader's."""


@dataclass
class Download:
    record: Record
    missing: int


class Replica:
    """Applies records in order.

    leader: the member that this one last followed.
    check: the last applied round, and the hash of the shared weights after it.
    """

    def __init__(
        self, member: Member, contributor: Contributor, auditor: Auditor, listener: Listener
    ) -> None:
        self._member = member
        self._ctx = member.ctx
        self._out = member.out
        self._contributor = contributor
        self._auditor = auditor
        self._listener = listener
        self.is_open = False
        self.leader = member.ctx.me
        self.check = (0, b"")
        self.moved_at: Seconds = 0.0
        self._hashes: dict[int, bytes] = {}
        self._downloads: dict[int, Download] = {}
        self._applying: Record | None = None

    def resume(self, records: Sequence[Record], then: Callable[[bool], None]) -> None:
        """Continue the checkpoint's history. Its last records and their means stay, for others to replay."""
        effect = OpenShared("", self._member.fragments, label=_label(Position()), sweeps=True)
        self._open(effect, records, then)

    def rewind(self, then: Callable[[bool], None]) -> None:
        """Undo the last few records."""
        self._open(OpenShared("", self._member.fragments, rewinds=True), self._member.history.records, then)

    def restart(self, position: Position, snapshot: Piece | None, then: Callable[[bool], None]) -> None:
        """Start at a position, from a snapshot or else from the local weights."""
        member = self._member
        member.since = [member.work.samples] * member.fragments
        member.moved = {}
        blob = snapshot.blob if snapshot else None
        is_first = not self.check[1]
        effect = OpenShared("", member.fragments, True, blob, _label(position), sweeps=is_first)
        self._open(effect, (), then)

    def _open(self, effect: OpenShared, records: Sequence[Record], then: Callable[[bool], None]) -> None:
        member = self._member
        self.is_open = False
        self._downloads = {}
        self._applying = None
        self._contributor.forget()

        def on_opened(reply: Shared | None) -> None:
            if reply is None:
                return then(False)
            try:
                found = self._read_label(reply)
            except msgspec.DecodeError:  # such weights have no place in any history
                return then(False)
            member.history.rewind(found, records)
            self.is_open = True
            self.check = (found.round, reply.digest)
            member.bits = reply.bits
            self._hashes = {found.round: reply.digest}
            member.pieces.on_found(reply.found)
            for mean in (mean for record in records for mean in record.means):
                if member.pieces.holds(mean.piece):
                    member.pieces.keep(mean.piece.blob, member.history.length // 2)
            return then(True)

        self._out.ask(effect, Shared, on_opened)

    def _read_label(self, reply: Shared) -> Position:
        found = msgspec.msgpack.decode(reply.label, type=Position)
        return found if found.digest else Position(0, reply.digest, found.work)

    def drop_unapplied(self) -> None:
        self._member.history.drop_unapplied()
        self._downloads = {}

    def offered(self, round_: int) -> int:
        """Return the examples behind this member's update for a round; 0 if it has none to compare with."""
        return self._contributor.offered(round_, self._member.history.digest(round_))

    def advance(self) -> None:
        """Download what the next records need, and apply the first that is complete."""
        history = self._member.history
        for round_ in range(history.applied.round + 1, history.applied.round + 1 + AHEAD):
            if (record := history.record(round_)) and round_ not in self._downloads and self.is_open:
                # One more, because a mean that is here already reports back within this loop.
                download = self._downloads[round_] = Download(record, len(record.means) + 1)
                for mean in record.means:
                    self._pull(download, mean, 1)
                download.missing -= 1
        first = self._downloads.get(history.applied.round + 1)
        if first is not None and not (first.missing or self._applying or self._ctx.paused):
            self._apply(self._downloads.pop(first.record.round).record)

    def _is_wanted(self, download: Download) -> bool:
        return self._downloads.get(download.record.round) is download

    def _pull(self, download: Download, mean: Mean, count: int) -> None:
        member = self._member
        record = download.record
        if not self._is_wanted(download):
            return
        sources = self._sources(record, mean, count)
        then = partial(self._on_pulled, download, mean, count)
        member.pieces.pull(
            mean.piece, sources, count * 4 * record.deadline_s + 5, member.history.length, then
        )

    def _sources(self, record: Record, mean: Mean, count: int) -> list[PeerId]:
        member = self._member
        # Most members have an old mean by now, and its aggregator's line is needed for new ones.
        is_new = member.history.tip.round - record.round <= member.overlap
        known = [peer for peer in self._ctx.trusted_partners() if peer != self.leader]
        others = self._ctx.rng.sample(known, min(SOURCES * count, len(known)))
        return [*([mean.slice.aggregator, record.leader] if is_new else []), *others, self.leader]

    def _on_pulled(self, download: Download, mean: Mean, count: int, has_arrived: bool) -> None:
        record = download.record
        round_ = self._member.closed_by(download.record)
        if not self._is_wanted(download):
            return
        if not has_arrived and count < PULLS_MAX:
            again = partial(self._pull, download, mean, count + 1)
            self._out.after(f"pull:{record.round}:{mean.slice.begin}", count * PULL_AGAIN_S, again)
        elif not has_arrived:
            self._listener.on_lost("nobody sends the mean of a round")
        elif record.leader != self._ctx.me and self.offered(round_):
            suspect = partial(self._listener.on_suspicious, record, mean)
            self._auditor.screen(
                round_, mean, self.offered(round_), partial(self._on_verdict, download), suspect
            )
        else:  # the leader has screened it, and so have the members that took part
            self._on_verdict(download, Verdict.RIGHT)

    def _on_verdict(self, download: Download, verdict: Verdict) -> None:
        if not self._is_wanted(download):
            return
        if verdict is not Verdict.RIGHT:
            return self._listener.on_refused(verdict)
        download.missing -= 1
        if download.missing == 0:
            self.advance()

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

    def _change(self, record: Record, round_: int) -> LocalChange:
        """Work that missed its round points where the mean does. Keeping both would overshoot (measured)."""
        member = self._member
        history = self._member.history
        # After a rewind the record comes again, but the local weights have already moved.
        if member.moved.get(round_ % member.fragments) == history.digest(record.round):
            return LocalChange.TAKEN
        if self._contributor.has_sent(round_, history.digest(round_)):
            return LocalChange.SENT
        return LocalChange.DROP

    def _differs(self, record: Record) -> bool:
        return self._hashes.get(record.checked, record.check) != record.check

    def _on_applied(self, record: Record, reply: Shared | None) -> None:
        member = self._member
        # The weights were opened anew meanwhile.
        if record is not self._applying:
            return
        self._applying = None
        self.moved_at = self._ctx.now
        if reply is None:
            return self._listener.on_lost("the mean of a round cannot be applied")
        # Invariant 1. Going on would make every later update useless to the others.
        if self._differs(record):
            return self._listener.on_lost("the shared weights differ from the leader's")
        self.check = record.round, reply.digest
        remember(self._hashes, record.round, reply.digest, member.history.length)
        member.pieces.advance()
        if self.offered(member.closed_by(record)):
            member.pieces.drop_found()  # the member has caught up
        if reply.digest and (record.round % member.fragments == 0 or record.ended):
            self._out.add(Note("shared", {"round": record.round, "hash": reply.digest.hex()}))
        self._listener.on_applied(record)
        return self.advance()


def _label(position: Position) -> bytes:
    return msgspec.msgpack.encode(position)
