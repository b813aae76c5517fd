"""Has work confirmed that no judge has watched, or takes it back. Only the archiver does this.

A round is *watched* if a trusted or invited member is in it, or two members with standing. The work of any
other is *provisional*, and so is a visitor's snapshot. `../confirming.py` is the judge's side.

Invariants:

1. The archiver keeps a snapshot from before the provisional work.
2. Only a member with standing decides on that work, and only on what was done before it came.
3. Nothing is given up for want of a judge, however long none comes.
"""

import math
from typing import NamedTuple

from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.types import PeerId, Seconds, remember, short
from p2ptrain.strategies.diloco.history.archiver import Archiver
from p2ptrain.strategies.diloco.history.following import Following
from p2ptrain.strategies.diloco.history.states import State
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX, Confirmation, ConfirmRequest, Record
from p2ptrain.strategies.diloco.state.ancestry import Label
from p2ptrain.strategies.diloco.state.catalogue import KeptSnapshot

ASK_AGAIN_S: Seconds = 60.0


class Request(NamedTuple):
    """The judge that was asked, and the history's work then."""

    judge: PeerId
    work: int


class Provisional:
    def __init__(self, following: Following, archiver: Archiver) -> None:
        self._following = following
        self._member = following.member
        self._ctx = following.member.ctx
        self._archiver = archiver
        self._authors: dict[PeerId, int] = {}
        self._request: Request | None = None
        self._asked_at = -math.inf
        self._was_watched = True

    @property
    def _applies(self) -> bool:
        """Only a language model's loss on the swarm's own data is smooth enough."""
        manifest = self._ctx.manifest
        return bool(self._archiver.is_archiver and manifest.tokens and manifest.has_comparable_losses)

    def on_record(self, record: Record, workers: list[PeerId], *, is_current: bool) -> None:
        """Look at a record that counts the work of these members."""
        member = self._member
        if not self._applies:
            return
        if record.slices and self._following.leader.is_active:
            self._prepare(record)
        opening = member.history.record(member.closed_by(record))
        before = member.history.position(record.round - 1)
        if not workers or before is None or not all(map(member.ctx.shared_state.brief.is_visitor, workers)):
            return
        # An untrusted leader can name anybody as a member.
        is_believed = member.rank(record.author) or (is_current and self._ctx.me in record.members)
        if not (opening is not None and is_believed and self._is_watched(opening)):
            self._begin(before.work, workers, record.work)

    def on_snapshot(self, sender: PeerId, theirs: Label) -> None:
        """Call this before a member's weights replace those here."""
        member = self._member
        if self._applies and member.has_weights and member.is_visitor(sender):
            fork = member.label.fork(theirs)
            self._begin(fork.work if fork else member.label.position.work, [sender], theirs.position.work)

    def _prepare(self, record: Record) -> None:
        """Ask for a keyframe before the first unwatched round closes, since its snapshot is small."""
        following = self._following
        was_watched, self._was_watched = self._was_watched, self._is_watched(record)
        if was_watched and not self._was_watched and self._member.confirmed is None:
            has_snapshot = any(one.position.work == record.work for one in following.snapshots.usable())
            following.leader.wants_keyframe |= not has_snapshot

    def _is_watched(self, record: Record) -> bool:
        judges = record.with_standing
        return len(judges) > 1 or not all(map(self._ctx.shared_state.brief.is_visitor, judges))

    def _begin(self, work: int, authors: list[PeerId], until: int) -> None:
        member = self._member
        for peer in authors:
            remember(self._authors, peer, until, 4 * MEMBERS_MAX)
        if member.confirmed is None and not member.serves:  # nobody has asked for a keyframe
            self._following.snapshots.write()
            self._following.loss_reporter.request()
            self._following.loss_reporter.on_keyframe(self._ctx.me)
        if member.confirmed is None or work < member.confirmed:
            self._set(work)

    def _set(self, confirmed: int | None) -> None:
        self._member.confirmed = confirmed
        self._member.store()
        self._request = None
        if confirmed is None:
            self._authors = {}
            self._was_watched = True

    def on_tick(self) -> None:
        following, member = self._following, self._member
        confirmed = member.confirmed
        if confirmed is None or following.state not in (State.LEADING, State.FOLLOWING):
            return
        if not self._applies or (member.history.tip.work <= confirmed and not following.is_outdated):
            return self._set(None)  # a rollback has undone it
        kept = member.catalogue.up_to(confirmed)
        for offer in following.snapshots.usable():
            if (kept.work if kept else -1) < offer.position.work <= confirmed:
                self._archiver.keep(offer)
        return self._ask(confirmed)

    def _ask(self, confirmed: int) -> None:
        """Ask the best judge, and stay with it while it tests the weights outside the rounds."""
        member, record = self._member, self._following.record
        here = [*(record.members if record else ()), *([] if member.serves else [self._ctx.me])]
        if member.has_ended:  # there are no more rounds
            here += self._following.leader.followers.trainers()
        judges = [peer for peer in here if member.standings.has(peer) and peer not in self._authors]
        request = self._request
        if request is not None and request.judge != self._ctx.me and not member.is_present(request.judge):
            request = None
        best = max(judges, key=member.rank, default=None)
        if best is not None and (request is None or member.rank(best) > member.rank(request.judge)):
            request, self._asked_at = Request(best, member.history.applied.work), -math.inf
        self._request = request
        if request is not None and self._ctx.now - self._asked_at >= ASK_AGAIN_S:
            self._asked_at = self._ctx.now
            member.out.send(request.judge, ConfirmRequest(confirmed))

    def on_confirmation(self, judge: PeerId, message: Confirmation) -> None:
        member, request = self._member, self._request
        if request is None or (judge, message.work) != (request.judge, member.confirmed):
            return
        if self._following.state not in (State.LEADING, State.FOLLOWING):
            return  # the judge is asked again, and remembers its answer
        catalogue = member.catalogue
        kept = catalogue.up_to(message.work) if catalogue.archiver == self._ctx.me else None
        if kept is not None and not message.is_good:
            return self._on_refused(judge, kept)
        member.out.add(Note("confirmed" if message.is_good else "rollback_declined", {"peer": short(judge)}))
        self._authors = {peer: until for peer, until in self._authors.items() if until > request.work}
        return self._set(request.work if self._authors else None)

    def _on_refused(self, judge: PeerId, kept: KeptSnapshot) -> None:
        """Go back. An untrusted judge has the limits of any untrusted objector, and another is then asked."""
        member, catalogue = self._member, self._member.catalogue
        is_barred = member.has_ended or kept.work < catalogue.vouched_work or catalogue.was_restored(kept)
        if is_barred and not member.rank(judge):
            member.out.add(Note("rollback_declined", {"peer": short(judge)}))
            self._authors[judge] = 0
            self._request = None
        else:
            self._set(None)
            self._archiver.restore(kept, judge)
