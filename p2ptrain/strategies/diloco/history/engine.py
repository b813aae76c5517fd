"""Routes a member's events to the parts of its history, and tells the strategy when to train and to stop."""

import math
from collections.abc import Callable
from functools import partial
from typing import cast

import msgspec
from msgspec import Struct

from p2ptrain.coordination.contract import Context, Event, PeerMessage
from p2ptrain.coordination.shared_state import SNAPSHOT_WANTED, ModelCount
from p2ptrain.protocol.effects import Effect, Note, Train
from p2ptrain.protocol.inputs import PeerDown, Pulled, PullFailed, TimerFired, TrainerReady
from p2ptrain.protocol.limits import MEMORY_BYTES_MAX
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco import messages
from p2ptrain.strategies.diloco.history import status
from p2ptrain.strategies.diloco.history.answers import Answers
from p2ptrain.strategies.diloco.history.archiver import Archiver
from p2ptrain.strategies.diloco.history.audits import Audits
from p2ptrain.strategies.diloco.history.checks import CLOCKS_S
from p2ptrain.strategies.diloco.history.following import Following
from p2ptrain.strategies.diloco.history.hand_over import HandOver
from p2ptrain.strategies.diloco.history.offers import Offers
from p2ptrain.strategies.diloco.history.provisional import Provisional
from p2ptrain.strategies.diloco.history.reading import DataRead, Reading, ReadingMemory
from p2ptrain.strategies.diloco.history.records import Records
from p2ptrain.strategies.diloco.history.resting import Resting
from p2ptrain.strategies.diloco.history.rivals import Rivals
from p2ptrain.strategies.diloco.history.states import State
from p2ptrain.strategies.diloco.history.surplus import expected_surplus
from p2ptrain.strategies.diloco.history.watch import Watch
from p2ptrain.strategies.diloco.messages import Record
from p2ptrain.strategies.diloco.rounds import schedule
from p2ptrain.strategies.diloco.rounds.aggregator import Aggregator
from p2ptrain.strategies.diloco.rounds.auditor import Auditor
from p2ptrain.strategies.diloco.rounds.contributor import Contributor
from p2ptrain.strategies.diloco.state.ancestry import Label
from p2ptrain.strategies.diloco.state.catalogue import Catalogue, KeptSnapshot
from p2ptrain.strategies.diloco.state.health import Health
from p2ptrain.strategies.diloco.state.member import USUAL_RATE, Member, Rule

TICK_S: Seconds = 1.5

CONNECTIONS = 48
"""With the overlay's own, enough for 64 members and a server. Beyond that, some are dialled again."""

ASLEEP_S: Seconds = 60.0
"""A tick that is this late means that the computer has slept."""

LONELY_S: Seconds = 20.0
"""A member without steps left looks this long for others to end the run with."""


class Best(Struct, frozen=True):
    """Where a member's best weights come from: the shared ones of that time, and its own work on them."""

    label: Label = Label()
    local_work: int = 0


class HistoryMemory(Struct, frozen=True):
    """State that survives a restart, beside the shared weights and their label. See `Member`."""

    since: list[int]
    followed: int
    moved: dict[int, bytes]
    lost: float
    records: list[Record]
    best: Best
    reading: ReadingMemory | None = None


