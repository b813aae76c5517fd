"""Combines two snapshots: a plain mean, optionally with staleness weights, outer momentum and fragments.

An exchange has three stages: publish a snapshot, evaluate the mixture, and move. The move adds a difference
to the current weights, which preserves any training since the snapshot.
"""

import math
from collections import deque
from random import Random

from msgspec.structs import replace

from p2ptrain.coordination import averaging_rule as rule
from p2ptrain.coordination.averaging_rule import RATIO_MAX
from p2ptrain.coordination.bookkeeping import copy_to
from p2ptrain.coordination.outer_step import SHOWN, SlowWeights, Terms
from p2ptrain.coordination.pair_exchange import Meeting
from p2ptrain.coordination.robust_mixing import (
    RobustMixing,
    is_clearly_harmless,
    is_harmless,
    relative_change,
)
from p2ptrain.protocol.effects import Combine, Effect, Evaluate, Publish
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.types import MIXED, OWN, SNAPSHOT, Ranges, Ref, Slot, peer_text

AGE_MAX = 2**53
"""The largest integer that a message can hold."""

RECENT = 16
"""A quick evaluation is repeated in full if its loss is above this many recent ones. By chance, that happens
to one honest exchange in 17."""

MIX = Slot(Ref("mix"))
MINE = Slot(Ref("mine"))
ALONE = Slot(Ref("alone"))


class Staleness:
    """Weights partners by age: the optimiser steps, equal in size on all peers, behind their weights.

    Otherwise a latecomer would drag its partner halfway back (Decoupled DiLoCo, 2604.21428). Weighting
    applies only to very different ages (guess), so that similar peers meet exactly in the middle.

    Args:
        slack: ages within this many steps count equally.

    Attributes:
        offset: the age of the local weights minus the local steps.
        stale_steps: see `Pacing.stale_steps`.
    """

    def __init__(self, slack: int) -> None:
        self._slack = slack
        self.offset, self.stale_steps = 0.0, math.inf

    def at(self, step: int) -> int:
        """Return the age at a local step."""
        return min(max(0, round(step + self.offset)), AGE_MAX)

    def is_stale(self, age: int, other: int) -> bool:
        """Return whether weights of this age have missed several exchanges that the others had."""
        return other - age > self.stale_steps

    def ratio(self, own: int, theirs: int) -> float:
        """Return the partner's weight relative to this node's."""
        return rule.ratio(own, theirs, self.stale_steps, self._slack)

    def mix(self, own: int, theirs: int, share: float) -> None:
        """Average the partner's claimed age in with the same share as its weights."""
        self.offset += share * (self._capped(own, theirs) - own)

    def take_over(self, step: int, theirs: int) -> None:
        """Take on the claimed age of adopted weights."""
        self.offset = float(self._capped(step, theirs) - step)

    def _capped(self, own: int, theirs: int) -> float:
        return min(theirs, RATIO_MAX * max(own, self._slack))


def fragment_of(seed: int, turn: int, count: int, numbers: int) -> Ranges:
    """Return which of `count` equal fragments moves in the initiator's turn; empty means all weights.

    Fragments divide the bytes per exchange by `count` (Streaming DiLoCo, arXiv 2501.18512). Each moves once
    in `count` turns, in an order reshuffled from the swarm's seed (guess). The pairing is periodic too, so
    with a fixed order a fragment would always meet the same few partners. `numbers` is the vector length, 0
    if unknown.
    """
    count = min(count, numbers)
    if count <= 1:
        return ()
    block, place = divmod(turn, count)
    order = list(range(count))
    Random(f"fragments {seed} {block}").shuffle(order)
    return _fragment(order[place], count, numbers)


