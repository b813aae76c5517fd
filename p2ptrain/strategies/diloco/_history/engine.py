"""Routes a member's events to the parts of its history, and tells the strategy when to train and to stop."""

import math
from collections.abc import Callable
from functools import partial
from typing import cast

import msgspec
from msgspec import Struct

from p2ptrain.coordination._board import ModelCount
from p2ptrain.coordination.contract import Context, Event, PeerMessage
from p2ptrain.protocol.effects import Effect, Note, Train
from p2ptrain.protocol.inputs import PeerDown, Pulled, PullFailed, TrainerReady
from p2ptrain.protocol.limits import MEMORY_BYTES_MAX
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco import _messages as messages
from p2ptrain.strategies.diloco._history import status
from p2ptrain.strategies.diloco._history.answers import Answers
from p2ptrain.strategies.diloco._history.checks import CLOCKS_S
from p2ptrain.strategies.diloco._history.following import Following
from p2ptrain.strategies.diloco._history.hand_over import HandOver
from p2ptrain.strategies.diloco._history.keeper import Keeper
from p2ptrain.strategies.diloco._history.offers import Offers
from p2ptrain.strategies.diloco._history.reading import DataRead, Reading, ReadingMemory
from p2ptrain.strategies.diloco._history.records import Records
from p2ptrain.strategies.diloco._history.resting import Resting
from p2ptrain.strategies.diloco._history.states import State
from p2ptrain.strategies.diloco._history.watch import Watch
from p2ptrain.strategies.diloco._messages import MEMBERS_MAX, Record
from p2ptrain.strategies.diloco._rounds import schedule
from p2ptrain.strategies.diloco._rounds.aggregator import Aggregator
from p2ptrain.strategies.diloco._rounds.auditor import Auditor
from p2ptrain.strategies.diloco._rounds.contributor import Contributor
from p2ptrain.strategies.diloco._state.ancestry import Label
from p2ptrain.strategies.diloco._state.health import Health
from p2ptrain.strategies.diloco._state.member import Member, Rule
from p2ptrain.strategies.diloco._state.register import Kept, Register

TICK_S: Seconds = 1.5

