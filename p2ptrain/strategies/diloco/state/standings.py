"""Who has *standing*, whose updates wait for it, and how fast visitors are believed to train.

A *judge* is a member with standing whose spot checks work. A visitor *passes*, and so counts in the means,
while more of its judges are for it than against. Standing asks more, since it brings a vote.

Invariants:

1. Trusted and invited members have standing. A visitor gains it, loses it or is *failed* only by a trusted
   member, or by more than half of the *voters*: those with standing that were lately in a round. Silence
   leaves it as it is, and so does a change of leader.
2. Beside a judge, the updates of a visitor that has not passed weigh nothing. Its work waits, for up to
   `WAIT_CYCLES`, and counts once it passes. One that has failed weighs nothing without a judge either.
3. Beside a member with standing, no other has a vote or is a witness.
4. No visitor counts for more than the plan until a judge has found it faster. A visitor raises nobody above
   its own speed.
"""

import math
from collections.abc import Collection, Iterable, Mapping

from p2ptrain.coordination.contract import Context
from p2ptrain.protocol.types import PeerId, Seconds, remember
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX, Ready, Record, SpotVerdict
from p2ptrain.strategies.diloco.state.catalogue import STANDING_MAX

WAIT_CYCLES = 4
"""A check takes one or two."""

FAILED_S: Seconds = 86_400.0
"""A failure holds this long while no judge repeats it. It may have been a mistake."""

LATELY_S: Seconds = 600.0
"""A voter stays one so long after its last round. A minority could otherwise use a restart or a probation."""


class Standings:
    """A member learns them from its leaders' records, and a leader or trusted member from the judges.

    held: the visitors that have standing.
    """

    def __init__(self, ctx: Context, held: Iterable[PeerId]) -> None:
        self._ctx = ctx
        self.held = dict.fromkeys(held)
        self._seen_at = dict.fromkeys(self.held, ctx.now)
        self._passed: dict[PeerId, None] = {}
        self._failed_at: dict[PeerId, Seconds] = {}
        self._verdicts: dict[PeerId, dict[PeerId, SpotVerdict]] = {}
        self._speeds: dict[PeerId, float] = {}

    def has(self, peer: PeerId) -> bool:
        """Return whether a member has standing. With different data nothing can be checked, so all have."""
        return peer in self.held or not (self._is_visitor(peer) and self._ctx.manifest.has_comparable_losses)

    def voters(self, peers: Collection[PeerId]) -> list[PeerId]:
        """Return those that have standing, or else all."""
        return list(filter(self.has, peers)) or list(peers)

    def speed(self, peer: PeerId) -> float:
        """Return the examples a second that checks bear out for a member; 0 if there are none."""
        return self._speeds.get(peer, 0.0)

    def on_record(self, record: Record, *, is_current: bool) -> None:
        """Take a trusted leader's word. Another's only adds standing, and trusted members ignore it."""
        me, trusted = self._ctx.me, self._ctx.shared_state.brief.trusted
        for peer in record.members if is_current else ():
            remember(self._seen_at, peer, self._ctx.now, STANDING_MAX)
        is_trusted = record.author in trusted
        if record.author == me or (not is_trusted and me in trusted):
            return
        if is_trusted or self.has(record.author) or not self.has(me):
            for peer in record.with_standing:
                self._admit(peer, has_standing=True)
        # One that trains may only have been away when a member got its standing.
        knows_all = is_trusted and not self._ctx.membership.trains(record.author)
        for peer in record.named_by(record.unproven) if knows_all else ():
            self._shut_out(peer, has_failed=False)
        for peer in record.named_by(record.failing) if is_trusted else ():
            self._shut_out(peer, has_failed=True)

    def on_verdicts(self, judge: PeerId, verdicts: Iterable[SpotVerdict], here: Collection[PeerId]) -> None:
        """Count a judge's verdicts with those of the others that are `here`, in the round."""
        if not (self.has(judge) and judge in here):  # it repeats them once it is in the round
            return
        lately = [peer for peer, at in self._seen_at.items() if self._ctx.now - at < LATELY_S]
        voters = dict.fromkeys(filter(self.has, (*here, *lately)))
        for verdict in verdicts:
            peer = verdict.peer
            if peer == judge or peer not in here or not self._is_visitor(peer):
                continue
            found = self._verdicts.get(peer, {}) | {judge: verdict}
            found = {one: said for one, said in found.items() if one in here and self.has(one)}
            remember(self._verdicts, peer, found, 2 * MEMBERS_MAX)
            self._decide(peer, found, len(voters))
            self._believe(judge, verdict)

    def _decide(self, peer: PeerId, found: Mapping[PeerId, SpotVerdict], voters: int) -> None:
        trusted = [said for judge, said in found.items() if judge in self._ctx.shared_state.brief.trusted]
        heard = trusted or list(found.values())
        against = sum(not one.passes for one in heard)
        passing = len(heard) - against
        full = sum(one.passes and one.is_full for one in heard)
        needed = 1 if trusted else voters // 2 + 1
        if against >= needed:
            self._shut_out(peer, has_failed=True)
        elif passing >= needed or (passing > against and not self.has_failed(peer)):
            self._admit(peer, has_standing=full >= needed)
        else:
            self._passed.pop(peer, None)

    def has_failed(self, peer: PeerId) -> bool:
        return self._ctx.now - self._failed_at.get(peer, -math.inf) < FAILED_S

    def waiting(self, members: Mapping[PeerId, Ready]) -> list[PeerId]:
        """Return the members of a round whose updates weigh nothing."""
        if not any(said.judges and self.has(peer) for peer, said in members.items()):
            return list(filter(self.has_failed, members))
        return [peer for peer in members if not (self.has(peer) or peer in self._passed)]

    def _is_visitor(self, peer: PeerId) -> bool:
        return self._ctx.shared_state.brief.is_visitor(peer)

    def _admit(self, peer: PeerId, *, has_standing: bool) -> None:
        """Let a member's updates count. One that has standing keeps it while it slows down."""
        self._failed_at.pop(peer, None)
        if not self.has(peer):
            remember(self.held if has_standing else self._passed, peer, None, STANDING_MAX)

    def _shut_out(self, peer: PeerId, *, has_failed: bool) -> None:
        self.held.pop(peer, None)
        self._passed.pop(peer, None)
        self._failed_at.pop(peer, None)
        if has_failed:
            remember(self._failed_at, peer, self._ctx.now, STANDING_MAX)

    def _believe(self, judge: PeerId, verdict: SpotVerdict) -> None:
        speed = verdict.examples_per_s
        if self._is_visitor(judge):  # nor does it lower what others have found, or it could stretch the run
            speed = max(min(speed, self.speed(judge)), self.speed(verdict.peer))
        counts = self.has(verdict.peer) or verdict.peer in self._passed
        remember(self._speeds, verdict.peer, speed if counts else 0.0, STANDING_MAX)
