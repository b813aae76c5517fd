"""The dated snapshots that an archiver holds, and the rollbacks that it has made. Members get a copy.

The *archiver* is a trusted server, or else the founder. The daemon stores the catalogue as it changes.
"""

import math
from statistics import median_high
from typing import Annotated, Self

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.coordination.decline import is_ruined, raised
from p2ptrain.protocol.messages import Message, Natural, Number, PeerName
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.messages import SnapshotOffer, TermId
from p2ptrain.strategies.diloco.state.ancestry import Label
from p2ptrain.strategies.diloco.state.rises import BEARABLE

KEPT_MAX = 8
ROLLBACKS_MAX = 32
REPORTS_MAX = 3
STANDING_MAX = 4096

OLDEST_S: Seconds = 2 * 86_400.0
"""The oldest snapshot stays until another is this old, so that yesterday's model is always there."""

UnixTime = Annotated[float, Meta(ge=0, le=1e11)]


class Report(Struct, frozen=True, array_like=True, gc=False):
    peer: PeerName
    loss: Number
    is_trusted: bool


class KeptSnapshot(Struct, frozen=True, array_like=True, gc=False):
    """A snapshot, with the validation losses that members have measured. Fields may only be appended.

    is_abandoned: a rollback has left these weights, so only the founder can go back to them.
    """

    offer: SnapshotOffer
    kept_at: UnixTime
    reports: Annotated[tuple[Report, ...], Meta(max_length=REPORTS_MAX)] = ()
    is_abandoned: bool = False

    @property
    def digest(self) -> bytes:
        return self.offer.position.digest

    @property
    def work(self) -> int:
        return self.offer.position.work

    @property
    def progress(self) -> int:
        return self.offer.position.progress

    @property
    def size_bytes(self) -> int:
        return sum(one.size_bytes for one in self.offer.parts)

    @property
    def is_vouched_for(self) -> bool:
        return any(one.is_trusted for one in self.reports)

    @property
    def loss(self) -> float:
        """The median reported loss, or inf without reports. Trusted members' reports overrule the rest."""
        losses = [one.loss for one in self.reports if one.is_trusted or not self.is_vouched_for]
        return median_high(losses) if losses else math.inf

    def with_report(self, report: Report) -> KeptSnapshot:
        reports = [*(one for one in self.reports if one.peer != report.peer), report]
        reports.sort(key=lambda one: one.is_trusted)
        return replace(self, reports=tuple(reports[-REPORTS_MAX:]))


class Mark(Struct, frozen=True, array_like=True, gc=False):
    """A position in a history. With an empty term it is in none."""

    term: TermId = b""
    round: Natural = 0

    @classmethod
    def at(cls, label: Label, round_: int) -> Mark:
        return cls(label.term_at(round_), round_)

    def is_in(self, label: Label) -> bool:
        return label.contains(self.term, self.round)


class Rollback(Struct, frozen=True, array_like=True, gc=False):
    """One return to earlier weights.

    Fields may only be appended.

    by: the member that found the weights spoilt; None if the founder has ordered it.
    work, lost: the examples in the restored weights, and those that were given up.
    first, late: the first position that was given up, and one shortly before the last.
    surplus: of the restored weights.
    """

    at: UnixTime
    by: PeerName | None
    work: Natural
    lost: Natural
    first: Mark = Mark()
    late: Mark = Mark()
    surplus: Natural = 0

    def abandons(self, label: Label) -> bool:
        """Return whether this rollback has given up the weights with that label.

        A branch that parted early and has more work than what was spoilt would have won anyway.
        """
        is_longer = self.by is not None and label.position.work > self.work + self.lost
        return self.first.is_in(label) and (self.late.is_in(label) or not is_longer)


