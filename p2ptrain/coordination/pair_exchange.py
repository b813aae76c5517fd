"""Schedules and carries out the exchange of two snapshots, despite lost messages and failing partners."""

import math
from enum import Enum, auto
from statistics import median
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.coordination.averaging_rule import LATE_FRAGMENTS
from p2ptrain.coordination.bookkeeping import RequestTags, offer_of
from p2ptrain.coordination.contract import Context, Event
from p2ptrain.coordination.outcomes import ExchangeResult
from p2ptrain.coordination.stats import SLOW_TRANSFER_S
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.inputs import FetchFailed, LearnFailed, PeerDown, Published, TimerFired
from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, Offer
from p2ptrain.protocol.types import BlobId, PeerId, Seconds

FETCH_TRIES = 3
DOWNLOAD_FAILED = "download failed"

TIMEOUT_FACTOR = 12.0
"""Caps the wait for a silent partner, as a multiple of `timeout_s`. A transfer may also take 4 typical
exchanges, or the full download timeout before any has been measured (guess)."""

PUBLISH_FACTOR = 4
"""The partner may take this many times as long to publish. A trainer publishes only between steps, which
take seconds on a slow computer (guess)."""

WAIT_MAX_S = 3600.0
"""The longest wait that a peer can request (guess)."""

USUAL_S = 0.2
"""The assumed duration of an exchange before the first one (guess)."""


class Swap(Message, frozen=True):
    """Offers a snapshot of the sender's weights and requests the recipient's.

    number: the initiator's count of exchanges.
    turn: the initiator's turn in the pairing schedule.
    age: the steps behind the weights.
    is_fragment: whether both snapshots hold only this turn's fragment, although the settings name none.
    """

    number: Natural
    blob: BlobName
    size_bytes: BlobBytes
    turn: Natural = 0
    age: Natural = 0
    is_fragment: bool = False


class Answer(Message, frozen=True):
    """Replies to the `Swap` with this number with a snapshot of the sender's weights."""

    number: Natural
    blob: BlobName
    size_bytes: BlobBytes
    age: Natural = 0


class Busy(Message, frozen=True):
    """Declines an exchange because another is in progress or the last one was too recent.

    wait_s: how long to wait before asking again.
    """

    number: Natural
    wait_s: Annotated[float, Meta(ge=0.0, le=WAIT_MAX_S)] = 0.0


class Receipt(Message, frozen=True):
    """Ends a swap by saying what became of the recipient's snapshot.

    outcome: 0 if it was used, 1 if it was refused, 2 if it could not be downloaded.
    """

    blob: BlobName
    outcome: Annotated[int, Meta(ge=0, le=max(ExchangeResult).value)]


class Meeting(Struct):
    """The state of one exchange.

    number, turn: as counted by the initiator.
    age, their_age: the steps behind each snapshot.
    mine: the published local snapshot.
    fetched, failures: whether the partner's snapshot was requested, and how often that failed.
    until: the timeout starts only then, because a transfer or the local trainer is busy.
    share: the partner's share in the mixture.
    quick_loss: the mixture's loss in a quick evaluation, if it had one.
    is_provisional: whether the comparison in progress has few examples, so that it can only accept.
    is_fragment: see `Swap`.
    """

    partner: PeerId
    number: int
    turn: int
    is_initiator: bool
    begun: Seconds
    age: int = 0
    their_age: int = 0
    mine: BlobId | None = None
    mine_bytes: int = 0
    theirs: Offer | None = None
    fetched: bool = False
    until: Seconds = 0.0
    failures: int = 0
    share: float = 0.5
    quick_loss: float | None = None
    is_provisional: bool = False
    is_fragment: bool = False

    @property
    def fragments(self) -> int:
        """How many such exchanges stand for a usual one."""
        return LATE_FRAGMENTS if self.is_fragment else 1

    @property
    def is_prepared(self) -> bool:
        """Whether the local snapshot is published."""
        return self.mine is not None

    def suspend_timeout(self) -> None:
        """Both snapshots are here, so the rest does not depend on the partner."""
        self.until = math.inf


def _announce(meeting: Meeting) -> list[Effect]:
    """Announce the local snapshot in a request or a reply."""
    if meeting.mine is None:
        return []
    number, shown = meeting.number, (meeting.mine, meeting.mine_bytes)
    swap = Swap(number, *shown, meeting.turn, meeting.age, meeting.is_fragment)
    return [Send(meeting.partner, swap if meeting.is_initiator else Answer(number, *shown, meeting.age))]


