"""A member's state machine: whom it follows, and what it does when that one fails it.

A member that returns goes this way:

1. OPENING: the trainer loads the shared weights from its checkpoint.
2. SEEKING: it campaigns with the work in them, and does not train. If nobody is stronger, it is LEADING.
3. TRYING: it tells the stronger member its last record. That one sends the records since (`answers.py`).
4. LOADING, if those are gone or too many, or if its own weights have gone another way: it downloads and
   tests a snapshot (`offers.py`).
5. FOLLOWING: it checks and applies the records (`records.py`), and trains again once it has caught up.
"""

import math
from collections.abc import Callable
from functools import partial

from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.types import PeerId, Seconds, remember, short
from p2ptrain.strategies.diloco.history import limits
from p2ptrain.strategies.diloco.history.download import SnapshotDownload
from p2ptrain.strategies.diloco.history.election import Election
from p2ptrain.strategies.diloco.history.evidence import Evidence
from p2ptrain.strategies.diloco.history.leader import Leader
from p2ptrain.strategies.diloco.history.loss_reporter import LossReporter
from p2ptrain.strategies.diloco.history.snapshots import Snapshots
from p2ptrain.strategies.diloco.history.states import FREE, NEXT, State, Upstream
from p2ptrain.strategies.diloco.messages import (
    MEMBERS_MAX,
    WAIT_MAX_S,
    Candidacy,
    HistoryResult,
    Objection,
    Ready,
    Record,
    Redirect,
    WaitFor,
    bits_of,
)
from p2ptrain.strategies.diloco.rounds.auditor import Auditor
from p2ptrain.strategies.diloco.rounds.contributor import Contributor
from p2ptrain.strategies.diloco.rounds.replica import Listener, Replica, Then
from p2ptrain.strategies.diloco.state.ancestry import Label
from p2ptrain.strategies.diloco.state.member import Member

RECORDS_AT_ONCE = 8

SILENT_S: Seconds = 15.0
"""A leader is given up this long after its round must have closed. Coming back costs nothing."""

TRYING_MAX_S: Seconds = 600.0
"""A candidate has this long to write a snapshot."""

LEFT_OUT_S: Seconds = 900.0
"""A leader that keeps a member out of its rounds this long, or closes only empty ones, is given up too."""

YIELD_S: Seconds = 60.0
"""A leader has this long to hand over to a trusted member, beside the time to close its rounds."""

OBJECTING_S: Seconds = 60.0
"""A trusted member that has objected keeps its weights this long, so that the server can ask for them."""