CONNECTIONS = 40
"""With the overlay's own, enough for 64 members. Beyond that, some are closed and dialled again."""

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

    MEMORY_FIELD = "history"
    """Where the strategy's `Memory` keeps what `memory` returns."""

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
        member = self.member = Member.of(ctx, rule, ready)
        member.serves = serves
        member.register = Register.decode(ctx.board.register)
        member.has_buffers = ready.numbers > ready.parameters and not ctx.count.goal
        ctx.membership.allow_busy(CONNECTIONS)
        self._ctx = ctx
        self._out = member.out
        self._reading = Reading(member, ready)
        self._contributor = Contributor(member, self._reading.stretch)
        self._aggregator = Aggregator(member)
        self._auditor = Auditor(member)
        self._watch = Watch(member, self._contributor, self._auditor, on_applied)
        self.own = self._watch.own = Following(member, self._contributor, self._auditor, self._watch)
        self._records = Records(self.own, self._take_part)
        self._keeper = Keeper(self.own)
        self._offers = Offers(self.own, self._keeper, best)
        self._answers = Answers(self.own)
        self._hand_over = HandOver(self.own, self._contributor)
        self._best = Best()
        self._ticked_at = member.unix_time
        self._alone_at = math.inf
        self._apart_since = ctx.now
        self._resting = Resting(self.own, self._contributor)

    def start(self, memory: HistoryMemory | None) -> None:
        member = self.member
        member.since = [member.work.samples] * member.fragments
        if memory is not None and len(memory.since) == member.fragments:
            member.since = memory.since
            member.followed = memory.followed
            member.moved = memory.moved
            member.lost = memory.lost
            self._best = memory.best
        if memory is not None and memory.reading is not None:
            self._reading.resume(memory.reading)
        self._resume(memory.records if memory else [])
        self._out.after("tick", TICK_S, self._on_tick)

    def _resume(self, records: list[Record]) -> None:
        def on_opened(has_worked: bool) -> None:
            if has_worked:
                self._keeper.resume()
                self.own.seek()
            else:
                self._out.after("resume", 10 * TICK_S, partial(self._resume, records))

        self.own.open(partial(self.own.replica.resume, records), on_opened)

    def memory(self) -> HistoryMemory:
        """The last records go along, so that the member can redo them and others can replay them."""
        member = self.member
        room = MEMORY_BYTES_MAX * 3 // 4
        records: list[Record] = []
        while record := member.history.record(member.history.applied.round - len(records)):
            room -= len(msgspec.msgpack.encode(record))
            if room < 0:
                break
            records.append(record)
        return HistoryMemory(
            member.since,
            member.followed,
            member.moved,
            member.lost,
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
                    self.own.leader.collector.on_left(event.peer)
                self.own.watch_leader()
            case _ if event is not None:
                self._out.deliver(event)
        self._resting.enforce()
        # Messages to itself are queued, so that no handler runs inside another.
        while True:
            self._ctx.board.owes = self._hand_over.owes()
            if not self._out.own:
                break
            self._on_peer_message(self._out.own.popleft())
        self.count()
        return self._out.drain()

    # -- for the strategy ------------------------------------------------------------------------------

    @property
    def record(self) -> Record | None:
        """The current round's record; None if this member is in no rounds."""
        record = self.own.record
        return record if record and record.members else None

    @property
    def is_catching_up(self) -> bool:
        """Whether steps would be lost now. Those of a GPU that is being tested are wanted even so."""
        if self.member.health is Health.PROBATION:
            return self.own.state is not State.RESTING or self._ctx.board.is_leaving
        record = self.record
        has_no_place = record and len(record.members) == MEMBERS_MAX and self._ctx.me not in record.members
        return self.own.is_outdated or bool(has_no_place) or self._ctx.board.is_leaving

    @property
    def has_ended(self) -> bool:
        """Whether the shared weights are the result of the run."""
        replica = self.own.replica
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
        rate = max(self._contributor.rate, schedule.USUAL_RATE)
        return max(size_bytes / rate, schedule.CYCLE_S_PER_MEMBER * members)

    @property
    def is_backed_up(self) -> bool:
        """Whether other members could give this one its weights back."""
        latest = self.member.history.latest
        return latest is not None and len(latest.members) > 1

    def direct(self, train: Train) -> list[Effect]:
        """Ask for these steps, on examples that nobody has read."""
        return [self._reading.direct(train, self.own.other), *self._out.drain()]

    def effective_members(self, record: Record) -> int:
        """Count the members by their examples. A laptop removes little noise, so it holds no rate up."""
        return self.member.effective_members

    def precedes_last_cycle(self, record: Record) -> bool:
        return not record.final

    def accept_end(self) -> None:
        """Stop now, or the member's remaining steps would become a branch."""
        self.stop_if_over()

    def stop_if_over(self) -> bool:
        """Stop a member without steps left, once the run has ended or nobody has come to end it with."""
        own = self.own
        now = self._ctx.now
        if own.state is State.FINISHED:
            return True
        is_followed = own.leader.is_active or own.leader.followers.audience()
        is_alone = own.state is State.LEADING and not is_followed
        self._alone_at = min(self._alone_at, now) if is_alone else now
        may_come = any(not self._ctx.has_finished(peer) for peer in self.member.present())
        is_lonely = is_alone and (not may_come or now - self._alone_at > LONELY_S)
        if self.has_ended or (is_lonely and not self.member.goal_work):
            own.finish()
            return True
        if is_lonely:
            # With a goal in tokens, its weights are the result for all, so the history must say so.
            own.branch(ended=self.member.goal)
        return False

    def describe(self) -> str:
        return status.activity(self.own)

    def on_best(self) -> None:
        """Note that the local weights are being kept as the member's best."""
        self._best = Best(self.member.label, self.member.local_work)

    @property
    def best_work(self) -> int:
        return self._best.label.position.work + self._best.local_work

    def forget_ordered_best(self) -> bool:
        """Return whether the best weights are of a history that the founder has given up. True only once."""
        is_ordered_out = self.member.register.is_ordered_out(self._best.label)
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
        return self.own.state is State.OPENING

    @property
    def would_be_heard(self) -> bool:
        """Whether the member has the newest weights, and a server would count its objection to them."""
        member = self.member
        if self.own.is_outdated or self.own.state not in (State.LEADING, State.FOLLOWING):
            return False
        return not member.has_trusted_server or (self.record is not None and member.has_say(self._ctx.me))

    def better_snapshot(self, loss: float) -> Kept | None:
        """Return a snapshot beside which this loss is spoilt, if a server in reach keeps one."""
        member = self.member
        keeper = member.register.keeper
        is_in_reach = member.is_present(keeper) and member.is_server(keeper)
        if is_in_reach and self._ctx.manifest.has_comparable_losses:
            return member.better_snapshot(loss)
        return None

    def compare_with_kept(self, digest: bytes) -> None:
        if self.own.state in (State.LEADING, State.FOLLOWING):
            self.own.challenge(self.member.register.keeper, digest)

    def drop_local_work(self) -> None:
        """Book that the strategy has put the shared weights in place of the local ones."""
        self._contributor.drop_all()

    def object_(self, loss: float) -> None:
        """Say that the shared weights are spoilt, and leave the rest to the keeper."""
        self.own.object_to(self.own.other or self._ctx.me, self.member.label, loss)

    def roll_back(self, spoilt_loss: float | None) -> None:
        """Branch from the best weights, which the strategy has put back; or from a newer kept snapshot.

        `spoilt_loss` is that of the shared weights, or None if only work done alone since them is spoilt.
        """
        own = self.own
        member = self.member
        if own.state in (State.OPENING, State.FINISHED):
            return None
        self._out.add(Note("left_history", {"reason": "the loss has risen far above its best"}))
        held = member.history.applied.work + member.local_work
        if spoilt_loss is not None:
            objection = own.object_to(own.other or self._ctx.me, member.label, spoilt_loss)
            good = self._keeper.good_instead(objection, self._ctx.me)
            if good is not None and good.work > self.best_work:
                member.lost += max(0, held - good.work)
                return self._keeper.restore(good, self._ctx.me)
            self._keeper.keep_abandoned()
            if own.other is not None:  # until it has had time to roll back
                own.election.shun(own.other)
        member.lost += max(0, held - self.best_work)
        return own.branch_from(self._best.label, self.best_work)

    def count(self) -> None:
        """Tell the node what is in the weights. In a group, work counts once it is in a record."""
        own = self.own
        member = self.member
        board = self._ctx.board
        record = own.record
        work = member.history.applied.work
        is_in_group = record is not None and len(record.members) > 1
        if not (is_in_group or member.has_ended):
            work += member.local_work
        board.steps = work // member.work.batch if member.has_weights else board.steps
        board.is_current = member.has_weights and not own.is_outdated
        board.is_shared = record is not None and self._ctx.me in record.members and not member.is_stalled
        board.has_ended = member.has_ended
        too_late = member.local_work if member.has_ended else 0
        board.lost_steps = int((member.lost + too_late) / member.work.batch)
        board.gpu_fault = member.fault
        board.is_apart = own.state is State.RESTING
        board.rollbacks = member.register.count
        board.rolled_back_steps = member.register.lost // member.work.batch
        board.transfer = own.arrival.transfer() if own.arrival else None
        cast("ModelCount", self._ctx.count).refresh()

    # -- events ----------------------------------------------------------------------------------------

    def _on_tick(self) -> None:
        own = self.own
        member = self.member
        if own.state is State.FINISHED:
            return
        self._out.after("tick", TICK_S, self._on_tick)
        has_slept = member.unix_time - self._ticked_at > ASLEEP_S
        self._ticked_at = member.unix_time
        if own.state not in (State.OPENING, State.RESTING):
            if has_slept:
                own.seek()
            self._contributor.spare_the_line()
            self._offers.leave_abandoned()
            own.on_tick()
            self._keeper.on_tick()
        if (own.tie is not None or own.leader.followers.audience()) and not member.long_work:
            member.followed = member.work.samples  # the steps during an election fit into the next update
        self._resting.review()
        if member.is_done:
            self._contributor.hurry()
        if not status.is_apart(own):
            self._apart_since = self._ctx.now
        if member.serves:
            self._ctx.board.warnings = status.server_warnings(member, is_too_large=self._offers.is_too_large)
        else:
            self._ctx.board.warnings = status.warnings(
                own, self._contributor, self._ctx.now - self._apart_since
            )

    def _on_peer_message(self, incoming: PeerMessage) -> None:
        own = self.own
        peer = incoming.sender
        message = incoming.message
        if peer != self._ctx.me and not self._ctx.trusts(peer):
            return
        match message:
            case Register():
                self._keeper.on_register(peer, message)
            case DataRead() if self._ctx.manifest.divides_data:
                self._reading.on_message(peer, message)
            case messages.Appraisal():
                self._keeper.on_appraisal(peer, message)
            case _ if own.state in (State.OPENING, State.RESTING):
                pass
            case messages.Ready() if message.kept:
                self._keeper.offer(peer, message)
            case messages.Ready():
                if message.is_trying:
                    self._keeper.tell(peer)
                self._offers.on_ready(peer)
                self._answers.answer(peer, message)
            case messages.Bid():
                self._keeper.tell(peer)
                own.on_bid(peer, message)
            case _ if own.state is State.FINISHED:
                pass
            case messages.Contribution():
                self._aggregator.on_contribution(incoming, message)
            case Record():
                self._records.on_record(incoming, message)
            case messages.WorkClaim():
                own.leader.tally.on_claim(incoming, message)
            case messages.Aggregated():
                own.leader.collector.on_aggregated(peer, message)
            case messages.Redirect():
                own.on_redirect(peer, message)
            case messages.SnapshotOffer():
                self._offers.on_offer(incoming, message)
            case messages.Holders():
                self._offers.on_holders(peer, message)
            case messages.Referral():
                self._offers.on_referral(peer, message)
            case messages.Ruling():
                self._offers.on_ruling(peer, message)
            case messages.Appraise():
                own.appraiser.is_asked |= peer in (own.other, self._ctx.me) and bool(self.member.rank(peer))
            case messages.Recall():
                self._aggregator.on_recall(peer, message)
            case messages.Challenge():
                self._aggregator.on_challenge(peer, message)
            case messages.Proof():
                self._auditor.on_proof(incoming, message)
            case messages.Complaint():
                self._watch.on_complaint(peer, message)

    def _take_part(self, record: Record) -> None:
        if not self.member.serves:
            self._aggregator.on_record(record)
            self._contributor.on_record(record)