def requested(now: Seconds, sender: PeerId, swap: Swap) -> Meeting:
    """Return the exchange that a partner asks for."""
    meeting = Meeting(sender, swap.number, swap.turn, False, now, is_fragment=swap.is_fragment)
    return replace(meeting, their_age=swap.age, theirs=offer_of(swap))


def receipt(meeting: Meeting, outcome: ExchangeResult) -> list[Effect]:
    """Tell the partner of a swap what became of its snapshot, if there was one to download."""
    if meeting.theirs is None:
        return []
    return [Send(meeting.partner, Receipt(meeting.theirs.blob, outcome.value))]


class ExchangeFailure(Struct, frozen=True):
    why: str


class RequestKind(Enum):
    """How an incoming request relates to the exchange in progress."""

    NEW = auto()
    BUSY = auto()
    KNOWN = auto()


class Exchange:
    """Runs one exchange at a time; `meeting` is the current one.

    Args:
        ask_again_s, timeout_s: see `Config`. A partner whose snapshot is downloading is not silent.
    """

    def __init__(self, ask_again_s: Seconds, timeout_s: Seconds) -> None:
        self.meeting: Meeting | None = None
        self._ask_again_s, self._timeout_s = ask_again_s, timeout_s
        self.tag = RequestTags()
        self._durations: list[Seconds] = []
        self._deferred: tuple[PeerId, Swap] | None = None

    @property
    def turn(self) -> int:
        return self.meeting.turn if self.meeting is not None else 0

    @property
    def next_number(self) -> int:
        return self.tag.count + 1

    def begin(self, meeting: Meeting) -> list[Effect]:
        """Start an exchange. The caller publishes the snapshot under the tag `swap`."""
        self.meeting = meeting
        self._forget_deferred(meeting.partner)
        self.tag.advance()
        meeting.until = math.inf
        return [SetTimer("exchange", self._ask_again_s)]

    def classify(self, me: PeerId, request: Meeting) -> RequestKind:
        """Classify a request. Both peers may have asked at once, and either request may be lost.

        A request for whole weights wins, then the one with the earlier turn, then that of the smaller id.
        """
        meeting = self.meeting
        if meeting is None:
            return RequestKind.NEW
        if meeting.partner != request.partner or (meeting.is_initiator and meeting.theirs is not None):
            return RequestKind.BUSY
        if not meeting.is_initiator:
            if meeting.number == request.number:
                return RequestKind.KNOWN
            # A partner that downloads faster than it uploads is always early. It must not undo the download.
            return RequestKind.BUSY if meeting.fetched else RequestKind.NEW
        if request.is_fragment != meeting.is_fragment:
            return RequestKind.KNOWN if request.is_fragment else RequestKind.NEW
        if (request.turn, request.partner) < (meeting.turn, me):
            meeting.is_initiator, meeting.theirs, meeting.their_age = False, request.theirs, request.their_age
            meeting.number, meeting.turn = request.number, request.turn
        elif request.turn == meeting.turn:  # the reply will offer the same snapshot, so do not wait for it
            meeting.theirs, meeting.their_age = request.theirs, request.their_age
        return RequestKind.KNOWN

    def defer(self, sender: PeerId, swap: Swap) -> bool:
        """Queue one request until this exchange ends, and return whether it was queued.

        Its snapshot ages meanwhile, so exchanges must be short, or fragments, which follow each other without
        a pause. A repeated request has waited too long.
        """
        if self._deferred is None and (swap.is_fragment or self.usual_s < self._ask_again_s):
            self._deferred = sender, swap
            return True
        self._forget_deferred(sender)
        return False

    def decline(self, now: Seconds, sender: PeerId, swap: Swap, is_training: bool) -> Send:
        """Decline a request. Each costs a snapshot, so the partner of a long exchange must wait longer."""
        meeting = self.meeting
        taken_s = now - meeting.begun if is_training and meeting and meeting.partner == sender else 0.0
        return Send(
            sender, Busy(swap.number, min(taken_s / 2, WAIT_MAX_S) if taken_s > SLOW_TRANSFER_S else 0.0)
        )

    def _forget_deferred(self, sender: PeerId) -> None:
        if self._deferred is not None and self._deferred[0] == sender:
            self._deferred = None

    def take_deferred(self) -> tuple[PeerId, Swap] | None:
        """Return the queued request once no exchange is in progress."""
        if self.meeting is not None:
            return None
        deferred, self._deferred = self._deferred, None
        return deferred

    def is_with(self, sender: PeerId, number: int) -> bool:
        """Return whether a reply belongs to the current exchange, started by this node."""
        now = self.meeting
        return now is not None and now.is_initiator and (now.partner, now.number) == (sender, number)

    def answer(self, ctx: Context, theirs: Offer, their_age: int) -> list[Effect]:
        """Download the snapshot in the partner's reply."""
        if self.meeting is None or self.meeting.theirs is not None:
            return []
        self.meeting.theirs, self.meeting.their_age = theirs, their_age
        return self._fetch(ctx)

    def handle(self, ctx: Context, event: Event) -> list[Effect] | ExchangeFailure:
        meeting = self.meeting
        if meeting is None:
            return []
        match event:
            case Published() if event.tag == self.tag("swap") and meeting.mine is None:
                meeting.mine, meeting.mine_bytes = event.blob, event.size_bytes
                late_s = min(PUBLISH_FACTOR * (ctx.now - meeting.begun), TIMEOUT_FACTOR * self._timeout_s)
                meeting.until = ctx.now + late_s
                return self.show(ctx)
            case TimerFired(key="exchange"):
                return self._on_timer(ctx, meeting)
            case FetchFailed(blob=blob) if meeting.theirs is not None and meeting.theirs.blob == blob:
                return self._on_fetch_failed(ctx, meeting)
            case LearnFailed() if event.tag in (self.tag("swap"), self.tag("mix")):
                return ExchangeFailure("weights were gone")
            case PeerDown(peer=peer) if peer == meeting.partner:
                return ExchangeFailure("partner lost")
            case _:
                return []

    def show(self, ctx: Context) -> list[Effect]:
        """Announce the local snapshot, if it is ready, and download the partner's."""
        if self.meeting is None or not self.meeting.is_prepared:
            return []
        return [*_announce(self.meeting), *self._fetch(ctx)]

    def is_complete(self, blob: BlobId) -> bool:
        """Return whether this blob completes the pair of snapshots."""
        now = self.meeting
        return now is not None and now.is_prepared and now.theirs is not None and now.theirs.blob == blob

    def end(self, ctx: Context, *, succeeded: bool) -> Meeting | None:
        """End the exchange, recording its duration if it succeeded or its download outlasted the timeout.

        The timeout follows the durations, and could otherwise never adapt to a line that has become slower.
        """
        meeting, self.meeting = self.meeting, None
        is_long = meeting is not None and meeting.failures and ctx.now - meeting.begun > 4 * self.usual_s
        if meeting is not None and (succeeded or (is_long and self._durations)):
            self._durations = [*self._durations[-7:], (ctx.now - meeting.begun) * meeting.fragments]
        return meeting

    @property
    def usual_s(self) -> Seconds:
        """The median duration of recent exchanges, counting a fragment's as if all had been sent."""
        return median(self._durations) if self._durations else USUAL_S

    def _fetch(self, ctx: Context) -> list[Effect]:
        meeting = self.meeting
        if meeting is None or meeting.theirs is None or not meeting.is_prepared or meeting.fetched:
            return []
        if meeting.mine is not None:
            ctx.lend(meeting.partner, meeting.mine)
        fetch = ctx.fetch(meeting.partner, meeting.theirs)
        fetch = replace(fetch, timeout_s=self._transfer_timeout_s(fetch.timeout_s))
        meeting.fetched, meeting.until = True, max(meeting.until, ctx.now + fetch.timeout_s)
        return [fetch]

    def _transfer_timeout_s(self, may_take_s: Seconds) -> Seconds:
        """Shorten a download timeout once the typical duration is known."""
        most_s = max(TIMEOUT_FACTOR * self._timeout_s, 4 * self.usual_s)
        return min(may_take_s, most_s) if self._durations else may_take_s

    def _on_fetch_failed(self, ctx: Context, meeting: Meeting) -> list[Effect] | ExchangeFailure:
        meeting.failures += 1
        if meeting.failures >= FETCH_TRIES or not ctx.trusts(meeting.partner):
            return ExchangeFailure(DOWNLOAD_FAILED)
        meeting.fetched = False
        return self._fetch(ctx)

    def _on_timer(self, ctx: Context, meeting: Meeting) -> list[Effect] | ExchangeFailure:
        usual_s, timeout_s = self.usual_s, self._timeout_s
        wait_s = min(max(timeout_s, 4 * usual_s), TIMEOUT_FACTOR * timeout_s)
        left_s = meeting.until + wait_s - ctx.now
        if left_s <= 0.01:
            ctx.pacing.outcomes.on_failed("the partners do not answer")
            return ExchangeFailure("timed out")
        again = self.show(ctx) if meeting.is_initiator and meeting.theirs is None else []
        return [*again, SetTimer("exchange", min(left_s, self._ask_again_s))]
