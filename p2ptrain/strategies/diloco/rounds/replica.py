"""Keeps a member's shared weights in step with its history: pulls each record's means and applies them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import msgspec
from msgspec.structs import replace

from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.inputs import Shared
from p2ptrain.protocol.shared_effects import Apply, LocalChange, OpenShared
from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.strategies.diloco.messages import Mean, Position, Record, SnapshotOffer, Term
from p2ptrain.strategies.diloco.rounds.auditor import Auditor, AuditResult
from p2ptrain.strategies.diloco.rounds.contributor import Contributor
from p2ptrain.strategies.diloco.rounds.schedule import is_crowded
from p2ptrain.strategies.diloco.state.ancestry import Label
from p2ptrain.strategies.diloco.state.member import Member

Then = Callable[[bool], None]

AHEAD = 6
"""Records whose means are downloaded at once. With fewer, a member that returns hardly gains on the rest."""

SOURCES = 5
"""Members that are asked for an old mean before the leader is. Those that catch up have many of them too."""

SERVER_LINES = 4
"""A server gets this many times as many requests as a member (guess)."""

PULLS_MAX = 4
PULL_AGAIN_S = 1.0
"""A mean that nobody sends this many times is lost, and the member needs a snapshot."""


class Listener(Protocol):
    """Hears what the replica finds. Each method's docstring says when it is called."""

    def on_applied(self, record: Record) -> None:
        """A record is in the weights."""

    def on_refused(self, verdict: AuditResult) -> None:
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
    """Applies records in order. Each way to set up the weights calls `then` with whether it has worked.

    leader: the member that this one last followed.
    check: the last applied round, and the hash of the shared weights after it.
    newest: the latest round that the leader is known to have reached.
    fellows: those from whom it has its snapshot. They have replayed the same means.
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
        self.newest = 0
        self.fellows: dict[PeerId, None] = {}
        self._undone: Sequence[Record] = ()

    def resume(self, records: Sequence[Record], then: Then) -> None:
        """Go on from the checkpoint. Without one, a trainer begins a history and a server has no weights."""
        member = self._member
        first = Label(Position(work=member.work.samples), (), member.parameters)
        fragments = member.rule.fragments if member.serves else member.fragments
        self._undone = records

        def on_opened(has_worked: bool) -> None:
            if member.goal_work and member.history.applied.ended and not member.long_work:
                for fragment in range(member.fragments):  # the result has replaced the local weights
                    self._contributor.on_dropped(fragment)
            then(has_worked)

        self._open(OpenShared("", fragments, label=first.encode(), sweeps=True), records, on_opened)

    def rewind(self, then: Then) -> None:
        """Undo the last few records."""
        self._undone = self._member.history.records
        self._open(OpenShared("", self._member.fragments, rewinds=True), self._member.history.records, then)

    def reopen(self, then: Then) -> None:
        """Ask the trainer where the weights are, since a record could not be applied."""
        self._open(OpenShared("", self._member.fragments), self._member.history.records, then)

    def redo(self) -> None:
        """Take back the records that a checkpoint or `rewind` has undone. Nobody else may have them."""
        member = self._member
        for record in self._undone:
            has_means = all(member.pieces.holds(mean.piece) for mean in record.means)
            if member.history.is_extended_by(record) and has_means:
                member.history.add(record)
        self._undone = ()
        self.advance()

    def branch(self, parent: Label, work: int, ended: int, then: Then) -> None:
        """Make the local weights the shared ones. No record leads there, so others need a snapshot."""
        member = self._member
        digest = member.unique_digest()
        position = Position(parent.position.round + 1, digest, work, ended, parent.position.surplus)
        label = Label(position, parent.terms_with(digest[:8]), member.parameters, member.unix_time)
        effect = OpenShared("", member.fragments, True, label=label.encode(), is_keyframe=not ended)
        self._replace(effect, then)

    def take(self, offer: SnapshotOffer, then: Then) -> None:
        """Replace the shared and the local weights by a snapshot that is stored here."""
        label = Label(offer.position, offer.terms, offer.parameters, self._member.accounted)
        parts = tuple(one.blob for one in offer.parts)
        self._replace(OpenShared("", len(parts), True, parts[0], label.encode(), snapshot_parts=parts), then)

    def _replace(self, effect: OpenShared, then: Then) -> None:
        member = self._member
        samples = member.work.samples

        def on_opened(has_worked: bool) -> None:
            if has_worked:
                member.sent.on_replaced(samples)
                self._undone = ()
            self.is_open = True  # a failure leaves the weights as they were
            then(has_worked)

        self._open(effect, (), on_opened)

    def _open(self, effect: OpenShared, records: Sequence[Record], then: Then) -> None:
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
        member = self._member
        label = Label.decode(reply.label)
        if member.serves:
            member.resize(label.parameters)
        elif not label.terms:  # members whose first weights are the same begin the same history
            position = replace(label.position, digest=reply.digest)
            label = replace(label, position=position, terms=(Term(reply.digest[:8], 0, 0),))
        member.label = label
        member.account_until(label.accounted)
        return label.position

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
        """Return the members to ask for a mean, in order.

        A round's aggregators serve its members. Latecomers ask whoever has an idle uplink.
        """
        member = self._member
        ctx = self._ctx
        if count > 1:  # ask widely: a crowd may have filled those uplinks
            return self._many_sources(record, mean, count)
        opening = member.history.record(member.closed_by(record))
        latest = member.history.latest
        is_new = max(self.newest, member.history.tip.round) - record.round <= member.overlap
        was_counted_on = member.serves or (opening is not None and _is_served(ctx.me, opening))
        if is_new and was_counted_on:
            return [mean.slice.aggregator, self.leader]
        members, busy = (latest.members, latest.busy) if latest else ((), [])
        servers = member.servers()[:1]
        spared = (*busy, *servers, ctx.me)
        able = [peer for peer in dict.fromkeys((*members, *self.fellows)) if peer not in spared]
        others = [*servers[: len(able) < SOURCES], *ctx.rng.sample(able, min(SOURCES, len(able)))]
        # Requests pile up at a source whose uplink is full, so the next ones go elsewhere.
        asked = member.pieces.asked_first()
        others.sort(key=lambda peer: (asked[peer] + 1) / (SERVER_LINES if member.is_server(peer) else 1))
        return [*others, *servers, mean.slice.aggregator, self.leader]

    def _many_sources(self, record: Record, mean: Mean, count: int) -> list[PeerId]:
        member = self._member
        # Most members have an old mean by now, and its aggregator's uplink is needed for new ones.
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
            self._on_verdict(download, AuditResult.RIGHT)

    def _on_verdict(self, download: Download, verdict: AuditResult) -> None:
        if not self._is_wanted(download):
            return
        if verdict is not AuditResult.RIGHT and not self._trusts_leader():
            return self._listener.on_refused(verdict)
        download.missing -= 1
        if download.missing == 0:
            self.advance()

    def _trusts_leader(self) -> bool:
        """Return whether to apply the leader's means even if they fail their test.

        A trusted leader has bounded the mean itself. Leaving it would only split the history.
        """
        return bool(self._member.rank(self.leader))

    def _apply(self, record: Record) -> None:
        member = self._member
        self._applying = record
        fragment = member.closed_by(record) % member.fragments
        change = self._change(record, member.closed_by(record))
        if record.means and change in (LocalChange.SENT, LocalChange.KEPT):
            self._contributor.on_closed(record, is_kept=change is LocalChange.KEPT)
        elif record.means and change is LocalChange.DROP:
            self._contributor.on_missed(record)
        terms = member.label.terms_with(record.term)
        member.label = Label(member.history.advance(), terms, member.parameters, member.accounted)
        member.sent.on_moved(fragment, member.label.position.digest)
        effect = Apply(
            tag="",
            fragment=fragment,
            means=tuple((mean.slice.span, mean.piece.blob) for mean in record.means),
            rate=record.rate,
            momentum=record.momentum,
            change=change,
            label=member.label.encode(),
            is_last=bool(record.ended),
            is_keyframe=record.is_keyframe,
        )
        self._out.ask(effect, Shared, partial(self._on_applied, record))
        self._listener.on_applying()
        self._contributor.contribute()

    def _change(self, record: Record, round_: int) -> LocalChange:
        """Return what a record does to the local change of its fragment.

        Work that missed its round points where the mean does. Keeping both would overshoot (measured).
        """
        member = self._member
        history = self._member.history
        # After a rewind the record comes again, but the local weights have already moved.
        if member.sent.moved.get(round_ % member.fragments) == history.digest(record.round):
            return LocalChange.TAKEN
        if self._contributor.has_sent(round_, history.digest(round_)):
            return LocalChange.KEPT if self._contributor.keeps(record) else LocalChange.SENT
        return LocalChange.DROP

    def _differs(self, record: Record) -> bool:
        """Return whether the leader's hash of the shared weights differs from this member's.

        A server of a large model knows its hash only after a keyframe.
        """
        own = self._hashes.get(record.checked)
        return bool(record.check and own) and own != record.check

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


def _is_served(peer: PeerId, opening: Record) -> bool:
    """Return whether a round's aggregators send a member their means."""
    weighed = opening.weighed
    return peer in (
        weighed if is_crowded(len(opening.members), len(weighed), opening.servers) else opening.members
    )
