"""Moves a member to a history that it cannot replay: weighs the offer, and takes its snapshot."""

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from p2ptrain.coordination.contract import PeerMessage
from p2ptrain.coordination.shared_state import Counted
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import PeerId, Seconds, remember, short
from p2ptrain.strategies.diloco.history import limits
from p2ptrain.strategies.diloco.history.archiver import Archiver
from p2ptrain.strategies.diloco.history.download import SnapshotDownload, SnapshotTest
from p2ptrain.strategies.diloco.history.election import SHUN_UNSENT_S
from p2ptrain.strategies.diloco.history.evidence import (
    Evidence,
    Votes,
    evidence_for,
    had_time_apart,
    is_near,
    is_possible,
    label_of,
    use_time,
    witnesses,
)
from p2ptrain.strategies.diloco.history.following import Following
from p2ptrain.strategies.diloco.history.provisional import Provisional
from p2ptrain.strategies.diloco.history.states import State, Upstream
from p2ptrain.strategies.diloco.messages import (
    PARTS_MAX,
    HistoryResult,
    Holders,
    Objection,
    SnapshotOffer,
    VerifyRequest,
)
from p2ptrain.strategies.diloco.state.health import MISCOMPUTES

UNDO_MAX = 6
"""Records that the trainer can undo."""

COMPANY_S: Seconds = 300.0
"""A member's last round still counts for this long, or a liar need only wait for a change of leader."""

VERIFY_S: Seconds = 900.0
"""A server waits this long for a verdict, and asks for no other meanwhile."""

LEAVING_S: Seconds = 5.0
"""What a verifier has sent before it was asked may still arrive for this long."""

COMPARISON_S: Seconds = 900.0
"""An untrusted objection costs a download, so a member looks into only one in this time."""

UNSENT_S: Seconds = 300.0
"""A member stays idle for this long while downloads of a trusted member's weights fail."""

SNAPSHOT_BYTES = 1.55
"""For each parameter."""


class Verification(NamedTuple):
    """A server's request to a `verifier` about a peer that claims this work, and the answer to it."""

    peer: PeerId
    verifier: PeerId
    work: int
    asked_at: Seconds
    is_good: bool = False
    is_answered: bool = False


