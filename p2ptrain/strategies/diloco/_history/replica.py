"""Keeps the shared weights and their label in step with the history."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from msgspec.structs import replace

from p2ptrain.protocol.inputs import Shared
from p2ptrain.protocol.shared_effects import Apply, LocalChange, OpenShared
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.diloco._history.ancestry import Label
from p2ptrain.strategies.diloco._history.messages import Entry, SnapshotOffer, Term
from p2ptrain.strategies.diloco._history.participant import Participant
from p2ptrain.strategies.diloco._history.sender import Sender
from p2ptrain.strategies.diloco._rounds.auditor import Auditor, Verdict
from p2ptrain.strategies.diloco._rounds.messages import Mean, Position, Record
from p2ptrain.strategies.diloco._rounds.replica import SOURCES, Download, Listener, Replica

Then = Callable[[bool], None]

SERVER_LINES = 4
"""A server gets this many times as many requests as a member of the rounds (guess)."""


class LabelledReplica(Replica):
    """Each way to set up the weights calls `then` with whether it has worked.

    newest: the latest round that the leader is known to have reached.
    """

    _member: Participant
    _contributor: Sender

    def __init__(self, member: Participant, sender: Sender, auditor: Auditor, listener: Listener) -> None:
        super().__init__(member, sender, auditor, listener)
        self.newest = 0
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
        self._undone = self._member.history.records
        super().rewind(then)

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
        position = Position(parent.position.round + 1, digest, work, ended)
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
                member.since = [samples] * member.fragments
                member.moved = {}
                self._undone = ()
            self.is_open = True  # a failure leaves the weights as they were
            then(has_worked)

        self._open(effect, (), on_opened)

    def _read_label(self, reply: Shared) -> Position:
        member = self._member
        label = Label.decode(reply.label)
        if member.serves:
            member.resize(label.parameters)
        elif not label.terms:  # members whose first weights are the same begin the same history
            position = replace(label.position, digest=reply.digest)
            label = replace(label, position=position, terms=(Term(reply.digest[:8], 0, 0),))
        member.label = label
        member.accounted = label.accounted
        return label.position

    def _sources(self, record: Record, mean: Mean, count: int) -> list[PeerId]:
        """A round's aggregators serve its members. Latecomers ask a server, or those with a line to spare."""
        member = self._member
        ctx = self._ctx
        if count > 1:  # ask widely: a crowd may have filled those lines
            return super()._sources(record, mean, count)
        opening = member.entry(member.closed_by(record))
        latest = member.latest
        is_new = max(self.newest, member.history.tip.round) - record.round <= member.overlap
        was_counted_on = member.serves or (opening is not None and ctx.me in opening.members)
        if is_new and was_counted_on:
            return [mean.slice.aggregator, self.leader]
        able = [one.aggregator for one in latest.slices] if latest else []
        others = [*member.servers()[:1], *ctx.rng.sample(able, min(SOURCES, len(able)))]
        # Requests pile up at a source whose line is full, so the next ones go elsewhere.
        asked = member.pieces.asked_first()
        others.sort(key=lambda peer: (asked[peer] + 1) / (SERVER_LINES if member.is_server(peer) else 1))
        return [*others, mean.slice.aggregator, self.leader]

    def _on_verdict(self, download: Download, verdict: Verdict) -> None:
        """A trusted leader has bounded the mean itself. Leaving it would only split the history."""
        super()._on_verdict(download, Verdict.RIGHT if self._member.rank(self.leader) else verdict)

    def _differs(self, record: Record) -> bool:
        """A server of a large model knows its hash only after a keyframe."""
        return bool(record.check and self._hashes.get(record.checked)) and super()._differs(record)

    def _apply(self, record: Record) -> None:
        member = self._member
        entry = self._applying = cast("Entry", record)
        fragment = member.closed_by(entry) % member.fragments
        change = self._change(entry, member.closed_by(entry))
        if entry.means and change is LocalChange.SENT:
            self._contributor.on_closed(entry)
        elif entry.means and change is LocalChange.DROP:
            self._contributor.on_dropped(fragment)
        terms = member.label.terms_with(entry.term)
        member.label = Label(member.history.advance(), terms, member.parameters, member.accounted)
        member.moved[fragment] = member.label.position.digest
        effect = Apply(
            tag="",
            fragment=fragment,
            means=tuple((mean.slice.span, mean.piece.blob) for mean in entry.means),
            rate=entry.rate,
            momentum=entry.momentum,
            change=change,
            label=member.label.encode(),
            is_last=bool(entry.ended),
            is_keyframe=entry.is_keyframe,
        )
        self._out.ask(effect, Shared, partial(self._on_applied, entry))
        self._listener.on_applying()
        self._contributor.contribute()
