"""Moves a member to a history that it cannot replay: weighs the offer, and takes its snapshot."""

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from p2ptrain.coordination.contract import PeerMessage
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import PeerId, Seconds, short
from p2ptrain.strategies.diloco._history import evidence, limits
from p2ptrain.strategies.diloco._history.arrival import Arrival, Outcome
from p2ptrain.strategies.diloco._history.election import SHUN_UNSENT_S
from p2ptrain.strategies.diloco._history.evidence import Ground
from p2ptrain.strategies.diloco._history.following import Following
from p2ptrain.strategies.diloco._history.keeper import Keeper
from p2ptrain.strategies.diloco._history.states import State, Tie
from p2ptrain.strategies.diloco._messages import Holders, Objection, Referral, Ruling, SnapshotOffer
from p2ptrain.strategies.diloco._state.health import MISCOMPUTES

UNDO_MAX = 6
"""Records that the trainer can undo."""

COMPANY_S: Seconds = 300.0
"""A member's last round still counts for this long, or a liar need only wait for a change of leader."""

REFERRAL_S: Seconds = 900.0
"""A server waits this long for a ruling, and asks for no other meanwhile."""

LEAVING_S: Seconds = 5.0
"""What a referee has sent before it was asked may still arrive for this long."""

CHALLENGE_S: Seconds = 900.0
"""An untrusted objection costs a download, so a member looks into only one in this time."""

UNSENT_S: Seconds = 300.0
"""A member stays idle for this long while downloads of a trusted member's weights fail."""

SNAPSHOT_BYTES = 1.55
"""For each parameter."""


class Case(NamedTuple):
    """A server has asked the `referee` about a peer that claims this work."""

    peer: PeerId
    referee: PeerId
    work: int
    asked_at: Seconds
    is_good: bool = False
    is_ruled: bool = False