class Catalogue(Message, frozen=True):
    """An archiver's snapshots and rollbacks, each oldest first. It counts only from a trusted member.

    count, lost: of all rollbacks, also those that are no longer listed.
    displaced: the examples that the archiver's weights have lost to branches with more work.
    order: the number of the founder's last order to restore a snapshot that the archiver has seen.
    """

    archiver: PeerName = PeerId(bytes(32))
    kept: Annotated[tuple[KeptSnapshot, ...], Meta(max_length=KEPT_MAX)] = ()
    rollbacks: Annotated[tuple[Rollback, ...], Meta(max_length=ROLLBACKS_MAX)] = ()
    count: Natural = 0
    lost: Natural = 0
    displaced: Natural = 0
    order: Natural = 0

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Read a stored catalogue. A damaged one reads as empty, and the archiver fills it again."""
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except msgspec.DecodeError, UnicodeDecodeError:
            return cls()

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def for_members(self) -> Catalogue:
        """Return a copy to send, without the snapshots' ancestry, which could outgrow a frame."""
        return replace(
            self, kept=tuple(replace(one, offer=replace(one.offer, terms=())) for one in self.kept)
        )

    def find(self, digest: bytes) -> KeptSnapshot | None:
        return next((one for one in self.kept if one.digest == digest), None)

    def abandons(self, label: Label) -> bool:
        return any(one.abandons(label) for one in self.rollbacks)

    def is_ordered_out(self, label: Label) -> bool:
        """Return whether the founder has given these weights up, so that their loss is no yardstick."""
        return any(one.by is None and one.abandons(label) for one in self.rollbacks)

    def usable(self) -> list[KeptSnapshot]:
        """Return the snapshots that a rollback may go to.

        No untrusted report counts against a later snapshot that trusted members have found the best.
        """
        vouched = _lowest(self._vouched())
        since = vouched.work if vouched else -1
        measured = (one for one in self.kept if one.reports and not one.is_abandoned)
        return [one for one in measured if one.is_vouched_for or one.work > since]

    def best(self, since: int = 0) -> KeptSnapshot | None:
        """Return the snapshot with the lowest loss, of those with at least this work."""
        return _lowest([one for one in self.usable() if one.work >= since])

    def last_good(self, since: int = 0) -> KeptSnapshot | None:
        """Return the snapshot that a rollback would go to: the one with the most work and a bearable loss."""
        if (best := self.best(since)) is None:
            return None
        return _latest([one for one in self.usable() if one.loss <= raised(best.loss, BEARABLE)])

    def newest(self, since: int = 0) -> KeptSnapshot | None:
        """Return the snapshot with the most work among those that had a finite loss."""
        return _latest([one for one in self.usable() if one.work >= since])

    @property
    def vouched_work(self) -> int:
        """The work that untrusted members cannot undo: a trusted one has evaluated or restored it."""
        ordered = [one.work for one in self.rollbacks if one.by is None]
        return max([*(one.work for one in self._vouched()), *ordered[-1:]], default=0)

    def _vouched(self) -> list[KeptSnapshot]:
        """Return the snapshots that a trusted member has evaluated, and has not found ruined."""
        measured = [one for one in self.kept if one.is_vouched_for and not one.is_abandoned]
        return [one for one in measured if not any(_is_ruined_since(one, other) for other in measured)]

    def was_restored(self, kept: KeptSnapshot) -> bool:
        """Return whether members have had a snapshot restored, or may have in a rollback no longer listed."""
        if self.count > len(self.rollbacks) > 0 and kept.kept_at < self.rollbacks[0].at:
            return True
        return any(one.by is not None and one.work == kept.work for one in self.rollbacks)

    @property
    def was_replaced(self) -> bool:
        """Whether a rollback has gone to a member's weights in place of a snapshot, or may have."""
        return self.count > len(self.rollbacks) or any(one.late == Mark() for one in self.rollbacks)

    def up_to(self, work: int) -> KeptSnapshot | None:
        """Return the snapshot with the most work up to this, whether or not its loss is known."""
        return _latest([one for one in self.kept if one.work <= work and not one.is_abandoned])

    def with_kept(
        self, kept: KeptSnapshot, room_bytes: int, since: int = 0, confirmed: int = -1
    ) -> Catalogue:
        """Add or update a snapshot, and drop others until the rest fit.

        `since` is as for `best`. The last snapshot up to the `confirmed` work stays.
        """
        others = [one for one in self.kept if one.digest != kept.digest]
        catalogue = replace(self, kept=tuple(sorted([*others, kept], key=lambda one: one.kept_at)))
        while len(catalogue.kept) > KEPT_MAX or sum(one.size_bytes for one in catalogue.kept) > room_bytes:
            if (spare := catalogue._least_needed(since, confirmed)) is None:
                break
            catalogue = replace(catalogue, kept=tuple(one for one in catalogue.kept if one is not spare))
        return catalogue

    def with_rollback(self, rollback: Rollback) -> Catalogue:
        rollbacks = (*self.rollbacks, rollback)[-ROLLBACKS_MAX:]
        return replace(self, rollbacks=rollbacks, count=self.count + 1, lost=self.lost + rollback.lost)

    def _least_needed(self, since: int, confirmed: int) -> KeptSnapshot | None:
        """Return the snapshot to drop next; None if all are needed.

        Drop where snapshots lie closest for their age, so that the gaps grow into the past.

        Abandoned ones go first, so that rollbacks cannot crowd out the rest.
        The best goes last, or each slight rise would become the measure for the next.
        """
        kept = self.kept
        newest = kept[-1]
        abandoned = [one for one in kept if one.is_abandoned]
        vouched = self._vouched()
        needed = [newest, self.last_good(since), *abandoned[-1:], _latest(vouched), _lowest(vouched)]
        needed.append(self.up_to(confirmed))

        def worth(at: int) -> float:
            if at == 0:
                return 0.0 if newest.kept_at - kept[1].kept_at > OLDEST_S else math.inf
            gap_s = kept[at + 1].kept_at - kept[at - 1].kept_at
            return gap_s / (newest.kept_at - kept[at].kept_at + 1)

        spare = [at for at, one in enumerate(kept) if one not in needed]
        best = self.best(since)
        spare.sort(key=lambda at: (not kept[at].is_abandoned, kept[at] is best, worth(at)))
        return kept[spare[0]] if spare else None


class StoredCatalogue(Catalogue, frozen=True):
    """A catalogue on a member's disk, with what else a server must remember. Fields may only be appended.

    retained: the snapshots that this member has kept before another archiver came, which does not have them.
    standing: the visitors that have it.
    confirmed: the work beyond which the archiver's weights are provisional; None if they are not.
    """

    retained: Annotated[tuple[KeptSnapshot, ...], Meta(max_length=KEPT_MAX)] = ()
    standing: Annotated[tuple[PeerName, ...], Meta(max_length=STANDING_MAX)] = ()
    confirmed: Natural | None = None


def _lowest(snapshots: list[KeptSnapshot]) -> KeptSnapshot | None:
    return min(snapshots, key=lambda one: (one.loss, -one.work), default=None)


def _latest(snapshots: list[KeptSnapshot]) -> KeptSnapshot | None:
    return max(snapshots, key=lambda one: one.work, default=None)


def _is_ruined_since(kept: KeptSnapshot, earlier: KeptSnapshot) -> bool:
    return earlier.work < kept.work and is_ruined(kept.loss, earlier.loss)
