"""What two snapshots come to: their mean, or what ages, outer momentum and pieces make of it.

Three steps, with time in between: write what the partner is to see, measure what the own weights would
become, move. The move adds a difference to the weights of now, so what was trained on meanwhile stays.

Outer momentum in pairs (NoLoCo): a second optimiser whose steps are the exchanges.

phi are the slow weights, w the fast ones that some steps led away from them, means are over the pair:

    m   <- a m + b mean(w - phi) + g (mean(phi) - phi)
    phi <- phi + m;  w <- phi, and the steps since the snapshot

With (a, b, g) = (0, 1, 1) that is the mean of w. One vector a peer is enough for any of them: with
v = phi + b/g (w - phi), it is m <- a m + g (mean(v) - phi), and v = w if b = g. The last m is kept as the phi
before it: so all are weights, and the trainer keeps a variance among them from becoming negative.
Source: arXiv 2506.10911. DiLoCo's outer step needs one point that all start from: that is `outer=nesterov`
in `federated` and `allreduce`.

Which piece of the weights an exchange moves, where it does not move all of them.

Bytes of an exchange, and the peak on the line, fall to one part of `count`. In each `count` turns every piece
comes once, shuffled anew: in a fixed order a piece would meet the same few partners for ever, since who meets
whom has a period too. Source: Streaming DiLoCo (arXiv 2501.18512); the order is a guess.

How much two weights count beside each other: alike, unless one has far fewer steps behind it.

Who comes late, or from a fresh start, would drag the others half of the way back. Weighing by what was
trained on is Decoupled DiLoCo's (2604.21428); that it begins only where ages differ much is a guess, so that
equal peers meet in the exact middle.
"""

import math
from collections import deque
from random import Random

from p2ptrain.protocol.effects import Combine, Effect, Evaluate, Publish
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.types import OWN, Ranges, Ref, Slot, peer_text
from p2ptrain.strategies.gossip.exchange import Meeting
from p2ptrain.strategy.outer_step import Terms, heavy_ball
from p2ptrain.strategy.robust_mixing import Mixing, is_harmless

RATIO_MAX = 9.0
"""Nobody moves by less than a tenth of the way, or by more than nine (guess)."""

AGE_MAX = 2**53
"""What a message can say."""


class Age:
    """Of the own weights, in optimiser steps: a step takes the same number of examples on every peer.

    Args:
        slack: ages that differ by no more are alike.
        alike_from: and so are those from this share of the other's on; 0: all are.

    more: how much older they are than the own steps make them.
    """

    __slots__ = ("_alike_from", "_slack", "more")

    def __init__(self, slack: int, alike_from: float) -> None:
        self._slack, self._alike_from = slack, alike_from
        self.more = 0.0

    def at(self, step: int) -> int:
        """Return the age after so many own steps."""
        return min(max(0, round(step + self.more)), AGE_MAX)

    def ratio(self, own: int, theirs: int) -> float:
        """Say how often theirs counts, the own counting once. Both sides come to the same."""
        young, old = sorted((own, theirs))
        if old - young <= self._slack or young >= self._alike_from * old:
            return 1.0
        return min(max(theirs / max(own, 1), 1 / RATIO_MAX), RATIO_MAX)

    def mix(self, own: int, theirs: int, share: float) -> None:
        """Weights of that age were mixed in, with that share: of a mixture, the mean. It is a claim."""
        self.more += share * (self._believed(own, theirs) - own)

    def take_over(self, step: int, theirs: int) -> None:
        """Others' weights were adopted after so many own steps."""
        self.more = float(self._believed(step, theirs) - step)

    def _believed(self, own: int, theirs: int) -> float:
        return min(theirs, RATIO_MAX * max(own, self._slack))