def late_fragment_of(turn: int, numbers: int) -> Ranges:
    """Return the fragment of a `Swap` that asks for one.

    The order slips by one in each cycle, so that a fragment changes partners every time, which a shuffle does
    not ensure. A second, rare slip reaches all partners in a large swarm.
    """
    count = rule.LATE_FRAGMENTS
    return _fragment((turn - turn // count - turn // count**3) % count, count, numbers)


def _fragment(fragment: int, count: int, numbers: int) -> Ranges:
    return ((numbers * fragment // count, numbers * (fragment + 1) // count),)


class Averaging:
    """Averages the local weights with one partner at a time.

    A round has `turns` exchanges, of which the first takes the outer step.

    is_fragment: that of the exchange in progress; see `Swap`.
    """

    def __init__(self, slow: SlowWeights, age: Staleness, fragments: int, turns: int) -> None:
        self.mixing = RobustMixing()
        self.age, self.is_fragment = age, False
        self._recent: deque[float] = deque(maxlen=RECENT)
        self._slow, self._fragments, self._turns = slow, fragments, turns
        self._seed = self._numbers = self._last_turn = 0

    def start(self, seed: int, numbers: int, last_turn: int) -> list[Effect]:
        """Start from the current weights, a vector of length `numbers`.

        From `last_turn` on, unless it is 0, training is over and all weights move without momentum.
        """
        self._seed, self._numbers, self._last_turn = seed, numbers, last_turn
        return self._slow.begin()

    def jump(self, step: int, age: int | None) -> list[Effect]:
        """Reset after adopting a peer's weights of that age, or after a rollback if `age` is None."""
        if age is not None:
            self.age.take_over(step, age)
        return self._slow.begin()

    def moves_all(self, turn: int) -> bool:
        """Return whether a turn exchanges complete weights."""
        return not self._ranges(turn)

    def has_same_snapshot(self, turn: int, other: int) -> bool:
        """Return whether a snapshot published for one turn also fits another."""
        return self._ranges(turn) == self._ranges(other) and self._shows_own(turn) == self._shows_own(other)

    def write(self, tag: str, turn: int, codec: str | None = None) -> list[Effect]:
        """Publish a snapshot, keeping a full copy if it differs. The final turns are not compressed."""
        codec = None if self._is_last(turn) else codec
        ranges = self._ranges(turn)
        copy = copy_to(tag, MINE, OWN)
        if not self._shows_own(turn):
            return [copy, self._slow.show(MINE), Publish(tag, SHOWN, codec=codec, ranges=ranges)]
        return (
            [copy, Publish(tag, MINE, codec=codec, ranges=ranges)] if ranges else [Publish(tag, codec=codec)]
        )

    def measure(self, tag: str, meeting: Meeting, examples_max: int, quick: int = 0) -> list[Effect]:
        """Evaluate the mixture and, as a baseline, the weights without the partner.

        For a partner with a good record, evaluate only the mixture, on `quick` examples unless that is 0.
        Check `is_in_doubt` afterwards.
        """
        ranges, mine = self._ranges(meeting.turn), self._mine(meeting)
        if self._is_outer(meeting.turn):
            alone: Ref = ALONE
            made = [(ALONE, self._slow.target(((1.0, meeting.mine or MINE),))), (MIX, self._target(meeting))]
        else:
            alone = MINE if ranges else mine
            made = [(MIX, self._target(meeting))]
        rest = [copy_to(tag, slot, MINE) for slot, _ in made] if ranges else []
        mixed = [Combine(tag, slot, terms, ranges=ranges) for slot, terms in made]
        if quick and self.is_routine(meeting):
            return [*rest, *mixed, Evaluate(tag, (MIX,), examples_max=quick, origin=alone)]
        return [*rest, *mixed, Evaluate(tag, (alone, MIX), examples_max=examples_max)]

    def measure_way(self, tag: str, meeting: Meeting, examples_max: int) -> list[Effect]:
        """Measure the distances from this member's snapshot to its last mixture, and to the new one."""
        *mixing, evaluate = self.measure(tag, meeting, examples_max)
        assert isinstance(evaluate, Evaluate)
        return [*mixing, replace(evaluate, refs=(evaluate.refs[0], MIXED, MIX))]

    def evaluate_common(self, tag: str, meeting: Meeting, further: float) -> list[Effect]:
        """Take a snapshot of the common model, and evaluate it.

        It lies between the weights that were exchanged, `further` towards the partner than their mixture.
        The local weights have more of this member's work than the mean of the swarm, and would flatter it.
        """
        assert meeting.theirs is not None
        if self._ranges(meeting.turn) or self._is_outer(meeting.turn):
            return [copy_to(tag, SNAPSHOT, OWN), Evaluate(tag, (SNAPSHOT,))]
        share = meeting.share + further
        terms = (share, meeting.theirs.blob), (1 - share, self._mine(meeting))
        return [Combine(tag, SNAPSHOT, terms), Evaluate(tag, (SNAPSHOT,))]

    def is_routine(self, meeting: Meeting) -> bool:
        """Return whether a few examples may do: the partner has a good record, and no more than half."""
        return meeting.share <= 0.5 and self.mixing.has_good_record(peer_text(meeting.partner))

    def is_in_doubt(self, meeting: Meeting, event: Evaluated) -> bool:
        """Return whether a few examples left the verdict open, so that it needs a full evaluation."""
        if meeting.is_provisional:
            error = event.differences[-1] if event.differences else math.nan
            return not is_clearly_harmless(event.losses[0], event.losses[-1], error)
        if len(event.losses) > 1:
            return False
        meeting.quick_loss, worst = event.losses[0], max(self._recent, default=math.nan)
        is_usual = self.mixing.is_usual(event.distances[-1] / meeting.share)
        return not (is_usual and is_harmless(worst, event.losses[0]))

    def accepts(
        self, meeting: Meeting, event: Evaluated, unlike: float = 0.0, most: float = math.inf
    ) -> bool:
        """Decide by the partner's running effect. `unlike` is the setting of that name.

        This mixture itself may raise the loss by the share `most`. Under such a limit, one that lowers the
        loss needs no good record: every refusal lets the two drift further apart.
        Age is only a claim, so a share above one half must actually lower the loss.
        """
        own, mixed = event.losses[0], event.losses[-1]
        # A rise of less than half a standard error is not held against the peer.
        error = event.differences[-1] if event.differences else 0.0
        excused = (error / 2 if math.isfinite(error) else 0.0) + unlike * (abs(own) + 1)
        judged = max(own, mixed - excused) if mixed > own else mixed
        is_welcome = len(event.losses) == 1 or self.mixing.accepts(peer_text(meeting.partner), own, judged)
        if mixed < own:
            accepted = is_welcome or (math.isfinite(most) and math.isfinite(own - mixed))
        else:
            accepted = is_welcome and meeting.share <= 0.5 and not relative_change(own, judged) > most
        if accepted and meeting.quick_loss is not None:
            self._recent.append(meeting.quick_loss)
        return accepted

    def usual_share(self, meeting: Meeting, event: Evaluated) -> float:
        """Return the factor that clips the move to a typical length."""
        return self.mixing.share(
            math.sqrt(self.fragment_count(meeting.turn)) * event.distances[-1] / meeting.share
        )

    def move(self, meeting: Meeting, share: float) -> list[Effect]:
        """Move by `share` towards the evaluated mixture."""
        ranges, mine = self._ranges(meeting.turn), self._mine(meeting)
        terms: dict[Ref, float] = {OWN: 1.0}
        for part, ref in self._target(meeting):
            terms[ref] = terms.get(ref, 0.0) + share * part
        terms[mine] = terms.get(mine, 0.0) - share
        self.age.mix(
            meeting.age, meeting.their_age, share * meeting.share / self.fragment_count(meeting.turn)
        )
        move = Combine("mixed", OWN, tuple((part, ref) for ref, part in terms.items()), ranges=ranges)
        plainly = not self._is_outer(meeting.turn)
        return [move, *self._slow.move(share, mine, MIX, ranges, plainly=plainly)]

    def _is_last(self, turn: int) -> bool:
        return 0 < self._last_turn <= turn

    def _is_outer(self, turn: int) -> bool:
        return not (self._slow.are_plain or self._is_last(turn) or turn % self._turns)

    def _shows_own(self, turn: int) -> bool:
        return self._slow.show_own or not self._is_outer(turn)

    def _ranges(self, turn: int) -> Ranges:
        if self._is_last(turn):
            return ()
        if self.is_fragment:
            return late_fragment_of(turn, self._numbers)
        return fragment_of(self._seed, turn, self._fragments, self._numbers)

    def fragment_count(self, turn: int) -> int:
        count = rule.LATE_FRAGMENTS if self.is_fragment else self._fragments
        return count if self._ranges(turn) else 1

    def _mine(self, meeting: Meeting) -> Ref:
        """Return the local snapshot as the partner decodes it, so that compression preserves the sum."""
        return meeting.mine if meeting.mine is not None and self._shows_own(meeting.turn) else MINE

    def _target(self, meeting: Meeting) -> Terms:
        assert meeting.theirs is not None
        mean: Terms = ((meeting.share, meeting.theirs.blob), (1 - meeting.share, meeting.mine or MINE))
        return self._slow.target(mean) if self._is_outer(meeting.turn) else mean