class Offers:
    """Handles offers of snapshots, and other members' verdicts on histories.

    is_too_large: a server has turned the model down, because of the founder's limit.
    """

    def __init__(
        self,
        following: Following,
        archiver: Archiver,
        provisional: Provisional,
        best: Callable[[], Offer | None],
    ) -> None:
        self._best = best
        self._following = following
        self._archiver = archiver
        self._provisional = provisional
        self._member = following.member
        self._ctx = following.member.ctx
        self._out = following.member.out
        self._verification: Verification | None = None
        self._compared_at = -math.inf
        self._unsent_since: Seconds = math.inf
        self.is_too_large = False

    def on_offer(self, incoming: PeerMessage, offer: SnapshotOffer) -> None:
        """Answer the upstream's offer: turn it down, undo a few records, or weigh its snapshot."""
        following = self._following
        member = self._member
        upstream = self._following.upstream
        if upstream is None or upstream.peer != incoming.sender or following.state is State.FOLLOWING:
            return
        # An offer is repeated whenever the member asks, and must not restart a download or its test.
        download = following.download
        if download and (download.offer.position == offer.position or not download.is_downloading):
            return
        upstream.heard = self._ctx.now
        self.is_too_large = (
            member.serves and SNAPSHOT_BYTES * offer.parameters > self._ctx.shared_state.brief.keep_bytes
        )
        if self.is_too_large:
            following.give_up(shuns=True)
        elif not upstream.wants_snapshot:
            self._on_unlinked(upstream, offer)
        elif offer.parts:
            self._weigh(upstream, incoming, offer)
        elif following.state is State.LOADING:  # the snapshot has become too old
            following.give_up(shuns=not member.rank(upstream.peer))

    def on_holders(self, peer: PeerId, message: Holders) -> None:
        upstream = self._following.upstream
        download = self._following.download
        if upstream is not None and upstream.peer == peer and download is not None:
            upstream.heard = self._ctx.now
            download.on_holders(message)
            for holder in message.holders:
                remember(self._following.replica.fellows, holder.peer, None, PARTS_MAX)

    def _on_unlinked(self, upstream: Upstream, offer: SnapshotOffer) -> None:
        """Undo the last few records if the histories differ only in those, or else ask for a snapshot."""
        following = self._following
        history = self._member.history
        if history.applied != history.tip:
            return  # it is still redoing its checkpoint's records
        fork = self._member.label.fork(label_of(offer))
        can_undo = fork is not None and 0 < history.applied.round - fork.round <= UNDO_MAX
        if can_undo and not upstream.has_rewound:
            upstream.has_rewound = True
            following.open(following.replica.rewind, lambda _: following.try_(upstream))
        else:
            upstream.wants_snapshot = True
            following.ask()

    def _weigh(self, upstream: Upstream, incoming: PeerMessage, offer: SnapshotOffer) -> None:
        """Refuse an offer that is too old or impossible, have it verified, or begin its download."""
        following = self._following
        member = self._member
        theirs = label_of(offer)
        is_overruled = upstream.evidence is Evidence.OVERRULED
        if member.catalogue.abandons(theirs) and not (member.serves and is_overruled):
            return following.refuse("refused_snapshot", "a rollback has abandoned them")
        # Invariant 3.
        is_ancestor = member.label.descends_from(theirs) and theirs.position != member.label.position
        is_older = is_ancestor or offer.position.work < upstream.own_work
        may_be_older = is_overruled or upstream.is_comparison or upstream.is_called or member.is_abandoned
        undoes_vouched = offer.position.work < member.catalogue.vouched_work <= member.campaign_work
        is_too_old = (is_older and not may_be_older) or (undoes_vouched and not member.rank(upstream.peer))
        if is_too_old or not is_possible(member, offer):
            return following.give_up(shuns=True)
        signed = witnesses(member, upstream.peer, offer, incoming.carried, upstream.own_work)
        signers = len(signed)
        own_side = self._company() or [self._ctx.me]
        voters = dict.fromkeys(member.standings.voters([*signed, *own_side]))
        votes = Votes(*(sum(peer in voters for peer in side) for side in (signed, own_side)))
        if upstream.is_called and not (is_overruled or votes.theirs > votes.ours):
            return following.give_up(shuns=True)
        evidence = self._evidence(upstream, offer, signers, votes)
        # Only an evaluation could decide, and a server has no trainer for one.
        if evidence is Evidence.NONE and member.serves:
            return self._request_verification(upstream, offer, signers)
        is_certain = upstream.evidence is not None and not upstream.is_comparison
        is_likely = evidence is Evidence.WITNESSED and not following.election.has_failed(upstream.peer)
        if is_certain or is_likely:
            following.pass_followers(upstream.peer)  # their further rounds would be lost
        then = partial(self._on_tested, upstream, offer, signers)
        download = SnapshotDownload(member, self._best, upstream.peer, offer, evidence, then, following.ask)
        return following.load(upstream, download)

    def _evidence(self, upstream: Upstream, offer: SnapshotOffer, signers: int, votes: Votes) -> Evidence:
        """Return why the offer's work is believed. That sets the loss which its snapshot must reach."""
        member = self._member
        verification = self._open_verification()
        if upstream.is_comparison:
            return Evidence.COMPARISON
        if upstream.is_called:
            return Evidence.CALLED
        if upstream.evidence is not None or member.rank(upstream.peer):
            return upstream.evidence or Evidence.TRUSTED
        # A verifier judges by the loss alone: only the server knows how long the branches were apart.
        if upstream.asker is not None:
            unbelieved = Evidence.TIMELY if upstream.had_time else Evidence.NONE
            return Evidence.PLAUSIBLE if upstream.is_believed else unbelieved
        if verification is not None and verification.peer == upstream.peer:
            # The verdict was on an earlier snapshot, so it covers only what could be trained since.
            grown = limits.speed_limit(member) * signers * (self._ctx.now - verification.asked_at + 1)
            is_as_tested = verification.is_good and offer.position.work <= verification.work + grown
            return Evidence.PLAUSIBLE if is_as_tested else Evidence.NONE
        company = self._company()
        if member.serves and company == [upstream.peer]:  # nobody else could test it, or has anything to lose
            company = []
        # Had the others of its last round gone on with that peer, they would have signed.
        has_partner = signers == 1 and any(peer not in (self._ctx.me, upstream.peer) for peer in company)
        is_at_tip = self._following.leader.is_active or has_partner
        return evidence_for(member, upstream.peer, offer, signers, len(company), votes, is_at_tip=is_at_tip)

    def _company(self) -> list[PeerId]:
        """Return the members of the last round here, if that was lately."""
        member = self._member
        is_recent = self._ctx.now - member.rounds.added_at < COMPANY_S
        members = member.history.latest.members if member.history.latest and is_recent else ()
        return list(filter(self._ctx.is_available, members))

    def _on_tested(
        self, upstream: Upstream, offer: SnapshotOffer, signers: int, outcome: SnapshotTest
    ) -> None:
        """Report what a snapshot's test has found, and take the snapshot if it is good."""
        following = self._following
        member = self._member
        download = following.download
        assert download is not None
        if outcome is SnapshotTest.NOT_SENT:
            return self.on_unsent(upstream.peer)
        if self.is_unsent and member.rank(upstream.peer):
            following.election.pardon(upstream.peer)
        self._unsent_since = math.inf
        if outcome is SnapshotTest.FAULTY:
            member.health.stop(MISCOMPUTES)
            return following.give_up()
        # Its rounds have gone on during the download. The next candidacies tell who is ahead now.
        their_work = max(offer.position.work, upstream.work)
        is_overtaken = following.leader.is_active and member.campaign_work > their_work
        rests_on_work = upstream.evidence is None and not (upstream.is_comparison or upstream.is_called)
        if outcome is SnapshotTest.GOOD and is_overtaken and rests_on_work:
            return following.give_up()
        following.loss_reporter.report(upstream.peer, offer.position.digest, download.loss)
        objection = None
        if outcome is SnapshotTest.SPOILT:
            objection = following.object_to(upstream.peer, label_of(offer), download.loss)
        if upstream.asker is not None:
            is_good = outcome is SnapshotTest.GOOD
            is_unproven = outcome is SnapshotTest.UNPROVEN
            verdict = HistoryResult(upstream.peer, is_good, offer.position.work, objection, is_unproven)
            self._out.send(upstream.asker, verdict)
        if upstream.is_comparison and outcome is SnapshotTest.GOOD:
            holder = upstream.peer if upstream.kept else self._ctx.me
            following.object_to(holder, member.label, download.own_loss)
            self._archiver.keep_abandoned()
        if upstream.kept or (upstream.is_comparison and outcome is SnapshotTest.UNPROVEN):
            return following.give_up()  # the archiver decides on a rollback
        if outcome is not SnapshotTest.GOOD:
            following.snapshots.drop(offer)
            reason = "they are spoilt" if objection else "their loss does not bear their work out"
            may_call = outcome is SnapshotTest.UNPROVEN and upstream.asker is None and not upstream.is_called
            # The members of a branch that has just come back may not all have signed for it yet.
            if may_call and (upstream.peer in following.refused or not is_near(member, offer)):
                following.call_over(upstream.peer)
            return following.turn_down("refused_snapshot", reason)
        following.pass_followers(upstream.peer)
        use_time(member, upstream.peer, offer, signers)
        self._provisional.on_snapshot(upstream.peer, label_of(offer))
        if member.serves and signers == 1 and (added := offer.position.work - member.history.tip.work) > 0:
            self._ctx.shared_state.count(Counted(offer.position.work, {upstream.peer: added}))
        then = partial(self._on_taken, upstream, offer, self._left_behind(offer))
        return following.open(partial(following.replica.take, offer), then)

    @property
    def is_unsent(self) -> bool:
        """Whether the last download has failed."""
        return self._unsent_since < math.inf

    def on_unsent(self, peer: PeerId) -> None:
        """Give up a download that has failed.

        The parts stay for the next attempt. A member that has given up waiting trains during it.
        """
        following = self._following
        now = self._ctx.now
        self._unsent_since = min(self._unsent_since, now)
        if not self._member.rank(peer) or now - self._unsent_since > UNSENT_S:
            following.election.shun(peer, SHUN_UNSENT_S)
        following.give_up()

    def _left_behind(self, offer: SnapshotOffer) -> int:
        """Return the work in the weights here that is not in an offer's."""
        member = self._member
        fork = member.label.fork(label_of(offer))
        if fork is None and offer.terms[0].round > 0:
            return member.local_work  # its ancestry does not go back far enough to tell
        return member.local_work + max(0, member.label.position.work - (fork.work if fork else 0))

    def _on_taken(self, upstream: Upstream, offer: SnapshotOffer, lost: int, has_worked: bool) -> None:
        """Follow the upstream once its snapshot is loaded, and account for the `lost` work."""
        following = self._following
        member = self._member
        if not has_worked:
            following.snapshots.drop(offer)
            following.election.shun(upstream.peer)
            return following.seek()
        member.sent.lose(lost)
        self._out.add(Note("caught_up", {"from": short(upstream.peer), "round": offer.position.round}))
        if steps := lost // member.work.batch:
            self._out.add(Note("lost_work", {"steps": steps}))
        if lost and (upstream.evidence is Evidence.OVERRULED or upstream.is_comparison):
            self._archiver.on_replaced(upstream.peer, lost)
        elif lost:
            self._archiver.on_displaced(lost)
        upstream.work = 0  # the snapshot has been tested in place of the candidacy
        if upstream.evidence is Evidence.OVERRULED or upstream.is_called:
            # A late record of the abandoned history has a higher round.
            following.replica.newest = offer.position.round
        following.follow(upstream)
        return following.ask()

    # -- verdicts --------------------------------------------------------------------------------------

    def _open_verification(self) -> Verification | None:
        verification = self._verification
        if verification is None or self._ctx.now - verification.asked_at >= VERIFY_S:
            return None
        is_open = verification.is_answered or self._member.is_present(verification.verifier)
        return verification if is_open else None

    def _request_verification(self, upstream: Upstream, offer: SnapshotOffer, signers: int) -> None:
        """As a server, have a member test the offer. Its sender is shunned until the verdict."""
        member = self._member
        latest = self._following.record
        others = [peer for peer in (latest.members if latest else ()) if peer != upstream.peer]
        if others and self._open_verification() is None:
            verifier = max(others, key=member.authority)  # or else the most senior
            self._verification = Verification(upstream.peer, verifier, offer.position.work, self._ctx.now)
            had_time = had_time_apart(member, upstream.peer, offer, signers)
            is_believed = had_time and is_near(member, offer)
            self._out.send(verifier, VerifyRequest(upstream.peer, is_believed, had_time))
        self._following.give_up(shuns=True)

    def on_ready(self, peer: PeerId) -> None:
        """Close a verification whose verifier is back without a verdict: it has found nobody to test."""
        verification = self._verification
        if verification is None or verification.verifier != peer or verification.is_answered:
            return
        if self._ctx.now - verification.asked_at > LEAVING_S:
            self._verification = None

    def on_verify_request(self, server: PeerId, message: VerifyRequest) -> None:
        """Try the member that this one's server asks about."""
        following = self._following
        member = self._member
        is_asked = server == following.followed and member.is_server(server)
        if is_asked and not member.serves and message.peer not in (server, self._ctx.me):
            upstream = following.upstream_for(message.peer)
            upstream.asker = server
            upstream.is_believed = message.is_believed
            upstream.had_time = message.had_time
            upstream.wants_snapshot = True
            following.try_(upstream)

    def on_verdict(self, sender: PeerId, verdict: HistoryResult) -> None:
        """Take a verdict as a verifier's answer, as an objection, or as a trusted member's order."""
        following = self._following
        member = self._member
        verification = self._open_verification()
        if verification is not None and (sender, verdict.peer) == (verification.verifier, verification.peer):
            self._verification = verification._replace(
                is_good=verdict.is_good, is_answered=True, work=verdict.work
            )
            if verdict.is_good:
                following.election.pardon(verification.peer)
            elif verdict.objection is not None:  # its holder heeds a trusted member sooner
                self._out.send(verification.peer, verdict)
            elif verdict.is_unproven:
                following.call_over(verification.peer)
        elif verdict.objection is not None:
            self._on_objection(sender, verdict.objection)
        elif verdict.is_good or verdict.peer not in (self._ctx.me, following.other):
            pass
        elif verdict.is_unproven:
            self._on_called(sender, verdict.peer)
        elif member.rank(sender):
            self._obey(sender, verdict.peer)

    def _on_called(self, sender: PeerId, leader: PeerId) -> None:
        """Look at the weights of a member that has found `leader`'s history, which is this one's, unproven.

        A history that a trusted member is in needs no proof: that member will lead it, and be believed.
        """
        following = self._following
        member = self._member
        upstream = following.upstream
        is_vouched_for = any(map(member.rank, [self._ctx.me, *self._company()]))
        is_busy = upstream is not None and following.state is not State.FOLLOWING
        if is_vouched_for or is_busy or member.serves:
            return
        is_heeded = following.state is State.LEADING and not following.election.is_shunned(sender)
        if not (member.rank(sender) or is_heeded):
            return
        self._out.add(Note("called_over", {"peer": short(sender)}))
        following.election.shun(leader)
        following.answer_call(sender)

    def _obey(self, sender: PeerId, leader: PeerId) -> None:
        """Leave `leader`'s history for that of the trusted `sender`."""
        following = self._following
        upstream = following.upstream if following.state is not State.FOLLOWING else None
        if upstream is not None and upstream.peer == sender and upstream.evidence is Evidence.OVERRULED:
            return  # it is on its way already
        self._out.add(Note("overruled", {"peer": short(sender), "leader": short(leader)}))
        if leader != sender:
            following.election.shun(leader)
        self._archiver.keep_abandoned()
        following.yield_to(sender)

    def leave_abandoned(self) -> None:
        """Go to the archiver's weights, if a rollback has abandoned those here."""
        following = self._following
        member = self._member
        archiver = member.catalogue.archiver
        if following.state not in (State.LEADING, State.FOLLOWING, State.SEEKING) or not member.is_abandoned:
            return
        if member.is_present(archiver) and not following.election.is_shunned(archiver):
            self._obey(archiver, archiver)

    def _on_objection(self, sender: PeerId, objection: Objection) -> None:
        """Count an objection as a server, or else compare the weights here with the objector's."""
        following = self._following
        member = self._member
        if member.serves:
            return self._archiver.on_objection(sender, objection)
        if not member.label.is_on_line(objection.term, objection.round) or following.state is State.LOADING:
            return None
        # A server rolls back for everybody. Without one, a leader looks first, and its followers train on.
        is_heeded = following.state is State.LEADING and self._ctx.now - self._compared_at > COMPARISON_S
        record = following.record
        server_decides = member.has_trusted_server and record is not None and record.servers > 0
        if member.rank(sender):  # one that trains apart does not learn of a common rise otherwise
            member.health.on_common_rise()
        if (member.rank(sender) or is_heeded) and not server_decides:
            self._compared_at = self._ctx.now
            following.compare_with(sender)
        return None