def fragment_of(seed: int, turn: int, count: int, numbers: int) -> Ranges:
    """Return the numbers that move in a turn, the same for all who know seed and turn.

    Args:
        seed: of the swarm.
        turn: of who asked.
        count: of pieces, all equal but for one number.
        numbers: in the vector of weights; 0: not known, all move.
    """
    count = min(count, numbers)
    if count <= 1:
        return ()
    block, place = divmod(turn, count)
    order = list(range(count))
    Random(f"fragments {seed} {block}").shuffle(order)
    piece = order[place]
    return ((numbers * piece // count, numbers * (piece + 1) // count),)


SLOW = Slot(Ref("slow"))
BEFORE = Slot(Ref("slow-before"))
SHOWN = Slot(Ref("shown"))

MOMENTUM_MAX = 0.9
"""From here on it diverges in pairs (measured, 2026-11)."""


class SlowWeights:
    """The slow weights and those before, in slots of the trainer.

    Args:
        momentum, step, pull: a, b and g, which is above 0.
    """

    __slots__ = ("_momentum", "_pull", "_step")

    def __init__(self, momentum: float, step: float, pull: float) -> None:
        self._momentum, self._step, self._pull = momentum, step, pull

    @property
    def are_plain(self) -> bool:
        """Whether it all comes to the mean, which needs no slow weights."""
        return (self._momentum, self._step, self._pull) == (0.0, 1.0, 1.0)

    @property
    def show_own(self) -> bool:
        """Whether partners need the fast weights as they are."""
        return self._step == self._pull

    def begin(self) -> list[Effect]:
        """Start, or start again, from the own weights, without momentum."""
        if self.are_plain:
            return []
        return [Combine("slow", slot, ((1.0, OWN),)) for slot in (SLOW, BEFORE)]

    def show(self, mine: Ref) -> Combine:
        """Put what partners need, v, into `SHOWN`."""
        far = self._step / self._pull
        return Combine("slow", SHOWN, ((far, mine), (1 - far, SLOW)))

    def target(self, mean: Terms) -> Terms:
        """Return the next slow weights. `mean`: that of both v."""
        return heavy_ball(mean, SLOW, BEFORE, self._pull, self._momentum)

    def move(self, share: float, mine: Ref, reached: Ref, ranges: Ranges, *, plainly: bool) -> list[Effect]:
        """The fast weights went that share of the way from `mine` to `reached`: the slow ones go there too.

        plainly: it was no outer step, so the momentum stays.
        """
        if self.are_plain:
            return []
        there: Terms = ((1 - share, mine), (share, reached))
        before: Terms = ((1.0, BEFORE), *there, (-1.0, SLOW)) if plainly else ((1.0, SLOW),)
        return [Combine("slow", BEFORE, before, ranges=ranges), Combine("slow", SLOW, there, ranges=ranges)]


RECENT = 3
"""So many mixtures show what loss is usual (guess)."""

MIX = Slot(Ref("mix"))
MINE = Slot(Ref("mine"))
ALONE = Slot(Ref("alone"))


class Averaging:
    """Of the own weights with those of one peer after the other.

    Args:
        slow: what exchanges with momentum move.
        age: of the own weights.
        fragments: pieces of the weights, of which an exchange moves one.
        turns: of a round; outer steps are taken in its first.

    mixing: whose weights are let in.
    """

    def __init__(self, slow: SlowWeights, age: Age, fragments: int, turns: int) -> None:
        self.mixing = Mixing()
        self.age = age
        self._recent: deque[float] = deque(maxlen=RECENT)
        self._slow, self._fragments, self._turns = slow, fragments, turns
        self._seed = self._numbers = self._last_turn = 0

    def start(self, seed: int, numbers: int, last_turn: int) -> list[Effect]:
        """Begin with the weights of now.

        Args:
            seed: of the swarm.
            numbers: in the vector of weights.
            last_turn: from then on nobody trains: everything moves, without momentum; 0: never.
        """
        self._seed, self._numbers, self._last_turn = seed, numbers, last_turn
        return self._slow.begin()

    def jump(self, step: int, age: int | None) -> list[Effect]:
        """The weights are others now, of that age; None: own ones of before."""
        if age is not None:
            self.age.take_over(step, age)
        return self._slow.begin()

    def moves_all(self, turn: int) -> bool:
        """Say whether no piece is left out in a turn: what is shown is of use by itself."""
        return not self._ranges(turn)

    def shows_alike(self, turn: int, other: int) -> bool:
        """Say whether what was written for one turn will do for another."""
        return turn == other or (self._ranges(turn), self._shows_own(turn)) == (
            self._ranges(other),
            self._shows_own(other),
        )

    def write(self, tag: str, turn: int, codec: str | None = None) -> list[Effect]:
        """Write what the partner is to see, and keep a copy where that is not all. The end is exact."""
        codec = None if self._is_last(turn) else codec
        ranges = self._ranges(turn)
        copy = Combine(tag, MINE, ((1.0, OWN),))
        if not self._shows_own(turn):
            return [copy, self._slow.show(MINE), Publish(tag, SHOWN, codec=codec, ranges=ranges)]
        return (
            [copy, Publish(tag, MINE, codec=codec, ranges=ranges)] if ranges else [Publish(tag, codec=codec)]
        )

    def keep(self, tag: str) -> list[Effect]:
        """Keep a copy, as nothing is written."""
        return [Combine(tag, MINE, ((1.0, OWN),))]

    def measure(self, tag: str, meeting: Meeting, examples_max: int, *, quick: bool = False) -> list[Effect]:
        """Both are here: measure what the own weights would become, and what without the partner.

        quick: leave the latter out for a partner with a good record; then see `is_in_doubt`.
        """
        ranges, mine = self._ranges(meeting.turn), self._mine(meeting)
        if self._is_outer(meeting.turn):
            alone: Ref = ALONE
            made = [(ALONE, self._slow.target(((1.0, meeting.mine or MINE),))), (MIX, self._target(meeting))]
        else:
            alone = MINE if ranges else mine
            made = [(MIX, self._target(meeting))]
        rest = [Combine(tag, slot, ((1.0, MINE),)) for slot, _ in made] if ranges else []
        mixed = [Combine(tag, slot, terms, ranges=ranges) for slot, terms in made]
        if quick and meeting.share <= 0.5 and self.mixing.has_helped(peer_text(meeting.partner)):
            return [*rest, *mixed, Evaluate(tag, (MIX,), examples_max=examples_max, origin=alone)]
        return [*rest, *mixed, Evaluate(tag, (alone, MIX), examples_max=examples_max)]

    def is_in_doubt(self, event: Evaluated) -> bool:
        """Say whether a mixture that was measured alone is worse than recent ones: then both are measured."""
        return len(event.losses) == 1 and not is_harmless(
            max(self._recent, default=math.nan), event.losses[0]
        )

    def accepts(self, meeting: Meeting, event: Evaluated, unlike: float = 0.0) -> bool:
        """Decide by the running effect of this peer; unlike: see the setting.

        Its age is a claim: beyond the middle it leads only where that is better here.
        """
        own, mixed = event.losses[0], event.losses[-1]
        # A mixture that is worse by less than half the error of the measurement is not held against the peer.
        error = event.differences[-1] if event.differences else 0.0
        excused = (error / 2 if math.isfinite(error) else 0.0) + unlike * (abs(own) + 1)
        judged = max(own, mixed - excused) if mixed > own else mixed
        accepted = len(event.losses) == 1 or self.mixing.accepts(peer_text(meeting.partner), own, judged)
        accepted = accepted and (meeting.share <= 0.5 or mixed < own)
        self._recent.append(mixed if accepted else own)
        return accepted

    def usual_share(self, meeting: Meeting, event: Evaluated) -> float:
        """Return the share of the way that is no longer than usual."""
        return self.mixing.share(math.sqrt(self._pieces(meeting.turn)) * event.distances[-1] / meeting.share)

    def move(self, meeting: Meeting, share: float) -> list[Effect]:
        """Go that share of the way to what was measured."""
        ranges, mine = self._ranges(meeting.turn), self._mine(meeting)
        terms: dict[Ref, float] = {OWN: 1.0}
        for part, ref in self._target(meeting):
            terms[ref] = terms.get(ref, 0.0) + share * part
        terms[mine] = terms.get(mine, 0.0) - share
        self.age.mix(meeting.age, meeting.their_age, share * meeting.share / self._pieces(meeting.turn))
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
        return () if self._is_last(turn) else fragment_of(self._seed, turn, self._fragments, self._numbers)

    def _pieces(self, turn: int) -> int:
        return self._fragments if self._ranges(turn) else 1

    def _mine(self, meeting: Meeting) -> Ref:
        """Return the own weights of then, as the codec left them: what both lose, the sum does not."""
        seen = meeting.mine is not None and self._shows_own(meeting.turn)
        return meeting.mine if seen and meeting.mine is not None else MINE

    def _target(self, meeting: Meeting) -> Terms:
        """Return what the two come to."""
        assert meeting.theirs is not None
        mean: Terms = ((meeting.share, meeting.theirs.blob), (1 - meeting.share, meeting.mine or MINE))
        return self._slow.target(mean) if self._is_outer(meeting.turn) else mean