class Following:
    """Holds a member's state, and the parts that act on it. `listener_for` makes the replica's listener.

    upstream: set while TRYING, LOADING or FOLLOWING. In the first two, a leader may keep its rounds going.

    download: set while LOADING.
    lost_track_of: a leader whose records did not give its weights here, so that only a snapshot helps.
    refused: why it last turned a member's weights down, by that member.
    turned_away: what a leader has made it wait for, until it has a place.
    wants_place: false for a server, and for a member that has handed over all its work.
    """

    def __init__(
        self,
        member: Member,
        contributor: Contributor,
        auditor: Auditor,
        listener_for: Callable[[Following], Listener],
    ) -> None:
        self.member = member
        self._ctx = member.ctx
        self._out = member.out
        self._contributor = contributor
        self.snapshots = Snapshots(member)
        self.loss_reporter = LossReporter(member)
        self.replica = Replica(member, contributor, auditor, listener_for(self))
        self.leader = Leader(member, self.replica, auditor, self.ready)
        self.election = Election(member, self._candidacy)
        self.state = State.OPENING
        self.upstream: Upstream | None = None
        self.download: SnapshotDownload | None = None
        self.lost_track_of: PeerId | None = None
        self.refused: dict[PeerId, str] = {}
        self.turned_away: WaitFor | None = None
        self._objected_at = -math.inf
        self.wants_place = not member.serves

    @property
    def other(self) -> PeerId | None:
        """The upstream's id, if there is one."""
        return self.upstream.peer if self.upstream else None

    @property
    def followed(self) -> PeerId | None:
        """The leader whose records this member applies; None unless it is FOLLOWING."""
        return self.other if self.state is State.FOLLOWING else None

    @property
    def record(self) -> Record | None:
        """The current round's record; None if there are no rounds."""
        return self.member.history.latest if self.leader.is_active or self.state is State.FOLLOWING else None

    @property
    def is_outdated(self) -> bool:
        """Whether newer weights are sought or on their way, so that steps would be lost."""
        member = self.member
        upstream = self.upstream
        if upstream is None:
            return self.state not in (State.LEADING, State.FINISHED)
        if self.state is State.FOLLOWING:
            behind = max(self.replica.newest, member.history.tip.round) - member.history.applied.round
            # A member with a place in the rounds trains on through a slow download.
            slack = 2 * member.fragments if upstream.takes_part else 0
            return behind > member.overlap + slack
        # An untrusted member's word stops no rounds, and stops a lone member only until it has proved false.
        if upstream.evidence is None and (self.leader.is_active or self.election.has_failed(upstream.peer)):
            return False
        return upstream.wants_snapshot or upstream.work > upstream.own_work

    # -- entering a state ------------------------------------------------------------------------------

    def _enter(self, state: State, upstream: Upstream | None = None) -> None:
        assert state in NEXT[self.state], (self.state, state)
        if self.state is State.FOLLOWING:
            self.replica.drop_unapplied()  # another leader may not continue them
        if self.download is not None:
            self.download.cancel()
        self.state = state
        self.upstream = upstream
        self.download = None

    def open(self, request: Callable[[Then], None], then: Then) -> None:
        """Have the replica set up other shared weights. `then` must enter the next state."""
        self.leader.resign()
        self._enter(State.OPENING)
        self._ctx.shared_state.changes += 1
        request(then)

    def seek(self) -> None:
        """Enter SEEKING: ask who has newer weights."""
        self._enter(State.SEEKING)
        self.leader.resign()
        self.election.begin_seeking()
        self.replica.redo()
        self._campaign()
        self.lead_on()

    def lead(self) -> None:
        """Enter LEADING: follow nobody, and campaign."""
        self._enter(State.LEADING)
        self.turned_away = None
        self.replica.redo()
        self._campaign()

    def try_(self, upstream: Upstream) -> None:
        """Enter TRYING: ask a stronger member for its records."""
        self._enter(State.TRYING, upstream)
        self.replica.newest = upstream.round
        self.ask()
        self._contributor.repeat_claims(upstream.peer)

    def load(self, upstream: Upstream, download: SnapshotDownload) -> None:
        """Enter LOADING: download and test the upstream's snapshot."""
        self._enter(State.LOADING, upstream)
        self.download = download
        self.turned_away = None
        self.snapshots.add(download.offer)
        download.start()

    def follow(self, upstream: Upstream) -> None:
        """Enter FOLLOWING, and send this member's followers to the new leader."""
        self.pass_followers(upstream.peer)
        self._enter(State.FOLLOWING, upstream)
        self.replica.leader = upstream.peer
        self.lost_track_of = self.turned_away = None
        self.refused = {}
        upstream.began = upstream.heard = self._ctx.now
        upstream.wants_snapshot = False

    def rest(self) -> None:
        """Enter RESTING, and tell the leader or the followers."""
        if self.other is not None:
            self.election.announce_to(self.other, 0.0)  # so that it does not wait
        self.pass_followers(next(iter(self.leader.followers.audience()), self._ctx.me))
        self._enter(State.RESTING)

    def finish(self) -> None:
        """Enter FINISHED, and write the result for those who come later, before the trainer exits."""
        self._enter(State.FINISHED)
        if self.member.has_ended:
            self.snapshots.write()

    # -- ways to those states --------------------------------------------------------------------------

    def upstream_for(self, peer: PeerId, round_: int = 0, work: int = 0) -> Upstream:
        member = self.member
        now = self._ctx.now
        upstream = Upstream(peer, round_, work, member.campaign_work, now, now)
        # Records are not evaluated, so they must not replace weights with much work of their own.
        upstream.wants_snapshot = self.leader.is_active or member.has_stake or not member.has_weights
        upstream.wants_snapshot |= peer == self.lost_track_of or member.is_abandoned
        if member.rank(peer) and not self.election.has_failed(peer):
            upstream.evidence = Evidence.TRUSTED
        return upstream

    def yield_to(self, peer: PeerId) -> None:
        """Take that member's weights, whatever their work."""
        upstream = self.upstream_for(peer)
        upstream.evidence = Evidence.OVERRULED
        upstream.own_work = 0
        self.try_(upstream)

    def answer_call(self, peer: PeerId) -> None:
        """Take the weights of a member that has found the work here unproven, if they are about as good."""
        upstream = self.upstream_for(peer)
        upstream.evidence = Evidence.OVERRULED if self.member.rank(peer) else None
        upstream.is_called = upstream.wants_snapshot = True
        upstream.own_work = 0
        self.try_(upstream)

    def compare_with(self, peer: PeerId, kept: bytes = b"") -> None:
        """Find out whether the weights here are spoilt, beside that member's or a snapshot that it keeps."""
        upstream = self.upstream_for(peer)
        upstream.is_comparison = upstream.wants_snapshot = True
        upstream.own_work = 0
        upstream.kept = kept
        self.try_(upstream)

    def branch(self, *, ended: int = 0) -> None:
        """Put work that this member has done alone into the history."""
        member = self.member
        self.replica.drop_unapplied()
        self.branch_from(member.label, member.history.applied.work + member.local_work, ended)

    def branch_from(self, parent: Label, work: int, ended: int = 0) -> None:
        def on_opened(has_worked: bool) -> None:
            if has_worked and not ended:
                self.snapshots.write()
                self.loss_reporter.on_keyframe(self._ctx.me)
            self.lead()

        self.open(partial(self.replica.branch, parent, work, ended), on_opened)

    def pass_followers(self, leader: PeerId) -> None:
        for peer in self.leader.followers.audience():
            self._out.send(peer, Redirect(leader))
        self.leader.resign()

    def give_up(self, *, shuns: bool = False) -> None:
        """Stop trying or following. A member that is behind looks for another source before it trains."""
        is_behind = self.is_outdated and not self.leader.is_active
        if shuns and self.other is not None:
            self.election.shun(self.other)
        if is_behind or self.election.awaits_first_weights():
            self.seek()
        else:
            self.lead()

    def refuse(self, event: str, reason: str) -> None:
        """Give up a leader that has done wrong."""
        if self.upstream is not None:
            self.overrule(self.upstream.peer)
        self.turn_down(event, reason)

    def turn_down(self, event: str, reason: str) -> None:
        """Give up a leader or candidate, and leave its history to others."""
        if self.upstream is not None:
            self._out.add(Note(event, {"leader": short(self.upstream.peer), "reason": reason}))
            remember(self.refused, self.upstream.peer, reason, MEMBERS_MAX)
        self.give_up(shuns=True)

    def object_to(self, holder: PeerId, label: Label, loss: float) -> Objection:
        """Tell those who may have these weights that they are spoilt."""
        objection = Objection(label.terms[-1].id, label.position.round, loss if math.isfinite(loss) else None)
        self._objected_at = self._ctx.now
        self._out.add(Note("found_spoilt", {"loss": loss} if math.isfinite(loss) else {}))
        for other in dict.fromkeys([holder, *self.member.present()[:MEMBERS_MAX]]):
            if other != self._ctx.me:
                self._out.send(other, HistoryResult(holder, False, label.position.work, objection))
        return objection

    def overrule(self, peer: PeerId) -> None:
        """If this member is trusted, call that leader and its followers over."""
        if self.member.rank(self._ctx.me) and self.member.has_weights:
            for other in dict.fromkeys([peer, *self.member.present()[:MEMBERS_MAX]]):
                self._out.send(other, HistoryResult(peer, is_good=False))

    def call_over(self, peer: PeerId) -> None:
        """Ask a leader whose work is unproven to come here instead, so that the swarm is not left split."""
        member = self.member
        followers = member.present()[:MEMBERS_MAX] if member.rank(self._ctx.me) else []
        for other in dict.fromkeys([peer, *followers]) if member.has_weights else ():
            self._out.send(other, HistoryResult(peer, is_good=False, is_unproven=True))

    def lead_on(self) -> None:
        """Do what is due for a member that follows nobody."""
        leader = self.leader
        if self.state is State.SEEKING and (self.member.serves or self.election.has_sought()):
            self.lead()
        leader.collector.go_on()
        if self.state is not State.LEADING or leader.is_active:
            return
        successor = leader.followers.successor()
        tip = self.member.history.tip
        if limits.is_invented(tip.round, tip.work) and not self.member.serves:
            self._out.add(Note("left_history", {"reason": "an earlier leader has invented its rounds"}))
            self.branch_from(Label(), min(tip.work, limits.WORK_MAX // 2))
        elif (
            successor is not None and leader.followers.has_everything(successor) and not self.member.has_ended
        ):
            self.pass_followers(successor)
            self.try_(self.upstream_for(successor))
        else:
            leader.start_if_due()

    # -- events ----------------------------------------------------------------------------------------

    def on_tick(self) -> None:
        self.election.update_members()
        self.replica.advance()
        self.watch_leader()
        self.lead_on()
        upstream = self.upstream
        record = self.record
        if upstream is None:
            return self._campaign()
        # Records come unasked. Asking repairs a lost one, and shows that this member is still there.
        is_steady = record is not None and upstream.takes_part and self.state is State.FOLLOWING
        usual_s = record.wait_s + record.deadline_s / 2 if record and is_steady else 0.0
        if self._ctx.now - upstream.heard >= usual_s:
            self.ask()
        return None

    def watch_leader(self) -> None:
        """Give up a leader or candidate that is gone, silent or of no use."""
        member = self.member
        upstream = self.upstream
        now = self._ctx.now
        if upstream is None or (self.download is not None and not self.download.is_downloading):
            return
        is_following = self.state is State.FOLLOWING
        record = self.record if is_following else None
        allowed_s = SILENT_S + (record.wait_s + 1.5 * record.deadline_s if record else 0.0)
        heard = max(upstream.heard, self.replica.moved_at) if is_following else upstream.heard
        is_untrusted = not member.rank(upstream.peer)
        # A leader that answers could still hold a member for ever.
        is_put_off = self.state is State.TRYING and now - upstream.began > TRYING_MAX_S
        is_left_out = is_following and now - upstream.began > LEFT_OUT_S + 8 * allowed_s
        if not member.is_present(upstream.peer):
            self.give_up()
        elif now - heard > allowed_s:
            # A claim of more work has stopped this member, and must not do so again at once.
            self.give_up(shuns=is_untrusted and not is_following and upstream.work > upstream.own_work)
        elif is_put_off or is_left_out:
            self.give_up(shuns=is_untrusted)
        elif now - upstream.outranks_since > YIELD_S + 2 * allowed_s:
            self.refuse("refused_round", "it does not hand over to a trusted member")

    def on_candidacy(self, peer: PeerId, candidacy: Candidacy) -> None:
        """Try a stronger sender. Answer any other with this member's candidacy, or with its leader."""
        election = self.election
        election.on_candidacy(peer, candidacy)
        # Only those who follow nobody campaign, so no round should wait for this one.
        if not candidacy.is_reply:
            self.leader.collector.on_left(peer)
        if (
            self.upstream is not None
            and peer == self.upstream.peer
            and self._has_lost_its_claim(self.upstream, candidacy)
        ):
            self.give_up()
        if self.upstream is not None and not self.leader.is_active:
            # A follower does not compete. It passes the sender on to its leader.
            if not candidacy.is_reply and peer != self.upstream.peer:
                self._out.send(peer, Redirect(self.upstream.peer))
        elif self.state in FREE and election.is_stronger(peer, candidacy) and self._may_try(peer):
            self.try_(self.upstream_for(peer, candidacy.round, candidacy.work))
        elif not candidacy.is_reply:
            self._out.send(peer, self._candidacy(True))
        self.lead_on()

    def _has_lost_its_claim(self, upstream: Upstream, candidacy: Candidacy) -> bool:
        if self.state is State.FOLLOWING:
            return not candidacy.is_reply  # it has restarted, or lost this member
        return candidacy.work < upstream.own_work

    def _may_try(self, peer: PeerId) -> bool:
        member = self.member
        if self.state is State.SEEKING and not member.rank(peer) and self.election.awaits_server():
            return False
        if member.serves and member.has_ended and not member.rank(peer):
            return False  # no untrusted member replaces the result
        if member.rank(self._ctx.me) and member.standings.has_failed(peer):
            return False
        has_just_objected = self._ctx.now - self._objected_at < OBJECTING_S
        if has_just_objected and member.rank(self._ctx.me) and not member.rank(peer):
            return False
        is_welcome = self.election.may_follow_first(peer) and not self.election.is_shunned(peer)
        return is_welcome and member.is_present(peer)

    def on_redirect(self, peer: PeerId, redirect: Redirect) -> None:
        """Announce this member to the leader that a peer names.

        It does so even if that one seems to be away: after a partition, its next dial can be minutes off.
        """
        if redirect.leader != self._ctx.me:
            self.leader.collector.on_left(peer)
        if peer == self.other:
            self.give_up()
        leader = redirect.leader
        self.election.on_redirect(peer, leader)
        if self.state in FREE and self._ctx.trusts(leader) and not self.election.is_shunned(leader):
            self.election.announce_to(leader)

    # -- what it says ----------------------------------------------------------------------------------

    def _campaign(self) -> None:
        if self.state in FREE and not self._ctx.paused:
            self.election.campaign(self.leader.followers.audience(), is_settled=self.leader.is_active)

    def _candidacy(self, is_reply: bool) -> Candidacy:
        member = self.member
        is_finished = self.state is State.FINISHED
        has_weights = member.has_weights and not self.election.awaits_first_weights()
        return Candidacy(
            has_weights=member.has_ended if is_finished else has_weights,
            work=member.history.tip.work if is_finished else member.campaign_work,
            # Or abandoned weights would outrank restored ones that have no work yet.
            round=0 if member.is_abandoned else member.history.tip.round,
            is_active=self.leader.is_active,
            is_over=is_finished or (member.serves and member.has_ended),
            seniority=self.election.seniority,
            is_reply=is_reply,
        )

    def ask(self) -> None:
        """Ask the leader or the candidate for the next records, or for what stands in for them."""
        if self.upstream is not None:
            self.upstream.expected = self.member.history.tip.round + RECORDS_AT_ONCE
            self._out.send(self.upstream.peer, self.ready(wants=True))

    def ready(self, *, wants: bool = False) -> Ready:
        """Return this member's report to its upstream. With `wants`, it asks for the next records."""
        member = self.member
        work = self.member.work
        upstream = self.upstream
        snapshot, parts = self._held_parts()
        members = member.history.latest.members if member.history.latest else ()
        return Ready(
            round=member.history.tip.round,
            digest=member.history.tip.digest,
            applied=member.history.applied.round,
            wants=wants,
            is_trying=self.state is not State.FOLLOWING,
            rate=min(self._contributor.rate, 1e12),
            step_s=min(work.step_s, WAIT_MAX_S),
            step=work.step,
            is_done=member.is_done,
            line=min(self._contributor.line, 1e12),
            trains=self.wants_place,
            is_leaving=self._ctx.shared_state.is_leaving,
            left_s=min(max(work.done_at - self._ctx.now, 0.0), WAIT_MAX_S),
            wants_snapshot=upstream is not None and upstream.wants_snapshot,
            work=upstream.own_work if upstream else 0,
            snapshot=snapshot,
            parts=parts,
            relayed=sum(peer in members for peer in self._ctx.shared_state.brief.relayed),
            kept=upstream.kept if upstream else b"",
            judges=member.judges,
        )

    def _held_parts(self) -> tuple[bytes, bytes]:
        if self.download is not None:
            return self.download.offer.position.digest, self.download.held
        if self.state is State.FOLLOWING and (usable := self.snapshots.usable()):
            return usable[-1].position.digest, bits_of(list(range(len(usable[-1].parts))))
        return b"", b""
