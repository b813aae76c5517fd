"""Says who chooses the result, who is waited for, and whose result may be taken.

The chooser is the first member in an order that all know: trusted members first, then by id. A member names
its chooser in its reports, and a chooser settles only once all that have ended name it. So two members that
hear of each other never both choose, even if one of them has given up waiting for the other.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import chain, islice

from p2ptrain.coordination.contract import Context, fetch_s
from p2ptrain.protocol.messages import JUDGES_MAX, TAG_BYTES, End
from p2ptrain.protocol.types import PeerId, Ref, Seconds, remember

AGREEING_S: Seconds = 30.0
"""The wait for a partner that still trains, or for a word from one that has ended (guess)."""

TRANSFER_MAX_S: Seconds = 600.0
"""The most that the download of a large model adds to a wait."""

STAGGER_S: Seconds = 1.0
"""Each member waits this much longer than the one before it, so that they do not all give up at once."""

CHOOSER_WAITS = 6
"""A chooser waits for others at most five times, and is given up after this many such waits."""

NOBODY = bytes(TAG_BYTES)
"""The chooser that a member names until its candidates are ready."""


def name_of(peer: PeerId) -> bytes:
    return peer[:TAG_BYTES]


def stands_on_history(ctx: Context, peer: PeerId) -> bool:
    """Return whether this member must not trade the weights of a history for those of an untrusted one."""
    trusted = ctx.shared_state.brief.trusted
    return ctx.manifest.has_history and ctx.me in trusted and peer not in trusted


class Participants:
    """One member's view of the others, from the moment when it ends. `update` renews it.

    ended: what the members in reach say that have ended for the same goal.
    judges: those of them that have no result yet, and are early enough in the order to be asked.
    origins: who has nominated which weights.
    named: the members that have been this one's chooser, and since when.

    `is_patient` says that even a partner with most of its steps left may end soon: the run was brief, or has
    stopped early.
    """

    def __init__(self, ctx: Context, goal: bytes, *, is_patient: bool) -> None:
        self._ctx = ctx
        self._is_patient = is_patient
        self.goal = goal
        self.size_bytes = 0
        self.chooser = ctx.me
        self.ended: dict[PeerId, End] = {}
        self.judges: dict[PeerId, End] = {}
        self.origins: dict[Ref, PeerId] = {}
        self.named: dict[PeerId, Seconds] = {}
        self._awaited: list[PeerId] = []
        self._nominating: list[PeerId] = []
        self._passed: list[PeerId] = []
        self._waits: dict[object, Seconds] = {}

    @property
    def patience_s(self) -> Seconds:
        """The longest wait for a member that has to download or write the model."""
        return 2 * AGREEING_S + min(fetch_s(self.size_bytes), TRANSFER_MAX_S)

    def may_wait(self, reason: object, most_s: Seconds = 0.0) -> bool:
        """Return whether the wait for this reason, which began when it was first named, is still short."""
        now = self._ctx.now
        return now - self._waits.setdefault(reason, now) < (most_s or self.patience_s)

    def pass_over(self, peer: PeerId) -> None:
        """Go on without a member whose result is refused."""
        self._passed.append(peer)

    # -- who is there ----------------------------------------------------------------------------------

    def update(self, *, can_choose: bool) -> None:
        """Read the reports. A member that `can_choose` has candidates that others can download."""
        ctx = self._ctx
        self.ended, self._nominating = {}, []
        for entry in ctx.reports.entries():
            peer, end = entry.report.sender, entry.report.message.end
            if end is None or end.goal != self.goal or not self._is_here(peer):
                continue
            if end.chooser == NOBODY:
                self._nominating.append(peer)
            else:
                self.ended[peer] = end
        first = list(islice(filter(self._may_take_part, self._order()), JUDGES_MAX))
        place = first.index(ctx.me) if ctx.me in first else len(first)
        self._awaited = [
            peer for at, peer in enumerate(first) if self._is_awaited(peer, place if at < place else 0)
        ]
        self.judges = {peer: self.ended[peer] for peer in first if peer in self.ended}
        for peer, end in self.judges.items():
            for one in end.candidates:
                remember(self.origins, one.offer.blob, peer, 2 * JUDGES_MAX)
        able = [*self._awaited, *(peer for peer, end in self.judges.items() if end.candidates)]
        self.chooser = next((one for one in first if one in able or (one == ctx.me and can_choose)), ctx.me)
        since = self.named.setdefault(self.chooser, ctx.now)
        if self.chooser != ctx.me and ctx.now - since > CHOOSER_WAITS * self.patience_s:
            self.pass_over(self.chooser)
        ctx.reports.featured = self.chooser

    def place_of(self, peer: PeerId) -> tuple[bool, PeerId]:
        return peer not in self._ctx.shared_state.brief.trusted, peer

    def _order(self) -> Iterator[PeerId]:
        ctx = self._ctx
        trusted = [peer for peer in ctx.shared_state.brief.trusted if peer in ctx.membership.trainers]
        return chain(sorted(trusted), (peer for peer in ctx.membership.trainers if peer not in trusted))

    def _is_here(self, peer: PeerId) -> bool:
        ctx = self._ctx
        is_welcome = peer != ctx.me and peer not in self._passed and ctx.trusts(peer)
        return is_welcome and ctx.membership.reachable(peer, ctx.now)

    def _may_take_part(self, peer: PeerId) -> bool:
        """Leave out those that are settled, paused or finished."""
        ctx = self._ctx
        if peer in self.ended:
            return self.ended[peer].result is None
        return peer in (ctx.me, *self._nominating) or (self._is_here(peer) and ctx.can_take_part(peer))

    def _is_awaited(self, peer: PeerId, place: int) -> bool:
        if peer == self._ctx.me or peer in self.ended:
            return False
        is_training = self._ctx.still_trains(peer)
        if is_training and 2 * self._ctx.step_of(peer) < self._ctx.manifest.steps and not self._is_patient:
            return False
        wait_s = AGREEING_S if is_training else self.patience_s
        return self.may_wait("the end of others", wait_s + place * STAGGER_S)

    # -- the chooser -----------------------------------------------------------------------------------

    def is_gathering(self) -> bool:
        """Return whether a chooser should wait for partners that are about to end, or to name it."""
        if self._awaited:
            return True
        name = name_of(self._ctx.me)
        others = [*self.judges.values(), *(end for end in self.ended.values() if end.result)]
        return any(end.chooser != name for end in others) and self.may_wait("their word", AGREEING_S)

    def is_handing_out(self) -> bool:
        """Return whether a chooser should stay for members that have yet to take its result."""
        name = name_of(self._ctx.me)
        return any(end.chooser == name for end in self.judges.values()) and self.may_wait("their download")

    # -- the others ------------------------------------------------------------------------------------

    def authors(self) -> list[PeerId]:
        """Return the members whose result this one may take, the most convincing first.

        Anybody can say that its result is settled. That counts if this member has named it or trusts it, if
        most of the others have that result, or if nobody else is left to choose one.
        """
        results = {peer: end.result.offer.blob for peer, end in self.ended.items() if end.result}
        holders = Counter(results.values())
        trusted = self._ctx.shared_state.brief.trusted
        others = len(self.ended) + len(self._awaited)

        def rank(peer: PeerId) -> tuple[bool, bool, int]:
            return peer in self.named, peer in trusted, holders[results[peer]]

        def counts(peer: PeerId) -> bool:
            is_named, is_trusted, count = rank(peer)
            return is_named or is_trusted or 2 * count > others or len(results) == others

        return sorted(filter(counts, sorted(results)), key=rank, reverse=True)

    def sources(self, blob: str, *authors: PeerId) -> list[PeerId]:
        """Return whom to ask for weights: their authors, and then those who offer them too."""
        holders = [
            peer
            for peer, end in self.ended.items()
            if any(one is not None and one.offer.blob == blob for one in (end.result, *end.candidates))
        ]
        self._ctx.rng.shuffle(holders)
        return [peer for peer in dict.fromkeys([*authors, *holders]) if peer != self._ctx.me][:JUDGES_MAX]
