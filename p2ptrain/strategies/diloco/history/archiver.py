"""Keeps dated snapshots, and rolls the history back to one. A trusted server does this, or else the founder.

Invariants:

1. A rollback first writes the weights that it abandons.
2. It begins a new term, so that no record of the abandoned history can be replayed onto it.
3. On the word of untrusted members it needs their vote, and undoes nothing that a trusted one vouches for.
4. Only the founder's order restores a snapshot a second time.
5. An order that is not carried out soon lapses, or it would undo work that the founder has never seen.
6. A founder retains its snapshots when a server takes over, since that has none of them.
"""

import math
from functools import partial

from msgspec.structs import replace

from p2ptrain.coordination import wear
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.types import PeerId, Seconds, remember, short
from p2ptrain.strategies.diloco.history.evidence import label_of
from p2ptrain.strategies.diloco.history.following import Following
from p2ptrain.strategies.diloco.history.states import State
from p2ptrain.strategies.diloco.history.vote import Vote
from p2ptrain.strategies.diloco.messages import (
    MEMBERS_MAX,
    HistoryResult,
    Holder,
    Holders,
    LossReport,
    LossRequest,
    Objection,
    Position,
    Ready,
    SnapshotOffer,
    bits_of,
)
from p2ptrain.strategies.diloco.rounds.replica import Then
from p2ptrain.strategies.diloco.state.ancestry import Label
from p2ptrain.strategies.diloco.state.catalogue import (
    Catalogue,
    KeptSnapshot,
    Mark,
    Report,
    Rollback,
)
from p2ptrain.strategies.diloco.state.member import Rank

TELL_AGAIN_S: Seconds = 60.0
"""A member that was paused or starting has missed the catalogue."""

OVERTAKING_S: Seconds = 30.0
"""Messages can overtake each other within this time. Later, a catalogue with fewer rollbacks is of an
archiver whose disk was restored."""

LATE_CYCLES = 2
"""Members that were in the rounds at a rollback lag behind by less than this."""

ORDER_S: Seconds = 600.0
"""An order to restore a snapshot holds this long. Its number is its Unix time."""