class Engine:
    """One member's history. `on_applied` is called with each record once it is in the weights.

    `best` returns the member's best weights, whose known loss tests its GPU.
    """

    def __init__(
        self,
        ctx: Context,
        rule: Rule,
        ready: TrainerReady,
        on_applied: Callable[[Record], None],
        *,
        serves: bool = False,
        best: Callable[[], Offer | None] = lambda: None,
    ) -> None:
        member = self.member = Member.of(
            ctx,
            rule,
            ready,
            serves=serves,
            has_buffers=ready.numbers > ready.parameters and not ctx.count.planned,
            stored=ctx.shared_state.catalogue,
        )
        ctx.membership.allow_busy(CONNECTIONS)
        self._ctx = ctx
        self._out = member.out
        self._reading = Reading(member, ready)
        self._contributor = Contributor(member, self._reading.stretch)
        self._aggregator = Aggregator(member)
        self.judge = self._aggregator.judge
        self._auditor = Auditor(member)
        watch = partial(Watch, contributor=self._contributor, auditor=self._auditor, notify=on_applied)
        self.following = Following(member, self._contributor, self._auditor, watch)
        self._audits = Audits(self.following, self._auditor)
        self._archiver = Archiver(self.following)
        self._provisional = Provisional(self.following, self._archiver)
        self._records = Records(self.following, self._provisional, self._take_part)
        self._offers = Offers(self.following, self._archiver, self._provisional, best)
        self._answers = Answers(self.following)
        self._hand_over = HandOver(self.following, self._contributor)
        self._rivals = Rivals(member)
        self._best = Best()
        self._ticked_at = member.unix_time
        self._alone_at = math.inf
        self._apart_since = ctx.now
        self._resting = Resting(self.following, self._contributor)

    def start(self, memory: HistoryMemory | None) -> None:
        member = self.member
        member.sent.count_from(member.work.samples, member.fragments)
        if memory is not None and len(memory.since) == member.fragments:
            member.sent.resume(memory.since, memory.followed, memory.moved, memory.lost)
            self._best = memory.best
        if memory is not None and memory.reading is not None:
            self._reading.resume(memory.reading)
        self._resume(memory.records if memory else [])
        self._out.after("tick", TICK_S, self._on_tick)

    def _resume(self, records: list[Record]) -> None:
        def on_opened(has_worked: bool) -> None:
            if has_worked:
                self._archiver.resume()
                self.following.seek()
            else:
                self._out.after("resume", 10 * TICK_S, partial(self._resume, records))

        self.following.open(partial(self.following.replica.resume, records), on_opened)

    def memory(self) -> HistoryMemory:
        """Return what a checkpoint keeps.

        The last records go along, so that the member can redo them and others can replay them.
        """
        member = self.member
        room = MEMORY_BYTES_MAX * 3 // 4
        records: list[Record] = []
        while record := member.history.record(member.history.applied.round - len(records)):
            room -= len(msgspec.msgpack.encode(record))
            if room < 0:
                break
            records.append(record)
        return HistoryMemory(
            member.sent.since,
            member.sent.followed,
            member.sent.moved,
            member.sent.lost,
            records[::-1],
            self._best,
            self._reading.memory(),
        )

    def handle(self, event: Event | None) -> list[Effect]:
        """Handle an event, if any, and return the effects since the last call."""
        match event:
            case PeerMessage():
                self._on_peer_message(event)
            case Pulled() | PullFailed():
                self.member.pieces.on_pulled(event)
            case PeerDown():
                self._aggregator.on_peer_down(event.peer)
                if not self.member.is_present(event.peer):
                    self.following.leader.collector.on_left(event.peer)
                self.following.watch_leader()
            case TimerFired(key=key) if key == SNAPSHOT_WANTED:
                self._ctx.shared_state.snapshot = self._answers.newest_snapshot()
            case _ if event is not None:
                self._out.deliver(event)
        was_resting = self.following.state is State.RESTING
        self._resting.enforce()
        if was_resting and self.following.state is not State.RESTING:
            self._ctx.shared_state.warnings = ()
        # Messages to itself are queued, so that no handler runs inside another.
        while True:
            self._ctx.shared_state.set_owes(self._hand_over.owes())
            if not self._out.own:
                break
            self._on_peer_message(self._out.own.popleft())
        self.count()
        return self._out.drain()

    # -- for the strategy ------------------------------------------------------------------------------

    @property
    def record(self) -> Record | None:
        """The current round's record; None if this member is in no rounds."""
        record = self.following.record
        return record if record and record.members else None

    @property
    def is_catching_up(self) -> bool:
        """Whether steps would be lost now. Those of a GPU that is being tested are wanted even so."""
        if self.member.health.state is Health.PROBATION:
            return self.following.state is not State.RESTING or self._ctx.shared_state.is_leaving
        return self.following.is_outdated or self._ctx.shared_state.is_leaving

    @property
    def has_trained_enough(self) -> bool:
        """Whether a group's last cycle will reach the goal in tokens with the steps that are taken already.

        Further ones would miss the fragments that have gone. If work is lost, this turns false again.
        Members with their own data take turns, so one's steps say nothing of the others'.
        """
        member, record = self.member, self.record
        if record is None or not record.final or len(record.members) == 1 or self._ctx.manifest.has_own_data:
            return False
        return 0 < member.goal_work <= member.history.applied.progress + self._contributor.group_work

    @property
    def has_ended(self) -> bool:
        """Whether the shared weights are the result of the run."""
        replica = self.following.replica
        is_applied = replica.is_open and replica.check[0] == self.member.history.applied.round
        return is_applied and self.member.has_ended

    @property
    def is_overdue(self) -> bool:
        """Whether the founder's date has come, here or for a leader that has ended the run."""
        return self.member.is_overdue(CLOCKS_S) if self.has_ended else self.member.is_overdue()

    @property
    def has_gone_on(self) -> bool:
        """Whether the member has trained for long since its last round."""
        return self.member.long_work > 0

    @property
    def last_cycle_s(self) -> Seconds:
        """The least time of a group's last cycle. It begins that early, or all would idle through it."""
        member = self.member
        members = len(member.history.latest.members) if member.history.latest else 1
        if members <= 1:
            return 0.0
        size_bytes = member.fragments * schedule.sent_bytes(member.fragment_bytes, members, members)
        rate = max(self._contributor.rate, USUAL_RATE)
        return max(size_bytes / rate, schedule.CYCLE_S_PER_MEMBER * members)

    def direct(self, train: Train) -> list[Effect]:
        """Ask for these steps, on examples that nobody has read."""
        return [self._reading.direct(train, self.following.other), *self._out.drain()]

    def stop_if_over(self) -> bool:
        """Stop a member without steps left, once the run has ended or nobody has come to end it with."""
        following = self.following
        now = self._ctx.now
        if following.state is State.FINISHED:
            return True
        is_followed = following.leader.is_active or following.leader.followers.audience()
        is_alone = following.state is State.LEADING and not is_followed
        self._alone_at = min(self._alone_at, now) if is_alone else now
        may_come = any(not self._ctx.has_finished(peer) for peer in self.member.present())
        is_lonely = is_alone and (not may_come or now - self._alone_at > LONELY_S)
        if self.has_ended or (is_lonely and not self.member.goal_work):
            following.finish()
            return True
        if is_lonely:
            # With a goal in tokens, its weights are the result for all, so the history must say so.
            following.branch(ended=self.member.goal)
        return False

    def describe(self) -> str:
        return status.activity(self.following)

    def on_best(self) -> None:
        """Note that the local weights are being kept as the member's best."""
        self._best = Best(self.member.label, self.member.local_work)

    @property
    def best_work(self) -> int:
        return self._best.label.position.work + self._best.local_work

    @property
    def best_progress(self) -> int:
        return self.best_work - self._best.label.position.surplus

    def forget_ordered_best(self) -> bool:
        """Return whether the best weights are of a history that the founder has given up. True only once."""
        is_ordered_out = self.member.catalogue.is_ordered_out(self._best.label)
        if is_ordered_out:
            self._best = Best()
        return is_ordered_out

    @property
    def is_behind_best(self) -> bool:
        """Whether the history has gone back to before the best weights."""
        return self.member.label.position.work < self._best.label.position.work

    @property
    def is_best_unshared(self) -> bool:
        """Whether the best weights were trained from the present shared ones."""
        return self._best.label.position == self.member.label.position

    @property
    def is_opening(self) -> bool:
        return self.following.state is State.OPENING

    @property
    def has_newest(self) -> bool:
        following = self.following
        return following.state in (State.LEADING, State.FOLLOWING) and not following.is_outdated

    @property
    def would_be_heard(self) -> bool:
        """Whether the member has the newest weights, and a server would count its objection to them."""
        member = self.member
        if not self.has_newest:
            return False
        return not member.has_trusted_server or (self.record is not None and member.has_say(self._ctx.me))

    def better_snapshot(self, loss: float) -> KeptSnapshot | None:
        """Return a snapshot beside which this loss is spoilt, if a server in reach keeps one."""
        member = self.member
        archiver = member.catalogue.archiver
        is_in_reach = member.is_present(archiver) and member.is_server(archiver)
        if is_in_reach and self._ctx.manifest.has_comparable_losses:
            return member.better_snapshot(loss)
        return None

    def compare_with_kept(self, digest: bytes) -> None:
        if self.following.state in (State.LEADING, State.FOLLOWING):
            self.following.compare_with(self.member.catalogue.archiver, digest)

    def drop_local_work(self) -> None:
        """Book that the strategy has put the shared weights in place of the local ones."""
        self._contributor.drop_all()

    def object_(self, loss: float) -> None:
        """Say that the shared weights are spoilt, and leave the rest to the archiver."""
        self.following.object_to(self.following.other or self._ctx.me, self.member.label, loss)

    def roll_back(self, spoilt_loss: float | None) -> None:
        """Branch from the best weights, which the strategy has put back; or from a newer kept snapshot.

        `spoilt_loss` is that of the shared weights, or None if only work done alone since them is spoilt.
        """
        following = self.following
        member = self.member
        if following.state in (State.OPENING, State.FINISHED):
            return None
        self._out.add(Note("left_history", {"reason": "the loss has risen far above its best"}))
        held = member.history.applied.work + member.local_work
        if spoilt_loss is not None:
            objection = following.object_to(following.other or self._ctx.me, member.label, spoilt_loss)
            good = self._archiver.good_instead(objection, self._ctx.me)
            if good is not None and good.work > self.best_work:
                member.sent.lose(max(0, held - good.work))
                return self._archiver.restore(good, self._ctx.me)
            self._archiver.keep_abandoned()
            if following.other is not None:  # until it has had time to roll back
                following.election.shun(following.other)
        member.sent.lose(max(0, held - self.best_work))
        return following.branch_from(self._best.label, self.best_work)

    def count(self) -> None:
        """Tell the node what is in the weights. In a group, work counts once it is in a record."""
        following = self.following
        member = self.member
        shared_state = self._ctx.shared_state
        record = following.record
        work = member.history.applied.progress
        is_in_group = record is not None and len(record.members) > 1
        if not (is_in_group or member.has_ended):
            work += member.local_work
        shared_state.steps = work // member.work.batch if member.has_weights else shared_state.steps
        shared_state.surplus_steps = member.history.applied.surplus // member.work.batch
        self._ctx.count.expected_surplus = expected_surplus(member, record) // member.work.batch
        shared_state.is_current = member.has_weights and not following.is_outdated
        shared_state.is_shared = (
            record is not None and self._ctx.me in record.members and not member.is_stalled
        )
        shared_state.has_ended = member.has_ended
        too_late = member.local_work if member.has_ended else 0
        shared_state.lost_steps = int((member.sent.lost + too_late) / member.work.batch)
        shared_state.gpu_fault = member.health.fault
        shared_state.is_apart = following.state is State.RESTING
        shared_state.rollbacks = member.catalogue.count
        shared_state.rolled_back_steps = member.catalogue.lost // member.work.batch
        shared_state.transfer = following.download.transfer() if following.download else None
        cast("ModelCount", self._ctx.count).refresh()

    # -- events ----------------------------------------------------------------------------------------

    def _on_tick(self) -> None:
        following = self.following
        member = self.member
        if following.state is State.FINISHED:
            self._ctx.shared_state.is_split = False
            return
        self._out.after("tick", TICK_S, self._on_tick)
        has_slept = member.unix_time - self._ticked_at > ASLEEP_S
        self._ticked_at = member.unix_time
        if following.state not in (State.OPENING, State.RESTING):
            if has_slept:
                following.seek()
            self._contributor.spare_the_line()
            self._offers.leave_abandoned()
            following.on_tick()
            self._archiver.on_tick()
            self._provisional.on_tick()
        if (following.upstream is not None or following.leader.followers.audience()) and not member.long_work:
            member.sent.on_followed(
                member.work.samples
            )  # the steps during an election fit into the next update
        self._resting.review()
        if member.is_done:
            self._contributor.hurry()
        self._show_status()

    def _show_status(self) -> None:
        following = self.following
        member = self.member
        shared_state = self._ctx.shared_state
        if not status.is_apart(following):
            self._apart_since = self._ctx.now
        record = following.record
        shared_state.failing = tuple(record.named_by(record.failing)) if record else ()
        company = following.leader.followers.current()
        if record is not None:
            company += [*record.members, record.author, *(member.servers() if record.servers else [])]
        rivals = self._rivals.find(company)
        has_history = record is not None or (following.state is State.LEADING and member.has_weights)
        shared_state.is_split = bool(rivals) and (has_history or shared_state.is_split)
        split = (status.split(rivals[0], following),) if shared_state.is_split else ()
        if member.serves:
            shared_state.warnings = (
                *split,
                *status.server_warnings(member, is_too_large=self._offers.is_too_large),
            )
            return
        has_partners = following.state in (State.FOLLOWING, State.TRYING) or record is not None
        is_explained = split or self._ctx.me in shared_state.failing
        shared_state.kept = self._contributor.delivery.kept() if has_partners and not is_explained else None
        apart_s = 0.0 if split else self._ctx.now - self._apart_since
        shared_state.warnings = (*split, *status.warnings(following, apart_s))

    def _on_peer_message(self, incoming: PeerMessage) -> None:
        following = self.following
        peer = incoming.sender
        message = incoming.message
        if peer != self._ctx.me and not self._ctx.trusts(peer):
            return
        match message:
            case Catalogue():
                self._archiver.on_catalogue(peer, message)
            case DataRead() if self._ctx.manifest.traits.divides_data:
                self._reading.on_message(peer, message)
            case messages.LossReport():
                self._archiver.on_loss_report(peer, message)
            case messages.ConfirmRequest() if self.member.rank(peer) and not self.member.serves:
                self.member.health.on_confirm_request(peer, message.work)
            case messages.Confirmation():
                self._provisional.on_confirmation(peer, message)
            case _ if following.state in (State.OPENING, State.RESTING):
                pass
            case messages.Ready() if message.kept:
                self._archiver.offer(peer, message)
            case messages.Ready():
                if message.is_trying:
                    self._archiver.tell(peer)
                self._offers.on_ready(peer)
                self._answers.answer(peer, message)
            case messages.Candidacy():
                self._archiver.tell(peer)
                self._rivals.on_candidacy(peer, message)
                following.on_candidacy(peer, message)
            case _ if following.state is State.FINISHED:
                pass
            case messages.Contribution():
                self._aggregator.on_contribution(incoming, message)
            case Record():
                self._records.on_record(incoming, message)
            case messages.WorkClaim():
                following.leader.tally.on_claim(incoming, message)
            case messages.Aggregated():
                following.leader.collector.on_aggregated(peer, message)
            case messages.Redirect():
                following.on_redirect(peer, message)
            case messages.SnapshotOffer():
                self._offers.on_offer(incoming, message)
            case messages.Wait(messages.WaitFor.RATION) if self._offers.is_unsent and peer == following.other:
                self._offers.on_unsent(peer)  # a rest would not mend its line
            case messages.Wait():
                self._resting.on_wait(peer, message)
            case messages.SpotVerdicts() if record := following.record:
                self.member.standings.on_verdicts(peer, message.verdicts, dict.fromkeys(record.members))
                self.member.store()
            case messages.Holders():
                self._offers.on_holders(peer, message)
            case messages.VerifyRequest():
                self._offers.on_verify_request(peer, message)
            case messages.HistoryResult():
                self._offers.on_verdict(peer, message)
            case messages.LossRequest() if peer in (following.other, self._ctx.me) and self.member.rank(peer):
                following.loss_reporter.request()
            case messages.Recall():
                self._aggregator.on_recall(peer, message)
            case messages.Challenge():
                self._aggregator.on_challenge(peer, message)
            case messages.Proof():
                self._auditor.on_proof(incoming, message)
            case messages.Complaint():
                self._audits.on_complaint(peer, message)

    def _take_part(self, record: Record) -> None:
        if not self.member.serves:
            self._aggregator.on_record(record)
            self._contributor.on_record(record)