class Offers:
    """is_too_large: a server has turned the model down, because of the founder's limit."""

    def __init__(self, own: Following, keeper: Keeper, best: Callable[[], Offer | None]) -> None:
        self._best = best
        self._own = own
        self._keeper = keeper
        self._member = own.member
        self._ctx = own.member.ctx
        self._out = own.member.out
        self._case: Case | None = None
        self._challenged_at = -math.inf
        self._unsent_since: Seconds = math.inf
        self.is_too_large = False

    def on_offer(self, incoming: PeerMessage, offer: SnapshotOffer) -> None:
        own = self._own
        member = self._member
        tie = self._own.tie
        if tie is None or tie.peer != incoming.sender or own.state is State.FOLLOWING:
            return
        # An offer is repeated whenever the member asks, and must not restart a download or its test.
        if own.arrival and (own.arrival.offer.position == offer.position or not own.arrival.is_downloading):
            return
        tie.heard = self._ctx.now
        self.is_too_large = (
            member.serves and SNAPSHOT_BYTES * offer.parameters > self._ctx.board.brief.keep_bytes
        )
        if self.is_too_large:
            own.give_up(shuns=True)
        elif not tie.wants_snapshot:
            self._on_unlinked(tie, offer)
        elif offer.parts:
            self._weigh(tie, incoming, offer)
        elif own.state is State.LOADING:  # the snapshot has become too old
            own.give_up(shuns=not member.rank(tie.peer))

    def on_holders(self, peer: PeerId, message: Holders) -> None:
        own = self._own
        if own.tie is not None and own.tie.peer == peer and own.arrival is not None:
            own.tie.heard = self._ctx.now
            own.arrival.on_holders(message)

    def _on_unlinked(self, tie: Tie, offer: SnapshotOffer) -> None:
        """The histories differ. If only their last records do, go back instead of downloading."""
        own = self._own
        history = self._member.history
        if history.applied != history.tip:
            return  # it is still redoing its checkpoint's records
        fork = self._member.label.fork(evidence.label_of(offer))
        if fork is not None and 0 < history.applied.round - fork.round <= UNDO_MAX and not tie.has_rewound:
            tie.has_rewound = True
            own.open(own.replica.rewind, lambda _: own.try_(tie))
        else:
            tie.wants_snapshot = True
            own.ask()

    def _weigh(self, tie: Tie, incoming: PeerMessage, offer: SnapshotOffer) -> None:
        own = self._own
        member = self._member
        theirs = evidence.label_of(offer)
        if member.register.abandons(theirs) and not (member.serves and tie.ground is Ground.OVERRULED):
            return own.refuse("refused_snapshot", "a rollback has abandoned them")
        # Invariant 3.
        is_ancestor = member.label.descends_from(theirs) and theirs.position != member.label.position
        is_older = is_ancestor or offer.position.work < tie.own_work
        may_be_older = tie.ground is Ground.OVERRULED or tie.is_challenge or member.is_abandoned
        undoes_vouched = offer.position.work < member.register.vouched_work <= member.standing
        is_too_old = (is_older and not may_be_older) or (undoes_vouched and not member.rank(tie.peer))
        if is_too_old or not evidence.is_possible(member, offer):
            return own.give_up(shuns=True)
        signers = evidence.witnesses(member, tie.peer, offer, incoming.carried, tie.own_work)
        ground = self._ground(tie, offer, signers)
        # Only an evaluation could decide, and a server has no trainer for one.
        if ground is Ground.NONE and member.serves:
            return self._refer(tie, offer, signers)
        is_certain = tie.ground is not None and not tie.is_challenge
        if is_certain or (ground is Ground.WITNESSED and not own.election.has_failed(tie.peer)):
            own.pass_followers(tie.peer)  # their further rounds would be lost
        then = partial(self._on_tested, tie, offer, signers)
        return own.load(tie, Arrival(member, self._best, tie.peer, offer, ground, then))

    def _ground(self, tie: Tie, offer: SnapshotOffer, signers: int) -> Ground:
        """Return why the offer's work is believed. That sets the loss which its snapshot must reach."""
        member = self._member
        case = self._open_case()
        if tie.is_challenge:
            return Ground.CHALLENGE
        if tie.ground is not None or member.rank(tie.peer):
            return tie.ground or Ground.TRUSTED
        # A referee judges by the loss alone: only the server knows how long the branches were apart.
        if tie.asker is not None:
            return Ground.PLAUSIBLE if tie.is_believed else Ground.NONE
        if case is not None and case.peer == tie.peer:
            # The referee has tested an earlier snapshot. The ruling covers only what could be trained since.
            grown = limits.speed_limit(member) * signers * (self._ctx.now - case.asked_at + 1)
            is_as_tested = case.is_good and offer.position.work <= case.work + grown
            return Ground.PLAUSIBLE if is_as_tested else Ground.NONE
        is_recent = self._ctx.now - member.added_at < COMPANY_S
        members = member.history.latest.members if member.history.latest and is_recent else ()
        company = list(filter(self._ctx.is_available, members))
        if member.serves and company == [tie.peer]:  # nobody else could test it, or has anything to lose
            company = []
        # Had the others of its last round gone on with that peer, they would have signed.
        has_partner = signers == 1 and any(peer not in (self._ctx.me, tie.peer) for peer in company)
        is_at_tip = self._own.leader.is_active or has_partner
        return evidence.ground_of(member, tie.peer, offer, signers, len(company), is_at_tip=is_at_tip)

    def _on_tested(self, tie: Tie, offer: SnapshotOffer, signers: int, outcome: Outcome) -> None:
        own = self._own
        member = self._member
        arrival = own.arrival
        assert arrival is not None
        if outcome is Outcome.NOT_SENT:
            return self._on_unsent(tie.peer)
        if self._unsent_since < math.inf and member.rank(tie.peer):
            own.election.pardon(tie.peer)
        self._unsent_since = math.inf
        if outcome is Outcome.FAULTY:
            member.stop(MISCOMPUTES)
            return own.give_up()
        # Its rounds have gone on during the download. The next bids tell who is ahead now.
        is_overtaken = own.leader.is_active and member.standing > max(offer.position.work, tie.work)
        if outcome is Outcome.GOOD and is_overtaken and tie.ground is None and not tie.is_challenge:
            return own.give_up()
        own.appraiser.report(tie.peer, offer.position.digest, arrival.loss)
        objection = None
        if outcome is Outcome.SPOILT:
            objection = own.object_to(tie.peer, evidence.label_of(offer), arrival.loss)
        if tie.asker is not None:
            is_good, is_unproven = outcome is Outcome.GOOD, outcome is Outcome.UNPROVEN
            self._out.send(tie.asker, Ruling(tie.peer, is_good, offer.position.work, objection, is_unproven))
        if tie.is_challenge and outcome is Outcome.GOOD:
            own.object_to(tie.peer if tie.kept else self._ctx.me, member.label, arrival.own_loss)
            self._keeper.keep_abandoned()
        if tie.kept or (tie.is_challenge and outcome is Outcome.UNPROVEN):  # the keeper decides on a rollback
            return own.give_up()
        if outcome is not Outcome.GOOD:
            own.snapshots.drop(offer)
            reason = "they are spoilt" if objection else "their loss does not bear their work out"
            return own.turn_down("refused_snapshot", reason)
        own.pass_followers(tie.peer)
        evidence.use_time(member, tie.peer, offer, signers)
        then = partial(self._on_taken, tie, offer, self._left_behind(offer))
        return own.open(partial(own.replica.take, offer), then)

    def _on_unsent(self, peer: PeerId) -> None:
        """The parts stay for the next attempt. A member that has given up waiting trains during it."""
        own = self._own
        now = self._ctx.now
        self._unsent_since = min(self._unsent_since, now)
        if not self._member.rank(peer) or now - self._unsent_since > UNSENT_S:
            own.election.shun(peer, SHUN_UNSENT_S)
        own.give_up()

    def _left_behind(self, offer: SnapshotOffer) -> int:
        """Return the work in the weights here that is not in an offer's."""
        member = self._member
        fork = member.label.fork(evidence.label_of(offer))
        if fork is None and offer.terms[0].round > 0:
            return member.local_work  # its ancestry does not go back far enough to tell
        return member.local_work + max(0, member.label.position.work - (fork.work if fork else 0))

    def _on_taken(self, tie: Tie, offer: SnapshotOffer, lost: int, has_worked: bool) -> None:
        own = self._own
        member = self._member
        if not has_worked:
            own.snapshots.drop(offer)
            own.election.shun(tie.peer)
            return own.seek()
        member.lost += lost
        self._out.add(Note("caught_up", {"from": short(tie.peer), "round": offer.position.round}))
        if steps := lost // member.work.batch:
            self._out.add(Note("lost_work", {"steps": steps}))
        if lost and (tie.ground is Ground.OVERRULED or tie.is_challenge):
            self._keeper.on_replaced(tie.peer, lost)
        elif lost:
            self._keeper.on_displaced(lost)
        tie.work = 0  # the snapshot has been tested in place of the bid
        if tie.ground is Ground.OVERRULED:  # a late record of the abandoned history has a higher round
            own.replica.newest = offer.position.round
        own.follow(tie)
        return own.ask()

    # -- rulings ---------------------------------------------------------------------------------------

    def _open_case(self) -> Case | None:
        case = self._case
        if case is None or self._ctx.now - case.asked_at >= REFERRAL_S:
            return None
        return case if case.is_ruled or self._member.is_present(case.referee) else None

    def _refer(self, tie: Tie, offer: SnapshotOffer, signers: int) -> None:
        member = self._member
        latest = self._own.record
        others = [peer for peer in (latest.members if latest else ()) if peer != tie.peer]
        if others and self._open_case() is None:
            referee = max(others, key=member.rank)  # or else the most senior
            self._case = Case(tie.peer, referee, offer.position.work, self._ctx.now)
            self._out.send(
                referee, Referral(tie.peer, evidence.had_time_apart(member, tie.peer, offer, signers))
            )
        self._own.give_up(shuns=True)

    def on_ready(self, peer: PeerId) -> None:
        """A referee that is back without a ruling has found nobody to test, so another can be asked about."""
        case = self._case
        if case and case.referee == peer and not case.is_ruled and self._ctx.now - case.asked_at > LEAVING_S:
            self._case = None

    def on_referral(self, server: PeerId, message: Referral) -> None:
        own = self._own
        member = self._member
        is_asked = own.state is State.FOLLOWING and server == own.other and member.is_server(server)
        if is_asked and not member.serves and message.peer not in (server, self._ctx.me):
            tie = own.tie_to(message.peer)
            tie.asker = server
            tie.is_believed = message.is_believed
            tie.wants_snapshot = True
            own.try_(tie)

    def on_ruling(self, sender: PeerId, ruling: Ruling) -> None:
        own = self._own
        member = self._member
        case = self._open_case()
        if case is not None and (sender, ruling.peer) == (case.referee, case.peer):
            self._case = case._replace(is_good=ruling.is_good, is_ruled=True, work=ruling.work)
            if ruling.is_good:
                own.election.pardon(case.peer)
            elif ruling.objection is not None:  # its holder heeds a trusted member sooner
                self._out.send(case.peer, ruling)
        elif ruling.objection is not None:
            self._on_objection(sender, ruling.objection)
        elif member.rank(sender) and not ruling.is_good and ruling.peer in (self._ctx.me, own.other):
            self._obey(sender, ruling.peer)

    def _obey(self, sender: PeerId, leader: PeerId) -> None:
        own = self._own
        tie = own.tie if own.state is not State.FOLLOWING else None
        if tie is not None and tie.peer == sender and tie.ground is Ground.OVERRULED:
            return  # it is on its way already
        self._out.add(Note("overruled", {"peer": short(sender), "leader": short(leader)}))
        if leader != sender:
            own.election.shun(leader)
        self._keeper.keep_abandoned()
        own.yield_to(sender)

    def leave_abandoned(self) -> None:
        """Go to the keeper's weights, if a rollback has abandoned those here."""
        own = self._own
        member = self._member
        keeper = member.register.keeper
        if own.state not in (State.LEADING, State.FOLLOWING, State.SEEKING) or not member.is_abandoned:
            return
        if member.is_present(keeper) and not own.election.is_shunned(keeper):
            self._obey(keeper, keeper)

    def _on_objection(self, sender: PeerId, objection: Objection) -> None:
        own = self._own
        member = self._member
        if member.serves:
            return self._keeper.on_objection(sender, objection)
        if not member.label.is_on_line(objection.term, objection.round) or own.state is State.LOADING:
            return None
        # A server rolls back for everybody. Without one, a leader looks first, and its followers train on.
        is_heeded = own.state is State.LEADING and self._ctx.now - self._challenged_at > CHALLENGE_S
        if (member.rank(sender) or is_heeded) and not (member.has_trusted_server and own.record is not None):
            self._challenged_at = self._ctx.now
            own.challenge(sender)
        return None