class Archiver:
    """Keeps snapshots and rolls back if this member is the archiver, or else takes that one's catalogue."""

    def __init__(self, following: Following) -> None:
        self._following = following
        self._member = following.member
        self._ctx = following.member.ctx
        self._out = following.member.out
        # A server that was set up anew has nothing to go back to, so it does not wait for its first one.
        self._asked_at = 0.0 if self._member.serves else self._member.unix_time
        self._pending: dict[PeerId, LossReport] = {}
        self._vote = Vote(following.member)
        self._is_in_doubt = False
        self._doubted_at: Seconds = -math.inf
        self._told: dict[PeerId, Seconds] = {}
        self._heard_at: Seconds = -math.inf

    @property
    def is_archiver(self) -> bool:
        member = self._member
        if not member.rank(self._ctx.me):
            return False
        return member.serves or Rank.TRUSTED_SERVER not in map(member.rank, self._following.election.servers)

    @property
    def _catalogue(self) -> Catalogue:
        """The catalogue as this member would publish it.

        Another archiver's snapshots are not here, but its rollbacks hold, also for the retained ones.
        """
        catalogue = self._member.catalogue
        if catalogue.archiver == self._ctx.me:
            return catalogue
        kept = (
            replace(one, is_abandoned=one.is_abandoned or catalogue.abandons(label_of(one.offer)))
            for one in self._member.retained
        )
        return replace(catalogue, archiver=self._ctx.me, kept=tuple(kept))

    def resume(self) -> None:
        """Take over the snapshots that an earlier run has left whole."""
        catalogue = self._member.catalogue
        if catalogue.archiver == self._ctx.me:
            self._store(replace(catalogue, kept=self._whole(catalogue.kept)))
        elif self._member.retained:
            self._member.retained = self._whole(self._member.retained)
            self._store(catalogue)

    def _whole(self, snapshots: tuple[KeptSnapshot, ...]) -> tuple[KeptSnapshot, ...]:
        return tuple(one for one in snapshots if all(map(self._member.pieces.holds, one.offer.parts)))

    def on_tick(self) -> None:
        following = self._following
        if not (self.is_archiver and self._member.has_weights):
            return
        self._keep_reported()
        if self._member.is_abandoned:  # it has taken these weights since
            self._reinstate()
        self._obey_the_founder()
        if following.state is State.LEADING and self._is_due():
            self._ask_for_snapshot()

    # -- the catalogue ---------------------------------------------------------------------------------

    def on_catalogue(self, peer: PeerId, catalogue: Catalogue) -> None:
        """Store a trusted archiver's catalogue, unless a later one has overtaken it."""
        if catalogue.archiver != peer or not self._member.rank(peer) or self.is_archiver:
            return
        known = self._member.catalogue
        is_older = known.archiver == peer and catalogue.count < known.count
        if not (is_older and self._ctx.now - self._heard_at < OVERTAKING_S):
            self._heard_at = self._ctx.now
            self._store(catalogue)

    def tell(self, peer: PeerId) -> None:
        """Send the catalogue to a member, unless that was done lately."""
        catalogue = self._member.catalogue
        is_due = self._ctx.now - self._told.get(peer, -math.inf) >= TELL_AGAIN_S
        if is_due and catalogue.archiver == self._ctx.me != peer:
            remember(self._told, peer, self._ctx.now, MEMBERS_MAX)
            self._out.send(peer, catalogue.for_members())

    def _store(self, catalogue: Catalogue) -> None:
        is_own = catalogue.archiver == self._ctx.me
        if is_own:
            self._member.retained = ()
        elif self._member.catalogue.archiver == self._ctx.me:
            self._member.retained = self._member.catalogue.kept
        self._following.snapshots.archive(
            [one.offer for one in (catalogue.kept if is_own else self._member.retained)]
        )
        self._member.catalogue = catalogue
        self._member.store()

    def _publish(self, catalogue: Catalogue) -> None:
        self._store(catalogue)
        self._told = {}
        for peer in self._member.present()[:MEMBERS_MAX]:
            self.tell(peer)

    def _with(self, catalogue: Catalogue, kept: KeptSnapshot) -> Catalogue:
        room_bytes = wear.SNAPSHOTS_ROOM * self._ctx.shared_state.brief.keep_bytes
        confirmed = -1 if self._member.confirmed is None else self._member.confirmed
        return catalogue.with_kept(kept, room_bytes, self._member.settled_work, confirmed)

    # -- keeping snapshots -----------------------------------------------------------------------------

    def _is_due(self) -> bool:
        member = self._member
        newest = max((one for one in self._catalogue.kept if not one.is_abandoned), key=_work, default=None)
        if member.has_ended or member.history.tip.work + member.local_work <= (newest.work if newest else 0):
            return False
        last = max(self._asked_at, newest.kept_at if newest else 0.0)
        # The absolute value, because the clock may have been put back.
        return self._is_in_doubt or abs(member.unix_time - last) >= wear.snapshots_apart_s(member.parameters)

    def _ask_for_snapshot(self) -> None:
        """Have a snapshot written and evaluated. It is kept once its loss has been reported."""
        following = self._following
        member = self._member
        record = following.record
        if record is not None and record.members and not record.final:
            drawn = self._ctx.rng.sample(record.members, len(record.members))
            self._out.send(max(drawn, key=member.authority), LossRequest())
            following.leader.wants_keyframe = True
        elif record is None and member.long_work and not self._ctx.shared_state.is_leaving:
            following.loss_reporter.request()
            member.kept_branches += 1
            following.branch()
        else:
            return
        self._asked_at = member.unix_time
        self._is_in_doubt = False

    def keep(self, offer: SnapshotOffer) -> None:
        """Keep a snapshot whose loss nobody has measured."""
        if self._catalogue.find(offer.position.digest) is None:
            self._publish(self._with(self._catalogue, KeptSnapshot(offer, self._member.unix_time)))

    def on_loss_report(self, peer: PeerId, message: LossReport) -> None:
        """Hold a member's latest report until the snapshot is written, and the member has a say."""
        if self.is_archiver:
            remember(self._pending, peer, message, 2 * MEMBERS_MAX)
            self._keep_reported()

    def _keep_reported(self) -> None:
        member = self._member
        for peer, message in list(self._pending.items()):
            kept = self._reported(message.snapshot) if member.has_say(peer) else None
            if kept is None:
                continue
            del self._pending[peer]
            if kept not in self._catalogue.kept:
                round_ = kept.offer.position.round
                self._out.add(Note("kept_snapshot", {"round": round_, "loss": message.loss}))
            if all(one.peer != peer for one in kept.reports):  # each change is sent to everybody
                report = Report(peer, message.loss, bool(member.rank(peer)))
                self._publish(self._with(self._catalogue, kept.with_report(report)))

    def _reported(self, digest: bytes) -> KeptSnapshot | None:
        """Return the snapshot that a report is about. A restored one has a new position and the old parts."""
        for offer in self._following.snapshots.usable():
            if offer.position.digest == digest:
                same = (one for one in self._catalogue.kept if one.offer.parts == offer.parts)
                return next(same, KeptSnapshot(offer, self._member.unix_time))
        return self._catalogue.find(digest)

    def offer(self, peer: PeerId, said: Ready) -> None:
        """Answer a member that wants to compare its weights with a kept snapshot."""
        self._following.leader.collector.on_left(peer)
        if kept := self._catalogue.find(said.kept):
            everything = bits_of(list(range(len(kept.offer.parts))))
            self._out.send(peer, kept.offer)
            self._out.send(peer, Holders(kept.digest, (Holder(self._ctx.me, everything),)))

    # -- rolling back ----------------------------------------------------------------------------------

    def on_objection(self, peer: PeerId, objection: Objection) -> None:
        """Roll back on a server, if the objection is upheld. Otherwise keep a snapshot for the founder."""
        member = self._member
        catalogue = self._catalogue
        if not member.label.is_on_line(objection.term, objection.round):
            return
        is_upheld = bool(member.rank(peer)) or self._vote.is_carried_by(peer)
        # A server that was set up anew may have been handed spoilt weights, and has no better ones.
        may_replace = member.rank(peer) or not (catalogue.vouched_work or catalogue.was_replaced)
        if is_upheld and (good := self.good_instead(objection, peer)):
            self.restore(good, peer)
        elif is_upheld and may_replace and not self._has_better(objection):
            self.keep_abandoned()
            self._following.yield_to(peer)
        elif member.has_say(peer):
            self._doubt(peer)

    def _doubt(self, objector: PeerId) -> None:
        if self._ctx.now - self._doubted_at >= wear.snapshots_apart_s(self._member.parameters):
            self._doubted_at = self._ctx.now
            self._is_in_doubt = True
            self._out.add(Note("rollback_declined", {"peer": short(objector)}))

    def _has_better(self, objection: Objection, since: int = 0) -> bool:
        loss = math.nan if objection.loss is None else objection.loss
        return self.is_archiver and self._member.better_snapshot(loss, since) is not None

    def good_instead(self, objection: Objection, objector: PeerId) -> KeptSnapshot | None:
        """Return the snapshot to go back to, if this member's objection may have one restored."""
        member = self._member
        catalogue = self._catalogue
        since = max(member.settled_work, 0 if member.rank(objector) else catalogue.vouched_work)
        if not self._has_better(objection, since):
            return None
        if self._ctx.manifest.learns_from_all and objection.loss is None:
            good = catalogue.newest(since)  # the snapshots' losses are of different members' data
        else:
            good = catalogue.last_good(since)
        return None if good is None or catalogue.was_restored(good) else good

    def _obey_the_founder(self) -> None:
        number, digest = self._ctx.shared_state.brief.restore
        catalogue = self._catalogue
        if number <= catalogue.order:
            return
        if self._member.unix_time - number > ORDER_S:
            self._out.add(Note("restore_lapsed"))
            self._store(replace(catalogue, order=number))
        elif self._following.state in (State.LEADING, State.FOLLOWING):
            self._store(replace(catalogue, order=number))
            if kept := catalogue.find(digest):
                self.restore(kept, None)

    def keep_abandoned(self) -> None:
        """Keep the shared weights, which are about to be replaced by a member's."""
        if self.is_archiver and self._member.has_weights:
            self._following.snapshots.write(self._on_abandoned)

    def on_replaced(self, by: PeerId, lost: int) -> None:
        """List a change to a member's weights as a rollback.

        It rules nothing out, since no kept snapshot vouches for it.
        """
        member = self._member
        if self.is_archiver:
            position = member.label.position
            rollback = Rollback(member.unix_time, by, position.work, lost, surplus=position.surplus)
            self._out.add(Note("rolled_back", {"steps": lost // member.work.batch, "peer": short(by)}))
            self._publish(self._catalogue.with_rollback(rollback))

    def on_displaced(self, lost: int) -> None:
        if self.is_archiver:
            self._publish(replace(self._catalogue, displaced=self._catalogue.displaced + lost))

    def _on_abandoned(self, offer: SnapshotOffer | None) -> None:
        if offer is not None:
            kept = self._catalogue.find(offer.position.digest) or KeptSnapshot(offer, self._member.unix_time)
            self._publish(self._with(self._catalogue, replace(kept, is_abandoned=True)))

    def restore(self, kept: KeptSnapshot, by: PeerId | None) -> None:
        """Roll back, for the member that has found the weights spoilt, or else on the founder's order."""
        following = self._following
        member = self._member
        parent = label_of(kept.offer)
        digest = member.unique_digest()
        position = Position(parent.position.round + 1, digest, kept.work, surplus=parent.position.surplus)
        restored = replace(kept.offer, position=position, terms=parent.terms_with(digest[:8]))
        rollback = self._rollback_to(parent, by)
        followers = following.leader.followers.audience()

        def on_written(then: Then, abandoned: SnapshotOffer | None) -> None:
            # Spoilt weights need not be kept at any price, but the founder's order may be a mistake.
            if abandoned is None and by is None:
                return then(False)
            following.snapshots.add(restored)  # so that making room cannot delete its parts
            self._on_abandoned(abandoned)
            return following.replica.take(restored, then)

        following.replica.drop_unapplied()
        following.open(
            lambda then: following.snapshots.write(partial(on_written, then)),
            partial(self._on_restored, rollback, followers),
        )

    def _rollback_to(self, good: Label, by: PeerId | None) -> Rollback:
        member = self._member
        label = member.label
        fork = label.fork(good)
        first = fork.round + 1 if fork else label.terms[0].round
        late = max(first, label.position.round - LATE_CYCLES * member.fragments)
        lost = max(0, label.position.work - good.position.work)
        marks = Mark.at(label, first), Mark.at(label, late)
        return Rollback(member.unix_time, by, good.position.work, lost, *marks, good.position.surplus)

    def _on_restored(self, rollback: Rollback, followers: list[PeerId], has_worked: bool) -> None:
        if has_worked:
            steps = rollback.lost // self._member.work.batch
            by = {"peer": short(rollback.by)} if rollback.by else {}
            self._out.add(Note("rolled_back", {"steps": steps} | by))
            self._vote.clear()
            self._store(self._catalogue.with_rollback(rollback))
            self._reinstate()
            for peer in followers:
                self._out.send(peer, HistoryResult(self._ctx.me, is_good=False))
        else:
            self._out.add(Note("learn_failed", {"what": "the rollback", "reason": "the disk may be full"}))
        self._following.lead()

    def _reinstate(self) -> None:
        """Lift the rollbacks that abandoned the weights here, and mark the snapshots that are still so."""
        label = self._member.label
        catalogue = self._catalogue
        rollbacks = tuple(
            replace(one, first=Mark()) if one.abandons(label) else one for one in catalogue.rollbacks
        )
        catalogue = replace(catalogue, rollbacks=rollbacks)

        def marked(kept: KeptSnapshot) -> KeptSnapshot:
            theirs = label_of(kept.offer)
            is_left = kept.is_abandoned or catalogue.abandons(theirs)
            return replace(kept, is_abandoned=is_left and not label.descends_from(theirs))

        self._publish(replace(catalogue, kept=tuple(map(marked, catalogue.kept))))


def _work(kept: KeptSnapshot) -> int:
    return kept.work
