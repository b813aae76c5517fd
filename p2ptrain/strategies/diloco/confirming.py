"""A judge's side of `history/provisional.py`: is the loss as low as before the provisional work?

A lone member's weights are noisier than a group's, and that alone can raise their loss. So a higher one is
refused only if a probation, with its low learning rate, does not heal it. `recovery.py` runs that.
"""

import math
from functools import partial

from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol.effects import Evaluate, Note
from p2ptrain.protocol.inputs import Combined, Evaluated
from p2ptrain.protocol.shared_effects import ReadShared
from p2ptrain.protocol.types import SNAPSHOT, PeerId, Seconds
from p2ptrain.strategies.diloco.history import limits
from p2ptrain.strategies.diloco.history.engine import Engine
from p2ptrain.strategies.diloco.history.evidence import GROWTH_MAX, least_gain
from p2ptrain.strategies.diloco.history.losses import Loss, Losses
from p2ptrain.strategies.diloco.history.provisional import ASK_AGAIN_S
from p2ptrain.strategies.diloco.messages import Confirmation
from p2ptrain.strategies.diloco.state.catalogue import KeptSnapshot
from p2ptrain.strategies.diloco.state.rises import UNCONFIRMED, Measured, has_risen


class Confirming:
    def __init__(self, own: Progress, rounds: Engine) -> None:
        self._own = own
        self._rounds = rounds
        self._member = rounds.member
        self._fetched = b""
        self._is_glancing = False
        self._doubted: tuple[PeerId, int] | None = None
        self._last: tuple[Seconds, int, Confirmation] | None = None

    def is_asked(self) -> bool:
        """Return whether a request is open. An answer that the archiver has just missed is repeated."""
        member = self._member
        if member.health.to_confirm is not None and self._last is not None:
            at, rollbacks, answer = self._last
            is_same = (rollbacks, answer.work) == (member.catalogue.count, member.health.to_confirm[1])
            if is_same and member.ctx.now - at < 2 * ASK_AGAIN_S:
                self.answer(is_good=answer.is_good)
        return member.health.to_confirm is not None

    def has_doubt(self) -> bool:
        """Confirm what a single evaluation finds good. Return True once a request needs more than that."""
        member = self._member
        if not self.is_asked() or self._is_glancing:
            return False
        if self._doubted == member.health.to_confirm:
            return True
        self._is_glancing = True
        member.borrow_slot()
        member.out.ask(ReadShared("", SNAPSHOT), Combined, lambda _: None)
        then = partial(self._on_glanced, member.health.to_confirm, member.ctx.shared_state.changes)
        member.out.ask(Evaluate("", (SNAPSHOT,)), Evaluated, then)
        return False

    def _on_glanced(self, request: tuple[PeerId, int] | None, changes: int, reply: Evaluated | None) -> None:
        member = self._member
        self._is_glancing = False
        if (request, changes) != (member.health.to_confirm, member.ctx.shared_state.changes):
            return
        now = Measured(reply.losses[0] if reply else math.nan, member.history.applied.progress)
        if not math.isfinite(now.loss) or self._is_above(now) or self.is_overstated(now):
            self._doubted = request
        else:
            self.answer(is_good=True)

    def is_undecided(self) -> bool:
        """Return whether the weights may yet be taken back, so that they must not be this member's result."""
        member = self._member
        if self._last is None or member.health.to_confirm is not None:
            return member.health.to_confirm is not None
        at, rollbacks, answer = self._last
        is_recent = member.ctx.now - at < 2 * ASK_AGAIN_S
        return (
            is_recent and not answer.is_good and (rollbacks == member.catalogue.count or member.is_abandoned)
        )

    def has_risen(self, loss: Loss, now: Measured, found: Losses) -> bool:
        """Return whether a loss is above that of the confirmed weights, and not from overfitting."""
        return self._is_above(now) and not loss.overfits(found.best)

    def _is_above(self, now: Measured) -> bool:
        good = self._known() or self._lowest()
        return good is not None and has_risen(self._member.ctx.manifest, now, good, UNCONFIRMED)

    def is_overstated(self, shared: Measured) -> bool:
        """Return whether far more work is claimed than one member was planned to do, and no loss shows it."""
        member, kept, good = self._member, self._confirmed(), self._known() or self._lowest()
        speed = limits.planned_speed(member)
        if kept is None or good is None or not speed:
            return False
        work = member.label.position.work
        growth = work / max(1, kept.work)
        is_much = growth > GROWTH_MAX and work - kept.work > GROWTH_MAX * speed * (
            member.unix_time - kept.kept_at
        )
        return is_much and has_risen(member.ctx.manifest, shared, good, -least_gain(growth))

    def look_closer(self) -> bool:
        """Fetch and evaluate the confirmed weights, unless their loss is known. Return True if so.

        It may have risen before the provisional work, or a visitor may have lied about it.
        """
        member, kept = self._member, self._confirmed()
        if (
            kept is None
            or self._known()
            or kept.digest == self._fetched
            or member.catalogue.archiver == member.ctx.me
        ):
            return False
        self._fetched = kept.digest
        self._rounds.compare_with_kept(kept.digest)
        return True

    def answer(self, *, is_good: bool) -> None:
        member = self._member
        if member.health.to_confirm is not None:
            archiver, work = member.health.to_confirm
            member.health.close_request()
            self._doubted = None
            if not is_good:
                member.out.add(Note("found_spoilt"))
            member.out.send(archiver, answer := Confirmation(work, is_good))
            self._last = member.ctx.now, member.catalogue.count, answer

    def _confirmed(self) -> KeptSnapshot | None:
        asked = self._member.health.to_confirm
        return self._member.catalogue.up_to(asked[1]) if asked else None

    def _known(self) -> Measured | None:
        """Return the confirmed snapshot's loss, if this member or a trusted one has measured it."""
        kept = self._confirmed()
        if kept is None:
            return None
        digest, loss = self._rounds.following.loss_reporter.last
        if digest == kept.digest:
            return Measured(loss, kept.progress)
        return Measured(kept.loss, kept.progress) if kept.is_vouched_for else None

    def _lowest(self) -> Measured | None:
        """Return the lowest loss that anybody has found before the provisional work."""
        member, keep, confirmed = self._member, self._own.keep, self._confirmed()
        earlier = (
            one
            for one in member.catalogue.usable()
            if confirmed and member.settled_work <= one.work <= confirmed.work
        )
        found = [Measured(one.loss, one.progress) for one in earlier]
        if keep.offer is not None and not self._rounds.is_behind_best:
            found.append(Measured(keep.reached, self._rounds.best_progress))
        return min(found, default=None)
