"""Who has *standing*, whose updates wait for it, and how fast visitors are believed to train.

A *judge* is a member with standing whose spot checks work. A visitor that has passed with updates far smaller
than its judges' counts in the means, but has no standing: such an identity would cost next to nothing.

Invariants:

1. Trusted and invited members have standing. A visitor gains and loses it only by the verdicts of members
   that have it. Most of those in the round must agree, and no trusted or invited one may object.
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

KNOWN_WEIGHT = 1.5
"""Of a trusted or invited member's verdict, so that it breaks a tie."""


class Standings:
    """A member learns them from its leaders' records, and a leader from its judges.

    held: the visitors that have standing.
    """

    def __init__(self, ctx: Context, held: Iterable[PeerId]) -> None:
        self._ctx = ctx
        self.held = dict.fromkeys(held)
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

    def on_record(self, record: Record) -> None:
        """Take a leader's word. A member that has standing takes it only from another that has."""
        me = self._ctx.me
        if record.author == me or (self.has(me) and not self.has(record.author)):
            return
        standing, failing = (
            dict.fromkeys(record.with_standing),
            dict.fromkeys(record.named_by(record.failing)),
        )
        for peer in record.members:
            self._set(peer, has_passed=peer in standing, is_full=True)
            self._set_failed(peer, has_failed=peer in failing)

    def on_verdicts(self, judge: PeerId, verdicts: Iterable[SpotVerdict], here: Collection[PeerId]) -> None:
        """Weigh a judge's verdicts against those of the others that are `here`, in the round."""
        if not (self.has(judge) and judge in here):  # it repeats them once it is in the round
            return
        for verdict in verdicts:
            peer = verdict.peer
            if peer == judge or peer not in here:
                continue
            remember(self._verdicts, peer, self._verdicts.get(peer, {}) | {judge: verdict}, 2 * MEMBERS_MAX)
            found = self._verdicts[peer] = self._on(peer, here)
            against = [one for one, said in found.items() if not said.passes]
            weight = sum(map(self._weight, found)) / 2
            has_passed = all(map(self._is_visitor, against)) and sum(map(self._weight, against)) < weight
            self._set(peer, has_passed=has_passed, is_full=any(one.is_full for one in found.values()))
            self._set_failed(peer, has_failed=not (has_passed or self.has(peer)))
            self._believe(judge, verdict, has_passed=has_passed)

    def has_failed(self, peer: PeerId) -> bool:
        return self._ctx.now - self._failed_at.get(peer, -math.inf) < FAILED_S

    def waiting(self, members: Mapping[PeerId, Ready]) -> list[PeerId]:
        """Return the members of a round whose updates weigh nothing."""
        if not any(said.judges and self.has(peer) for peer, said in members.items()):
            return list(filter(self.has_failed, members))
        return [peer for peer in members if not (self.has(peer) or peer in self._passed)]

    def _on(self, peer: PeerId, here: Collection[PeerId]) -> dict[PeerId, SpotVerdict]:
        found = self._verdicts.get(peer, {})
        return {judge: said for judge, said in found.items() if judge in here and self.has(judge)}

    def _is_visitor(self, peer: PeerId) -> bool:
        return self._ctx.board.brief.is_visitor(peer)

    def _weight(self, judge: PeerId) -> float:
        return 1.0 if self._is_visitor(judge) else KNOWN_WEIGHT

    def _set(self, peer: PeerId, *, has_passed: bool, is_full: bool) -> None:
        if not has_passed:
            self.held.pop(peer, None)
            self._passed.pop(peer, None)
        elif not is_full:  # one that has standing keeps it while it slows down
            remember(self._passed, peer, None, STANDING_MAX)
        elif not self.has(peer):
            remember(self.held, peer, None, STANDING_MAX)

    def _set_failed(self, peer: PeerId, *, has_failed: bool) -> None:
        if has_failed:
            remember(self._failed_at, peer, self._ctx.now, STANDING_MAX)
        else:
            self._failed_at.pop(peer, None)

    def _believe(self, judge: PeerId, verdict: SpotVerdict, *, has_passed: bool) -> None:
        speed = verdict.examples_per_s
        if self._is_visitor(judge):  # nor does it lower what others have found, or it could stretch the run
            speed = max(min(speed, self.speed(judge)), self.speed(verdict.peer))
        remember(self._speeds, verdict.peer, speed if has_passed else 0.0, STANDING_MAX)
