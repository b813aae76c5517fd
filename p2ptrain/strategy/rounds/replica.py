"""Keeps a member's shared weights in step with its history: pulls each record's means and applies them."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import msgspec

from p2ptrain.protocol.effects import Apply, Note, OpenShared
from p2ptrain.protocol.inputs import Shared
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.strategy.rounds.auditor import Auditor, Verdict
from p2ptrain.strategy.rounds.contributor import Contributor
from p2ptrain.strategy.rounds.member import Member
from p2ptrain.strategy.rounds.messages import Mean, Position, Record

AHEAD = 4
"""Records whose means are downloaded at once."""

PULLS_MAX, PULL_AGAIN_S = 4, 1.0
"""A mean that nobody sends this many times is lost, and the member needs a snapshot."""


class Listener(Protocol):
    def on_applied(self, record: Record) -> None:
        """A record is in the weights."""

    def on_refused(self, verdict: Verdict) -> None:
        """The leader's next record has a mean that looks dishonest and was not proved right."""

    def on_lost(self, why: str) -> None:
        """The shared weights cannot follow the history, or differ from the leader's."""


@dataclass
class Download:
    record: Record
    missing: int


class Replica:
    """check: the last applied round, and the hash of the shared weights after it."""

    def __init__(
        self, member: Member, contributor: Contributor, auditor: Auditor, listener: Listener
    ) -> None:
        self._member, self._ctx, self._out = member, member.ctx, member.out
        self._contributor, self._auditor, self._listener = contributor, auditor, listener
        self.is_open = False
        self.check = (0, b"")
        self.moved_at: Seconds = 0.0
        self._hashes: dict[int, bytes] = {}
        self._downloads: dict[int, Download] = {}
        self._applying: Record | None = None

    def open(
        self, then: Callable[[bool], None], position: Position | None = None, snapshot: Piece | None = None
    ) -> None:
        """Resume the checkpoint's history, or start at `position` from a snapshot or the local weights."""
        member = self._member
        self.is_open, self._downloads, self._applying = False, {}, None
        self._contributor.forget()

        def on_opened(reply: Shared | None) -> None:
            if reply is not None:
                found = msgspec.msgpack.decode(reply.label, type=Position)
                member.history.restart(found if found.digest else Position(0, reply.digest, found.work))
                self.is_open, self.check = True, (found.round, reply.digest)
                self._hashes = {found.round: reply.digest}
                if position is not None:
                    member.since = [member.work.samples] * member.fragments
            then(reply is not None)

        label, blob = msgspec.msgpack.encode(position or Position()), snapshot and snapshot.blob
        self._out.ask(OpenShared("", member.fragments, position is not None, blob, label), Shared, on_opened)

    def drop_unapplied(self) -> None:
        self._member.history.drop_unapplied()
        self._downloads = {}

    def has_trained(self, round_: int) -> bool:
        """Return whether this member has a fresh update for a round, to compare its means with."""
        return self._contributor.has_offered(round_, self._member.history.digest(round_))

    def advance(self) -> None:
        """Download what the next records need, and apply the first that is complete."""
        history = self._member.history
        for round_ in range(history.applied.round + 1, history.applied.round + 1 + AHEAD):
            if (record := history.record(round_)) and round_ not in self._downloads and self.is_open:
                download = self._downloads[round_] = Download(record, len(record.means) + 1)
                for mean in record.means:
                    self._pull(download, mean, 1)
                download.missing -= 1
        first = self._downloads.get(history.applied.round + 1)
        if first is not None and first.missing == 0 and self._applying is None and not self._ctx.paused:
            self._apply(self._downloads.pop(first.record.round).record)

    def _is_wanted(self, download: Download) -> bool:
        return self._downloads.get(download.record.round) is download

    def _pull(self, download: Download, mean: Mean, count: int) -> None:
        member, record = self._member, download.record
        if not self._is_wanted(download):
            return
        others = self._ctx.rng.sample(record.members, min(2, len(record.members)))
        sources = [mean.slice.aggregator, *others, record.members[0], *self._known_holders()]
        then = partial(self._on_pulled, download, mean, count)
        member.pieces.pull(
            mean.piece, sources, count * 4 * record.deadline_s + 5, member.history.length, then
        )

    def _known_holders(self) -> list[PeerId]:
        """The authors of an old record may have left."""
        latest = self._member.history.latest
        return list(latest.members[:2]) if latest else []

    def _on_pulled(self, download: Download, mean: Mean, count: int, has_arrived: bool) -> None:
        record, round_ = download.record, self._member.closed_by(download.record)
        if not self._is_wanted(download):
            return
        if not has_arrived and count < PULLS_MAX:
            again = partial(self._pull, download, mean, count + 1)
            self._out.after(f"pull:{record.round}:{mean.slice.begin}", count * PULL_AGAIN_S, again)
        elif not has_arrived:
            self._listener.on_lost("nobody sends the mean of a round")
        elif record.members[0] != self._ctx.me and self.has_trained(round_):
            self._auditor.screen(round_, mean, True, partial(self._on_verdict, download))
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
        member, round_ = self._member, self._member.closed_by(record)
        fragment = round_ % member.fragments
        has_sent = self._contributor.has_sent(round_, member.history.digest(round_))
        if record.means and not has_sent:
            member.since[fragment] = member.work.samples
        self._applying, label = record, msgspec.msgpack.encode(member.history.advance())
        means = tuple((mean.slice.span, mean.piece.blob) for mean in record.means)
        effect = Apply("", fragment, means, record.momentum, has_sent, label)
        self._out.ask(effect, Shared, partial(self._on_applied, record))
        self._contributor.contribute()

    def _on_applied(self, record: Record, reply: Shared | None) -> None:
        member = self._member
        if record is not self._applying:
            return
        self._applying, self.moved_at = None, self._ctx.now
        if reply is None:
            return self._listener.on_lost("the mean of a round cannot be applied")
        if self._hashes.get(record.checked, record.check) != record.check:
            return self._listener.on_lost("the shared weights differ from the leader's")
        self.check = record.round, reply.digest
        remember(self._hashes, record.round, reply.digest, member.history.length)
        member.pieces.advance()
        if record.round % member.fragments == 0 or record.ended:
            self._out.add(Note("shared", {"round": record.round, "hash": reply.digest.hex()}))
        self._listener.on_applied(record)
        return self.advance()
